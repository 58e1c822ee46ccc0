"""Write a file that shares its unchanged pieces with earlier files.

A file ends with the index of its pieces, so no other file is needed to reuse them:

    pieces | index as JSON | length of the index, modification time, MAGIC

The time proves that the index is valid, because any later write gives the file another one.
"""

from __future__ import annotations

import io
import struct
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, BinaryIO, Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from nokv.client.cluster.calls import change
from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.copying.ranges import Origin, Range, join_ranges
from nokv.client.files.compaction import propose_part
from nokv.client.files.file_objects import AsyncWriter
from nokv.client.files.publish_reuse import COPY_BYTES_MAX
from nokv.client.files.read import OpenBody
from nokv.client.files.upload import BodyUpload, FileInfo, begin_upload, file_info
from nokv.client.fs import FILE_MODE, AsyncClient
from nokv.client.paths import at, split
from nokv.client.sync import Client, run_with
from nokv.concurrency.tasks import all_or_none
from nokv.errors import (
    NotFound,
    ObjectStoreError,
    PermissionDenied,
    PredicateFailed,
    ResultTooLarge,
    Stale,
)
from nokv.objects.transfer.read import plan_read
from nokv.objects.transfer.upload_sources import bytes_of
from nokv.types.commands import Atomic, Create, Publish, PublishMode
from nokv.types.copies import Copied, CopyRange
from nokv.types.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES,
    EXTENTS_PER_CHUNK_MAX,
    PREDICATES_MAX,
    SUM_BYTES,
)
from nokv.types.results import AtomicDone
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr
from nokv.wire.codec import checked, expect

MAGIC: Final = b"nokvpcs1"
FOOTER: Final = struct.Struct(">QQ8s")

SHARED_BYTES_MIN: Final = 2 * CHUNK_BYTES // EXTENTS_PER_CHUNK_MAX
"""Shorter ranges are uploaded again. Each would need an extent, and retain a whole object."""

APPEND_BYTES_MAX: Final = 128 * CHUNK_BYTES
"""A longer file takes several uploads, because one command must hold the map of each."""

EARLIER_FILES_MAX: Final = 16
"""Files of the last checkpoint in which a rank looks for its tensors if the number of ranks has
changed, because another rank then writes a replicated tensor. Otherwise it opens only its own."""

Place = tuple[int, int]
"""The offset and length of a piece."""

Write = Callable[[BinaryIO], object]
"""Writes one piece to a file."""

_UNUSABLE: Final = (NotFound, ObjectStoreError, PermissionDenied, PredicateFailed, Stale)
"""Errors of an earlier file that was pruned, replaced or damaged."""


def earlier_ranks(rank: int, ranks: int, before: int) -> list[int]:
    """Return the ranks whose files a rank opens, if the last checkpoint had `before` ranks."""
    near = range(1 if before == ranks else min(before, EARLIER_FILES_MAX))
    return [(rank + one) % before for one in near]


async def has_damage(fs: AsyncClient, path: str) -> bool:
    """Return whether the shard of a path lists damaged objects. One rank asks for all."""
    return bool(await on_shard(fs.core, fs.core.options, at(path), Core.damaged, ask=True))


def write_pieces(
    fs: Client,
    path: str,
    pieces: Iterable[tuple[str, Write]],
    earlier: Sequence[str],
    *,
    may_be_damaged: bool = True,
) -> dict[str, Place]:
    """Create a file, and return where each piece lies. It may grow in steps, so use a draft.

    A new piece is written before the next one is taken. A piece of an earlier file is written only
    at the end, and only if it is shorter than SHARED_BYTES_MIN or that file is damaged.

    Args:
        fs: the client.
        path: the new file.
        pieces: a hash of each piece's contents, and how to write it.
        earlier: files of this kind. Pieces that they have are shared instead of written.
        may_be_damaged: False saves a read, if `has_damage` has just returned that.
    """
    file, opened = _Appender(fs, path), AsyncExitStack()
    try:
        indexes = run_with(fs, lambda client: _open_all(client, earlier, opened))
        unchanged: dict[str, Write] = {}
        for key, write in pieces:
            if any(key in index for _, index in indexes):
                unchanged[key] = write
            else:
                file.add(key, write)
        ranges, shared = _choose(indexes, set(unchanged))
        if ranges and not run_with(fs, partial(_are_stored, ranges, may_be_damaged=may_be_damaged)):
            ranges, shared = [], {}
        for key, write in unchanged.items():  # together, so that the next file can share them
            if key not in shared:
                file.add(key, write)
        if ranges:
            shift = sum(one.length for one in ranges)
            places = shared | {key: (shift + at, size) for key, (at, size) in file.places.items()}
            file.finish(places, ranges)
            if file.has_ranges or run_with(fs, partial(_prepend, path, ranges, file.start)):
                return places
            for key in shared:
                file.add(key, unchanged[key])
        file.finish(file.places, ())
        return file.places
    finally:
        file.abort()
        with suppress(OSError):
            run_with(fs, lambda _: opened.aclose())


