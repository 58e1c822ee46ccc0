"""File objects of the asynchronous client: seekable readers, and writers that publish at close."""

from __future__ import annotations

import asyncio
import io
import os
import resource
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol, Self

from nokv.client.arguments import Offset, checked_methods
from nokv.client.files.read import OpenBody
from nokv.client.files.upload import BodyUpload, FileInfo
from nokv.client.unawaited import Unawaited
from nokv.errors import InvalidArgument, NotSupported, ResultTooLarge
from nokv.objects.transfer.read import READ_BYTES_MAX, check_read_length
from nokv.objects.transfer.upload_sources import bytes_of
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import Attr

READ_AHEAD_BYTES: Final = BLOCK_BYTES
"""Sequential reads fetch at least this much, up to the end of a block."""

QUEUED_BLOCKS: Final = 2
"""Full blocks that wait in a writer, in addition to the ones being filled and stored."""

CGROUP_MEMORY: Final = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""The limit of a container, in version 2 and 1 of control groups."""


def check_fits_memory(name: str, n_bytes: int) -> None:
    """Raise ResultTooLarge if the parts of a read and their joined copy cannot fit into memory."""
    if n_bytes <= READ_BYTES_MAX:
        return
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    limits += [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    for path in CGROUP_MEMORY:
        with suppress(OSError, ValueError):  # no such file, or "max"
            limits.append(int(Path(path).read_bytes()))
    memory = min(limit for limit in limits if limit != resource.RLIM_INFINITY)
    if 2 * n_bytes > memory:
        message = f"cannot read {n_bytes} bytes of {name} at once with {memory} bytes of memory"
        raise ResultTooLarge(message, hint="read it in parts")


class _Closable(Protocol):
    async def __aexit__(self, kind: object, *_: object) -> None: ...


class Opening[F: _Closable](Unawaited):
    """A file that is not open yet: await it, or enter it with `async with`."""

    usage = "write `async with fs.open(path) as file:` or `file = await fs.open(path)`"

    def __init__(self, opening: Awaitable[F]) -> None:
        self._opening = opening
        self._file: F | None = None

    def __await__(self) -> Generator[object, None, F]:
        """Open the file. The caller must close it."""
        return self._opening.__await__()

    async def __aenter__(self) -> F:
        """Open the file; it is closed at the end of the block."""
        self._file = await self._opening
        return self._file

    async def __aexit__(self, kind: object, *_: object) -> None:
        """Close the file. A writer publishes it unless the block raised an exception."""
        assert self._file is not None
        await self._file.__aexit__(kind)


@checked_methods
class AsyncReader:
    """A file open for reading. It returns verified bytes of one generation.

    The attributes are `name`, `attr` and `size`.
    """

    def __init__(self, body: OpenBody, name: str) -> None:
        self.name: Final = name
        """The path given to `open`."""
        self.body: Final = body
        self._position = 0
        self._buffer = b""
        self._buffer_at = 0
        self._next = -1
        """The offset at which the next read continues the last one."""
        self._lining = asyncio.Lock()
        """Lets concurrent calls of `readline` take turns, because each reads beyond its line."""
        self._closed = False

    @property
    def attr(self) -> Attr:
        """The file's attributes when it was opened."""
        return self.body.attr

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self.body.size

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def readable(self) -> bool:
        """Return True."""
        return True

    def writable(self) -> bool:
        """Return False."""
        return False

    def seekable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the position, in bytes from the start."""
        return self._position

    def seek(self, offset: Offset, whence: int = io.SEEK_SET) -> int:
        """Set the position and return it.

        Raises:
            InvalidArgument: the position is before the start, or `whence` is unknown.
        """
        if whence not in {io.SEEK_SET, io.SEEK_CUR, io.SEEK_END}:
            message = f"whence must be SEEK_SET, SEEK_CUR or SEEK_END, got {whence!r}"
            raise InvalidArgument(message)
        base = (0, self._position, self.size)[whence]
        if base + offset < 0:
            message = f"a position cannot be negative, got {base + offset}"
            raise InvalidArgument(message)
        self._position = base + offset
        return self._position

    async def read(self, size: Offset | None = -1) -> bytes:
        """Return the next `size` bytes, or fewer at the end. None or a negative size: the rest.

        Raises:
            Stale: the session has ended; open the file again.
            ObjectCorrupt, ObjectMissing, ObjectStoreError: the message names the object.
            ResultTooLarge: the range is larger than 1 GiB.
        """
        with self._taking(self.size if size is None or size < 0 else size) as (offset, n_bytes):
            return await self.pread(offset, n_bytes)

    @contextmanager
    def _taking(self, size: int) -> Iterator[tuple[int, int]]:
        """Yield the offset and length of the next bytes. A concurrent read gets those after."""
        offset = self._position
        n_bytes = max(0, min(size, self.size - offset))
        self._position += n_bytes
        try:
            yield offset, n_bytes
        except BaseException:
            if self._position == offset + n_bytes:  # or a later read would be repeated
                self._position = offset
            raise

    async def pread(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset`; keep the position. Raises the errors of `read`."""
        self._check()
        size = max(0, min(size, self.size - offset))
        if size == 0:
            return b""
        check_read_length(size)  # before the map of the whole range is fetched
        start = offset - self._buffer_at
        if start >= 0 and start + size <= len(self._buffer):
            self._next = offset + size
            return self._buffer[start : start + size]
        if offset != self._next or size >= READ_AHEAD_BYTES:
            self._next = offset + size
            return await self.body.read(offset, size)
        end = offset + size
        kept = self._buffer[start:] if start >= 0 else b""
        first = offset + len(kept)
        ahead = min(self.size, max(end, first - first % BLOCK_BYTES + READ_AHEAD_BYTES))
        data = await self.body.read(first, ahead - first)
        self._buffer, self._buffer_at, self._next = data, first, end
        return kept + data[: end - first]

    async def readinto(self, buffer: bytearray | memoryview) -> int:
        """Read into `buffer` and return the number of bytes. Raises the errors of `read`."""
        self._check()
        out = bytes_of(buffer)
        if len(out) < READ_AHEAD_BYTES:
            data = await self.read(len(out))
            out[: len(data)] = data
            return len(data)
        with self._taking(len(out)) as (offset, _):
            return await self.body.readinto(offset, out)

    async def readline(self, size: Offset = -1) -> bytes:
        """Return the bytes up to and including the next newline, at most `size`; -1: no limit."""
        async with self._lining:
            line, start = bytearray(), self._position
            while size < 0 or len(line) < size:
                wanted = 8192 if size < 0 else min(8192, size - len(line))
                data = await self.pread(start + len(line), wanted)
                cut = data.find(b"\n") + 1
                line += data[:cut] if cut else data
                if cut or not data:
                    break
            self._position = start + len(line)
            return bytes(line)

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the rest of the file in pieces of up to 4 MiB, fetched ahead."""
        self._check()
        async for data in self.body.stream(self._position):
            self._position += len(data)
            yield data

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the lines."""
        while line := await self.readline():
            yield line

    async def close(self) -> None:
        """Close the file."""
        self.close_nowait()

    def close_nowait(self) -> None:
        """Close the file from code that cannot await."""
        self._closed = True
        self._buffer = b""
        self.body.close()

    async def __aenter__(self) -> Self:
        """Return the file."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close it."""
        await self.close()

    def _check(self) -> None:
        if self._closed:
            message = f"{self.name} is closed"
            raise ValueError(message)


