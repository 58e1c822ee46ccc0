"""The worker process: does all work of a node that uses the object store or scans the state.

It connects to its own node like any client, with the admin secret. Only the leader's worker does
the work. The worker of a deposed leader can do no harm, because it deletes only objects that
nothing can need again (state/DESIGN.md). A second replica confirms each deletion.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from nokv._guard import EXIT_REFUSED, refuse_optimised
from nokv.backup.continuous.catalog import listings, read_announcement, remove_ended
from nokv.backup.epochs import store_epoch
from nokv.backup.first_start import check_first_start
from nokv.backup.lost_clusters import RECLAIM_S, check_not_gone, stated
from nokv.concurrency.unused_memory import free_regularly, share_heap
from nokv.errors import (
    ConfigError,
    ForeignVolume,
    NokvError,
    NotPermitted,
    NotReady,
    NotSupported,
    ObjectStoreError,
)
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import Outcomes
from nokv.objects.stores.open import open_store
from nokv.objects.volume_marker import take_store
from nokv.server import checkpoint_channel, logs
from nokv.server.config import NodeConfig
from nokv.server.datadir import CLAIMED_FILE, NodeFile, read_identity, state_path
from nokv.server.keyring import read_keyring
from nokv.server.process import ProcessSpec, die_with_parent
from nokv.server.tls import CurrentTls
from nokv.server.worker.backup_duties import (
    BackupKeeper,
    check_own_backups,
    make_scheduled,
    release_unneeded,
)
from nokv.server.worker.continuous_backup import Shipper
from nokv.server.worker.digester import Digester
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.server.worker.garbage_collector import IDLE_PAGES_MAX, Collector
from nokv.server.worker.inline_mover import InlineMover
from nokv.server.worker.learner_promotion import finish_joining
from nokv.server.worker.node_client import Context, NodeClient
from nokv.server.worker.pack_rewriter import Connect, PackRewriter
from nokv.server.worker.second_opinion import SecondOpinion
from nokv.server.worker.session_client import connect_to
from nokv.server.worker.shards import ShardKeeper, reach_from
from nokv.types.formats import MOVE_INLINE_FORMAT, REPACK_FORMAT
from nokv.types.reads import (
    GetOrigin,
    GetPending,
    GetVolume,
    OriginReply,
    PendingReply,
    VolumeReply,
)
from nokv.types.shards import ListPlaced, PlacedReply
from nokv.wire.rpc import (
    GcOrders,
    ReportGc,
    ReportStore,
)

log = logging.getLogger("nokv.worker")

STALE_PERIOD_S: Final = 3600.0
WRONG_VOLUME_S: Final = 10.0
"""Pause before a store that belongs to another volume is checked again."""
ORDERS_S: Final = 0.5
"""How often the worker asks for requested collector runs."""
RUN_ROUNDS_MAX: Final = 1000
"""Maximum number of rounds in a requested run, because clients may keep removing files."""
JOBS_PAUSE_S: Final = 0.05
"""How often a requested run checks the leader's background work."""
WARN_PAUSE_S: Final = 10.0
WARN_PAUSE_MAX_S: Final = 600.0
"""Pauses between two warnings about the same problem with the store: the first one, doubled up to
the maximum."""
QUIET_S: Final = 10.0
"""Time after the start in which an unreachable node is normal, because both processes start
together."""
KEY_STALE_MS: Final = 10_000
"""Allowed age of the KMS key, so that a stopping leader can ship without a majority."""
_MS: Final = 1_000_000


