"""Retries: only what may pass, until the deadline, with jitter; slow lines. Time is simulated."""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import nullcontext
from typing import get_args

import pytest
from tests.unit.objects.clock import run
from tests.unit.objects.faults import FaultyStore

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreFull,
    ObjectStoreUnavailable,
)
from nokv.objects.interface import Data, Operation
from nokv.objects.retry import Outcomes, RetryingStore, RetryPolicy
from nokv.objects.stores.memory import MemoryStore
from nokv.types.limits import BLOCK_BYTES

PACKET_BYTES = 64 * 1024

OPERATIONS = get_args(Operation)
CALLS: dict[Operation, tuple[object, ...]] = {
    "put": ("x", b"data"),
    "get": ("x",),
    "head": ("x",),
    "list": ("",),
    "delete": (["x"],),
    "ensure_bucket": (),
    "abort_stale": (1,),
}


class Case:
    def __init__(self, policy: RetryPolicy | None = None) -> None:
        self.pauses: list[float] = []
        self.faulty = FaultyStore(MemoryStore())
        self.outcomes, rng = Outcomes(), random.Random(3)
        self.store = RetryingStore(self.faulty, policy, self.outcomes, rng=rng, sleep=self._note)

    async def _note(self, pause_s: float) -> None:
        self.pauses.append(pause_s)
        await asyncio.sleep(pause_s)

    async def call(self, operation: Operation) -> object:
        return await getattr(self.store, operation)(*CALLS[operation])


def test_every_operation_has_its_case() -> None:
    assert tuple(CALLS) == OPERATIONS


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_passing_failure_is_tried_again(operation: Operation) -> None:
    async def main() -> None:
        case = Case()
        await case.store.put("x", b"data")
        before = case.faulty.calls[operation]
        case.faulty.fail(operation, times=5)
        await case.call(operation)
        assert case.faulty.calls[operation] == before + 6
        assert len(case.pauses) == 5
        bounds = [0.05, 0.1, 0.2, 0.4, 0.8]
        assert all(0 <= pause <= bound for pause, bound in zip(case.pauses, bounds, strict=True))
        assert len(set(case.pauses)) == 5

    run(main())


@pytest.mark.parametrize("operation", sorted(set(OPERATIONS) - {"put", "get"}))
def test_administration_has_few_attempts(operation: Operation) -> None:
    async def main() -> None:
        case = Case(RetryPolicy(attempts=3))
        await case.store.put("x", b"data")
        before = case.faulty.calls[operation]
        case.faulty.fail(operation, times=100)
        if operation == "delete":
            failed = await case.store.delete(["x"])
            assert isinstance(failed["x"], ObjectStoreUnavailable)
        else:
            with pytest.raises(ObjectStoreUnavailable, match="injected"):
                await case.call(operation)
        assert case.faulty.calls[operation] == before + 3

    run(main())


class Away(MemoryStore):
    """Refuses connections until a time of the event loop."""

    until_s = 0.0

    async def put(self, name: str, data: Data) -> None:
        self._check()
        await super().put(name, data)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        self._check()
        return await super().get(name, offset, length)

    def _check(self) -> None:
        if asyncio.get_running_loop().time() < self.until_s:
            raise ObjectStoreUnavailable("connection refused")


@pytest.mark.parametrize("away_s", [2, 30, 55])
def test_a_put_and_a_get_survive_an_outage(away_s: float) -> None:
    async def main() -> None:
        inner = Away()
        store = RetryingStore(inner)
        clock = asyncio.get_running_loop().time
        inner.until_s = clock() + away_s
        await store.put("x", b"data")
        inner.until_s = clock() + away_s
        assert await store.get("x") == b"data"
        assert clock() < 2 * away_s + 5

    run(main())


@pytest.mark.parametrize("deadline_s", [5.0, 60.0, 600.0])
def test_an_outage_beyond_the_deadline_is_an_error_with_its_cause(deadline_s: float) -> None:
    async def main() -> None:
        inner = Away()
        inner.until_s = math.inf
        store = RetryingStore(inner, RetryPolicy(deadline_s=deadline_s))
        with pytest.raises(ObjectStoreUnavailable, match=r"connection refused; tried for \d+ s"):
            await store.put("x", b"data")
        assert deadline_s - 2 <= asyncio.get_running_loop().time() <= deadline_s

    run(main())


class Slow(MemoryStore):
    """A store behind a line that all its transfers share."""

    def __init__(self, mbit_per_s: float) -> None:
        super().__init__()
        self._bytes_per_s = mbit_per_s * 125_000
        self._line = asyncio.Lock()

    async def put(self, name: str, data: Data) -> None:
        await self._carry(len(data))
        await super().put(name, data)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        data = await super().get(name, offset, length)
        await self._carry(len(data))
        return data

    async def _carry(self, n_bytes: int) -> None:
        for _ in range(0, n_bytes, PACKET_BYTES):
            async with self._line:  # in turns
                await asyncio.sleep(PACKET_BYTES / self._bytes_per_s)


@pytest.mark.parametrize("mbit_per_s", [1.0, 4.0, 16.0, 1000.0])
def test_a_slow_line_only_takes_longer(mbit_per_s: float) -> None:
    async def main() -> None:
        store = RetryingStore(Slow(mbit_per_s))
        clock = asyncio.get_running_loop().time
        names = [f"x{i}" for i in range(16)]
        line_s = 16 * BLOCK_BYTES / (mbit_per_s * 125_000)
        start_s = clock()
        await asyncio.gather(*(store.put(name, bytes(BLOCK_BYTES)) for name in names))
        middle_s = clock()
        await asyncio.gather(*(store.get(name) for name in names))
        longest_s = line_s + 1 if mbit_per_s >= 16 else 2 * line_s + 60
        assert middle_s - start_s < longest_s
        assert clock() - middle_s < longest_s

    run(main())


