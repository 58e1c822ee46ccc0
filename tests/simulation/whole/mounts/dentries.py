"""The simulated kernel's caches of names and attributes, its path walk, and its notifications.

It follows `fs/fuse/dir.c` and `fs/fuse/inode.c` of Linux 6, with the flags of `Device`.
"""

from __future__ import annotations

import asyncio
import errno
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import TypeVar

from tests.simulation.whole.loop import Loop
from tests.simulation.whole.mounts import connection as fuse
from tests.simulation.whole.mounts.inodes import Inode, Key, Name
from tests.simulation.whole.mounts.rare_events import Event, reach

from nokv.concurrency.tasks import shielded
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.kernel.protocol import GETATTR_HANDLE, Opcode
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import ROOT_NODE, os_error

T = TypeVar("T")


@dataclass
class Thread:
    """A thread, and what the kernel has done for the last attempt of its current call."""

    pid: int
    cwd: Inode
    is_repeating: bool = False
    """LOOKUP_REVAL: the call has got ESTALE, and now asks for each name."""
    has_descriptor: bool = False
    """Whether the call names a descriptor."""
    walked: list[tuple[Inode, bytes, Inode | None]] = field(default_factory=list)
    """Each directory and name of its paths, and what it found there."""
    tried: list[tuple[Inode, bytes]] = field(default_factory=list)
    """Each directory and name that any attempt has looked for."""
    changing_s: float = 0.0
    """When it sent the request that changes something; 0: it did not."""
    turn: int = 0
    """Orders the changes that began at the same time."""
    pinned: list[Inode] = field(default_factory=list)


