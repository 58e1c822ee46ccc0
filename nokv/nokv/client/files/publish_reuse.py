"""Let a replacing publish copy the files that its target has already, instead of uploading them."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import Final, LiteralString

from msgspec import msgpack
from msgspec.structs import astuple

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.publish_plan import Plan, PlannedFile, below
from nokv.client.files.read import fetch_map
from nokv.client.files.stage import Stage
from nokv.client.files.upload import FileInfo, propose_uploads
from nokv.client.paths import Components
from nokv.client.scratch import Spool, in_pages, open_scratch
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    CrossesShard,
    NotADirectory,
    NotFound,
    ObjectStoreError,
    PermissionDenied,
    Stale,
)
from nokv.objects.layout import DIGEST_BYTES, sums_of
from nokv.objects.transfer.read import Chunks, plan_read
from nokv.objects.transfer.upload import Progress
from nokv.objects.transfer.upload_sources import bytes_of, is_unchanged
from nokv.paging import Pages
from nokv.types.commands import Atomic, GenerationIs, InnerOp, SetAttr
from nokv.types.copies import Copy, CopyMode
from nokv.types.formats import MAPS_FORMAT
from nokv.types.limits import BLOCK_BYTES, COPY_HOLDS_MAX, PREDICATES_MAX, SUM_BYTES
from nokv.types.reads import BodyMaps, BodyMapsReply, DirPage, ReadDir
from nokv.types.results import AtomicDone, Published
from nokv.types.values import At, Attr, FileType, StoredObject
from nokv.wire.codec import expect

COPY_BYTES_MAX: Final = COPY_HOLDS_MAX * BLOCK_BYTES
"""The most that one command copies. A larger file would lose its SHA-256, so it is uploaded."""

EXTRA_ENTRIES: Final = 100_000
"""The search lists the target until it has seen this many entries more than there are new files."""

GROUPS_PARALLEL: Final = 4

_TABLES: Final = """
CREATE TABLE sizes (size INTEGER PRIMARY KEY);  -- of the new files
CREATE TABLE files (size, sha256, attr, PRIMARY KEY (size, sha256));
-- The first checksum of each large file; empty if it is unknown.
CREATE TABLE starts (size, start, PRIMARY KEY (size, start)) WITHOUT ROWID;
"""

_GONE: Final = (NotFound, NotADirectory, PermissionDenied, Stale, CrossesShard)


def copy_groups[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Yield the items in groups that one command can copy without delaying others."""
    group: list[T] = []
    n_bytes = 0
    for item in items:
        if group and (len(group) == PREDICATES_MAX or n_bytes + size_of(item) > COPY_BYTES_MAX):
            yield group
            group, n_bytes = [], 0
        group.append(item)
        n_bytes += size_of(item)
    if group:
        yield group


