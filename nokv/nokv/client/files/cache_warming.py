"""Fill the caches with files: find all their objects, check that they fit, then fetch them."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, closing
from functools import partial
from itertools import groupby
from typing import Final

from msgspec import msgpack

from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.files import read_many
from nokv.client.files.read import fetch_map
from nokv.client.paths import AnyPath, decode_name, encode_name
from nokv.client.scratch import open_scratch, scratch_errors
from nokv.errors import NokvError, NotFound, ObjectMissing, ObjectUnreadable, PermissionDenied
from nokv.objects.cache.disk import no_cache
from nokv.objects.cache.files_eviction import on_disk
from nokv.objects.spans import SPANS_MAX, with_slots
from nokv.objects.transfer.foreign_pieces import Piece
from nokv.objects.transfer.read import Chunks, Fetch, plan_read
from nokv.progress import report_count
from nokv.types.limits import CHUNK_BYTES, FILE_BYTES_MAX
from nokv.types.tokens import Ticket
from nokv.types.values import StoredObject

_TABLES: Final = """
    CREATE TABLE objects (name UNIQUE, path, units);
    CREATE TABLE tickets (object, ticket, PRIMARY KEY (object, ticket)) WITHOUT ROWID;
    CREATE TABLE unreadable (path PRIMARY KEY) WITHOUT ROWID;
"""
"""`units` has one bit for each sub-block, and `path` is one of the files that use the object."""

_decode_name: Final = msgpack.Decoder(tuple[int, StoredObject | None, Piece | None]).decode


class Wanted:
    """The parts of objects that the files use, in a temporary database."""

    def __init__(self) -> None:
        self._db = open_scratch()
        self._db.executescript(_TABLES)
        self.n_bytes = 0
        self.disk_bytes = 0
        """The room that they need in the cache."""

    def add(self, shard: int, fetch: Fetch, path: str) -> None:
        """Add a part of a file."""
        found, run = fetch.object, self._db.execute
        name = msgpack.encode(
            (shard, None, found) if isinstance(found, Piece) else (shard, found, None)
        )
        known = run("SELECT rowid, units FROM objects WHERE name = ?", (name,)).fetchone()
        new = "INSERT INTO objects VALUES (?, ?, 0)"
        row, units = known or (run(new, (name, encode_name(path))).lastrowid, 0)
        if known is None and fetch.part.is_masked:
            self.disk_bytes += on_disk(with_slots(found.length) - found.length)
        for ticket in fetch.tickets:
            run("INSERT OR IGNORE INTO tickets VALUES (?, ?)", (row, msgpack.encode(ticket)))
        if more := ((1 << fetch.end) - (1 << fetch.first)) & ~units:
            run("UPDATE objects SET units = ? WHERE rowid = ?", (units | more, row))
            for one in fetches_of(found, more):
                self.n_bytes += one.length
                self.disk_bytes += on_disk(one.on_disk[2])

    def __iter__(self) -> Iterator[tuple[int, Fetch, str]]:
        """Yield each fetch with its shard, and a file that needs it."""
        for row, name, path, units in self._db.execute("SELECT rowid, * FROM objects"):
            shard, stored, piece = _decode_name(name)
            rows = self._db.execute("SELECT ticket FROM tickets WHERE object = ?", (row,))
            tickets = [msgpack.decode(one, type=Ticket) for (one,) in rows]
            found = stored or piece
            assert found is not None
            for fetch in fetches_of(found, units, tickets):
                yield shard, fetch, decode_name(path)

    def note_unreadable(self, path: str) -> bool:
        """Return True for the first unreadable object of a file."""
        insert = "INSERT OR IGNORE INTO unreadable VALUES (?)"
        return bool(self._db.execute(insert, (encode_name(path),)).rowcount)

    def close(self) -> None:
        """Delete the database."""
        self._db.close()


def fetches_of(
    found: StoredObject | Piece, units: int, tickets: Iterable[Ticket] = ()
) -> Iterator[Fetch]:
    """Yield the runs of an object's sub-blocks whose bits are set."""
    for is_set, run in groupby(range(units.bit_length()), lambda index: units >> index & 1):
        if is_set:
            indices = list(run)
            yield Fetch(found, indices[0], indices[-1] + 1, tuple(tickets))


