"""Runs a mount: connects to the cluster, mounts the directory and serves it until the end."""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import logging
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from nokv._signals import heeded
from nokv.client import AsyncClient, ClientConfig, connect
from nokv.client.inner import AnyPath, Connecting, Core, Options, components, expect, join
from nokv.errors import ConfigError, Unavailable, UsageError
from nokv.monitoring.http import Answer, HttpServer
from nokv.mounts import MS_NOEXEC, MS_RDONLY, WRITTEN, Made, device_of, find_mount, unmount
from nokv.types.values import At, Caller
from nokv.wire.rpc import Status, StatusReply
from nokv.wire.secret import TokenFile
from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.cluster import Requests
from nokv_fuse.files.memory import Memory, reuse_blocks
from nokv_fuse.fs.operations import MEMORY_BYTES, VALID_S, Operations
from nokv_fuse.fs.snapshots import SnapshotDirectory
from nokv_fuse.fs.top import Cover, Top, find_in_snapshot, find_top
from nokv_fuse.handover.ledger import Ledger, Tables, new_file
from nokv_fuse.kernel.callers import as_token
from nokv_fuse.kernel.device import Agreed, Device
from nokv_fuse.kernel.notifier import aborted_if_killed
from nokv_fuse.metadata.nodes import UNRECORDED
from nokv_fuse.process import keeper
from nokv_fuse.process.audience import is_open_to_all, watch
from nokv_fuse.process.kept import Kept
from nokv_fuse.process.lease import keep, kept
from nokv_fuse.process.link import Link
from nokv_fuse.process.workspace import SESSION_S, check_workspace
from nokv_fuse.values import FAILURES, ROOT_NODE
from nokv_fuse.writeback.journal import Journal

if TYPE_CHECKING:
    from nokv_fuse.bindings.pyfuse import Pyfuse

BUSY_POLL_S: Final = 0.2
"""How often a mount in use is tried again. The kernel does not report its last use."""

STOP_S: Final = 10.0
"""How long Ctrl-Z waits for the commit of unsent changes."""

CONNECT_S: Final = 10.0
"""How long one attempt of a successor waits for the cluster."""

SMALL_OBJECTS_BYTES: Final = 4 << 20
"""Cache for small objects. A database that several machines change consists of many, and each
change makes the mount read the file again. Larger reads only use `--memory`."""

PUBLISH_FORMAT: Final = 3
"""The first state format whose publishes say which generation they replaced."""

DIRECT: Final = "direct"
"""The binding of this package, as opposed to `pyfuse3`."""

LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"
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
    """Treat `root` or `all` users as nobody, or all as the `UID:GID` of a token."""
    is_private: bool = False
    """Only this user may enter, and only the cluster checks permissions."""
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
    cluster: str = ""
    """For a successor: the addresses that the user gave."""
    cache_size: int | None = None
    """For a successor: that of the disk cache, if the user gave one."""


def limits_of(wait_s: float, *, write_back: bool) -> dict[str, Any]:
    """Return the fields of `ClientConfig` for the client that serves a mount."""
    limits = {"store_deadline_s": wait_s, "cache_bytes": SMALL_OBJECTS_BYTES, "cache_writes": True}
    return {**limits, "session_ttl_s": SESSION_S} if write_back else {**limits}


async def run(
    connecting: Connecting,
    source: str,
    directory: str,
    ready: Callable[[list[str]], None],
    how: Settings,
    link: Link | None = None,
) -> bool:
    """Serve a mount until it is unmounted, by `umount`, SIGTERM or SIGINT.

    Return whether write-back has lost changes.

    Args:
        connecting: the cluster; its caller must be root.
        source: what df(1) shows as the filesystem.
        directory: an absolute path without symbolic links.
        ready: called once programs can use the mount, with what does not work on this machine.
        how: the settings.
        link: leads to the keeper; None: the mount ends with this process.
    """
    avoid(directory)
    reuse_blocks()
    with aborted_if_killed(directory) if link is None else nullcontext():
        async with connecting as fs:
            _keep_visible(fs.core, directory)
            how = with_token(how, fs.core.caller)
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
                stopper, own = Stopper(directory, device_of(directory), device.stop, link), None
                if link is not None:
                    assert isinstance(device, Device)
                    settings = _to_json(fs.core, device, how, is_frozen=frozen)
                    own = Kept(
                        link, Ledger((new_file(), new_file())), settings, stopper.is_stopping
                    )
                mounted = partial(ready, device.consequences)
                ended = await answer(
                    fs, device, top, mounted, how, pages=pages, is_frozen=frozen, own=own
                )
                return ended.journal is not None and ended.journal.failure is not None


