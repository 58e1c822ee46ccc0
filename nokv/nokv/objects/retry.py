"""Deadlines and retries for all object stores.

Objects never change, so every operation may be repeated. An operation is retried after
`ObjectStoreUnavailable` or a timeout, and on a mount also after a refusal. The pauses grow
exponentially with full jitter (Brooker, "Exponential Backoff And Jitter", 2015).

PUT and GET are retried until a deadline, because a failed one ends a user's upload or read. Other
operations have few attempts, because their callers repeat them later or report the failure.

On a slow line, parallel transfers would all run out of time. So only as many bytes are in flight as
lately arrived in time, and an attempt may take twice as long as the last one.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import (
    LIST_NAMES_MAX,
    Data,
    ObjectInfo,
    ObjectStore,
    Operation,
    Page,
)
from nokv.objects.memory_budget import ByteBudget
from nokv.types.limits import BLOCK_BYTES

T = TypeVar("T")

UNTIL_DEADLINE: Final = frozenset[Operation]({"put", "get"})

GROWTH: Final = 8
"""A line gets so many times the bytes in its next round trip, if they would still be quick."""


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Limits for the retries of an operation. Times are seconds."""

    deadline_s: float = 60.0
    """Limit of the whole operation, including pauses. PUT and GET are retried until then."""
    attempts: int = 6
    """Attempts of any other operation."""
    attempt_deadline_s: float = 20.0
    """Limit of one attempt on a fast line. After it, a connection that hangs is replaced."""
    backoff_s: float = 0.05
    """Maximum of the first pause. It doubles with each attempt."""
    backoff_max_s: float = 2.0

    def __post_init__(self) -> None:
        assert self.attempts >= 1
        assert min(self.attempt_deadline_s, self.deadline_s) > 0

    def pause_s(self, attempt: int, rng: random.Random) -> float:
        """Return the pause after failed attempt number `attempt`, which counts from 1."""
        return rng.uniform(0, min(self.backoff_max_s, self.backoff_s * 2 ** min(attempt - 1, 32)))


class Outcomes:
    """Counts the attempts on a store, and knows which operations it usually permits."""

    def __init__(self) -> None:
        self.attempts = 0
        self.successes = 0
        self.failures = 0
        self.damaged = 0
        """Reads of a mount that met a missing or corrupt object."""
        self.error = ""
        """The message of the last attempt; empty if it succeeded."""
        self._permitted: set[Operation] = set()

    def await_refusals(self, *, has_read_only_keys: bool) -> None:
        """Treat refusals like an outage from now on, because a wrong policy is soon corrected.

        Read-only keys still fail at once to write, until one PUT has succeeded.
        """
        self._permitted = {"get"} if has_read_only_keys else {"get", "put"}

    def may_pass(self, operation: Operation, error: ObjectStoreError) -> bool:
        """Return whether another attempt may succeed after this error."""
        is_refusal = type(error) in {ObjectStoreDenied, ObjectStoreError}
        return isinstance(error, ObjectStoreUnavailable) or (
            is_refusal and operation in self._permitted
        )

    def succeeded(self, operation: Operation) -> None:
        """Count a successful attempt."""
        self.successes += 1
        self.error = ""
        if self._permitted and operation == "put":
            self._permitted.add(operation)

    def failed(self, error: ObjectStoreError) -> None:
        """Count a failed attempt."""
        self.failures += 1
        self.error = error.message


class _Line:
    """The speed of the connection to the store, judged by recent operations of one kind."""

    def __init__(self) -> None:
        self.room = ByteBudget(4 * BLOCK_BYTES)
        """Limits the bytes in flight. Each quick transfer raises the limit; a timeout
        lowers the limit to one block."""
        self.took_s = 0.0
        """Duration of the last attempt."""
        self.moved_s = 0.0
        """When the last attempt succeeded, by the clock of the event loop."""


