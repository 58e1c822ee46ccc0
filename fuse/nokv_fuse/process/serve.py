"""Runs a mount: connects to the cluster, mounts the directory and serves it until the end."""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv._signals import heeded
from nokv.client import AsyncClient
from nokv.client.inner import AnyPath, Connecting, Core, Options, components, expect, join
from nokv.errors import ConfigError
from nokv.monitoring.http import Answer, HttpServer
from nokv.mounts import MS_NOEXEC, MS_RDONLY, WRITTEN, device_of, find_mount, unmount
from nokv.wire.rpc import Status, StatusReply
from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.cluster import Requests
from nokv_fuse.files.memory import Memory, reuse_blocks
from nokv_fuse.fs.operations import MEMORY_BYTES, VALID_S, Operations
from nokv_fuse.fs.snapshots import SnapshotDirectory
from nokv_fuse.fs.top import Cover, Top, find_in_snapshot, find_top
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.notifier import aborted_if_killed
from nokv_fuse.process.audience import is_open_to_all, watch
from nokv_fuse.process.lease import kept
from nokv_fuse.process.workspace import check_workspace
from nokv_fuse.writeback.journal import Journal

if TYPE_CHECKING:
    from nokv_fuse.bindings.pyfuse import Pyfuse

BUSY_POLL_S: Final = 0.2
"""How often a mount in use is tried again. The kernel does not report its last use."""

STOP_S: Final = 10.0
"""How long Ctrl-Z waits for the commit of unsent changes."""

PUBLISH_FORMAT: Final = 3
"""The first state format whose publishes say which generation they replaced."""

DIRECT: Final = "direct"
"""The binding of this package, as opposed to `pyfuse3`."""

NOT_OPEN: Final = "some users may not read this snapshot, so each open asks the cluster"

_LOG: Final = logging.getLogger("nokv.mount")


class Settings(NamedTuple):
    """How a mount behaves."""

    wait_s: float
    """How long programs wait for a cluster or store that does not answer."""
    subdir: AnyPath = "/"
    """The directory of the namespace that is the root of the mount."""
    snapshot: str = ""
    """Show the state in this snapshot, and renew its lease."""
    squash: str = ""
    """Treat `root` or `all` users as nobody."""
    valid_s: float = VALID_S
    """How long the kernel may cache names and attributes."""
    absent_s: float = 0.0
    """How long the kernel may remember that a name is absent."""
    memory_bytes: int = MEMORY_BYTES
    """Limit for what was written and not stored yet, and for what was read ahead."""
    read_only: bool = False
    force: bool = False
    """With `write_back`: clear the mark of an incomplete workspace."""
    noexec: bool = False
    """Refuse to run programs that are in the mount."""
    metrics: str = ""
    """A loopback address to serve metrics at."""
    binding: str = DIRECT
    """What connects to the kernel, `direct` or `pyfuse3`."""
    cache_metadata: bool = False
    """Keep directories in memory, which the cluster recalls before it changes them."""
    write_back: bool = False
    """Answer the changes of a view from memory, and commit them in batches."""


async def run(
    connecting: Connecting,
    source: str,
    directory: str,
    ready: Callable[[list[str]], None],
    how: Settings,
) -> bool:
    """Serve a mount until it is unmounted, by `umount`, SIGTERM or SIGINT.

    Return whether write-back has lost changes.

    Args:
        connecting: the cluster; its caller must be root.
        source: what df(1) shows as the filesystem.
        directory: an absolute path without symbolic links.
        ready: called once programs can use the mount, with what does not work on this machine.
        how: the settings.
    """
    _avoid(directory)
    reuse_blocks()
    with aborted_if_killed(directory):
        async with connecting as fs:
            _keep_visible(fs.core, directory)
            read_only = how.read_only or bool(how.snapshot)
            if not read_only:
                await _need_format(fs.core)
            await fs.core.object_store()  # or programs would lose what they overwrite
            if how.snapshot:
                top = await find_in_snapshot(fs, how.snapshot, how.subdir)
            else:
                top = await find_top(Requests(fs.core, Options(how.wait_s)), components(how.subdir))
            if how.write_back:
                await check_workspace(fs.core, Options(how.wait_s), top, force=how.force)
                source += f"{WRITTEN}{top.at.view}:{top.at.inode}"
            async with kept(fs, top.snapshot), _pages(how.metrics) as pages:
                flags = MS_RDONLY * read_only | MS_NOEXEC * how.noexec
                frozen = False
                if top.snapshot is not None and not how.squash:
                    frozen = await is_open_to_all(fs, top.snapshot, how.wait_s)
                device = _mount(source, directory, flags, how, is_frozen=frozen)
                if top.snapshot is not None and not (how.squash or frozen):
                    device.consequences.append(NOT_OPEN)
                _unmount_on_signals(directory, device)
                mounted = partial(ready, device.consequences)
                ended = await answer(fs, device, top, mounted, how, pages=pages, is_frozen=frozen)
                return ended.journal is not None and ended.journal.failure is not None


