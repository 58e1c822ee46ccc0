"""Runs a mount: connects to the cluster, mounts the directory and serves it until the end."""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from nokv.client import AsyncClient
from nokv.client.inner import Connecting, Core, Options, components
from nokv.concurrency.unused_memory import collect_rarely, free_regularly
from nokv.host.mounts import MS_NOEXEC, MS_RDONLY, WRITTEN, can_record, device_of, record_source
from nokv.monitoring.http import Answer, HttpServer
from nokv.objects.cache.disk import CacheSettings
from nokv.wire.address import cannot_listen
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.cluster import Requests
from nokv_fuse.files.memory import reuse_blocks
from nokv_fuse.handover.ledger import Ledger, new_file
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.notifier import aborted_if_killed
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import Cover, Top, find_in_snapshot, find_top
from nokv_fuse.metadata.nodes import UNRECORDED
from nokv_fuse.modes import Mount, live_mount, snapshot_mount
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.process.signals import Stopper, commit_before_stop
from nokv_fuse.process.startup_checks import (
    avoid,
    has_read_only_keys,
    need_format,
    need_visible_storage,
)
from nokv_fuse.process.succession import Succession
from nokv_fuse.readers.limits import automatic_count
from nokv_fuse.readers.pool import Pool
from nokv_fuse.settings import (
    DIRECT,
    LATER_FIELDS,
    Settings,
    requests_for,
    with_defaults,
    with_token,
)
from nokv_fuse.snapshot.access import is_open_to_all, watch_access
from nokv_fuse.snapshot.filesystem import SnapshotFilesystem
from nokv_fuse.snapshot.lease import leased
from nokv_fuse.writeback.workspace import check_workspace

if TYPE_CHECKING:
    from nokv_fuse.bindings.pyfuse import Pyfuse

LISTEN_PAUSE_S: Final = 0.5
NOT_OPEN: Final = "some users may not read this snapshot, so each open asks the cluster"
READ_ONLY_KEYS: Final = "the object store refuses writes with these keys, so most writes will fail"


async def run(
    connecting: Connecting,
    source: str,
    directory: str,
    ready: Callable[[list[str]], None],
    how: Settings,
    channel: KeeperChannel | None = None,
    alias: str = "",
    default_cache: CacheSettings | None = None,
) -> bool:
    """Serve a mount until it is unmounted, by `umount`, SIGTERM or SIGINT.

    Return whether write-back has lost changes.

    Args:
        connecting: the cluster; its caller must be root.
        source: what df(1) shows as the filesystem.
        directory: an absolute path without symbolic links.
        ready: called once programs can use the mount, with what does not work on this machine.
        how: the settings.
        channel: leads to the keeper; None: the mount ends with this process.
        alias: the source in fstab, which df(1) then shows instead.
        default_cache: the disk cache, if the volume allows it.
    """
    avoid(directory)
    reuse_blocks()
    with aborted_if_killed(directory) if channel is None else nullcontext():
        async with connecting as fs:
            need_visible_storage(fs.core, directory)
            how = with_token(how, fs.core.caller)
            read_only = how.read_only or bool(how.snapshot)
            if not read_only:
                await need_format(fs.core)
            how = with_defaults(how, await fs.core.read_volume())
            await fs.core.use_default_cache(default_cache)
            await fs.core.object_store()  # or programs would lose what they overwrite
            if not read_only:
                how = how._replace(has_read_only_keys=await has_read_only_keys(fs.core))
            await fs.core.storage.shared_caches()  # or the first read would load their client
            if how.snapshot:
                top = await find_in_snapshot(fs, how.snapshot, how.subdir)
            else:
                top = await find_top(Requests(fs.core, Options(how.wait_s)), components(how.subdir))
            if how.write_back:
                await check_workspace(fs.core, Options(how.wait_s), top, force=how.force)
                source += f"{WRITTEN}{top.at.view}:{top.at.inode}"
            async with leased(fs, top.snapshot), _pages(how.metrics) as pages:
                flags = MS_RDONLY * read_only | MS_NOEXEC * how.noexec
                is_immutable = False
                if top.snapshot is not None and not how.squash:
                    is_immutable = await is_open_to_all(fs, top.snapshot, how.wait_s)
                is_recorded = bool(alias) and can_record()
                shown = alias if is_recorded or (alias and not how.write_back) else source
                device = _mount(shown, directory, flags, how, is_immutable=is_immutable)
                if is_recorded:
                    record_source(directory, alias, source)
                if top.snapshot is not None and not (how.squash or is_immutable):
                    device.warnings.append(NOT_OPEN)
                if how.has_read_only_keys:
                    device.warnings.append(READ_ONLY_KEYS)
                stopper = Stopper(directory, device_of(directory), device, channel)
                succession = None
                if channel is not None:
                    assert isinstance(device, Device)
                    settings = _to_json(fs.core, device, how, is_immutable=is_immutable)
                    succession = Succession(
                        channel, Ledger((new_file(), new_file())), settings, stopper
                    )
                mounted = partial(ready, device.warnings)
                ended = await answer(
                    fs,
                    device,
                    top,
                    mounted,
                    how,
                    pages=pages,
                    is_immutable=is_immutable,
                    succession=succession,
                    stopper=stopper,
                )
                return ended.has_lost_changes


