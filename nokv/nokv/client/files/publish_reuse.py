"""Let a replacing publish copy the files that its target has already, instead of uploading them."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.prefetch import MAPS_FORMAT
from nokv.client.files.publish_plan import PlannedFile, below
from nokv.client.files.read import fetch_map
from nokv.client.files.stage import Stage
from nokv.client.files.upload import FileInfo, propose_uploads
from nokv.client.paths import Components
from nokv.concurrency.tasks import all_or_none, in_parallel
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
from nokv.types.limits import BLOCK_BYTES, COPY_HOLDS_MAX, PREDICATES_MAX, SUM_BYTES
from nokv.types.reads import DirPage, ReadDir
from nokv.types.results import AtomicDone, Published
from nokv.types.values import At, Attr, FileType, StoredObject
from nokv.wire.codec import expect

T = TypeVar("T")

COPY_BYTES_MAX: Final = COPY_HOLDS_MAX * BLOCK_BYTES
"""The most that one command copies. A larger file would lose its SHA-256, so it is uploaded."""

EXTRA_ENTRIES: Final = 100_000
"""The search lists the target until it has seen this many entries more than there are new files."""

GROUPS_PARALLEL: Final = 4

_GONE: Final = (NotFound, NotADirectory, PermissionDenied, Stale, CrossesShard)


def copy_groups(items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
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
        self._old: dict[int, dict[bytes, Attr]] = {}
        """The target's files by size and SHA-256."""
        self._starts: set[tuple[int, bytes]] = set()
        """The size and first checksum of its large files; empty where that is unknown."""
        self._copied: dict[Components, FileInfo] = {}

    async def run(self, target: At, files: Sequence[PlannedFile]) -> dict[Components, FileInfo]:
        """Return the files that were copied."""
        least = self._core.volume.inline_max
        sizes = {one.size for one in files if least < (one.size or 0) <= COPY_BYTES_MAX}
        if sizes and await self._core.speaks(MAPS_FORMAT):
            with suppress(*_GONE):
                await self._list(target, sizes, len(files) + EXTRA_ENTRIES)
            similar = [one for one in files if one.size in self._old]
            groups = list(copy_groups(similar, lambda one: one.size or 0))
            await in_parallel(groups, self._copy_equal, GROUPS_PARALLEL)
        return self._copied

    async def _list(self, target: At, sizes: set[int | None], count: int) -> None:
        async for attr in self._below(target):
            if (count := count - 1) < 0:
                return
            if attr.size in sizes and attr.sha256 and not attr.is_imported:
                self._old.setdefault(attr.size, {})[attr.sha256] = attr
                if attr.size > BLOCK_BYTES:
                    self._starts.add((attr.size, _first_sum(await self._map(attr, 1))))

    async def _below(self, top: At) -> AsyncIterator[Attr]:
        async def read(directory: At, after: bytes) -> DirPage:
            request = ReadDir(directory, after, plus=True)
            return await query(self._core, self._options, request, DirPage)

        directories = [top]
        for directory in directories:
            async for page in Pages(partial(read, directory), b""):
                for entry in page.entries:
                    if entry.attr is not None:
                        yield entry.attr
                        if entry.file_type == FileType.DIRECTORY:
                            directories.append(_handle(entry.attr))

    async def _map(self, attr: Attr, n_bytes: int) -> Chunks:
        return (await fetch_map(self._core, self._options, _handle(attr), 0, n_bytes)).chunks

    def _equal(self, file: PlannedFile) -> Attr | None:
        """Return the old file with the same contents. Blocking."""
        source, size = file.source, file.size or 0

        def may_match(start: bytes) -> bool:  # it saves hashing a changed checkpoint twice
            return (size, b"") in self._starts or (size, sums_of(start)) in self._starts

        if isinstance(source, bytes | bytearray | memoryview):
            if size <= BLOCK_BYTES or may_match(bytes(bytes_of(source)[:SUM_BYTES])):
                return self._old[size].get(hashlib.sha256(source).digest())
        elif isinstance(source, os.PathLike) and file.before is not None:
            with suppress(OSError), open(os.open(source, os.O_NONBLOCK), "rb", 0) as local:
                if size <= BLOCK_BYTES or may_match(os.pread(local.fileno(), SUM_BYTES, 0)):
                    digest = hashlib.file_digest(local, "sha256").digest()
                    if is_unchanged(source, file.before):
                        return self._old[size].get(digest)
        return None

    async def _copy_equal(self, files: list[PlannedFile]) -> None:
        if any((file.size or 0) > BLOCK_BYTES for file in files):
            found = await asyncio.gather(*[asyncio.to_thread(self._equal, one) for one in files])
        else:
            found = await asyncio.to_thread(lambda: [self._equal(one) for one in files])
        pairs = [(file, attr) for file, attr in zip(files, found, strict=True) if attr is not None]
        if pairs and await self._are_stored([attr for _, attr in pairs]):
            await self._copy(pairs)

    async def _are_stored(self, files: list[Attr]) -> bool:
        with suppress(*_GONE, ObjectStoreError):
            async with all_or_none() as tasks:
                maps = [(tasks.create_task(self._map(one, one.size)), one.size) for one in files]
            plans = [plan_read(task.result(), 0, size) for task, size in maps]
            await (await self._core.reader()).check_stored(plans)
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
