"""A compute node: a simulated kernel, and the mount's own code from `Binding` downwards."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.simulation.whole.cluster import Cluster
from tests.simulation.whole.loop import Loop, Process
from tests.simulation.whole.mounts import limits
from tests.simulation.whole.mounts.connection import Connection
from tests.simulation.whole.mounts.dentries import Dentries, Thread
from tests.simulation.whole.mounts.inodes import Key
from tests.simulation.whole.mounts.kernel import Kernel
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Client

import nokv
import nokv_fuse.bindings.direct
import nokv_fuse.kernel.callers
import nokv_fuse.live.attributes
from nokv.client.fs import AsyncClient
from nokv.client.inner import Options, components
from nokv.objects.cache import default_place, disk
from nokv.objects.cache.files_eviction import CacheFolder
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.cluster import Requests
from nokv_fuse.files import page_merge
from nokv_fuse.files.page_copies import PageCopy
from nokv_fuse.live.mount_root import find_top
from nokv_fuse.metadata.nodes import UNRECORDED
from nokv_fuse.modes import Mount, live_mount
from nokv_fuse.settings import Settings, limits_of, with_defaults, with_token
from nokv_fuse.values import TREE_BITS
from nokv_fuse.writeback.workspace import check_workspace

THREADS: dict[int, Thread] = {}
"""Stands for `/proc`."""


class MountOptions(NamedTuple):
    """What the user of a machine has chosen."""

    settings: Settings
    cache: Path
    token: str
    uid: int
    """Of its programs."""


class Machine:
    """One life of a mount. It can be used once `start` has returned."""

    kernel: Kernel
    mount: Mount
    fs: AsyncClient

    def __init__(self, name: str, number: int, options: MountOptions, rng: random.Random) -> None:
        how = options.settings
        self.client = Client(
            name, number, is_mount=True, writes_back=how.write_back, wait_s=how.wait_s
        )
        self.process = Process(number)
        self.options = options
        self.is_ready = False
        self._rng = rng

    async def start(self, loop: Loop, cluster: Cluster) -> None:
        """Do what `nokv_fuse.process.serve` does. Call it in `process`."""
        how, cache, token, uid = self.options
        fields = limits_of(how.wait_s, write_back=how.write_back)
        fields |= {"parallel_gets": 64, "session_ttl_s": cluster.session_ttl_s}
        fields["cache_bytes"] = self._rng.choice((0, 2 * limits.BLOCK, fields["cache_bytes"]))
        config = nokv.ClientConfig(agent=self.client.name, **fields)
        core = cluster.make_core(cluster.addresses, config, token)
        await core.start()
        self.fs = AsyncClient(core, core.options)
        how = with_token(how, core.caller)._replace(is_private=False)
        how = with_defaults(how, await core.read_volume())
        await core.use_default_cache(disk.CacheSettings(str(cache), None))
        await core.object_store()
        top = await find_top(Requests(core, Options(how.wait_s)), components(how.subdir))
        if how.write_back:
            await check_workspace(core, Options(how.wait_s), top, force=True)
        connection = Connection(loop, self._rng, uid)
        dentries = Dentries(loop, connection, self._key_of, limits.PAGE)
        self.kernel = Kernel(dentries, self._rng)
        self.mount = live_mount(self.fs, top, how, dentries.notifications, UNRECORDED, None, None)
        dentries.root.key = (top.at.view, top.at.inode) if top.path else None
        metrics = Metrics()
        self.mount.live.moves.unanswered = metrics.unanswered
        binding = Binding(
            self.mount.fs, connection.reply, self.mount.snapshots, how.squash, metrics
        )
        connection.receive = binding.receive
        self.is_ready = True

    def _key_of(self, node: int) -> Key | None:
        if node >> TREE_BITS:
            return None
        found = self.mount.live.nodes.get(node)
        return found.view, found.inode

    def kill(self, loop: Loop) -> None:
        self.client.killed_s = loop.now_s
        loop.kill(self.process)
        if self.is_ready:
            self.kernel.dentries.connection.abort()

    async def unmount(self) -> None:
        """Call it in `process`, after all programs have ended."""
        await self.mount.fs.close()
        await self.fs.core.close()


def simulate_system(loop: Loop, rng: random.Random) -> None:
    """Replace what a mount reads from `/proc`, and the threads of its disk cache, for good."""
    nokv_fuse.kernel.callers.groups = lambda _: ()
    nokv_fuse.bindings.direct.is_killed = lambda _: False
    nokv_fuse.live.attributes.uses_descriptor = lambda pid, _: THREADS[pid].has_descriptor
    default_place.is_suitable = lambda _: True
    in_memory = rng.choice((0.0, 0.9))

    def read_at_once(folder: CacheFolder, name: str, offset: int, length: int) -> bytes | None:
        data = folder.read(name, offset, length) if rng.random() < in_memory else None
        return data if data is not None and len(data) == length else None

    def run(threads: disk._Threads, call: Callable[[], object]) -> asyncio.Future[object]:
        earlier, done = set(threads.open), loop.create_future()

        async def work() -> None:
            if earlier and threads._limit == 1:
                await asyncio.wait(earlier)
            await asyncio.sleep(10 ** rng.uniform(-4, -2) if rng.random() < 0.99 else 0.3)
            threads._call(call, done)

        threads.open.add(done)
        loop.create_task(work())
        return done

    def is_right(data: bytes | None, length: int, check: disk.Check) -> bool:
        found = verify(data, length, check)
        if found:
            reach(Event.DISK_CACHE_HIT)
        elif data and len(data) == length and any(data):
            reach(Event.DISK_CACHE_DAMAGED)
        return found

    verify, disk._is_right = disk._is_right, is_right
    CacheFolder.read_at_once, disk._Threads.run = read_at_once, run


def follow_merges(on_lost_base: Callable[[], None]) -> None:
    """Count the merges of pages, and report when a mount may have lost the base of one."""
    merged, fetch, keep_hashes = page_merge.merged, page_merge._fetch, PageCopy.keep_hashes

    def merge_and_count(*pages: Any) -> bytes:
        reach(Event.PAGES_MERGED)
        return merged(*pages)

    async def fetch_and_note(*arguments: Any) -> PageCopy | None:
        if (found := await fetch(*arguments)) is None:
            on_lost_base()
        return found

    def shrink_and_note(copy: PageCopy) -> None:
        on_lost_base()
        keep_hashes(copy)

    page_merge.merged, page_merge._fetch = merge_and_count, fetch_and_note
    PageCopy.keep_hashes = shrink_and_note


def delay_reads(rng: random.Random) -> None:
    """Let later answers overtake some replies to a mount's reads, as those of another node can."""
    read, share = Requests.read, rng.choice((0.0, 0.05, 0.3))

    async def read_and_wait(requests: Requests, *arguments: Any, **options: Any) -> Any:
        reply = await read(requests, *arguments, **options)
        if rng.random() < share:
            await asyncio.sleep(10 ** rng.uniform(-3, -1))
        return reply

    Requests.read = read_and_wait