def with_token(how: Settings, caller: Caller) -> Settings:
    """Return the settings with which all processes act as the caller's token, if it has one.

    Only root's mount lets others in, as far as the modes allow. Any other one is private.
    """
    if not caller.token:
        return how
    if how.squash:
        message = "--squash has no effect with a token: all programs act as the token's user"
        raise UsageError(message, hint="leave it out")
    return how._replace(squash=as_token(caller), is_private=bool(os.geteuid()))


def _to_json(core: Core, device: Device, how: Settings, *, is_frozen: bool) -> str:
    """Return what `take_over` needs to know of the start."""
    disk = core.storage.disk
    return json.dumps(
        {
            "how": how._replace(subdir=os.fsdecode(how.subdir))._asdict(),
            "directory": device.directory,
            "device": device.made.device,
            "agreed": device.agreed,
            "is_frozen": is_frozen,
            "deadline_s": core.config.deadline_s,
            "cache_dir": "" if disk is None else os.fspath(disk.folder.path.parent),
        }
    )


async def take_over(link: Link, ledger: Ledger, connection: int, errors: int) -> int:
    """Serve the mount of an earlier process until its end, and return the exit code.

    `errors`: for a reload, what becomes standard error after it; else -1.
    """
    tables, is_reload = ledger.read(), errors >= 0
    start = json.loads(tables.start.settings)
    how, directory = Settings(**start["how"]), start["directory"]
    made, agreed = Made(connection, start["device"]), Agreed(*start["agreed"])
    own, pages = Kept(link, ledger, tables.start.settings), dict[str, Callable[[], Answer]]()
    stopper = Stopper(directory, made.device, lambda: os._exit(keeper.GIVEN_UP), link)
    own.is_stopping, tasks = stopper.is_stopping, list[asyncio.Task[None]]()
    if not is_reload:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, keeper.HANDLED)
    reuse_blocks()
    end_s = time.monotonic() + how.wait_s
    while True:
        try:
            fs, tables = await _inherit(own, tables, start, is_reload=is_reload)
            break
        except FAILURES as error:
            if is_reload:
                raise
            if time.monotonic() >= end_s:
                _LOG.error("the mount cannot go on: %s", error)
                return keeper.GIVEN_UP
            await asyncio.sleep(BUSY_POLL_S)
    root = tables.nodes[ROOT_NODE]
    top = Top(tables.start.path, At(root.view, root.inode), tables.start.snapshot)
    device = Device("", directory, made=made, agreed=agreed)
    del tables  # they need as much memory as the nodes

    def ready() -> None:
        if is_reload:
            os.dup2(errors, 2)
            os.close(errors)
        stopper.stop_serving = device.stop
        signal.pthread_sigmask(signal.SIG_UNBLOCK, keeper.HANDLED)
        tasks.append(asyncio.create_task(_serve_pages(how.metrics, pages)))
        if top.snapshot is not None:
            tasks.append(asyncio.create_task(keep(fs, top.snapshot, 0.0)))

    try:
        ended = await answer(
            fs, device, top, ready, how, pages=pages, is_frozen=start["is_frozen"], own=own
        )
    finally:
        for task in tasks:
            task.cancel()
        await fs.close()
    if own.has_lost or (ended.journal is not None and ended.journal.failure is not None):
        _LOG.error("some changes of %s were lost", how.subdir)
        return 1
    return 0