class Worker:
    """The work of one worker process for one shard, on the running event loop."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeFile,
        store: ObjectStore,
        tls: Context = lambda: None,
        *,
        shard: int = 0,
        outcomes: Outcomes | None = None,
        now_s: Callable[[], float] = time.monotonic,
        wall_ns: Callable[[], int] = time.time_ns,
        connect: Connect | None = None,
        rng: random.Random | None = None,
    ) -> None:
        connect = connect or partial(connect_to, config, identity)
        self._rng = rng or random.Random()
        self._outcomes = outcomes or Outcomes()
        """Of the attempts on the store, whose retries delay an error for a minute."""
        self._now_s = now_s
        self._wall_ns = wall_ns
        self.config: Final = config
        self.identity: Final = identity
        self.store: Final = store
        self._tls = tls
        self.shard: Final = shard
        self.client: Final = NodeClient(config, identity, self._tls, shard)
        self.first: Final = NodeClient(config, identity, tls) if shard else self.client
        """The connection to shard 0."""
        self.second: Final = self._second_opinion(self.client, shard)
        self._second_of_first = self._second_opinion(self.first, 0) if shard else self.second
        self.shipper: Final = Shipper(
            self.client,
            self.first,
            store,
            identity.cluster,
            config.worker,
            confirm=self._second_of_first.confirm_stream,
            check_intact=self.second.check_own,
            shard=shard,
            now_s=now_s,
            wall_ns=wall_ns,
        )
        self._ended_shards: dict[int, int] = {}
        """Shards whose end the bucket has, with a time after that end."""
        self._whole_stream = 0
        """The number of the last switch that has made the earlier streams needless."""
        self.collector: Final = Collector(
            self.client,
            store,
            volume=identity.cluster.volume.volume,
            shard=shard,
            grace_ns=config.worker.grace_ms * _MS,
            pace=self._pace,
            second=self.second,
            check=self._check_deletion,
            retention=self.shipper.retention,
            protect=self.shipper.protect,
        )
        self.rewriter: Final = PackRewriter(
            self.client,
            shard,
            connect,
            config.worker,
            now_s=now_s,
            pace=self._pace,
            protect=self.shipper.protect,
        )
        self.mover: Final = InlineMover(
            self.client,
            shard,
            connect,
            identity.cluster.volume.inline_max,
            now_s=now_s,
            pace=self._pace,
        )
        self._copies = PrivateCopies(connect)
        self._busy = False
        """Whether clients are sending commands to the node."""
        self._paced_s = 0.0
        """Time until which a busy node should not be asked to remove more rows."""
        self._collecting: Final = asyncio.Lock()
        """Allows one round at a time, whether requested or periodic."""
        self._run = (0, 0, "")
        """(office, number, error) of the last requested run."""
        self._claimed = False
        """Whether the bucket was claimed for this volume; never reset."""
        self._unclaimed = ""
        """Why the last attempt to claim it failed."""
        self._store_errors: Final[dict[str, str]] = {}
        """The periodic duties whose last round failed in the object store, with the error."""
        self._gone: str | None = None
        """Why this cluster must stop deleting, because another one owns the volume. Empty if it may
        continue, None if that is not known yet."""
        self._lost: str | None = "" if shard else None
        """Why this cluster must stop, because its nodes have lost their data. Empty if they have
        not, None if that is not known yet."""
        self._stored_epoch = False
        """Whether the bucket has the owner epoch of this cluster, if it was restored; never reset.
        """
        self._stale_due_s = 0.0
        self._started_s: Final = self._now_s()
        self._seen_node = False
        """Whether the node has answered at least once."""

    def _second_opinion(self, own: NodeClient, shard: int) -> SecondOpinion:
        connect = partial(NodeClient, self.config, self.identity, self._tls, shard)
        return SecondOpinion(own, connect, self._now_s)

    async def close(self) -> None:
        """Close the connections."""
        for one in (self.client, self.first, self.second, self._second_of_first):
            await one.close()

    async def run(self) -> None:
        """Work until cancelled."""
        logs.SHARD.set(self.shard)
        worker = self.config.worker
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._take_orders())
            await self._claim()
            tasks.create_task(self._watch_gone())
            await self._await_verdict()
            if self._lost:
                return  # the tasks above go on
            tasks.create_task(self.shipper.run(lambda: bool(self._gone)))
            tasks.create_task(self._repeat("collect", worker.interval_ms, self._collect))
            tasks.create_task(self._repeat("inline", worker.sweep_interval_ms, self._move_inline))
            if worker.rewrite_bytes_per_s:
                tasks.create_task(self._repeat("packs", worker.interval_ms, self._rewrite))
            if not self.shard:
                tasks.create_task(self._repeat("backups", worker.sweep_interval_ms, self._backups))
                tasks.create_task(
                    self._repeat("copies", worker.sweep_interval_ms, self._copies.remove)
                )
                tasks.create_task(
                    self._repeat("states", worker.sweep_interval_ms, self._copies.end_states)
                )
                tasks.create_task(self._repeat("streams", worker.sweep_interval_ms, self._streams))
                rarely_ms = 60 * worker.sweep_interval_ms
                tasks.create_task(self._repeat("tokens", rarely_ms, self._copies.delete_snapshots))
                tasks.create_task(self._repeat("shards", worker.sweep_interval_ms, self._shards))
            else:
                tasks.create_task(self._repeat("backups", worker.sweep_interval_ms, self._release))
            tasks.create_task(self._repeat("history", worker.sweep_interval_ms, self._retain))
            tasks.create_task(self._repeat("sweep", worker.sweep_interval_ms, self._sweep))

    async def _claim(self) -> None:
        """Create the bucket if necessary and mark it as this volume's.

        Every node's worker does this at its first start and writes the same mark, so clients need
        not wait for a leader.
        """
        volume, claimed = self.identity.cluster.volume, Path(self.config.data_dir, CLAIMED_FILE)
        warn_due_s, warn_pause_s = 0.0, WARN_PAUSE_S
        while True:
            try:
                if await take_store(self.store, volume.volume, claimed):
                    log.info("claimed the object store for this volume")
                if volume.kind != "memory":  # each process has its own
                    with suppress(OSError):
                        claimed.touch()  # noqa: ASYNC240 - quick
                await self._look_gone()
            except ForeignVolume as error:
                self._unclaimed = str(error)
                log.error("the object store is not ours, so nothing is collected: %s", error)
                await asyncio.sleep(WRONG_VOLUME_S)
            except NokvError as error:
                self._unclaimed = str(error)
                if self._now_s() >= warn_due_s:
                    log.warning("the object store cannot be used: %s", error)
                    warn_due_s = self._now_s() + warn_pause_s
                    warn_pause_s = min(2 * warn_pause_s, WARN_PAUSE_MAX_S)
                await asyncio.sleep(self.config.worker.interval_ms / 1000)
            else:
                if warn_due_s:
                    log.info("the object store is available again")
                self._claimed = True
                self._unclaimed = ""
                return

    async def _await_verdict(self) -> None:
        """Wait until `_look_lost` has an answer."""
        while True:
            with suppress(NokvError), self._using_store("backups"):
                return await self._look_lost()
            await asyncio.sleep(min(self.config.worker.interval_ms / 1000, ORDERS_S))

    async def _look_lost(self) -> None:
        """Check whether the bucket shows a newer backup or another first start than the state's.

        Data is lost only while the nodes are stopped, so the first answer remains. Raises NokvError
        if there is none yet.
        """
        if self._lost is not None:
            return
        cluster = self.identity.cluster
        if not (await self.client.read(GetOrigin(), OriginReply)).ready:
            raise NotReady("the restored volume does not serve yet")
        volume = await self.client.read(GetVolume(), VolumeReply)
        try:
            await check_own_backups(self.client, self.store, cluster.volume.volume, cluster.cluster)
            await check_first_start(self.store, cluster.cluster, volume.owner_epoch)
        except ForeignVolume as error:
            await self.second.confirm(GetVolume(), volume, lambda one: one.owner_epoch)
            log.error("%s; nothing is collected, and writes are refused", error)
            self._lost = error.message
        else:
            self._lost = self._lost or ""

    async def _look_gone(self) -> None:
        """Check whether this cluster still owns the volume.

        Raises NokvError if that cannot be determined.
        """
        try:
            await self._check_mine()
        except ForeignVolume as error:
            if not self._gone:
                log.error("%s; nothing is collected, and writes are refused", error)
            self._gone = error.message
        else:
            if self._gone:
                log.info("the volume is this cluster's again")
            self._gone = ""

    async def _watch_gone(self) -> None:
        """Check again and again, because another cluster may adopt the volume by mistake."""
        while True:
            pause_s = self.config.worker.sweep_interval_ms / 1000
            await asyncio.sleep(min(pause_s, RECLAIM_S) if self._gone else pause_s)
            with contextlib.suppress(NokvError), self._using_store("owner"):
                await self._look_gone()

    @contextlib.contextmanager
    def _using_store(self, duty: str) -> Iterator[None]:
        """Remember whether a round of a duty fails in the object store, for `nokv status`."""
        problem = ""
        try:
            yield
        except ObjectStoreError as error:
            problem = "" if isinstance(error, ForeignVolume) else str(error)  # `_gone` reports that
            raise
        finally:
            if problem:
                if not self._store_errors:
                    log.warning("the object store cannot be used: %s", problem)
                self._store_errors[duty] = problem
            elif self._store_errors.pop(duty, "") and not self._store_errors:
                log.info("the object store is available again")

    async def _check_mine(self) -> None:
        cluster = self.identity.cluster
        await check_not_gone(self.store, cluster.volume.volume, cluster.cluster)

    async def _check_deletion(self) -> None:
        """Raise an error unless two replicas know that only this cluster needs the objects."""
        await self._check_mine()
        if not (await self.second.read(GetOrigin(), OriginReply)).adopted:
            raise NotPermitted("another node says that the restored volume is not adopted")

    async def _repeat(
        self, name: str, interval_ms: int, work: Callable[[], Awaitable[None]]
    ) -> None:
        """Repeat `work` while the node leads. A typed error ends only the current round.

        A repeated error is logged once, and again when it is over.
        """
        last_logged = ""
        while True:
            try:
                leads = await self.client.leads()
                self._seen_node = True
                with self._using_store(name):
                    if leads:
                        await work()
            except NokvError as error:
                starting = not self._seen_node and self._now_s() < self._started_s + QUIET_S
                remains = isinstance(error, ConfigError | NotSupported)
                level = logging.WARNING if remains else logging.INFO
                if starting or str(error) == last_logged:
                    level = logging.DEBUG
                log.log(level, "%s: %s", name, error)
                last_logged = "" if starting else str(error)
            else:
                if last_logged:
                    log.info("%s: no trouble any more", name)
                last_logged = ""
            await asyncio.sleep(interval_ms / 1000)

    async def _may_delete(self) -> bool:
        """Return whether this cluster is the only owner of the volume."""
        return not self._gone and (await self.client.read(GetOrigin(), OriginReply)).adopted

    async def _backups(self) -> None:
        """End expired backups, release their holds, and create the backup that is due."""
        await self._check_mine()
        keeper = BackupKeeper(
            self.client,
            self.store,
            volume=self.identity.cluster.volume.volume,
            cluster=self.identity.cluster.cluster,
            grace_ns=self.config.worker.grace_ms * _MS,
            second=self.second,
        )
        schedule = self.config.backup
        rows = await keeper.maintain(
            adopted=await self._may_delete(), scheduled=schedule.every_ms > 0
        )
        if schedule.every_ms:
            now_ms = self._wall_ns() // _MS
            slot = now_ms - now_ms % schedule.every_ms
            if not keeper.made(rows, slot):
                await make_scheduled(self.config, self.identity, self.store, slot)

    async def _streams(self) -> None:
        """Delete the streams that nobody can restore any more."""
        origin = await self.client.read(GetOrigin(), OriginReply)
        if self._gone or not ((await self.shipper.check()).number or origin.restored):
            return
        found = await self.client.read(ListPlaced(), PlacedReply)
        await self.second.confirm(GetOrigin(), origin, lambda one: one.adopted)
        await self.second.confirm(ListPlaced(), found, lambda one: (one.newest, one.shards))
        ended = set(range(1, found.newest + 1)) - {one.number for one in found.shards}
        switch = await self.shipper.check(flush=ended != self._ended_shards.keys())
        now_ns, own = (await self.client.status()).wall_ns, self.identity.cluster
        self._ended_shards = dict.fromkeys(ended, now_ns) | self._ended_shards
        past = {n for n, at_ns in self._ended_shards.items() if at_ns < self.shipper.since_ns}
        if self._whole_stream < switch.number and await self._is_whole(switch.number, found):
            self._whole_stream = switch.number
        gone = await stated(self.store, own.volume.volume)
        if own.cluster not in gone:
            self.shipper.refusal = await remove_ended(
                self.store, own.cluster, self._whole_stream, past, gone if origin.adopted else ()
            )

    async def _is_whole(self, number: int, found: PlacedReply) -> bool:
        """Return whether a switch is off, or its stream has an image of each shard."""
        stream = await read_announcement(self.store, self.identity.cluster.cluster, number)
        if stream is None:
            return False
        has_image = {n for n, one in (await listings(self.store, stream)).items() if one.images}
        return not stream.is_on or has_image >= {0, *(one.number for one in found.shards)}

    async def _release(self) -> None:
        """Release what this shard holds for backups that shard 0 has deleted."""
        cluster = self.identity.cluster
        volume = cluster.volume.volume
        await release_unneeded(self.client, self.store, volume, cluster.cluster, self.second)

    async def _shards(self) -> None:
        cluster = self.identity.cluster
        secret = read_keyring(self.config.data_dir, self.identity).current
        reach = reach_from(self.config.rpc.listen, cluster.cluster, secret, self._tls(), self._rng)
        await ShardKeeper(self.client, self.store, cluster.volume.volume, reach, self.second).keep()

    async def _store_epoch(self) -> None:
        """Record a restored cluster's owner epoch in the bucket, for clusters restored later."""
        origin = await self.client.read(GetOrigin(), OriginReply)
        if not origin.ready:
            return
        if origin.restored:
            epoch = (await self.client.read(GetVolume(), VolumeReply)).owner_epoch
            cluster = self.identity.cluster
            await store_epoch(self.store, cluster.volume.volume, cluster.cluster, epoch)
        self._stored_epoch = True

    async def _collect(self) -> None:
        if not self._stored_epoch:
            await self._store_epoch()
        if not await self._may_delete():
            return
        async with self._collecting:
            await self._counted(self.collector.collect(IDLE_PAGES_MAX))

    async def _rewrite(self) -> None:
        status = await self.client.status()
        is_useful = status.format >= REPACK_FORMAT and not self.shipper.holds_collector
        if is_useful and await self._may_delete():
            # In another term, another node's worker may have collected.
            await self.rewriter.run_if_due((status.term, self.collector.shared_rows))

    async def _retain(self) -> None:
        """Look for restored clusters, and forget the pins that no retained state has."""
        if self._gone:
            return
        await self.shipper.check()
        await self.shipper.look_for_copies()
        if not self.shipper.holds_collector:
            await self.collector.forget_pins()

    async def _move_inline(self, *, now: bool = False) -> None:
        if (await self.client.status()).format >= MOVE_INLINE_FORMAT and await self._may_delete():
            await (self.mover.run_now() if now else self.mover.run_if_due())

    async def _sweep(self) -> None:
        if not await self._may_delete():
            return
        await self.shipper.check()  # a state that was set back takes published uploads for orphans
        async with self._collecting:
            await self._counted(self.collector.sweep())
        if self._now_s() >= self._stale_due_s:
            self._stale_due_s = self._now_s() + STALE_PERIOD_S
            before_ns = self._wall_ns() - self.config.worker.stale_upload_ms * _MS
            removed = await self.store.abort_stale(before_ns)
            if removed:
                log.info("removed %d files of interrupted puts", removed)

    async def _counted(self, work: Awaitable[int]) -> int:
        try:
            freed = await work
        except NokvError as error:
            self.collector.failures += not isinstance(error, NotPermitted)  # as during a drill
            raise
        self.collector.rounds += 1
        return freed

    # ------------------------------------------------------------ ordered runs

    async def _take_orders(self) -> None:
        """Report to the node and start the collector runs that operators request."""
        last_logged = problem = ""
        running: asyncio.Task[None] | None = None
        while True:
            try:
                unclaimed = "" if self._claimed else self._unclaimed or self._outcomes.error
                reported = unclaimed or next(iter(self._store_errors.values()), "")
                if problem != reported:
                    await self.client.call(ReportStore(reported))
                    problem = reported
                stop = self._lost or self.shipper.lost or self._gone
                totals = msgspec.structs.replace(self.collector.totals(), packs=self.rewriter.packs)
                report = ReportGc(totals, *self._run, stop, self.second.waiting_s)
                reply = await self.client.call(report)
                assert isinstance(reply, GcOrders), reply
                last_logged = ""
                self._busy = reply.busy
                if not reply.leads:
                    self.second.stop_waiting()
                order = (reply.office, reply.run)
                if running is not None and running.done():
                    running.result()
                    running = None
                wanted = reply.run and order != self._run[:2]
                tried = self._claimed or self._unclaimed
                if tried and reply.leads and wanted and running is None:
                    running = asyncio.create_task(self._ordered(*order))
            except NokvError as error:
                if str(error) != last_logged:
                    log.debug("orders: %s", error)
                last_logged = str(error)
            await asyncio.sleep(ORDERS_S)

    async def _ordered(self, office: int, number: int) -> None:
        self._run = (office, number, await self._ordered_run())

    async def _pace(self, rows: int) -> None:
        """Wait until a busy node may remove more rows, after this many."""
        now_s = self._now_s()
        self._paced_s = max(self._paced_s, now_s) + rows / self.config.worker.collect_busy_per_s
        if self._busy:
            await asyncio.sleep(self._paced_s - now_s)
        else:
            self._paced_s = now_s

    async def _ordered_run(self) -> str:
        """Collect everything that can be collected, and rewrite the mostly dead packs.

        Returns the reason if something was left, or an empty string.
        """
        try:
            if not self._claimed:
                return self._unclaimed
            if not self._gone:
                await self._look_lost()
            if reason := self._lost or self._gone:
                return reason
            if not await self._may_delete():
                return "the restored volume is not adopted, so its original may need the objects"
            await self.shipper.check(flush=True)
            await self.shipper.look_for_copies()
            left = await self._free_all()
            if (await self.client.status()).format >= REPACK_FORMAT:
                await self.rewriter.run_now()
            await self._move_inline(now=True)
        except NokvError as error:
            log.info("the requested run failed: %s", error)
            return str(error)
        return left or self.rewriter.problem

    async def _free_all(self) -> str:
        for _ in range(RUN_ROUNDS_MAX):
            freed = await self._free()
            waiting = await self.client.read(GetPending(), PendingReply)
            if not freed and not waiting.jobs:
                return ""
            await asyncio.sleep(JOBS_PAUSE_S if waiting.jobs else 0)
        return "clients keep removing files: the collector continues in the background"

    async def _free(self) -> int:
        async with self._collecting:
            freed = await self._counted(self.collector.collect())
            return freed + await self._counted(self.collector.sweep(anew=True))