def _to_json(core: Core, device: Device, how: Settings, *, is_immutable: bool) -> str:
    """Return the settings that `take_over` needs."""
    disk, cache = core.storage.disk, {"cache_dir": ""}
    if disk is not None:
        cache["default_cache" if disk.is_default else "cache_dir"] = str(disk.folder.path.parent)
    fields = how._replace(subdir=os.fsdecode(how.subdir))._asdict()
    later = {name: fields.pop(name) for name in LATER_FIELDS}
    return json.dumps(
        {
            "how": fields,
            **later,
            "directory": device.directory,
            "device": device.made.device,
            "agreed": device.agreed,
            "is_frozen": is_immutable,
            "deadline_s": core.config.deadline_s,
            "client_id": core.config.client_id,
            **cache,
        }
    )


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
    is_immutable: bool = False,
    shows_snapshots: bool = True,
    succession: Succession | None = None,
    stopper: Stopper | None = None,
    beside: Callable[[Mount, Metrics], Coroutine[None, None, None]] | None = None,
) -> Mount:
    """Answer the requests of a mount until its end, and store what programs have written.

    Return the mount, which knows of losses. `pages` gets the page of metrics. `succession` is
    for a mount with a keeper, and `stopper` for one that signals end. `beside` runs meanwhile.
    The other arguments are those of `run` and `Context`.
    """
    tasks: list[asyncio.Task[None]] = []
    if how.is_private and os.geteuid() != fs.core.caller.uid:
        owner = os.geteuid(), os.getegid()  # git and others refuse what is not the user's own
    try:
        touch = UNRECORDED if succession is None else succession.touched.add
        if is_immutable:
            mount = snapshot_mount(fs, top, how, device.notifications, touch)
        else:
            mount = live_mount(fs, top, how, device.notifications, touch, cover, owner)
        if not shows_snapshots:
            mount = mount._replace(snapshots=None)
        is_first = succession is None or succession.restorer is None
        if is_first:
            await mount.live.read_root()
        else:  # programs are waiting
            tasks.append(asyncio.create_task(mount.live.read_root()))
        if top.snapshot is not None and isinstance(mount.fs, SnapshotFilesystem):
            if not is_first:  # the snapshot may have been closed
                mount.fs.guard(is_guarded=True)
            watching = watch_access(fs, top.snapshot, how.wait_s, mount.fs, is_checked=is_first)
            tasks.append(asyncio.create_task(watching))
        if stopper is not None:
            stopper.mount = mount
        if mount.journal is not None:
            commit_before_stop(mount.journal)
        metrics = Metrics()
        mount.live.moves.unanswered = metrics.unanswered
        if beside is not None:
            tasks.append(asyncio.create_task(beside(mount, metrics)))
        if pages is not None:
            pages["/metrics"] = partial(metrics.page, mount.fs)
        serving = asyncio.create_task(_serving(device, mount, how, metrics, succession))
        collect_rarely()
        free_regularly()
        ready()
        await serving
    finally:
        for task in tasks:
            task.cancel()
        device.close()
    await mount.fs.close()
    return mount


