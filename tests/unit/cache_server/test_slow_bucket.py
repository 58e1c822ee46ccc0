"""A bucket that is slow or throttled does not drive clients away from a shared cache."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from tests.unit.objects.faults import FaultyStore

from nokv.cache_server import filler
from nokv.errors import ObjectStoreUnavailable, Unavailable
from nokv.objects.cache import passes
from nokv.objects.cache.shared_settings import SharedCounts, SharedSettings
from nokv.objects.retry import Outcomes
from nokv.objects.s3.presigned_client import Answer, HttpClient
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.transfer import shared_cache

SLOW_DOWN = "503 SlowDown"


def request_for(name):
    return SimpleNamespace(path=f"/{name}", headers={})


def test_a_fill_outlives_its_requests(tmp_path, monkeypatch):
    async def main():
        store, outcomes = FaultyStore(MemoryStore()), Outcomes()
        await store.put("a", b"first")
        await store.put("b", b"second")
        gate, one = store.hold("get"), filler.Filler(store, outcomes, tmp_path, 1 << 20)
        outcomes.failed(ObjectStoreUnavailable(SLOW_DOWN))
        for name in "aab":
            answer = await one.answer(request_for(name))
            assert (answer.status, answer.text) == (425, SLOW_DOWN)
        gate.release()
        monkeypatch.setattr(filler, "PATIENCE_S", 30)
        assert ((await one.answer(request_for("a"))).body, store.calls["get"]) == (b"first", 1)

        gate = store.hold("get")
        abandoned = asyncio.create_task(one.answer(request_for("a")))
        await gate.reached.wait()
        abandoned.cancel()
        monkeypatch.setattr(filler, "UNCLAIMED_S", 0)
        gate.release()
        assert (await one.answer(request_for("b"))).body == b"second"  # the slot is free again

    for name, value in ("PATIENCE_S", 0.01), ("FILLS_MAX", 1), ("UNCLAIMED_S", 30):
        monkeypatch.setattr(filler, name, value)
    asyncio.run(main())


@pytest.mark.allow_logs("reading without a shared cache")
def test_a_client_waits_and_then_reports_the_error_of_the_bucket(monkeypatch):
    async def main():
        waiting = Answer(425, {"content-type": "text/plain"}, SLOW_DOWN.encode())
        send = AsyncMock(side_effect=[waiting, Answer(504, {}, b""), Answer(206, {}, b"x")])
        monkeypatch.setattr(HttpClient, "send", send)
        caches = shared_cache.SharedCaches(SharedSettings(("127.0.0.1:1",), "", 1), SharedCounts())
        await caches.fill("a", {"range": "bytes=0-0"})
        assert (send.call_count, caches.counts.failures) == (3, 0)
        send.side_effect, send.return_value = None, waiting
        monkeypatch.setattr(shared_cache, "SLOW_S", 0.01)
        with pytest.raises(Unavailable, match=SLOW_DOWN):
            await caches.fill("a", {"range": "bytes=0-0"})

    asyncio.run(main())


def test_passes_use_the_last_key_while_the_bucket_is_busy(monkeypatch):
    async def main():
        store = FaultyStore(MemoryStore())
        await passes.replace_key(store)
        maker = passes.Passes(store)
        first = await maker.make(bytes(32))
        await passes.replace_key(store)
        store.hold("get")
        assert await maker.make(bytes(32)) == first
        store.fail("get")
        assert await maker.make(bytes(32)) == first
        assert await maker.make(bytes(32)) != first

    monkeypatch.setattr(passes, "KEY_S", 0)
    monkeypatch.setattr(passes, "PATIENCE_S", 0.01)
    monkeypatch.setattr(passes.time, "time", lambda: 1000)
    asyncio.run(main())