async def answer(
    fs: AsyncClient,
    device: Device | Pyfuse,
    top: Top,
    ready: Callable[[], None],
    how: Settings,
    *,
    pages: dict[str, Callable[[], Answer]] | None = None,
    cover: Cover | None = None,
    owner: tuple[int, int] | None = None,
    is_frozen: bool = False,
) -> Operations:
    """Answer the requests of a mount until its end, and store what programs have written.

    Return the operations, which know of losses. `pages` gets the page of metrics. The other
    arguments are those of `run` and `Operations`.
    """
    watching = None
    try:
        operations = Operations(
            fs,
            top,
            valid_s=how.valid_s,
            absent_s=how.absent_s,
            memory=Memory(how.memory_bytes),
            wait_s=how.wait_s,
            cover=cover,
            owner=owner,
            kernel=device.notices,
            is_frozen=is_frozen,
            delegates=how.cache_metadata,
            write_back=how.write_back,
        )
        past = None
        if top.snapshot is None:
            past = SnapshotDirectory(fs, operations, join(top.path), how.wait_s)
        elif operations.frozen is not None:
            watching = asyncio.create_task(watch(fs, top.snapshot, how.wait_s, operations.frozen))
        if operations.journal is not None:
            _commit_before_stop(operations.journal)
        counted = Metrics()
        if pages is not None:
            pages["/metrics"] = partial(counted.page, operations)
        serving = asyncio.create_task(_serve(device, operations, past, how.squash, counted))
        # Requests create few cycles, so look for them less often than by default.
        gc.freeze()
        gc.set_threshold(50_000, 20, 100)
        ready()
        await serving
    finally:
        if watching is not None:
            watching.cancel()
        device.close()
    await operations.close()
    return operations


def _mount(
    source: str, directory: str, flags: int, how: Settings, *, is_frozen: bool
) -> Device | Pyfuse:
    checks = how.squash != "all"
    if how.binding == DIRECT:
        return Device(source, directory, flags, kernel_checks=checks, is_frozen=is_frozen)
    from nokv_fuse.bindings.pyfuse import Pyfuse

    return Pyfuse(source, directory, flags, kernel_checks=checks)


async def _serve(
    device: Device | Pyfuse,
    operations: Operations,
    snapshots: SnapshotDirectory | None,
    squash: str,
    metrics: Metrics,
) -> None:
    """Answer all requests, until the directory is unmounted."""
    if not isinstance(device, Device):
        await device.answer(operations, snapshots, squash, metrics)
        return
    binding = Binding(operations, device.reply, snapshots, squash, metrics, device.skipped)
    await device.serve(binding.receive)
    await binding.finish()


@asynccontextmanager
async def _pages(listen: str) -> AsyncIterator[dict[str, Callable[[], Answer]]]:
    """Serve the pages that the block adds, unless `listen` is empty.

    Raises:
        ConfigError: the address cannot be used.
    """
    pages: dict[str, Callable[[], Answer]] = {}
    server = HttpServer(listen, pages)
    try:
        await server.start()
    except OSError as error:
        message = f"cannot serve metrics at {listen}: {os.strerror(error.errno or 0)}"
        raise ConfigError(message, hint="choose another port with --metrics") from None
    try:
        yield pages
    finally:
        await server.stop()


