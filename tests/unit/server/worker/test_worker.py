"""What the worker says while the store or its node does not answer."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import TypeVar
from unittest.mock import AsyncMock

import msgspec
import pytest
from tests.unit.objects.faults import FaultyStore
from tests.unit.server.local import LocalShard
from tests.unit.server.test_init import init_first

from nokv.backup.epochs import epochs_of
from nokv.backup.first_start import check_first_start
from nokv.backup.format import MANIFEST, place_of
from nokv.backup.lost_clusters import state_gone
from nokv.errors import (
    ForeignVolume,
    NokvError,
    ObjectStoreDenied,
    ObjectStoreUnavailable,
    Unavailable,
)
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import Outcomes, RetryingStore, RetryPolicy
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.volume_marker import take_store
from nokv.server.config import load
from nokv.server.datadir import CLAIMED_FILE
from nokv.server.worker.main import Worker
from nokv.types.reads import GetOrigin, OriginReply, Read
from nokv.wire.rpc import GcOrders, Pong, ReportGc, ReportStore, RequestBody, ResponseBody

V = TypeVar("V")


class DownStore(MemoryStore):
    """A store that is down for its first calls."""

    def __init__(self, failures: int) -> None:
        super().__init__()
        self.failures = failures

    async def ensure_bucket(self) -> None:
        if self.failures:
            self.failures -= 1
            raise ObjectStoreUnavailable("it is down")
        await super().ensure_bucket()


def make_worker(tmp_path: Path, store: ObjectStore) -> Worker:
    identity = init_first(tmp_path)
    overrides = {"worker.interval_ms": "1", "rpc.listen": "127.0.0.1:1"}
    return Worker(load(tmp_path / "node1.toml", overrides, {}), identity, store)


@pytest.mark.allow_logs("the object store cannot be used")
def test_a_store_that_is_down_is_warned_of_once_and_tried_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = DownStore(5)
    asyncio.run(make_worker(tmp_path, store)._claim())
    assert store.failures == 0
    assert len(store.names) == 1
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert [record.getMessage()[:35] for record in warnings] == [
        "the object store cannot be used: it"
    ]


def test_only_the_first_start_claims_an_empty_store(tmp_path: Path) -> None:
    """Later, it may be the mount point of a share that is not there yet."""
    worker = make_worker(tmp_path, MemoryStore())
    asyncio.run(worker._claim())
    volume, claimed = (
        worker.identity.cluster.volume.volume,
        Path(worker.config.data_dir, CLAIMED_FILE),
    )
    empty = MemoryStore()
    with pytest.raises(ForeignVolume):
        asyncio.run(take_store(empty, volume, claimed))
    assert not empty.names
    assert not asyncio.run(take_store(worker.store, volume, claimed))
    claimed.unlink()
    assert asyncio.run(take_store(empty, volume, claimed))


class Follower:
    """A node that does not lead, and collects its worker's reports about the store."""

    def __init__(self) -> None:
        self.reports: asyncio.Queue[str] = asyncio.Queue()

    async def call(self, body: RequestBody) -> ResponseBody:
        if isinstance(body, ReportStore):
            self.reports.put_nowait(body.problem)
        if isinstance(body, ReportGc):
            raise Unavailable("it does not lead")
        return Pong()


def test_a_missing_store_is_reported_while_the_first_claim_retries(tmp_path: Path) -> None:
    async def main() -> None:
        identity, outcomes = init_first(tmp_path), Outcomes()
        config = load(tmp_path / "node1.toml", {}, {})
        store = RetryingStore(DownStore(1000), RetryPolicy(attempts=1000), outcomes)
        worker = Worker(config, identity, store, outcomes=outcomes)
        worker.client = node = Follower()
        working = asyncio.gather(worker._take_orders(), worker._claim())
        assert "it is down" in await node.reports.get()
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.allow_logs("the object store cannot be used")
def test_a_store_that_fails_later_is_reported_until_it_works(tmp_path: Path) -> None:
    class Store(MemoryStore):
        is_down = False

        async def get(self, *args, **kwargs):
            if self.is_down:
                raise ObjectStoreUnavailable("it is down")
            return await super().get(*args, **kwargs)

    async def main() -> None:
        store = Store()
        identity = init_first(tmp_path)
        config = load(tmp_path / "node1.toml", {"worker.sweep_interval_ms": "1"}, {})
        worker = Worker(config, identity, store)
        worker.client = node = Follower()
        await worker._claim()
        store.is_down = True
        working = asyncio.gather(worker._take_orders(), worker._watch_gone())
        assert "it is down" in await node.reports.get()
        store.is_down = False
        assert await node.reports.get() == ""
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.allow_logs("the object store cannot be used")
def test_another_error_of_a_duty_ends_its_report_of_the_store(tmp_path: Path) -> None:
    worker = make_worker(tmp_path, MemoryStore())
    for error, is_reported in ((ObjectStoreUnavailable("down"), True), (Unavailable("x"), False)):
        with pytest.raises(type(error)), worker._using_store("backups"):
            raise error
        assert bool(worker._store_errors) == is_reported