def test_all_transfers_to_a_silent_server_end_at_the_deadline() -> None:
    async def main() -> None:
        case = Case()
        for nth in range(1, 1000):
            case.faulty.hold("put", nth)
        puts = [case.store.put(f"x{i}", bytes(BLOCK_BYTES)) for i in range(16)]
        failures = await asyncio.gather(*puts, return_exceptions=True)
        assert {type(failure) for failure in failures} == {ObjectStoreUnavailable}
        assert asyncio.get_running_loop().time() <= RetryPolicy().deadline_s + 1

    run(main())


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize(
    "error", [ObjectStoreError, ObjectMissing, ObjectCorrupt, ObjectStoreDenied, RuntimeError]
)
def test_what_does_not_pass_is_not_tried_again(
    operation: Operation, error: type[Exception]
) -> None:
    async def main() -> None:
        case = Case()
        await case.store.put("x", b"data")
        before = case.faulty.calls[operation]
        case.faulty.fail(operation, error=error)
        with pytest.raises(error, match="injected"):
            await case.call(operation)
        assert case.faulty.calls[operation] == before + 1
        assert case.pauses == []

    run(main())


def test_a_timeout_after_success_is_repeated_harmlessly() -> None:
    async def main() -> None:
        case = Case()
        case.faulty.fail("put", after=True)
        await case.store.put("x", b"data")
        assert await case.store.get("x") == b"data"
        case.faulty.fail("delete", after=True)
        assert await case.store.delete(["x"]) == {}
        assert case.faulty.calls["put"] == case.faulty.calls["delete"] == 2

    run(main())


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_call_that_hangs_is_given_up_and_tried_again(operation: Operation) -> None:
    async def main() -> None:
        case = Case()
        await case.faulty.inner.put("x", b"data")
        case.faulty.hold(operation)
        await case.call(operation)
        assert case.faulty.calls[operation] == 2

    run(main())


def test_a_cancelled_call_is_not_tried_again() -> None:
    async def main() -> None:
        case = Case()
        gate = case.faulty.hold("put")
        task = asyncio.ensure_future(case.store.put("x", b"data"))
        await gate.reached.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert case.faulty.calls["put"] == 1

    run(main())


class Stubborn(MemoryStore):
    """Refuses some objects for good and some for a number of times."""

    def __init__(self) -> None:
        super().__init__()
        self.passing = {"b": 2, "d": 1}
        self.asked: list[list[str]] = []

    async def delete(self, names: object) -> dict[str, ObjectStoreError]:
        assert isinstance(names, (list, tuple))
        self.asked.append(list(names))
        failed: dict[str, ObjectStoreError] = {}
        for name in names:
            if name == "c":
                failed[name] = ObjectStoreDenied("delete c: no")
            elif self.passing.get(name, 0) > 0:
                self.passing[name] -= 1
                failed[name] = ObjectStoreUnavailable(f"delete {name}: later")
        await super().delete([name for name in names if name not in failed])
        return failed


def test_a_delete_repeats_only_the_names_that_may_pass() -> None:
    async def main() -> None:
        inner = Stubborn()
        for name in "abcd":
            await inner.put(name, b"")

        async def no_sleep(_: float) -> None:
            return

        store = RetryingStore(inner, sleep=no_sleep)
        failed = await store.delete(list("abcd"))
        assert list(failed) == ["c"]
        assert isinstance(failed["c"], ObjectStoreDenied)
        assert inner.asked == [["a", "b", "c", "d"], ["b", "d"], ["b"]]
        assert inner.names == ["c"]

        inner.passing = {"c2": 1000}
        await inner.put("c2", b"")
        failed = await store.delete(["c", "c2", "gone"])
        assert {n: type(e) for n, e in failed.items()} == {
            "c": ObjectStoreDenied,
            "c2": ObjectStoreUnavailable,
        }

    run(main())


@pytest.mark.parametrize("operation", ["get", "put"])
@pytest.mark.parametrize(
    "kind", [ObjectStoreDenied, ObjectStoreError, ObjectMissing, ObjectStoreFull]
)
def test_a_mount_outlasts_refusals(operation: Operation, kind: type[ObjectStoreError]) -> None:
    async def main() -> None:
        case = Case()
        await case.store.put("x", b"data")
        case.outcomes.await_refusals(has_read_only_keys=False)
        case.faulty.fail(operation, times=10, error=kind)
        may_pass = kind in {ObjectStoreDenied, ObjectStoreError}
        with nullcontext() if may_pass else pytest.raises(kind):
            await case.call(operation)
        assert len(case.pauses) == 10 * may_pass

    run(main())


def test_read_only_keys_wait_only_after_they_have_written() -> None:
    async def main() -> None:
        case = Case()
        case.outcomes.await_refusals(has_read_only_keys=True)
        case.faulty.fail("put", error=ObjectStoreDenied)
        with pytest.raises(ObjectStoreDenied):
            await case.call("put")
        await case.call("put")
        case.faulty.fail("put", error=ObjectStoreDenied)
        await case.call("put")
        assert len(case.pauses) == 1

    run(main())