class Retries:
    """Runs the operations on one store, and repeats them.

    Args:
        policy: the limits.
        outcomes: counts the attempts; several stores may share it.
        rng: random numbers for the jitter.
        sleep: waits for a number of seconds.
    """

    def __init__(
        self,
        policy: RetryPolicy | None = None,
        outcomes: Outcomes | None = None,
        *,
        rng: random.Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._policy = policy or RetryPolicy()
        self._outcomes = outcomes or Outcomes()
        self._rng = rng or random.Random()
        self._sleep = sleep
        self._lines: defaultdict[Operation, _Line] = defaultdict(_Line)

    async def run(
        self, operation: Operation, name: str, call: Callable[[], Awaitable[T]], n_bytes: int = 0
    ) -> T:
        """Return the result of `call`, which moves `n_bytes`, at most BLOCK_BYTES."""
        policy, line = self._policy, self._lines[operation]
        clock = asyncio.get_running_loop().time
        start_s = clock()
        end_s = start_s + policy.deadline_s
        took_s = 0.0
        attempt = 0
        while True:
            attempt += 1
            self._outcomes.attempts += 1
            waiting_s = clock()
            await line.room.acquire(n_bytes)
            # Waiting does not count while others succeed: the line is slow, but the store is there.
            end_s += max(0.0, line.moved_s - waiting_s)
            begun_s = clock()
            limit_s = max(policy.attempt_deadline_s, 2 * took_s, 2 * line.took_s)
            try:
                async with asyncio.timeout_at(min(end_s, begun_s + limit_s)):
                    result = await call()
                line.moved_s = clock()
                self._outcomes.succeeded(operation)
                share = (line.moved_s - begun_s) / policy.attempt_deadline_s
                if share < 1 / 2:
                    factor = GROWTH if share * GROWTH < 1 / 2 else 2
                    line.room.resize(line.room.limit_bytes + (factor - 1) * n_bytes)
                return result
            except ObjectStoreError as error:
                self._outcomes.failed(error)
                if not self._outcomes.may_pass(operation, error):
                    raise
                failure = error
            except TimeoutError as error:
                failure = ObjectStoreUnavailable(f"{operation} {name}: no answer in time")
                failure.__cause__ = error
                self._outcomes.failed(failure)
                line.room.resize(BLOCK_BYTES)
            finally:
                took_s = line.took_s = clock() - begun_s
                line.room.release(n_bytes)
            pause_s = policy.pause_s(attempt, self._rng)
            is_last = operation not in UNTIL_DEADLINE and attempt == policy.attempts
            if is_last or clock() + pause_s >= end_s:
                message = f"{failure.message}; tried for {max(1.0, clock() - start_s):.0f} s"
                raise ObjectStoreUnavailable(message, hint=failure.hint) from failure
            await self._sleep(pause_s)


class RetryingStore:
    """Wraps an `ObjectStore` and retries its operations. Further arguments: see `Retries`."""

    def __init__(
        self,
        store: ObjectStore,
        policy: RetryPolicy | None = None,
        outcomes: Outcomes | None = None,
        *,
        rng: random.Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self.inner = store
        self._retry = Retries(policy, outcomes, rng=rng, sleep=sleep).run

    async def put(self, name: str, data: Data) -> None:
        """Store an object."""
        n_bytes = min(len(data), BLOCK_BYTES)
        await self._retry("put", name, lambda: self.inner.put(name, data), n_bytes)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> Data:
        """Return a range of an object's bytes."""
        n_bytes = min(length or BLOCK_BYTES, BLOCK_BYTES)
        return await self._retry("get", name, lambda: self.inner.get(name, offset, length), n_bytes)

    async def head(self, name: str) -> ObjectInfo:
        """Return an object's size and time."""
        return await self._retry("head", name, lambda: self.inner.head(name))

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return a page of object names."""
        return await self._retry("list", prefix, lambda: self.inner.list(prefix, after, limit))

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete objects. Retry those whose deletion failed temporarily."""
        failed: dict[str, ObjectStoreError] = {}
        left = list(names)

        async def attempt() -> None:
            nonlocal failed, left
            failed = await self.inner.delete(left)
            again = [n for n, error in failed.items() if isinstance(error, ObjectStoreUnavailable)]
            if again:
                final.update({n: e for n, e in failed.items() if n not in again})
                left = again
                raise failed[again[0]]

        final: dict[str, ObjectStoreError] = {}
        try:
            await self._retry("delete", f"{len(left)} objects", attempt)
        except ObjectStoreUnavailable as error:
            return final | {name: failed.get(name, error) for name in left}
        return final | failed

    async def ensure_bucket(self) -> None:
        """Create the bucket if it does not exist."""
        await self._retry("ensure_bucket", "", self.inner.ensure_bucket)

    async def abort_stale(self, before_ns: int) -> int:
        """Remove what interrupted puts left."""
        return await self._retry("abort_stale", "", lambda: self.inner.abort_stale(before_ns))

    async def close(self) -> None:
        """Close the wrapped store."""
        await self.inner.close()