@pytest.mark.allow_logs("has the volume: it was told")
def test_a_cluster_that_was_stated_to_be_gone_deletes_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    worker = make_worker(tmp_path, store)
    cluster = worker.identity.cluster
    caplog.set_level(logging.INFO, "nokv.worker")

    async def main() -> None:
        await worker._claim()
        await state_gone(store, cluster.volume.volume, [cluster.cluster], by="c2")
        with pytest.raises(ForeignVolume, match="cluster c2 has the volume"):
            await worker._backups()
        with pytest.raises(ForeignVolume, match="cluster c2 has the volume"):
            await worker.collector._delete(["blocks/x"])
        for _ in range(3):
            await worker._look_gone()
        assert not await worker._may_delete()  # without asking the node, which does not run
        assert "cluster c2 has the volume" in await worker._ordered_run()
        await store.delete([name for name in store.names if name.startswith("gone/")])
        await worker._look_gone()
        assert worker._gone == ""

    asyncio.run(main())
    said = [(record.levelname, record.getMessage().split(":")[0]) for record in caplog.records]
    assert said[1:] == [
        ("ERROR", "cluster c2 has the volume"),
        ("INFO", "the volume is this cluster's again"),
    ]


def test_a_restored_cluster_leaves_its_epoch_in_the_bucket_once_it_serves(tmp_path: Path) -> None:
    store = FaultyStore(MemoryStore())
    worker = make_worker(tmp_path, store)
    cluster = worker.identity.cluster
    shard = LocalShard()
    restored = OriginReply(restored=True, ready=False, adopted=False, version=9, lineage=())
    origins = [restored, *[msgspec.structs.replace(restored, ready=True)] * 4]

    async def read(request: Read, kind: type[V]) -> V:
        reply = origins.pop(0) if isinstance(request, GetOrigin) else None
        return reply if isinstance(reply, kind) else await shard.read(request, kind)

    worker.client.read = read  # type: ignore[method-assign]

    async def main() -> None:
        await worker._claim()
        before = {*store.inner.names}  # type: ignore[attr-defined]
        await worker._collect()
        store.fail("put")
        with pytest.raises(ObjectStoreUnavailable):
            await worker._collect()
        await worker._collect()
        assert await epochs_of(store, cluster.volume.volume, {cluster.cluster}) == {1}
        assert len({*store.inner.names} - before) == 1  # type: ignore[attr-defined]

    asyncio.run(main())
    assert worker._stored_epoch


def test_a_node_that_starts_is_no_news(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "nokv.worker")
    worker = make_worker(tmp_path, MemoryStore())
    levels: list[int] = []

    async def leads() -> bool:
        if len(levels) == 3:
            raise asyncio.CancelledError
        levels.append(len(levels))
        worker._seen_node = len(levels) == 3
        raise Unavailable("no connection")

    async def main() -> None:
        worker.client.leads = leads  # type: ignore[method-assign]
        with pytest.raises(asyncio.CancelledError):
            await worker._repeat("collect", 1, worker._collect)

    asyncio.run(main())
    said = [r.levelno for r in caplog.records if "no connection" in r.getMessage()]
    assert said == [logging.DEBUG, logging.DEBUG, logging.INFO]


