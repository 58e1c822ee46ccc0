"""Gather the holds of a shard by object, in a temporary database.

The pages are read at different versions, so a file that changes meanwhile may be missed.
"""

from __future__ import annotations

import asyncio
import struct
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import msgpack

from nokv.client.scratch import open_scratch, scratch_errors
from nokv.types.space import REPACK_MAX, ChunkKey, HeldRanges, HoldsReply, Range, Use, joined
from nokv.types.values import StoredObject

if TYPE_CHECKING:
    import sqlite3

_NAME: Final = struct.Struct(">QQIHH")
_decode: Final = msgpack.Decoder(HeldRanges).decode


class Surveyed(NamedTuple):
    """An object with all its holds."""

    object: StoredObject
    uses: dict[Use, tuple[Range, ...]]
    chunks: list[ChunkKey]
    """As in `HeldRanges`. A list of more than REPACK_MAX is incomplete."""


class Survey:
    """The rows of `ListHolds`."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.execute("CREATE TABLE holds (name, row)")
        database.execute("CREATE INDEX names ON holds (name)")

    def add(self, page: HoldsReply) -> None:
        """Store the rows of a page."""
        rows = ((_name(row.object), msgpack.encode(row)) for row in page.rows)
        self._database.executemany("INSERT INTO holds VALUES (?, ?)", rows)

    async def objects(self) -> AsyncIterator[Surveyed]:
        """Yield each object once."""
        stored = self._database.execute("SELECT name, row FROM holds ORDER BY name")
        for _, rows in groupby(stored, itemgetter(0)):
            uses: dict[Use, tuple[Range, ...]] = defaultdict(tuple)
            chunks: list[ChunkKey] = []
            for row in (_decode(data) for _, data in rows):
                uses[row.use] = joined(uses[row.use] + row.ranges)
                if not chunks:
                    found = row.object
                if len(chunks) <= REPACK_MAX:
                    chunks += row.chunks
                await asyncio.sleep(0)  # sessions must be renewed meanwhile
            yield Surveyed(found, uses, chunks)


@contextmanager
def surveying() -> Iterator[Survey]:
    """Yield an empty survey. Raises NoSpace if its disk is full."""
    with scratch_errors("the list of objects"), closing(open_scratch()) as database:
        yield Survey(database)


def _name(obj: StoredObject) -> bytes:
    return _NAME.pack(obj.session, obj.upload, obj.chunk, obj.block, obj.piece)
