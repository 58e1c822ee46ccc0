"""Read pieces of files in turn, and fetch the next ones while the caller decodes one."""

from __future__ import annotations

import io
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from itertools import groupby, pairwise
from typing import Any, BinaryIO, Final, NamedTuple, cast

from nokv.client.files.read import OpenBody
from nokv.client.reads import ReadHandle
from nokv.client.sync import SyncReadHandle, run_with
from nokv.errors import ObjectCorrupt
from nokv.objects.interface import Data
from nokv.objects.transfer.read import Chunks
from nokv.objects.transfer.read_ahead import ReadAhead
from nokv.objects.transfer.upload_sources import bytes_of
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, SUM_BYTES

AHEAD_BLOCKS: Final = 24
"""Blocks that are fetched in advance."""

KEPT_BLOCKS: Final = 18
"""Blocks that remain in memory, because a decoder may seek: a zip file begins at its end. A small
read beyond them takes a request of its own."""


class Piece(NamedTuple):
    """A range of a file."""

    path: str
    offset: int
    length: int

    @property
    def end(self) -> int:
        """The offset after its last byte."""
        return self.offset + self.length


def read_pieces(
    fs: SyncReadHandle[Any], pieces: Iterable[Piece], decode: Callable[[Piece, BinaryIO], object]
) -> None:
    """Call `decode` with each piece as a seekable file. The files must not change meanwhile."""
    ordered = sorted(pieces)
    blocks = _Blocks(fs, ordered)
    try:
        for piece in ordered:
            file = _PieceFile(blocks, piece)
            try:
                decode(piece, cast("BinaryIO", file))
            finally:
                file.check()
    finally:
        blocks.close()


def _joined(pieces: Iterable[Piece]) -> list[Piece]:
    """Return ranges that cover ordered pieces. A short gap costs less than another request."""
    ranges: list[Piece] = []
    for piece in pieces:
        if (
            ranges
            and (last := ranges[-1]).path == piece.path
            and piece.offset - last.end < SUM_BYTES
        ):
            ranges[-1] = last._replace(length=max(last.end, piece.end) - last.offset)
        else:
            ranges.append(piece)
    return ranges


async def _fetch(fs: ReadHandle, ranges: list[Piece]) -> AsyncGenerator[tuple[Piece, Data]]:
    """Yield the ranges in blocks."""

    async def read(body: OpenBody, block: Piece) -> tuple[Piece, Data]:
        return block, await body.view(block.offset, block.length, cached=False)

    async def reads() -> AsyncIterator[tuple[int, Callable[[], Awaitable[tuple[Piece, Data]]]]]:
        for path, own in groupby(ranges, lambda one: one.path):
            body = (await files.enter_async_context(fs.open(path))).body
            for one in own:
                if one.end > body.size:
                    raise ObjectCorrupt("{} has {} bytes instead of {}", path, body.size, one.end)
                for block in _blocks_of(one, await body.lookup(one.offset, one.length)):
                    yield block.length, partial(read, body, block)

    ahead = ReadAhead(2 * AHEAD_BLOCKS * BLOCK_BYTES)
    async with AsyncExitStack() as files, aclosing(ahead.run(reads(), AHEAD_BLOCKS)) as fetched:
        async for found in fetched:
            yield found


def _blocks_of(whole: Piece, chunks: Chunks) -> Iterator[Piece]:
    """Split a range where its objects begin, so that each block needs one request and no copy."""
    starts = [
        start
        for index in range(whole.offset // CHUNK_BYTES, whole.end // CHUNK_BYTES + 1)
        for extent in (chunks[index].extents if index in chunks else ())
        if whole.offset < (start := index * CHUNK_BYTES + extent.offset) < whole.end
    ]
    for first, end in pairwise([whole.offset, *starts, whole.end]):
        for offset in range(first, end, BLOCK_BYTES):
            yield Piece(whole.path, offset, min(BLOCK_BYTES, end - offset))


class _Blocks:
    """A window that moves over the blocks of all pieces."""

    def __init__(self, fs: SyncReadHandle[Any], pieces: list[Piece]) -> None:
        async def start(handle: ReadHandle) -> AsyncGenerator[tuple[Piece, Data]]:
            return _fetch(handle, _joined(pieces))

        self._fs = fs
        self._coming = run_with(fs, start)
        self._kept: deque[tuple[Piece, Data]] = deque(maxlen=KEPT_BLOCKS)

    def read(self, piece: Piece, offset: int, length: int) -> Data:
        """Return at least one and up to `length` bytes at an offset of a piece's file."""
        path, kept = piece.path, self._kept
        while kept and (kept[0][0].path, kept[0][0].end) <= (path, piece.offset):
            kept.popleft()
        reached = kept[-1][0].end if kept else piece.offset
        if offset - reached < (KEPT_BLOCKS - 2) * BLOCK_BYTES:
            while not kept or (kept[-1][0].path, kept[-1][0].end) <= (path, offset):
                kept.append(run_with(self._fs, lambda _: anext(self._coming)))
        for block, data in kept:
            if block.path == path and block.offset <= offset < block.end:
                return memoryview(data)[offset - block.offset :][:length]
        if found := self._fs.read(path, offset, min(length, KEPT_BLOCKS * BLOCK_BYTES)):
            return found
        raise ObjectCorrupt("{} ends before byte {}", path, offset)

    def close(self) -> None:
        """Stop fetching, and close the files."""
        with suppress(RuntimeError, OSError):  # an interrupted read or a closed client ends it
            run_with(self._fs, lambda _: self._coming.aclose())


class _PieceFile(io.RawIOBase):
    """One piece as a file."""

    def __init__(self, blocks: _Blocks, piece: Piece) -> None:
        self._blocks = blocks
        self._piece = piece
        self._position = 0
        self._error: BaseException | None = None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        self._position = max(0, (0, self._position, self._piece.length)[whence] + offset)
        return self._position

    def readinto(self, buffer: Any, /) -> int:  # noqa: ANN401 - any writable buffer
        piece, done = self._piece, 0
        out = bytes_of(buffer)[: max(0, piece.length - self._position)]
        try:
            while done < len(out) and self._error is None:
                data = self._blocks.read(piece, piece.offset + self._position, len(out) - done)
                out[done : done + len(data)] = data
                done += len(data)
                self._position += len(data)
        except BaseException as error:  # noqa: BLE001 - see `check`
            self._error = error
        return done

    def check(self) -> None:
        """Raise the error of a read. Inside it, `torch.load` would replace that with its own."""
        if self._error is not None:
            raise self._error from None