def test_a_trouble_that_lasts_is_told_once_and_when_it_is_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "nokv.worker")
    worker = make_worker(tmp_path, MemoryStore())
    rounds = iter(["silence", "silence", "silence", "other", "", "", "silence"])

    async def leads() -> bool:
        worker._seen_node = True
        return True

    async def work() -> None:
        reason = next(rounds, None)
        if reason is None:
            raise asyncio.CancelledError
        if reason:
            raise Unavailable(reason)

    async def main() -> None:
        worker.client.leads = leads  # type: ignore[method-assign]
        with pytest.raises(asyncio.CancelledError):
            await worker._repeat("collect", 1, work)

    asyncio.run(main())
    said = [record.getMessage().split(" (")[0] for record in caplog.records]
    over = "collect: no trouble any more"
    assert said == ["collect: silence", "collect: other", over, "collect: silence"]


def test_remains_of_interrupted_puts_are_looked_for_now_and_then(tmp_path: Path) -> None:
    store = FaultyStore(MemoryStore())
    worker = make_worker(tmp_path, store)
    worker._gone = ""

    worker.shipper.check = AsyncMock()

    async def main() -> None:
        worker.client.read = LocalShard().read  # type: ignore[method-assign]
        for _ in range(2):  # the second is not due
            await worker._sweep()

    asyncio.run(main())
    assert store.calls["abort_stale"] == 1


@pytest.mark.allow_logs("the object store")
@pytest.mark.parametrize("error", [ForeignVolume, ObjectStoreDenied])
def test_a_requested_run_says_at_once_why_the_store_is_not_claimed(
    tmp_path: Path, error: type[NokvError]
) -> None:
    store = FaultyStore(MemoryStore())
    store.fail("ensure_bucket", times=1000, error=error)
    worker = make_worker(tmp_path, store)
    told: asyncio.Queue[ReportGc] = asyncio.Queue()

    async def call(report: RequestBody) -> ResponseBody:
        if isinstance(report, ReportStore):
            assert "ensure_bucket" in report.problem
            return Pong()
        assert isinstance(report, ReportGc)
        if report.error:
            told.put_nowait(report)
        return GcOrders(leads=True, busy=False, office=5, run=1)

    async def main() -> None:
        worker.client.call = call  # type: ignore[method-assign]
        running = asyncio.create_task(worker.run())
        report = await told.get()
        running.cancel()
        assert (report.office, report.finished) == (5, 1)
        assert "ensure_bucket" in report.error

    asyncio.run(main())


@pytest.mark.allow_logs("the object store|have lost their data")
def test_nothing_is_collected_before_the_backups_were_compared(tmp_path: Path) -> None:
    store = FaultyStore(MemoryStore())
    worker, shard = make_worker(tmp_path, store), LocalShard()
    worker.client.read, worker.client.version = shard.read, shard.version  # type: ignore[method-assign]
    worker.second.read = shard.read
    cluster = worker.identity.cluster

    async def main() -> None:
        await worker._claim()
        await store.put(place_of(cluster.volume.volume, "b", cluster.cluster, 99) + MANIFEST, b"{}")
        store.fail("list", times=1, error=ObjectStoreDenied)
        assert await worker._ordered_run()
        assert worker._lost is None
        assert await worker._ordered_run() == worker._lost != ""
        assert worker.collector.rounds == 0

    asyncio.run(main())


@pytest.mark.allow_logs("have lost their data")
def test_a_state_that_is_not_from_the_first_start_is_refused(tmp_path: Path) -> None:
    store, shard = MemoryStore(), LocalShard()
    first = make_worker(tmp_path, store)

    def verdict() -> str | None:
        worker = Worker(first.config, first.identity, store)
        worker.client.read = worker.second.read = shard.read  # type: ignore[method-assign]
        asyncio.run(worker._look_lost())
        return worker._lost

    assert verdict() == verdict() == ""
    (own,) = store.names
    asyncio.run(store.delete([own]))
    asyncio.run(check_first_start(store, first.identity.cluster.cluster, 77))
    assert verdict()
    assert own not in store.names


@pytest.mark.allow_logs("cannot record")
@pytest.mark.parametrize("method", ["put", "list"])
def test_a_key_without_access_to_the_first_start_stops_no_duty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    store = MemoryStore()
    allowed = getattr(store, method)

    async def restricted(name: str, *more: object) -> object:
        if name.startswith("clusters/"):
            raise ObjectStoreDenied("AccessDenied")
        return await allowed(name, *more)

    monkeypatch.setattr(store, method, restricted)
    worker = make_worker(tmp_path, store)
    worker.client.read = LocalShard().read  # type: ignore[method-assign]
    asyncio.run(worker._look_lost())
    assert worker._lost == ""