def _serving(
    device: Device | Pyfuse,
    mount: Mount,
    how: Settings,
    metrics: Metrics,
    succession: Succession | None,
) -> Coroutine[None, None, None]:
    """Bind a mount to its device, and return the work that answers its requests."""
    if not isinstance(device, Device):
        return device.answer(mount.fs, mount.snapshots, how.squash, metrics)
    if succession is None:
        skipped = device.agreed.skipped
        binding = Binding(mount.fs, device.reply, mount.snapshots, how.squash, metrics, skipped)
        return _serve(device, binding, lambda: None)
    binding = succession.bind(device, mount, how.squash, metrics)
    _add_readers(mount, device, binding, how, succession.channel)
    return _serve(device, binding, succession.ending)


def _add_readers(
    mount: Mount, device: Device, binding: Binding, how: Settings, channel: KeeperChannel
) -> None:
    """Give a snapshot its readers. They start in a later turn of the loop, and inherit the log."""
    if not how.snapshot:
        return
    is_fixed = how.readers is not None
    if count := how.readers if is_fixed else automatic_count(how.memory_bytes):
        assert isinstance(mount.fs, LiveFilesystem)
        pool = Pool(mount.fs, device, binding, channel.environment, count, is_fixed=is_fixed)
        binding.readers, binding.metrics.add_readers = pool, pool.add_to
        device.after_burst = pool.flush


def _mount(
    source: str, directory: str, flags: int, how: Settings, *, is_immutable: bool
) -> Device | Pyfuse:
    checks, shared = how.squash != "all" and not how.is_private, not how.is_private
    if how.binding == DIRECT:
        return Device(
            source,
            directory,
            flags,
            kernel_checks=checks,
            shared=shared,
            is_immutable=is_immutable,
            background=requests_for(how.memory_bytes, read_only=bool(flags & MS_RDONLY)),
        )
    from nokv_fuse.bindings.pyfuse import Pyfuse

    return Pyfuse(source, directory, flags, kernel_checks=checks, shared=shared)


async def _serve(device: Device, binding: Binding, ending: Callable[[], None]) -> None:
    """Answer all requests, until the directory is unmounted."""
    await device.serve(binding.receive)
    ending()
    await binding.finish()


@asynccontextmanager
async def _pages(listen: str) -> AsyncIterator[dict[str, Callable[[], Answer]]]:
    """Serve the pages that the block adds, unless `listen` is empty.

    The mount does not wait for an address or a name that this machine does not have yet.

    Raises:
        ConfigError: the port is taken, or needs privileges.
    """
    pages: dict[str, Callable[[], Answer]] = {}
    server, later = metrics_server(listen, pages), None
    try:
        await server.start()
    except OSError as error:
        if error.errno in {errno.EADDRINUSE, errno.EACCES}:
            raise cannot_listen(error, "--metrics") from None
        logging.getLogger("nokv.mount").warning("no metrics at %s yet: %s", listen, error)
        later = asyncio.create_task(serve_when_possible(server))
    try:
        yield pages
    finally:
        if later is not None:
            later.cancel()
        await server.stop()


def metrics_server(listen: str, pages: dict[str, Callable[[], Answer]]) -> HttpServer:
    """Return a server that listens only at this address, and answers all who reach it."""
    return HttpServer(listen, pages, public=["/metrics"], keep_host=True)


async def serve_when_possible(server: HttpServer) -> None:
    """Serve until this is cancelled. The address may be late, or a crashed process may hold it."""
    while True:
        with suppress(OSError):
            await server.start()
            break
        await asyncio.sleep(LISTEN_PAUSE_S)
    try:
        await asyncio.Event().wait()
    finally:
        await server.stop()