@checked_methods
class AsyncWriter:
    """A file open for writing. Its contents become visible when it is closed.

    After `abort`, or an exception in its block, the file is unchanged. `info` is the FileInfo of
    the closed file.
    """

    def __init__(
        self,
        name: str,
        upload: BodyUpload,
        publish: Callable[[BodyUpload], Awaitable[FileInfo]],
        *,
        sha256: bool = True,
    ) -> None:
        self.name: Final = name
        """The path given to `open`."""
        self.info: FileInfo | None = None
        """The result of the publish; None until the file is closed."""
        self._upload = upload
        self._publish = publish
        self._sha256 = sha256
        self._buffer: bytearray | bytes = bytearray()
        self._queue: asyncio.Queue[bytes] = asyncio.Queue(QUEUED_BLOCKS)
        self._storing: asyncio.Task[None] | None = None
        self._writing = asyncio.Lock()
        """Keeps the bytes of each `write` together, and lets `close` wait for them."""
        self._position = 0
        self._closed = False

    @property
    def closed(self) -> bool:
        """Whether `close` or `abort` was called."""
        return self._closed

    def readable(self) -> bool:
        """Return False."""
        return False

    def writable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return False."""
        return False

    def tell(self) -> int:
        """Return the number of bytes written."""
        return self._position

    async def write(self, data: bytes | bytearray | memoryview) -> int:
        """Append bytes and return their number.

        Concurrent calls take turns. A cancelled one may have appended a part, as `tell` shows.

        Raises:
            UploadFailed: a block could not be stored; the file is unchanged.
        """
        rest = view = bytes_of(data)
        async with self._writing:
            self._check()
            if isinstance(data, bytes) and len(data) == BLOCK_BYTES and not self._buffer:
                self._buffer, rest = data, view[:0]  # a whole block needs no copy
                self._position += BLOCK_BYTES
                await self._put()
            while rest:  # a large write is never copied as a whole
                part = rest[: BLOCK_BYTES - len(self._buffer)]
                rest = rest[len(part) :]
                self._buffer += part
                self._position += len(part)
                if len(self._buffer) == BLOCK_BYTES:
                    await self._put()
        return len(view)

    async def _put(self) -> None:
        """Queue the buffer as a block. If this is cancelled first, the buffer keeps its bytes."""
        if self._storing is None:
            self._storing = asyncio.get_running_loop().create_task(
                self._upload.upload(self._blocks(), sha256=self._sha256)
            )
        putting = asyncio.ensure_future(self._queue.put(bytes(self._buffer)))
        try:
            await asyncio.wait([putting, self._storing], return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not putting.cancel():
                self._buffer = bytearray()
        if self._storing.done():
            self._closed = True
            await self._storing  # raises: without an error it would wait for the empty last block

    async def _blocks(self) -> AsyncIterator[bytes]:
        while block := await self._queue.get():
            yield block

    async def close(self) -> None:
        """Publish the written bytes.

        Raises:
            UploadFailed: the upload failed; the file is unchanged.
            SessionExpired: the session in which it was opened has ended; the file is unchanged.
            AlreadyExists: in mode `xb`, the name is taken.
            DeadlineExceeded: the file may still become visible.
        """
        async with self._writing:
            if self._closed:
                return
            self._closed = True
        try:
            if self._storing is None:
                await self._upload.upload(bytes(self._buffer))
            else:
                if self._buffer:
                    await self._put()
                await self._put()  # an empty block is the last one
                await self._storing
            self._buffer = bytearray()
            self.info = await self._publish(self._upload)
        finally:
            await self._give_up()

    async def abort(self) -> None:
        """Discard the written bytes; the file is unchanged."""
        if not self._closed:
            self._closed = True
            await self._give_up()

    async def _give_up(self) -> None:
        self._buffer = bytearray()
        try:
            if self._storing is not None:
                self._storing.cancel()
                await asyncio.gather(self._storing, return_exceptions=True)
        finally:
            await self._upload.release()

    async def __aenter__(self) -> Self:
        """Return the file."""
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        """Publish the file, or discard it if the block raised an exception."""
        if kind is None:
            await self.close()
        else:
            await self.abort()

    def _check(self) -> None:
        if self._closed:
            message = f"{self.name} is closed"
            raise ValueError(message)


@checked_methods
class AsyncTextReader:
    """A UTF-8 text file open for reading."""

    def __init__(self, file: AsyncReader) -> None:
        self.buffer: Final = file
        """The underlying binary file."""

    async def read(self) -> str:
        """Return the rest of the file."""
        return (await self.buffer.read()).decode()

    async def readline(self) -> str:
        """Return the next line with its newline; empty at the end."""
        return (await self.buffer.readline()).decode()

    async def __aiter__(self) -> AsyncIterator[str]:
        """Yield the lines."""
        async for line in self.buffer:
            yield line.decode()

    async def seek(self, offset: Offset) -> None:
        """Return to the start, the only position that text files support."""
        if offset:
            message = "a text file only supports seek(0)"
            raise NotSupported(message, hint="open it with mode 'rb'")
        self.buffer.seek(0)

    async def close(self) -> None:
        """Close the file."""
        await self.buffer.close()

    async def __aenter__(self) -> Self:
        """Return the file."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close it."""
        await self.close()


@checked_methods
class AsyncTextWriter:
    """A UTF-8 text file open for writing. Its contents become visible when it is closed."""

    def __init__(self, file: AsyncWriter) -> None:
        self.buffer: Final = file
        """The underlying binary file."""

    @property
    def info(self) -> FileInfo | None:
        """The result of the publish; None until the file is closed."""
        return self.buffer.info

    async def write(self, text: str) -> int:
        """Append text and return the number of characters."""
        await self.buffer.write(text.encode())
        return len(text)

    async def close(self) -> None:
        """Publish the written text. Raises the errors of `AsyncWriter.close`."""
        await self.buffer.close()

    async def abort(self) -> None:
        """Discard the written text; the file is unchanged."""
        await self.buffer.abort()

    async def __aenter__(self) -> Self:
        """Return the file."""
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        """Publish the file, or discard it if the block raised an exception."""
        await self.buffer.__aexit__(kind)
