"""Fill the disk cache with files: find all their objects, check that they fit, then fetch them."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing
from functools import partial
from itertools import groupby
from typing import NamedTuple

from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.files import read_many
from nokv.client.files.read import fetch_map
from nokv.client.paths import AnyPath
from nokv.errors import NokvError, NotFound, ObjectMissing, ObjectUnreadable, PermissionDenied
from nokv.objects.cache.disk import no_cache
from nokv.objects.cache.files_eviction import on_disk
from nokv.objects.transfer.foreign_pieces import Piece
from nokv.objects.transfer.read import Chunks, Fetch, plan_read
from nokv.types.limits import CHUNK_BYTES, FILE_BYTES_MAX
from nokv.types.tokens import Ticket
from nokv.types.values import StoredObject


class Wanted(NamedTuple):
    """The part of an object that the files use."""

    path: AnyPath
    """One of these files."""
    units: int
    """One bit for each sub-block."""
    tickets: set[Ticket]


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
) -> None:
    """Put files into the disk cache; see `ReadHandle.warm`."""
    disk = core.storage.disk
    if disk is None:
        raise no_cache()
    limit_bytes = (await disk.in_turn(disk.folder.count)).limit_bytes
    wanted: dict[tuple[int, StoredObject | Piece], Wanted] = {}
    count = needed_bytes = 0
    async for path, shard, chunks in _maps(core, files, locate, skip):
        count += 1
        for index in chunks:
            for fetch in plan_read(chunks, index * CHUNK_BYTES, CHUNK_BYTES).fetches:
                _, units, tickets = wanted.get((shard, fetch.object), Wanted(path, 0, set()))
                tickets.update(fetch.tickets)
                more = ((1 << fetch.end) - (1 << fetch.first)) & ~units
                wanted[shard, fetch.object] = Wanted(path, units | more, tickets)
                needed_bytes += sum(
                    on_disk(one.on_disk[2]) for one in fetches_of(fetch.object, more)
                )
        if needed_bytes > limit_bytes:
            break
    await disk.in_turn(partial(disk.folder.check_fit, needed_bytes))
    todo = [
        (shard, fetch, one.path)
        for (shard, found), one in wanted.items()
        for fetch in fetches_of(found, one.units, one.tickets)
    ]
    if on_start is not None:
        on_start(count, sum(fetch.length for _, fetch, _ in todo))
    begun_s, unreadable = time.time(), set[AnyPath]()

    async def get(shard: int, fetch: Fetch, path: AnyPath) -> int:
        reader = await (await core.shards.core(shard)).reader()
        try:
            await reader.warm(fetch, begun_s)
        except ObjectUnreadable as error:
            if path not in unreadable:
                unreadable.add(path)
                skip(error, str(path))
        except ObjectMissing:  # no error if the file was replaced or removed meanwhile
            _, chunks = await _map_of(core, locate, path)
            plans = (plan_read(chunks, index * CHUNK_BYTES, CHUNK_BYTES) for index in chunks)
            if any(one.object == fetch.object for plan in plans for one in plan.fetches):
                raise
        return fetch.length

    async def gets() -> AsyncIterator[tuple[int, Callable[[], Awaitable[int]]]]:
        for shard, fetch, path in todo:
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