class Dentries:
    """The part of the kernel that finds inodes. `key_of` asks the mount what a node stands for."""

    def __init__(
        self,
        loop: Loop,
        connection: fuse.Connection,
        key_of: Callable[[int], Key | None],
        page_bytes: int,
    ) -> None:
        self.connection = connection
        self.root = Inode(ROOT_NODE, None, stat.S_IFDIR, page_bytes, lookups=1, users=1)
        self.inodes = {ROOT_NODE: self.root}
        self.version = 1
        self.pids = count(1000)
        self._loop = loop
        self._key_of = key_of
        self._notifiers = {name: asyncio.Lock() for name in ("inodes", "ends", "names")}
        """Each one stands for a thread of the mount."""

    # ------------------------------------------------------------ attributes

    def touch(self, inode: Inode) -> None:
        """Let the kernel ignore the attributes in the replies to all running requests."""
        inode.version = self.version = self.version + 1

    async def take_attributes(self, inode: Inode, new: fuse.Attributes, version: int) -> None:
        """Take the attributes of a request that was sent at `version`; 0: they are the newest."""
        if inode.is_size_changing or 0 < version < inode.version:
            return
        self.touch(inode)
        inode.attributes_until_s, inode.is_size_valid = self._loop.now_s + new.valid_s, True
        old_size, inode.size = inode.size, new.size
        if old_size != new.size:
            await inode.drop_pages()

    async def getattr(self, thread: Thread, inode: Inode, handle: int = 0) -> int:
        """Return the size, from the cache or from a request."""
        if inode.is_size_valid and self._loop.now_s < inode.attributes_until_s:
            return inode.size
        version, flags = self.version, GETATTR_HANDLE * bool(handle)
        reply = await self.connection.ask(Opcode.GETATTR, inode.node, thread.pid, flags, handle)
        attributes = fuse.attributes_of(reply)
        await self.take_attributes(inode, attributes, version)
        return attributes.size

    async def check_permission(self, thread: Thread, inode: Inode) -> None:
        if self._loop.now_s >= inode.attributes_until_s:
            await self.getattr(thread, inode)

    # ------------------------------------------------------------ names

    async def add(
        self, thread: Thread, directory: Inode, name: bytes, entry: fuse.Entry, version: int
    ) -> Inode:
        """Keep the name that a reply has brought."""
        inode = self.inodes.get(entry.node)
        if inode is None:
            key, mode = self._key_of(entry.node), entry.attributes.mode
            inode = self.inodes[entry.node] = Inode(entry.node, key, mode, self.root.page_bytes)
        inode.lookups += 1
        self.pin(thread, inode)
        await self.take_attributes(inode, entry.attributes, version)
        self.bind(directory, name, Name(inode, self._loop.now_s + entry.name_s))
        return inode

    def bind(self, directory: Inode, name: bytes, to: Name) -> None:
        """Set a name. A directory loses its earlier one."""
        to.inode.users += 1
        self.unbind(directory, name)
        for place in list(to.inode.places) if to.inode.is_directory else ():
            self.unbind(*place)
        directory.names[name] = to
        to.inode.places.add((directory, name))
        to.inode.users -= 1

    def unbind(self, directory: Inode, name: bytes) -> None:
        if (old := directory.names.pop(name, None)) is not None:
            old.inode.places.remove((directory, name))
            self._evict(old.inode)

    def invalidate_name(self, directory: Inode, name: bytes) -> None:
        """Drop a name, and the unused names below it."""
        if (old := directory.names.get(name)) is not None:
            self.shrink(old.inode)
            self.unbind(directory, name)

    def shrink(self, directory: Inode) -> None:
        """Drop the names below a directory that nothing uses, as under memory pressure."""
        for name, (inode, _) in list(directory.names.items()):
            self.shrink(inode)
            if not inode.users and not inode.names:
                self.unbind(directory, name)

    def pin(self, thread: Thread, inode: Inode) -> None:
        inode.users += 1
        thread.pinned.append(inode)

    def unpin(self, inode: Inode) -> None:
        inode.users -= 1
        self._evict(inode)

    def _evict(self, inode: Inode) -> None:
        if inode.users or inode.places or self.inodes.get(inode.node) is not inode:
            return
        if any(_is_used(one.inode) for one in inode.names.values()):
            return
        del self.inodes[inode.node]
        for name in list(inode.names):
            self.unbind(inode, name)
        self.connection.send(Opcode.FORGET, inode.node, 0, inode.lookups)

    # ------------------------------------------------------------ the walk

    async def call(self, thread: Thread, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run a call with a path. After ESTALE, repeat it once."""
        try:
            with suppress(_Repeat):
                return await self._attempt(thread, attempt, is_repeating=False)
            reach(Event.CALL_REPEATED)
            return await self._attempt(thread, attempt, is_repeating=True)
        finally:
            thread.is_repeating = False

    async def _attempt(
        self, thread: Thread, attempt: Callable[[], Awaitable[T]], *, is_repeating: bool
    ) -> T:
        thread.is_repeating, thread.has_descriptor = is_repeating, False
        thread.walked, thread.changing_s = [], 0.0
        try:
            return await attempt()
        except OSError as error:
            if error.errno == errno.ESTALE and not is_repeating:
                raise _Repeat from None
            raise
        finally:
            thread.has_descriptor = True
            while thread.pinned:
                self.unpin(thread.pinned.pop())

    async def parent(self, thread: Thread, path: str) -> tuple[Inode, bytes]:
        """Return the directory of a path's last name, and that name."""
        *above, last = path.strip("/").encode().split(b"/")
        directory = self.root if path.startswith("/") else thread.cwd
        for name in above:
            await self.check_permission(thread, directory)
            directory = await self.need(thread, directory, name)
        await self.check_permission(thread, directory)
        return directory, last

    async def walk(self, thread: Thread, path: str) -> Inode:
        if path in {"/", "."}:
            return self.root if path == "/" else thread.cwd
        return await self.need(thread, *await self.parent(thread, path))

    async def need(self, thread: Thread, directory: Inode, name: bytes, **how: bool) -> Inode:
        if (inode := await self.find(thread, directory, name, **how)) is None:
            raise os_error(errno.ENOENT)
        return inode

    async def find(
        self,
        thread: Thread,
        directory: Inode,
        name: bytes,
        *,
        is_locked: bool = False,
        is_new: bool = False,
    ) -> Inode | None:
        """Return the inode of a name. `is_new`: the call creates it, so the cache is not used."""
        thread.tried.append((directory, name))
        inode = await self._revalidate(thread, directory, name, must_ask=is_new)
        if inode is None:
            if not is_locked:
                await directory.lock.share()
            try:
                inode = await self._revalidate(thread, directory, name, must_ask=is_new)
                inode = inode or await self._look_up(thread, directory, name)
            finally:
                if not is_locked:
                    directory.lock.unshare()
        thread.walked.append((directory, name, inode))
        return inode

    async def _look_up(self, thread: Thread, directory: Inode, name: bytes) -> Inode | None:
        version = self.version
        try:
            reply = await self.connection.ask(Opcode.LOOKUP, directory.node, thread.pid, name)
        except FileNotFoundError:
            return None
        entry = fuse.entry_of(reply)
        return await self.add(thread, directory, name, entry, version) if entry.node else None

    async def _revalidate(
        self, thread: Thread, directory: Inode, name: bytes, *, must_ask: bool
    ) -> Inode | None:
        """Return the inode that the kernel knows, if the mount confirms it. Errors mean no."""
        if (known := directory.names.get(name)) is None:
            return None
        inode, version = known.inode, self.version
        self.pin(thread, inode)
        if self._loop.now_s < known.until_s and not (must_ask or thread.is_repeating):
            reach(Event.NAME_FROM_KERNEL)
            return inode
        entry = None
        with suppress(OSError):
            reply = await self.connection.ask(Opcode.LOOKUP, directory.node, thread.pid, name)
            entry = fuse.entry_of(reply)
        if entry is not None and entry.node == inode.node:
            inode.lookups += 1
            await self.take_attributes(inode, entry.attributes, version)
            if (directory, name) in inode.places:
                directory.names[name] = Name(inode, self._loop.now_s + entry.name_s)
            return inode
        if entry is not None and entry.node:
            self.connection.send(Opcode.FORGET, entry.node, 0, 1)
        if (directory, name) in inode.places:
            self.invalidate_name(directory, name)
        return None

    # ------------------------------------------------------------ notifications

    @property
    def notifications(self) -> Notifications:
        return Notifications(
            lambda node: self._notify("inodes", self._drop_pages, node, 0),
            lambda *end: self._notify("ends", self._drop_end, *end),
            self._forget_attributes,
            lambda files: self._notify("names", self._prune, files) and None,
            lambda names: self._notify("names", self._forget_names, names),
            self._test_path,
        )

    def _notify(
        self, notifier: str, work: Callable[..., Awaitable[None]], *arguments: object
    ) -> asyncio.Future[None]:
        """Let a thread of the mount send a notification. Nobody can cancel that."""

        async def send() -> None:
            async with self._notifiers[notifier]:
                await asyncio.sleep(self.connection.delay_s())
                await work(*arguments)

        return shielded(self._loop.create_task(send()))

    def _forget_attributes(self, node: int) -> None:
        if (inode := self.inodes.get(node)) is not None:
            self.touch(inode)
            inode.attributes_until_s = 0.0

    async def _drop_pages(self, node: int, offset: int) -> None:
        self._forget_attributes(node)
        if (inode := self.inodes.get(node)) is not None:
            await inode.drop_pages(offset // inode.page_bytes)

    async def _drop_end(self, node: int, page: int, last: int, byte: bytes) -> None:
        await self._drop_pages(node, page)
        if byte and (inode := self.inodes.get(node)) is not None:
            self.touch(inode)
            inode.size, inode.is_size_valid = max(inode.size, last + 1), False

    async def _prune(self, files: Sequence[Node]) -> None:
        for inode in [self.inodes[one.id] for one in files if one.id in self.inodes]:
            for place in () if inode.users or inode.names else list(inode.places):
                self.unbind(*place)

    async def _forget_names(self, names: Sequence[tuple[int, bytes]]) -> None:
        for node, name in names:
            if (directory := self.inodes.get(node)) is not None:
                async with directory.lock:
                    directory.attributes_until_s = 0.0
                    self.invalidate_name(directory, name)

    async def _test_path(self, path: Sequence[bytes]) -> None:
        """Walk a path, as the process that `notifications.look_up` starts."""
        thread = Thread(next(self.pids), self.root)

        async def test() -> None:
            await asyncio.sleep(0.003)
            with suppress(OSError):
                await self.call(thread, lambda: self.walk(thread, "/" + b"/".join(path).decode()))

        await shielded(self._loop.create_task(test()))


class _Repeat(Exception):
    """The first attempt of a call has got ESTALE."""


def _is_used(inode: Inode) -> bool:
    return bool(inode.users) or any(_is_used(one.inode) for one in inode.names.values())
