"""Compare families of records without loading them: look single ones up, or join sorted rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from nokv.state.store import keys
from nokv.state.store.branches import VERSIONED
from nokv.state.store.families import Family
from nokv.state.store.records import Job, decode_job, is_whiteout
from nokv.state.store.txn import Present

Sort = Callable[[Iterator[bytes]], Iterable[bytes]]
"""`sorted`, or a function that sorts on disk."""

LOADED_MAX: Final = 10_000
"""A family with fewer records is decoded once and kept in memory."""


def own_rows(present: Present, family: Family) -> Iterator[tuple[bytes, bytes]]:
    """Yield all rows of a family in order, without whiteouts."""
    rows = present.own_scan(family, b"\x00", b"\xff" * 9)
    return (row for row in rows if not is_whiteout(row[1])) if family in VERSIONED else rows


def jobs_of(present: Present) -> Iterator[Job]:
    """Yield the background jobs. The removal of a tree can queue one for each directory."""
    rows = present.own_scan(Family.META, keys.JOB_PREFIX, keys.after_prefix(keys.JOB_PREFIX))
    return (decode_job(value) for _, value in rows)


class Records[T]:
    """The decoded records of a family: the views' own ones, without whiteouts."""

    def __init__(
        self, present: Present, family: Family, decode: Callable[[bytes, bytes], T]
    ) -> None:
        self._present, self._family, self._decode = present, family, decode
        self._loaded: dict[bytes, T] | None = None
        if len(first := dict(islice(self.items(), LOADED_MAX))) < LOADED_MAX:
            self._loaded = first

    def items(self) -> Iterable[tuple[bytes, T]]:
        """Return the keys and records in order."""
        if self._loaded is not None:
            return self._loaded.items()
        return ((key, self._decode(key, row)) for key, row in own_rows(self._present, self._family))

    def get(self, key: bytes) -> T | None:
        """Return one record, or None."""
        if self._loaded is not None:
            return self._loaded.get(key)
        row = self._present.own(self._family, key)
        if row is None or (self._family in VERSIONED and is_whiteout(row)):
            return None
        return self._decode(key, row)


class Cursor:
    """Reads sorted rows by ascending prefixes."""

    def __init__(self, rows: Iterable[bytes]) -> None:
        self._rows = iter(rows)
        self._next = next(self._rows, None)
        self._prefix = b""
        self._found: list[bytes] = []

    def take(self, prefix: bytes) -> list[bytes]:
        """Return the rest of each row with a prefix. Earlier rows are skipped."""
        if prefix != self._prefix:
            self._prefix, self._found = prefix, []
            while (row := self._next) is not None and row[: len(prefix)] <= prefix:
                if row.startswith(prefix):
                    self._found.append(row[len(prefix) :])
                self._next = next(self._rows, None)
        return self._found
