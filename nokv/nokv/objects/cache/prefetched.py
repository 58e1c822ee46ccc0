"""Verified bytes that were fetched before a program asked for them.

They are kept by object, never by path. So only a read that has a file's map can find them, and they
are never stale.
"""

from __future__ import annotations

import asyncio
from enum import Enum
from typing import Final, Protocol

from nokv.objects.interface import Data

PATIENCE_S: Final = 2.0
"""How long a read waits for a prefetch before it asks the store itself."""

FORGIVEN: Final = 16
"""Each guess may waste one more byte for so many bytes that programs read."""

SPAN_BYTES_MIN: Final = 1024
"""A smaller span counts as this much memory."""


class Guess(Enum):
    """The reason for a prefetch. Its value is the share of the memory that it may leave unread."""

    PACK = 0.25
    """Several of the last reads were in one pack."""
    WALK = 0.5
    """A program reads a directory in order."""
    SWEEP = 1.0
    """A program has read a good part of a directory, in any order."""


class Lender(Protocol):
    """The memory limit that prefetched bytes count towards."""

    @property
    def spare_bytes(self) -> int:
        """The most that they may use now."""

    def lend(self, n_bytes: int) -> None:
        """Note how much they use in all, and make room for it."""


class Span:
    """Bytes [start, end) of an object."""

    def __init__(self, name: str, start: int, end: int, guess: Guess) -> None:
        self.name: Final = name
        self.start: Final = start
        self.end: Final = end
        self.guess: Final = guess
        self.memory_bytes: Final = max(end - start, SPAN_BYTES_MIN)
        self.unread_bytes = end - start
        self.data: Final[asyncio.Future[Data | None]] = asyncio.get_running_loop().create_future()
        """The result is None if the fetch has failed."""


class Prefetched:
    """Keeps each span until it was read, or until its memory is needed, oldest first."""

    def __init__(self, lender: Lender) -> None:
        self.lender = lender
        self.held_bytes = 0
        self._spans: dict[Span, None] = {}
        self._by_name: dict[str, list[Span]] = {}
        self._debts = dict.fromkeys(Guess, 0)
        """The bytes that were fetched and not read. They remain a debt after their eviction."""

    def allowance_bytes(self, guess: Guess) -> int:
        """Return the largest debt of a guess."""
        return int(guess.value * self.lender.spare_bytes)

    def credit_bytes(self, guess: Guess) -> int:
        """Return how much a guess may fetch now."""
        return self.allowance_bytes(guess) - self._debts[guess]

    def find(self, name: str, start: int, end: int) -> Span | None:
        """Return a span that contains a range."""
        for span in self._by_name.get(name, ()):
            if span.start <= start and end <= span.end:
                return span
        return None

    def reserve(self, name: str, start: int, end: int, guess: Guess) -> Span | None:
        """Return a new span for the caller to `fill`; None if it exists or exceeds the credit."""
        span = Span(name, start, end, guess)
        if span.memory_bytes > self.credit_bytes(guess) or self.find(name, start, end):
            return None
        self.shrink(self.lender.spare_bytes - span.memory_bytes)
        self._spans[span] = None
        self._by_name.setdefault(name, []).append(span)
        self._debts[guess] += end - start
        self.held_bytes += span.memory_bytes
        self.lender.lend(self.held_bytes)
        return span

    def fill(self, span: Span, data: Data | None) -> None:
        """Set the bytes of a span, unless it has some. None: its fetch has failed."""
        if not span.data.done():
            span.data.set_result(data)
            if data is None:
                self._drop(span)

    async def take(self, name: str, start: int, end: int) -> Data | None:
        """Return a range that a program reads; None: the caller has to fetch it."""
        for guess in self._debts:
            self._repay(guess, (end - start) // FORGIVEN)
        if (span := self.find(name, start, end)) is None:
            return None
        if not span.data.done():
            await asyncio.wait([span.data], timeout=PATIENCE_S)
        if not span.data.done() or (data := span.data.result()) is None:
            self._drop(span)
            return None
        self._repay(span.guess, end - start)
        span.unread_bytes -= end - start
        if span.unread_bytes <= 0:
            self._drop(span)
        return memoryview(data)[start - span.start : end - span.start]

    def shrink(self, n_bytes: int) -> None:
        """Evict spans until they use at most this much memory."""
        while self._spans and self.held_bytes > n_bytes:
            self._drop(next(iter(self._spans)))

    def _repay(self, guess: Guess, n_bytes: int) -> None:
        self._debts[guess] = max(0, self._debts[guess] - n_bytes)

    def _drop(self, span: Span) -> None:
        if span in self._spans:
            del self._spans[span]
            self._by_name[span.name].remove(span)
            if not self._by_name[span.name]:
                del self._by_name[span.name]
            self.held_bytes -= span.memory_bytes
            self.lender.lend(self.held_bytes)