async def warm(
    core: Core,
    files: AsyncIterator[list[str]],
    locate: read_many.Locate,
    skip: Callable[[NokvError, str], None],
    on_start: Callable[[int, int], object] | None,
    progress: Callable[[int], None] | None,
) -> int:
    """Put files into the caches; see `ReadHandle.warm`."""
    disk, shared = core.storage.disk, await core.storage.shared_caches()
    if disk is None and shared is None:
        raise no_cache()
    limit_bytes = (await disk.in_turn(disk.folder.count)).limit_bytes if disk else math.inf
    with scratch_errors(), closing(Wanted()) as wanted:
        count = bypassing = 0
        async for path, shard, chunks in _maps(core, files, locate, skip):
            count += 1
            report_count("listing files", count)
            bypasses = False
            for index in chunks:
                for fetch in plan_read(chunks, index * CHUNK_BYTES, CHUNK_BYTES).fetches:
                    if disk is None and isinstance(fetch.object, Piece):
                        bypasses = True
                    else:
                        bypasses |= fetch.part.is_masked and len(fetch.part.spans) > SPANS_MAX
                        wanted.add(shard, fetch, str(path))
            if bypasses:
                bypassing += 1
            if wanted.disk_bytes > limit_bytes:
                break
        if disk is not None:
            await disk.in_turn(partial(disk.folder.check_fit, wanted.disk_bytes))
        if shared is not None:
            await shared.check_fit(wanted.n_bytes)
        if on_start is not None:
            on_start(count, wanted.n_bytes)
        await _fetch(core, wanted, locate, skip, progress)
    return bypassing


async def _fetch(
    core: Core,
    wanted: Wanted,
    locate: read_many.Locate,
    skip: Callable[[NokvError, str], None],
    progress: Callable[[int], None] | None,
) -> None:
    begun_s = time.time()

    async def get(shard: int, fetch: Fetch, path: str) -> int:
        reader = await (await core.shards.core(shard)).reader()
        try:
            await reader.warm(fetch, begun_s)
        except ObjectUnreadable as error:
            if wanted.note_unreadable(path):
                skip(error, path)
        except ObjectMissing:  # no error if the file was replaced or removed meanwhile
            _, chunks = await _map_of(core, locate, path)
            plans = (plan_read(chunks, index * CHUNK_BYTES, CHUNK_BYTES) for index in chunks)
            if any(one.object == fetch.object for plan in plans for one in plan.fetches):
                raise
        return fetch.length

    async def gets() -> AsyncIterator[tuple[int, Callable[[], Awaitable[int]]]]:
        for shard, fetch, path in wanted:
            yield fetch.length, partial(get, shard, fetch, path)

    async with aclosing(core.storage.ahead.run(gets(), core.config.parallel)) as done:
        async for n_bytes in done:
            if progress is not None:
                progress(n_bytes)


async def _maps(
    core: Core,
    files: AsyncIterator[list[str]],
    locate: read_many.Locate,
    skip: Callable[[NokvError, str], None],
) -> AsyncIterator[tuple[AnyPath, int, Chunks]]:
    """Yield the path, shard and map of each file that the caller may read."""
    async for paths in files:
        async for group in read_many.plan(core, paths, locate):
            for _, path, found in group.files:
                if found is not None:
                    yield path, group.shard, {one.index: one.chunk for one in found.chunks}
                    continue
                try:
                    yield path, *await _map_of(core, locate, path)
                except PermissionDenied as error:
                    skip(error, str(path))


async def _map_of(core: Core, locate: read_many.Locate, path: AnyPath) -> tuple[int, Chunks]:
    """Return the shard and the map of a file. The map is empty if the file no longer exists."""
    at, options = await locate(path)

    async def read(one: Core) -> tuple[int, Chunks]:
        return one.shard, (await fetch_map(one, options, at, 0, FILE_BYTES_MAX)).chunks

    try:
        return await on_shard(core, options, at, read)
    except NotFound:
        return 0, {}
