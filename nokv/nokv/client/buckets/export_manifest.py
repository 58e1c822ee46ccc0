"""The manifest of an export, and the tables that compare it with the tree and the bucket.

The manifest is a log of objects in `PREFIX/.nokv-export/`, with a row of JSON on each line. A later
row replaces an earlier one of its key. A row states that the object with this ETag has this
content. No later event makes that false, so a stale manifest only causes needless writes.

A run logs each key before it writes the object. If it is killed, the next run finds out from the
object's mark whether the write took place.
"""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from nokv.client.buckets.s3_urls import MANIFEST
from nokv.errors import ObjectCorrupt, ObjectUnreadable
from nokv.objects.external.export_target import TargetBucket
from nokv.objects.external.listing import Listed
from nokv.types.sources import key_flaw

FOLDER: Final = "folder"
"""The content and the ETag of a folder marker, whose real ETag differs among servers."""

PAGE_ROWS: Final = 1000
SEGMENT_ROWS: Final = 10_000
SEGMENT_BYTES_MAX: Final = 128 * 1024 * 1024

_SEGMENT: Final = re.compile(rf"{re.escape(MANIFEST)}/(\d{{12}})-[0-9a-f]{{16}}\.jsonl")


class Row(NamedTuple):
    """A key in any of the tables."""

    key: str
    size: int = 0
    content: str = ""
    """Each of its words identifies the bytes; empty if they are unknown."""
    etag: str = ""
    run: str = ""
    """The run that was about to write the key. `etag` is then that of the previous object."""


_encode_lines: Final = msgspec.json.Encoder().encode_lines
_decode_lines: Final = msgspec.json.Decoder(Row).decode_lines


class Table:
    """Rows by key, in a temporary database."""

    def __init__(self, database: sqlite3.Connection, name: str) -> None:
        self._database, self._name = database, name
        self._run("CREATE TABLE {} (key TEXT PRIMARY KEY, size, content, etag, run) WITHOUT ROWID")

    def _run(self, statement: str, *values: object) -> list[Any]:
        return self._database.execute(statement.format(self._name), values).fetchall()

    def put(self, *rows: Row) -> None:
        """Add or replace rows."""
        self._database.executemany(f"REPLACE INTO {self._name} VALUES (?, ?, ?, ?, ?)", rows)  # noqa: S608

    def remove(self, key: str) -> None:
        """Remove a row if it exists."""
        self._run("DELETE FROM {} WHERE key = ?", key)

    def get(self, key: str) -> Row | None:
        """Return the row of a key."""
        found = self._run("SELECT * FROM {} WHERE key = ?", key)
        return Row(*found[0]) if found else None

    def is_empty(self) -> bool:
        """Return whether it has no rows."""
        return not self._run("SELECT 1 FROM {} LIMIT 1")

    def first_in(self, folder: str) -> str:
        """Return the first key that begins with `folder`, which ends with a slash; or empty."""
        end = folder[:-1] + "0"
        found = self._run("SELECT key FROM {} WHERE key >= ? AND key < ? LIMIT 1", folder, end)
        return found[0][0] if found else ""

    async def pages(self, count: int = PAGE_ROWS) -> AsyncIterator[list[Row]]:
        """Yield all rows by their keys. The table may change between two pages."""
        after = ""
        while page := self._run(
            "SELECT * FROM {} WHERE key > ? ORDER BY key LIMIT ?", after, count
        ):
            yield [Row(*row) for row in page]
            after = page[-1][0]
            await asyncio.sleep(0)  # the session must be renewed meanwhile


def object_row(key: str, size: int, etag: str) -> Row:
    """Return the row of an object in the target."""
    return Row(key, size, etag=FOLDER if key.endswith("/") and not size else etag)


class Manifest:
    """The keys that exports have written below one prefix."""

    def __init__(self, database: sqlite3.Connection, bucket: TargetBucket, run: str) -> None:
        self.rows: Final = Table(database, "manifest")
        self.is_changed = False
        """Whether `compact` has something to store."""
        self.has_gaps = False
        """Whether rows are missing, because a lifecycle rule has archived their segment."""
        self._segments = Table(database, "segments")
        self._bucket, self._run = bucket, run
        self._number = 0
        """Of the last segment."""
        self._unsaved: list[Row] = []
        self._saving = asyncio.Lock()

    def take(self, found: Listed) -> bool:
        """Return whether a listed object is a segment of the manifest, which `load` then reads."""
        if name := _SEGMENT.fullmatch(found.key):
            self._segments.put(Row(found.key, found.size))
            self._number = max(self._number, int(name[1]))
        return name is not None

    async def load(self) -> None:
        """Read all segments. Raises ObjectCorrupt if one is damaged."""
        async for (segment,) in self._segments.pages(1):
            try:
                if segment.size > SEGMENT_BYTES_MAX:
                    raise ValueError("it is too large")
                rows = _decode_lines(await self._bucket.get(segment.key))
                self.rows.put(*_checked(rows))
                self.is_changed |= any(row.run for row in rows)  # that run has not ended well
            except ObjectUnreadable:
                self.has_gaps = self.is_changed = True
            except (ValueError, OverflowError, msgspec.DecodeError) as error:
                message = f"the manifest {self._bucket.url_of(segment.key)} is damaged: {error}"
                hint = "restore it, or export to an empty prefix"
                raise ObjectCorrupt(message, hint=hint) from error

    def add(self, *rows: Row) -> None:
        """Add or replace rows. `save` stores them."""
        self.rows.put(*rows)
        self._unsaved += rows
        self.is_changed = True

    def identify(self, row: Row, content: str) -> Row:
        """Return a row with `content` if both identify the same bytes. `compact` stores that."""
        if content != row.content and set(content.split()) & set(row.content.split()):
            self.rows.put(row := row._replace(content=content))
            self.is_changed = True
        return row

    def remove(self, key: str) -> None:
        """Forget a key. `compact` stores that."""
        self.rows.remove(key)
        self.is_changed = True

    async def save(self) -> None:
        """Store the rows that were added since the last call."""
        async with self._saving:
            rows, self._unsaved = self._unsaved, []
            for start in range(0, len(rows), SEGMENT_ROWS):
                await self._append(rows[start : start + SEGMENT_ROWS])

    async def compact(self) -> None:
        """Store all rows, then delete the earlier segments.

        The oldest is deleted first, so that no replaced row applies again after a kill.
        """
        last = self._number
        async for rows in self.rows.pages(SEGMENT_ROWS):
            await self._append(rows)
        async for (segment,) in self._segments.pages(1):
            if segment.key < f"{MANIFEST}/{last + 1:012}":
                await self._bucket.delete(segment.key)

    async def _append(self, rows: list[Row]) -> None:
        self._number += 1
        key = f"{MANIFEST}/{self._number:012}-{self._run}.jsonl"
        await self._bucket.put(key, _encode_lines(rows))
        self._segments.put(Row(key))


def _checked(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield rows whose keys lie below the prefix. Raise ValueError for any other one."""
    for row in rows:
        if flaw := key_flaw(row.key.removesuffix("/")):
            raise ValueError(f"{row.key[:120]!r} is not a key, because {flaw}")
        yield row