async def _serve(spec: ProcessSpec, identity: NodeFile, tls: CurrentTls) -> int:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    # Ctrl-C reaches all processes. The supervisor ends this one after the shards have shipped.
    loop.add_signal_handler(signal.SIGINT, lambda: None)
    outcomes = Outcomes()
    cluster, first = identity.cluster, NodeClient(spec.config, identity, tls.client, 0)
    ask = partial(first.read, GetVolume(), VolumeReply, KEY_STALE_MS)
    store = open_store(cluster.volume, outcomes=outcomes, kms_key=cluster.kms_key or "", ask=ask)
    workers = [
        Worker(spec.config, identity, store, tls.client, shard=shard, outcomes=outcomes)
        for shard in spec.channel_fds
    ]
    digesters = [
        Digester(checkpoint_channel.inherited(fd), state_path(Path(spec.config.data_dir), shard))
        for shard, fd in spec.channel_fds.items()
        if spec.config.worker.digest
    ]
    for digester in digesters:
        digester.start()  # it announces itself, so the loop must start soon afterwards
    free_regularly()
    joining = finish_joining(spec.config, identity, tls)
    running = asyncio.gather(joining, *[worker.run() for worker in workers])
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    running.cancel()
    results = await asyncio.gather(running, return_exceptions=True)
    for digester in digesters:
        await digester.stop()
    for worker in workers:
        await worker.close()
    await first.close()
    await store.close()
    failure = results[0]
    if isinstance(failure, Exception):
        log.critical("the worker failed: %s", failure, exc_info=failure)
        return 1
    return 0


def main() -> int:
    """Run a worker process for the supervisor and return the exit code."""
    refuse_optimised()
    share_heap()
    spec = msgspec.json.decode(sys.stdin.buffer.readline(), type=ProcessSpec)
    die_with_parent(spec.parent)
    identity = read_identity(Path(spec.config.data_dir))
    logging_config = spec.config.logging
    logs.configure(
        logging_config.level, logging_config.format, node=identity.node, process="worker"
    )
    try:
        tls = CurrentTls(spec.config.tls, identity.cluster.cluster, identity.node)
    except ConfigError as error:
        log.error("the worker does not start: %s", error)
        return EXIT_REFUSED
    return asyncio.run(_serve(spec, identity, tls))


if __name__ == "__main__":
    sys.exit(main())
