"""A read-only view of a copy for editors, in which git finds no repository.

Editors run `git status` unasked, and the config of a sandboxed copy could make it run any program.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from nokv.client import AsyncClient
from nokv.client.inner import Options, components
from nokv.errors import NotFound
from nokv.host import mounts
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.cluster import Requests
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.notifier import aborted_if_killed
from nokv_fuse.live.context import WAIT_S
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_top
from nokv_fuse.metadata.listing import PAGE
from nokv_fuse.process.startup_checks import avoid, need_visible_storage
from nokv_fuse.values import Entry, Listed, Who, os_error

HIDDEN: Final = frozenset({b".git", b"HEAD", b".hg"})
"""Git takes a directory of any name for a repository if it has `HEAD`, `objects` and `refs`."""


class WithoutRepositories(LiveFilesystem):
    """Hides the names in `HIDDEN` at every depth. Mount it read-only."""

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return the inode of a name that is shown."""
        if name in HIDDEN:
            raise NotFound
        return await super().lookup(who, parent, name)

    def lookup_at_once(self, who: Who, parent: int, name: bytes) -> Entry | None:
        """Try `lookup`."""
        return None if name in HIDDEN else super().lookup_at_once(who, parent, name)

    async def readlink(self, who: Who, node: int) -> bytes:
        """Refuse a link that could leave the view, for example to a repository in `--home`."""
        target = await super().readlink(who, node)
        names = target.split(b"/")
        ups = names.count(b"..")
        depth = 0
        if ups and (await self.getattr(who, node, None)).attr.nlink == 1:
            depth = (self.path_of(node) or "/").count("/") - 1
        # After another name, which may be a link, `..` could lead anywhere.
        if target.startswith(b"/") or ups > depth or b".." in names[ups:]:
            raise os_error(errno.EACCES)
        return target

    def readlink_at_once(self, node: int) -> None:
        """Leave each link to `readlink`."""
        del node

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return the names that are shown. An empty result would end the listing."""
        while True:
            found, start = await super().readdir(handle, cookie, plus=plus, limit=limit), cookie
            for one in found:
                if self._passes(one):
                    return chain([one], filter(self._passes, found))
                cookie = one.cookie
            if cookie == start:
                return iter(())

    def _passes(self, listed: Listed) -> bool:
        """Return whether a name is shown. Otherwise take its lookup back."""
        if listed.name in HIDDEN and listed.entry is not None:
            self.forget(listed.entry.node, 1)
        return listed.name not in HIDDEN


async def show(
    fs: AsyncClient, copy: str, source: str, directory: str, ready: Callable[[], None]
) -> None:
    """Show a copy in a directory, until a signal or `umount` ends that.

    Args:
        fs: the client, whose caller must be root.
        copy: its path in the namespace.
        source: what df(1) shows as the filesystem.
        directory: an absolute path without symbolic links.
        ready: called once programs can read it.
    """
    avoid(directory)
    need_visible_storage(fs.core, directory)
    top = await find_top(Requests(fs.core, Options(WAIT_S)), components(copy))
    loop, owner = asyncio.get_running_loop(), (os.geteuid(), os.getegid())
    flags = mounts.MS_RDONLY | mounts.MS_NOEXEC
    with aborted_if_killed(directory):
        device = Device(source, directory, flags, kernel_checks=False, shared=False)
        view = WithoutRepositories(fs, top, owner=owner, kernel=device.notifications)
        binding = Binding(view, device.reply, skipped=device.agreed.skipped)
        try:
            for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
                loop.add_signal_handler(number, device.stop)
            await view.read_root()
            loop.call_soon(ready)
            await device.serve(binding.receive)
            await binding.finish()
        finally:
            device.close()
            if (found := mounts.find_mount(directory)) and found.source == source:
                with suppress(OSError):  # `umount` was faster
                    mounts.detach(directory)
            await view.close()
