"""Read many files: get their maps in batches, and neighbours in a pack with one request."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from nokv.client.arguments import check
from nokv.client.cluster.calls import query_version
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.files import download
from nokv.client.files.download import Progress
from nokv.client.files.read import read_mapped
from nokv.client.paths import AnyPath
from nokv.errors import CrossesShard, ObjectCorrupt, ObjectMissing, ObjectUnreadable, ResultTooLarge
from nokv.objects.transfer.read import READ_BYTES_MAX, PackedBody, find_packed
from nokv.objects.transfer.upload_sources import in_thread
from nokv.types.formats import MAPS_FORMAT
from nokv.types.limits import BLOCK_BYTES, MAPS_MAX, SUM_BYTES
from nokv.types.reads import BodyMapReply, BodyMaps, BodyMapsReply
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, StoredObject
from nokv.wire.codec import expect

AHEAD: Final = 2
"""Groups of files read in advance, for each GET in flight: some end early and wait for others."""

GAP_BYTES: Final = SUM_BYTES // 2
"""Unwanted bytes between two files of a pack that cost less than another request.

A token has no tickets for them, so a node would have to proxy the whole range."""

SAVED_TOGETHER: Final = 16
"""Files that one thread writes in turn. They share the sync of their directory."""

Locate = Callable[[AnyPath], Awaitable[tuple[At, Options]]]
"""Returns the address of a path, and how to read it."""

ReadOne = Callable[[AnyPath], Awaitable[bytes]]
"""Reads a file by itself."""


Contents = tuple[AnyPath, bytes | Exception]

Local = str | os.PathLike[str]

Outcome = tuple[AnyPath, Attr | OSError]


class File(NamedTuple):
    """A file to read."""

    position: int
    """Its number in the order of the caller."""
    path: AnyPath
    found: BodyMapReply | None
    """Its attributes and whole map; None: read it by itself."""


class Group(NamedTuple):
    """Files that are read together."""

    files: list[File]
    packed: list[PackedBody]
    """Where each file lies in their pack; empty for a single file that is in none."""
    shard: int = 0
    """The shard that has them."""

    @property
    def n_bytes(self) -> int:
        """The bytes to fetch."""
        if self.packed:
            return self.packed[-1].end - self.packed[0].offset
        # Without its size, a file is read when no other one is.
        found = self.files[0].found
        return READ_BYTES_MAX if found is None else found.attr.size


def group(files: Iterable[File]) -> list[Group]:
    """Return the files in groups, ordered by the first file of each. A pure function."""
    groups: list[Group] = []
    packs: dict[StoredObject, list[tuple[PackedBody, File]]] = {}
    for file in files:
        packed = None
        if file.found is not None:
            attr, chunks = file.found.attr, {one.index: one.chunk for one in file.found.chunks}
            packed = find_packed(chunks, attr.size, attr.sha256)
        if packed is None:
            groups.append(Group([file], []))
        else:
            packs.setdefault(packed.object, []).append((packed, file))
    for members in packs.values():
        members.sort(key=lambda one: one[0].offset)
        end = -GAP_BYTES - 1
        for packed, file in members:
            if packed.offset > end + (0 if packed.tickets else GAP_BYTES):
                groups.append(Group([], []))
            groups[-1].files.append(file)
            groups[-1].packed.append(packed)
            end = packed.end
    return sorted(groups, key=lambda one: min(file.position for file in one.files))


async def plan(core: Core, paths: Iterable[AnyPath], locate: Locate) -> AsyncIterator[Group]:
    """Yield all files in groups, after one read of a node for each batch."""
    together = await core.speaks(MAPS_FORMAT)
    coming, position = iter(paths), 0
    while batch := list(islice(coming, MAPS_MAX)):
        places, versions = [], set()
        for path in batch:
            check("read_many", "path", "AnyPath", path)
            at, options = await locate(path)
            places.append(at)
            versions.add(options.at_version)
        while batch:
            maps: Sequence[BodyMapReply | None] = (None,)
            shard = 0
            if together and len(versions) == 1:
                request = BodyMaps(tuple(places), options.at_version)
                with suppress(CrossesShard):  # several shards have them: read each by itself
                    work = partial(query_version, options=options, read=request)
                    version, value = await on_shard(core, options, request, work)
                    maps, shard = expect(value, BodyMapsReply).maps, shard_of(version)
            files = []
            for path, found in zip(batch, maps, strict=False):
                is_whole = found is not None and not found.next_chunk
                files.append(File(position, path, found if is_whole else None))
                position += 1
            for one in group(files):
                yield one._replace(shard=shard)
            del batch[: len(maps)], places[: len(maps)]


async def read_group(core: Core, group: Group) -> list[bytes | None]:
    """Return the contents of the files. None: read this one by itself.

    Raises:
        ObjectStoreError: the store failed.
    """
    core = await core.shards.core(group.shard)
    try:
        if group.packed:
            return list(await (await core.reader()).read_packed(group.packed))
        found = group.files[0].found
        if found is not None:
            chunks = {one.index: one.chunk for one in found.chunks}
            return [bytes(await read_mapped(core, found.attr, chunks, 0, found.attr.size))]
    except ObjectMissing, ObjectCorrupt, ObjectUnreadable, ResultTooLarge:
        pass  # a file may have been replaced since its map was read, or only one has the error
    return [None] * len(group.files)


async def read_many(
    core: Core,
    paths: Iterable[AnyPath],
    locate: Locate,
    read_one: ReadOne,
    *,
    return_errors: bool = False,
) -> AsyncGenerator[Contents]:
    """Yield the path and contents of each file; see `ReadHandle.read_many`."""
    waiting: dict[int, Contents] = {}
    """Files that were fetched together with an earlier one: at most those of a batch."""

    async def read(group: Group) -> dict[int, Contents]:
        found: dict[int, Contents] = {}
        contents = zip(group.files, await read_group(core, group), strict=True)
        for file, data in sorted(contents, key=lambda one: one[0].position):
            try:
                whole = await read_one(file.path) if data is None else data
            except Exception as error:  # noqa: BLE001  raised below, in the turn of its file
                found[file.position] = file.path, error
                if not return_errors:
                    break
            else:
                found[file.position] = file.path, whole
        return found

    async def reads() -> AsyncIterator[tuple[int, Callable[[], Awaitable[dict[int, Contents]]]]]:
        async for one in plan(core, paths, locate):
            yield one.n_bytes, partial(read, one)

    position = 0
    async with aclosing(core.storage.ahead.run(reads(), AHEAD * core.config.parallel)) as groups:
        async for found in groups:
            waiting |= found
            found.clear()  # this name would keep the contents in memory
            while position in waiting:
                path, data = waiting.pop(position)
                if isinstance(data, Exception) and not return_errors:
                    raise data
                yield path, data
                del data  # this name would keep the contents in memory
                position += 1
    assert not waiting, "a file is missing"


async def get_files(
    core: Core,
    files: Sequence[tuple[AnyPath, Local]],
    locate: Locate,
    get_one: Callable[[AnyPath, Local], Awaitable[Attr]],
    progress: Progress | None,
) -> AsyncGenerator[Outcome]:
    """Download files, and yield the outcome of each; see `ReadHandle.get_files`."""

    async def save(some: list[tuple[File, bytes | None]]) -> list[Outcome]:
        fetched = {
            file.position: (files[file.position][1], file.found.attr, data)
            for file, data in some
            if file.found is not None and data is not None
        }
        errors = await in_thread(None, partial(download.save_all, fetched)) if fetched else {}
        outcomes = await asyncio.gather(
            *(get_alone(file) for file, _ in some if file.position not in errors)
        )
        for position, error in errors.items():
            _, attr, data = fetched[position]
            if progress is not None and error is None:
                progress(len(data))
            outcomes.append((files[position][0], error or attr))
        return outcomes

    async def get_alone(file: File) -> Outcome:
        try:
            return file.path, await get_one(*files[file.position])
        except OSError as error:
            return file.path, error

    async def get(group: Group) -> list[Outcome]:
        contents: list[bytes | None] = [None]
        try:
            if group.n_bytes <= BLOCK_BYTES:  # larger ones are streamed
                contents = await read_group(core, group)
        except OSError as error:
            return [(file.path, error) for file in group.files]
        pairs = list(zip(group.files, contents, strict=True))
        parts = (pairs[at : at + SAVED_TOGETHER] for at in range(0, len(pairs), SAVED_TOGETHER))
        return [one for part in await asyncio.gather(*map(save, parts)) for one in part]

    async def gets() -> AsyncIterator[tuple[int, Callable[[], Awaitable[list[Outcome]]]]]:
        async for one in plan(core, [path for path, _ in files], locate):
            yield min(one.n_bytes, BLOCK_BYTES), partial(get, one)

    async with aclosing(core.storage.ahead.run(gets(), core.config.parallel)) as groups:
        async for found in groups:
            for one in found:
                yield one