def _avoid(directory: str) -> None:
    """Make sure that this process never accesses its own mount: it would wait for itself.

    Raises:
        ConfigError: this program, or its folder for temporary files, lies below the directory.
    """
    own = [sys.prefix, sys.base_prefix, __file__]
    if any(Path(path).resolve().is_relative_to(directory) for path in own):
        message = f"nokv is installed below {directory}, which the mount would hide"
        raise ConfigError(message, hint="mount another directory")
    temporary = tempfile.gettempdir()  # of deleted files that programs still write to
    if Path(temporary).resolve().is_relative_to(directory):
        message = f"temporary files are in {temporary}, which the mount would hide"
        raise ConfigError(message, hint="set TMPDIR to a folder outside of the mount")
    for name in (CA_ENV, CERT_ENV, KEY_ENV):  # relative to where the mount was started
        if path := os.environ.get(name, "").strip():
            os.environ[name] = str(Path(path).expanduser().absolute())
    os.chdir("/")
    sys.path[:] = [
        path for path in sys.path if path and not Path(path).resolve().is_relative_to(directory)
    ]


async def _need_format(core: Core) -> None:
    """Raise ConfigError if the cluster does not support what publishes of a mount need."""
    if await core.speaks(PUBLISH_FORMAT):
        return
    reply = await core.router.call_leader(Status(), core.config.deadline_s)
    status = expect(reply, StatusReply)
    newest = {status.node: status.format_max} | {p.node: p.format_max for p in status.peers}
    old = [str(node) for node, number in sorted(newest.items()) if number < PUBLISH_FORMAT]
    if not old:
        message = "the cluster has not finished its upgrade"
        raise ConfigError(message, hint="try again in a few seconds")
    message = f"these nodes are too old for a mount that can write: {', '.join(old)}"
    hint = "upgrade them, or mount with --read-only; nokv member list shows their formats"
    raise ConfigError(message, hint=hint)


def _keep_visible(core: Core, directory: str) -> None:
    """Raise ConfigError if the volume's objects or the disk cache lie below the directory."""
    volume, disk = core.volume, core.storage.disk
    if disk is not None and disk.folder.path.resolve().is_relative_to(directory):
        message = f"the disk cache is in {disk.folder.path}, which the mount would hide"
        raise ConfigError(message, hint="name a cache directory outside of the mount")
    if volume.kind == "local" and Path(volume.bucket).resolve().is_relative_to(directory):
        message = f"the volume's objects are in {volume.bucket}, which the mount would hide"
        raise ConfigError(message, hint="mount another directory")


def _unmount_on_signals(directory: str, device: Device | Pyfuse) -> None:
    """Unmount after the first signal, once no program uses the mount; at the second one at once."""
    loop = asyncio.get_running_loop()
    tasks: list[asyncio.Task[None]] = []
    own = device_of(directory)

    def stop() -> None:
        mounted = find_mount(directory)
        if mounted is None or mounted.device != own:
            device.stop()  # the mount is left in other mount namespaces only
        else:
            tasks.append(asyncio.create_task(_unmount(directory, force=bool(tasks))))

    for number in heeded(signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(number, stop)


def _commit_before_stop(journal: Journal) -> None:
    """Return the delegation before Ctrl-Z stops this process, whose session may then end."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    async def stop() -> None:
        with suppress(OSError):  # includes the timeout
            async with asyncio.timeout(STOP_S):
                await journal.give_back()
        loop.remove_signal_handler(signal.SIGTSTP)
        signal.raise_signal(signal.SIGTSTP)  # returns after SIGCONT
        loop.add_signal_handler(signal.SIGTSTP, begin)
        tasks.clear()

    def begin() -> None:
        if not tasks:
            tasks.add(loop.create_task(stop()))

    if signal.getsignal(signal.SIGTSTP) == signal.SIG_DFL:
        loop.add_signal_handler(signal.SIGTSTP, begin)


async def _unmount(directory: str, *, force: bool) -> None:
    reported = False
    while True:
        try:
            await asyncio.to_thread(unmount, directory, force=force)
        except OSError as error:
            if error.errno != errno.EBUSY:  # it was unmounted meanwhile
                return
        else:
            return
        if not reported:
            _LOG.warning("%s is in use: waiting for its programs or a second signal", directory)
            reported = True
        await asyncio.sleep(BUSY_POLL_S)