async def _inherit(
    own: Kept, tables: Tables, start: dict[str, Any], *, is_reload: bool
) -> tuple[AsyncClient, Tables]:
    """Connect to the cluster of the mount, and return its last tables."""
    how = Settings(**start["how"])
    limits = limits_of(how.wait_s, write_back=how.write_back)
    config = ClientConfig(deadline_s=start["deadline_s"], agent=f"nokv-cli:{os.getpid()}", **limits)
    addresses = dict.fromkeys([*how.cluster.split(","), *tables.start.addresses])
    limit_s = min(CONNECT_S, how.wait_s)
    try:
        async with asyncio.timeout(limit_s):
            fs = await connect(
                [one.strip() for one in addresses],
                config=config,
                caller=Caller(),
                cluster_id=tables.start.cluster,
                token=TokenFile(**start["token"]) if "token" in start else "",
                cache_dir=start["cache_dir"],
                cache_size=how.cache_size,
            )
    except TimeoutError:
        message = f"no node of the cluster answered within {limit_s:g} s"
        raise Unavailable(message) from None
    try:
        if is_reload:  # a program that cannot use the store must not replace one that can
            await fs.core.object_store()
        return fs, await own.inherit(fs.core, tables, limit_s, is_reload=is_reload)
    except BaseException:
        await fs.close()
        raise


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
    own: Kept | None = None,
) -> Operations:
    """Answer the requests of a mount until its end, and store what programs have written.

    Return the operations, which know of losses. `pages` gets the page of metrics. `own` is
    for a mount with a keeper. The other arguments are those of `run` and `Operations`.
    """
    watching = None
    if how.is_private and os.geteuid() != fs.core.caller.uid:
        owner = os.geteuid(), os.getegid()  # git and others refuse what is not the user's own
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
            touch=UNRECORDED if own is None else own.touched.add,
        )
        past, is_first = None, own is None or own.restorer is None
        if top.snapshot is None:
            past = SnapshotDirectory(fs, operations, join(top.path), how.wait_s)
        elif operations.frozen is not None:
            if not is_first:  # the snapshot may have been closed
                operations.frozen.guard(is_guarded=True)
            watching = asyncio.create_task(
                watch(fs, top.snapshot, how.wait_s, operations.frozen, is_checked=is_first)
            )
        if operations.journal is not None:
            _commit_before_stop(operations.journal)
        counted = Metrics()
        if pages is not None:
            pages["/metrics"] = partial(counted.page, operations)
        if not isinstance(device, Device):
            serving = asyncio.create_task(device.answer(operations, past, how.squash, counted))
        elif own is None:
            skipped = device.agreed.skipped
            binding = Binding(operations, device.reply, past, how.squash, counted, skipped)
            serving = asyncio.create_task(_serve(device, binding, lambda: None))
        else:
            binding = own.bind(device, operations, past, how.squash, counted)
            serving = asyncio.create_task(_serve(device, binding, own.ending))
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
    checks, shared = how.squash != "all" and not how.is_private, not how.is_private
    if how.binding == DIRECT:
        return Device(
            source, directory, flags, kernel_checks=checks, shared=shared, is_frozen=is_frozen
        )
    from nokv_fuse.bindings.pyfuse import Pyfuse

    return Pyfuse(source, directory, flags, kernel_checks=checks, shared=shared)


async def _serve(device: Device, binding: Binding, ending: Callable[[], None]) -> None:
    """Answer all requests, until the directory is unmounted."""
    await device.serve(binding.receive)
    ending()
    await binding.finish()


async def _serve_pages(listen: str, pages: dict[str, Callable[[], Answer]]) -> None:
    """Serve pages until this is cancelled. A crashed process may hold the port for a moment."""
    server = HttpServer(listen, pages)
    while True:
        with suppress(OSError):
            await server.start()
            break
        await asyncio.sleep(BUSY_POLL_S)
    try:
        await asyncio.Event().wait()
    finally:
        await server.stop()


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


def avoid(directory: str) -> None:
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
    avoid_imports(directory)


def avoid_imports(directory: str) -> None:
    """Make sure that no later import searches the mount."""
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


class Stopper:
    """Unmounts after the first signal, once no program uses the mount; at the second one at once.

    Terminals and systemd send each signal to the keeper too, so the two counts are not added.
    """

    def __init__(
        self, directory: str, device: str, stop_serving: Callable[[], None], link: Link | None
    ) -> None:
        self.stop_serving = stop_serving
        self._directory = directory
        self._device = device
        self._link = link
        self._signals = 0
        self._tasks: list[asyncio.Task[None]] = []
        for number in heeded(*keeper.STOPS):
            asyncio.get_running_loop().add_signal_handler(number, self._signalled)
        if link is not None:
            link.on_stop = self._stop
            link.listen()

    def is_stopping(self) -> bool:
        """Return whether a signal has arrived."""
        return bool(self._tasks)

    def _signalled(self) -> None:
        self._signals += 1
        self._stop()

    def _stop(self) -> None:
        count = max(self._signals, self._link.stops if self._link is not None else 0)
        if count <= len(self._tasks):
            return
        mounted = find_mount(self._directory)
        if mounted is None or mounted.device != self._device:
            self.stop_serving()  # the mount is left in other mount namespaces only
        else:
            self._tasks.append(asyncio.create_task(_unmount(self._directory, force=count > 1)))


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