# ---------------------------------------------------------------- shared pieces


class _Range(NamedTuple):
    """Adjacent pieces of an earlier file."""

    body: OpenBody
    offset: int
    length: int

    @property
    def origin(self) -> Origin:
        """The file, in the generation that was opened."""
        return _origin_of(self.body.attr)


def _origin_of(attr: Attr) -> Origin:
    return Origin(At(attr.view, attr.inode), 0, attr)


async def _open_all(
    fs: AsyncClient, earlier: Sequence[str], files: AsyncExitStack
) -> list[tuple[OpenBody, dict[str, Place]]]:
    """Return the earlier files with their indexes."""
    async with all_or_none() as tasks:
        opening = [tasks.create_task(_open(fs, one, files)) for one in earlier]
    return [found for task in opening if (found := task.result())]


async def _open(
    fs: AsyncClient, path: str, files: AsyncExitStack
) -> tuple[OpenBody, dict[str, Place]] | None:
    """Return a file and its index; None if it has no valid one."""
    with suppress(*_UNUSABLE, struct.error, msgspec.DecodeError):
        body = (await files.enter_async_context(fs.open(path))).body
        tail = await body.read(max(0, body.size - SUM_BYTES), SUM_BYTES)
        length, mtime_ns, magic = FOOTER.unpack(tail[-FOOTER.size :])
        start = body.size - FOOTER.size - length
        if (magic, mtime_ns) == (MAGIC, body.attr.mtime_ns) and start >= 0:
            index = msgspec.json.decode(await body.read(start, length), type=dict[str, Place])
            if all(0 <= first <= first + n_bytes <= start for first, n_bytes in index.values()):
                return body, index
    return None


def _choose(
    indexes: Sequence[tuple[OpenBody, dict[str, Place]]], keys: set[str]
) -> tuple[list[_Range], dict[str, Place]]:
    """Return the ranges to share, and the places that their pieces get."""
    ranges: list[_Range] = []
    places: dict[str, Place] = {}
    end = 0
    for body, index in indexes:
        runs: list[list[str]] = []
        for key in sorted(keys & index.keys() - places.keys(), key=index.__getitem__):
            if not runs or sum(index[runs[-1][-1]]) != index[key][0]:
                runs.append([])
            runs[-1].append(key)
        for run in runs:
            offset = index[run[0]][0]
            length = sum(index[run[-1]]) - offset
            if length >= SHARED_BYTES_MIN:
                places |= {key: (end + index[key][0] - offset, index[key][1]) for key in run}
                ranges.append(_Range(body, offset, length))
                end += length
    return ranges, places


async def _prepend(path: str, ranges: Sequence[_Range], start: int, fs: AsyncClient) -> bool:
    """Put the ranges before a file's bytes from `start` on. Return False if they cannot be shared.

    There they keep their offsets from file to file. Each move would split further extents.
    """
    own, made = await fs.stat(path), await fs.create(joined := f"{path}.joined")
    sources = [Range(one.origin, one.offset, one.length) for one in ranges]
    sources.append(Range(_origin_of(own), start, own.size - start))
    send = partial(change, fs.core, fs.core.options)
    try:
        await join_ranges(send, sources, At(made.view, made.inode))
    except (*_UNUSABLE, ResultTooLarge):
        await fs.unlink(joined)
        return False
    await fs.utime(joined, mtime_ns=own.mtime_ns)
    await fs.replace(joined, path)
    return True


async def _are_stored(ranges: Sequence[_Range], fs: AsyncClient, *, may_be_damaged: bool) -> bool:
    """Return whether the objects of the ranges exist, and are not known to be damaged."""
    with suppress(*_UNUSABLE):
        plans = [
            plan_read(await body.lookup(offset, length), offset, length)
            for body, offset, length in ranges
        ]
        core = await fs.core.shards.core(shard_of(ranges[0].body.version))
        damaged = await core.damaged() if may_be_damaged else core.corrupt
        await (await core.reader()).check_stored(plans, damaged)
        return True
    return False


def _fit_one_command(ranges: Sequence[_Range]) -> bool:
    return len(ranges) <= PREDICATES_MAX and sum(one.length for one in ranges) <= COPY_BYTES_MAX


# ---------------------------------------------------------------- new pieces