class Reuse:
    """Copies unchanged files into the staged tree of one publish.

    A file that cannot be copied, for whatever reason, is left for the upload.
    """

    def __init__(
        self, core: Core, options: Options, stage: Stage, progress: Progress | None
    ) -> None:
        self._core = core
        self._options = options
        self._stage = stage
        self._progress = progress
        self._old = open_scratch()
        """The target's files."""
        self._has_old = False
        self._damaged = frozenset[int]()
        self._copied: dict[Components, FileInfo] = {}

    def close(self) -> None:
        """Drop the list of the target's files."""
        self._old.close()

    async def search(self, target: At, plan: Plan) -> None:
        """List the files of the target that have the size of a planned one."""
        old, least = self._old, self._core.volume.inline_max
        old.executescript(_TABLES)
        for page in in_pages(plan.files):
            sizes = {(one.size,) for one in page if least < (one.size or 0) <= COPY_BYTES_MAX}
            old.executemany("INSERT OR IGNORE INTO sizes VALUES (?)", sizes)
            await asyncio.sleep(0)
        if old.total_changes and await self._core.speaks(MAPS_FORMAT):
            self._damaged = await self._core.damaged()
            with suppress(*_GONE):
                await self._list(target, len(plan.files) + len(plan.directories) + EXTRA_ENTRIES)

    async def copy(self, files: Sequence[PlannedFile]) -> dict[Components, FileInfo]:
        """Copy those files that `search` has found, and return them."""
        self._copied = {}
        if self._has_old:
            similar = [one for one in files if self._has("files WHERE size = ?", one.size)]
            groups = list(copy_groups(similar, lambda one: one.size or 0))
            await in_parallel(groups, self._copy_equal, GROUPS_PARALLEL)
        return self._copied

    def _has(self, rows: LiteralString, *values: object) -> bool:
        return bool(self._old.execute(f"SELECT 1 FROM {rows} LIMIT 1", values).fetchall())  # noqa: S608

    async def _list(self, target: At, count: int) -> None:
        async for attr in self._below(target):
            if (count := count - 1) < 0:
                return
            if (
                attr.sha256
                and not attr.is_imported
                and self._has("sizes WHERE size = ?", attr.size)
            ):
                if attr.size > BLOCK_BYTES:
                    start = attr.size, _first_sum(await self._map(attr, 1))
                    self._old.execute("INSERT OR IGNORE INTO starts VALUES (?, ?)", start)
                row = attr.size, attr.sha256, msgpack.encode(attr)
                self._old.execute("INSERT OR REPLACE INTO files VALUES (?, ?, ?)", row)
                self._has_old = True

    async def _below(self, top: At) -> AsyncIterator[Attr]:
        async def read(directory: At, after: bytes) -> DirPage:
            request = ReadDir(directory, after, plus=True)
            return await query(self._core, self._options, request, DirPage)

        directories: Spool[At] = Spool(astuple, lambda row: At(*row))
        directories.append(top)
        while directories:
            async for page in Pages(partial(read, directories.pop()), b""):
                for entry in page.entries:
                    if entry.attr is not None:
                        yield entry.attr
                        if entry.file_type == FileType.DIRECTORY:
                            directories.append(_handle(entry.attr))

    async def _map(self, attr: Attr, n_bytes: int) -> Chunks:
        return (await fetch_map(self._core, self._options, _handle(attr), 0, n_bytes)).chunks

    async def _large_digest(self, file: PlannedFile) -> bytes:
        """Return a file's SHA-256, unless its start has changed: a checkpoint is hashed once."""
        if (file.size or 0) > BLOCK_BYTES:
            start = await asyncio.to_thread(_digest, file, is_start=True)
            if not self._has("starts WHERE size = ? AND start IN (?, x'')", file.size, start):
                return b""
        return await asyncio.to_thread(_digest, file)

    async def _copy_equal(self, files: list[PlannedFile]) -> None:
        if any((file.size or 0) > BLOCK_BYTES for file in files):
            digests = await asyncio.gather(*map(self._large_digest, files))
        else:
            digests = await asyncio.to_thread(lambda: [_digest(one) for one in files])
        select = "SELECT attr FROM files WHERE size = ? AND sha256 = ?"
        pairs = [
            (file, msgpack.decode(attr, type=Attr))
            for file, digest in zip(files, digests, strict=True)
            for (attr,) in self._old.execute(select, (file.size, digest))
        ]
        if pairs and await self._are_stored([attr for _, attr in pairs]):
            await self._copy(pairs)

    async def _are_stored(self, files: list[Attr]) -> bool:
        with suppress(*_GONE, ObjectStoreError):
            request = BodyMaps(tuple(map(_handle, files)))
            maps = (await query(self._core, self._options, request, BodyMapsReply)).maps
            plans = []
            for attr, found in zip_longest(files, maps):
                chunks: Chunks
                if found is None or found.next_chunk:
                    chunks = await self._map(attr, attr.size)
                else:
                    chunks = {one.index: one.chunk for one in found.chunks}
                plans.append(plan_read(chunks, 0, attr.size))
            await (await self._core.reader()).check_stored(plans, self._damaged)
            return True
        return False

    async def _copy(self, pairs: list[tuple[PlannedFile, Attr]]) -> None:
        root, session = self._stage.root, self._stage.session
        ops: list[InnerOp] = []
        for file, attr in pairs:
            parent = below(root, file.path[:-1])
            ops.append(Copy(_handle(attr), parent, file.path[-1], CopyMode.CREATE, file.mode))
            ops.append(SetAttr(below(root, file.path), mtime_ns=file.mtime_ns))
        unchanged = tuple([GenerationIs(_handle(attr), attr.generation) for _, attr in pairs])
        result = await propose_uploads(
            self._core, session, Atomic(tuple(ops)), (), unchanged, self._options.deadline_s
        )
        if result.code:
            return
        values = expect(result.value, AtomicDone).values[::2]
        for (file, attr), value in zip(pairs, values, strict=True):
            made = expect(value, Published)
            info = FileInfo(made.generation, attr.sha256.hex(), made.size, made.inode)
            self._copied[file.path] = info
            if self._progress is not None:
                self._progress(made.size)


def _digest(file: PlannedFile, *, is_start: bool = False) -> bytes:
    """Return a file's SHA-256, or its first checksum; empty if it cannot be read. Blocking."""
    source = file.source
    if isinstance(source, bytes | bytearray | memoryview):
        return (
            sums_of(bytes_of(source)[:SUM_BYTES]) if is_start else hashlib.sha256(source).digest()
        )
    if isinstance(source, os.PathLike) and file.before is not None:
        with suppress(OSError), open(os.open(source, os.O_NONBLOCK), "rb", 0) as local:
            if is_start:
                return sums_of(os.pread(local.fileno(), SUM_BYTES, 0))
            digest = hashlib.file_digest(local, "sha256").digest()
            if is_unchanged(source, file.before):
                return digest
    return b""


def _handle(attr: Attr) -> At:
    return At(attr.view, attr.inode)


def _first_sum(chunks: Chunks) -> bytes:
    """Return the checksum of a file's first SUM_BYTES; empty if its map does not have it."""
    plan = plan_read(chunks, 0, SUM_BYTES)
    if plan.copies == ((0, 0, SUM_BYTES, 0),) and not plan.fetches[0].first:
        found = plan.fetches[0].object
        if isinstance(found, StoredObject):
            return found.sums[:DIGEST_BYTES]
    return b""