class _Appender(io.RawIOBase):
    """Creates a file and appends to it. It copies each byte once, and computes no SHA-256."""

    def __init__(self, fs: Client, path: str) -> None:
        self.places: dict[str, Place] = {}
        self.start = 0
        """The offset of the first written byte in the file."""
        self.has_ranges = False
        """Whether the ranges of `finish` lie completely before it."""
        self._fs = fs
        self._path = path
        self._is_created = False
        self._ranges: Sequence[_Range] = ()
        """Those that belong before the bytes, once the last block is known."""
        self._size = 0
        self._mtime_ns = time.time_ns()
        self._parts: list[bytes] = []
        self._room = BLOCK_BYTES
        """Bytes that the parts lack to be a block."""
        self._writer: AsyncWriter | None = None
        self._error: BaseException | None = None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: Any, /) -> int:  # noqa: ANN401 - any bytes-like object
        rest = view = bytes_of(data)
        while len(rest) >= self._room and self._error is None:
            block, rest = b"".join([*self._parts, rest[: self._room]]), rest[self._room :]
            self._parts, self._room = [], BLOCK_BYTES
            try:
                run_with(self._fs, partial(self._send, block, is_last=False))
            except BaseException as error:  # noqa: BLE001 - see `_check`
                self._error = error
        if rest and self._error is None:
            self._parts.append(bytes(rest))
            self._room -= len(rest)
        self._size += len(view)
        return len(view)

    def _check(self) -> None:
        """Raise the error of a write. Inside it, `torch.save` would replace that with its own."""
        if self._error is not None:
            raise self._error

    def add(self, key: str, write: Write) -> None:
        """Append a piece, unless the file has it."""
        if key not in self.places:
            start = self._size
            write(cast("BinaryIO", self))
            self._check()
            self.places[key] = start, self._size - start

    def finish(self, places: Mapping[str, Place], ranges: Sequence[_Range]) -> None:
        """Append an index, and store the rest. Prepend the ranges if that same command can."""
        index = msgspec.json.encode(places)
        self.write(index + FOOTER.pack(len(index), self._mtime_ns, MAGIC))
        self._check()
        self._ranges = ranges
        run_with(self._fs, partial(self._send, b"".join(self._parts), is_last=True))
        self._parts, self._room = [], BLOCK_BYTES

    def abort(self) -> None:
        """Discard what is not stored yet."""
        if (writer := self._writer) is not None:
            with suppress(OSError):
                run_with(self._fs, lambda _: writer.abort())

    async def _send(self, block: bytes, fs: AsyncClient, *, is_last: bool) -> None:
        if self._writer is None:
            if not block:
                return
            core = fs.core
            self._writer = await on_shard(core, core.options, at(self._path), self._open, ask=True)
        await self._writer.write(block)
        if is_last or self._writer.tell() >= APPEND_BYTES_MAX:
            await self._writer.close()
            self._writer = None

    async def _open(self, core: Core) -> AsyncWriter:
        upload = await begin_upload(core, core.options.deadline_s)
        return AsyncWriter(self._path, upload, partial(self._publish, core), sha256=False)

    async def _publish(self, core: Core, upload: BodyUpload) -> FileInfo:
        append = upload.op(at(self._path), b"", PublishMode.APPEND, mtime_ns=self._mtime_ns)
        if self._is_created:
            return file_info(
                upload, checked(await propose_part(core, core.options, upload, append))
            )
        self._is_created = True
        (parent, name), umask = split(self._path), core.config.umask
        if self._ranges and _fit_one_command(self._ranges):
            create = Create(At(path=parent), name, FILE_MODE, umask)
            if (info := await self._publish_with_ranges(upload, create, append)) is not None:
                return info
        op = upload.op(
            At(path=parent),
            name,
            PublishMode.CREATE,
            file_mode=FILE_MODE,
            mtime_ns=self._mtime_ns,
            umask=umask,
        )
        return file_info(upload, checked(await upload.publish(op)))

    async def _publish_with_ranges(
        self, upload: BodyUpload, create: Create, append: Publish
    ) -> FileInfo | None:
        """Create the whole file with one command. Return None if that has failed."""
        copies, end = list[CopyRange](), 0
        for one in self._ranges:
            copies.append(CopyRange(one.origin.where, append.parent, one.offset, end, one.length))
            end += one.length
        unchanged = tuple(when for one in self._ranges for when in one.origin.unchanged)
        result = await upload.publish(Atomic((create, *copies, append)), unchanged)
        if result.code:
            return None
        _, *copied, published = expect(result.value, AtomicDone).values
        info = file_info(upload, replace(result, value=published))
        self.has_ranges = sum(expect(one, Copied).copied_bytes for one in copied) == end
        self.start = info.offset
        self._size += self.start
        self.places = {key: (self.start + at, size) for key, (at, size) in self.places.items()}
        return info
