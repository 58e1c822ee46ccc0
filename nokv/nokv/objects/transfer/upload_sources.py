"""Sources of an upload: bytes in memory, a local file, a file object or an async iterator."""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import stat
import threading
import warnings
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from concurrent.futures import Executor
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import BinaryIO, NamedTuple, Protocol, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from nokv.concurrency.tasks import shielded
from nokv.concurrency.threads import Threads
from nokv.errors import InvalidArgument, SourceChanged
from nokv.objects.interface import Data

T = TypeVar("T")

SourceLike: TypeAlias = (
    bytes | bytearray | memoryview | os.PathLike[str] | BinaryIO | AsyncIterable[bytes]
)
"""A path names a local file.

A `str` is not allowed, because it could be text or a path, and a wrong guess would publish the
wrong contents."""

EAGER_BYTES = 128 * 1024
"""Local files up to this size are opened, read, checked and closed in one call to a thread."""

_turns = WeakKeyDictionary[asyncio.AbstractEventLoop, AbstractContextManager[object]]()
"""A lock for each event loop. One for the process could be held during a fork."""


class Source(Protocol):
    """A stream of bytes that is read once from start to end."""

    @property
    def label(self) -> str:
        """Name for error messages."""
        ...

    @property
    def remaining(self) -> int | None:
        """Number of bytes left to read; None if unknown."""
        ...

    @property
    def sparse(self) -> bool:
        """Whether it is a file with holes, which should not be stored."""
        ...

    async def read(self, n_bytes: int) -> Data:
        """Return the next `n_bytes`, fewer only at the end."""
        ...

    async def finish(self) -> None:
        """After the last read, check that the source did not change meanwhile.

        Raises:
            SourceChanged: it did.
        """
        ...

    async def close(self) -> None:
        """Release the source."""
        ...


def bytes_of(data: Data) -> memoryview:
    """Return a buffer of any shape and type as a view of its bytes."""
    view = memoryview(data)
    return view.cast("B") if view.nbytes else memoryview(bytearray())  # `cast` refuses it


class BytesSource:
    """Bytes in memory. Pieces of mutable ones are copied, so that they match their checksums."""

    label: str = "bytes"
    sparse = False

    def __init__(self, data: Data) -> None:
        self._view = bytes_of(data)
        self._is_fixed = isinstance(self._view.obj, bytes)
        self._left = self._view.nbytes

    @property
    def remaining(self) -> int | None:
        """Number of bytes left."""
        return self._left

    async def read(self, n_bytes: int) -> Data:
        """Return the next bytes."""
        data, self._view = self._view[:n_bytes], self._view[n_bytes:]
        self._left -= len(data)
        return data if self._is_fixed else bytes(data)

    async def finish(self) -> None:
        """Do nothing: a change of memory cannot be noticed."""

    async def close(self) -> None:
        """Do nothing: views of the data may still be in use."""


class WithHoles:
    """Marks an asynchronous iterator of bytes whose long runs of zeros shall not be stored."""

    sparse = True

    def __init__(self, iterator: AsyncIterator[bytes]) -> None:
        self._iterator = iterator

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Return the iterator."""
        return self._iterator


class Buffers:
    """Bytes in several buffers that nobody changes. Only a read across buffers copies them."""

    label: str = "bytes"
    sparse = False

    def __init__(self, buffers: Sequence[Data]) -> None:
        self._views = [memoryview(one) for one in reversed(buffers)]
        self.remaining = sum(map(len, buffers))

    async def read(self, n_bytes: int) -> Data:
        """Return the next bytes."""
        parts = []
        while n_bytes and self._views:
            view = self._views.pop()
            if len(view) > n_bytes:
                self._views.append(view[n_bytes:])
            parts.append(view[:n_bytes])
            n_bytes -= len(parts[-1])
            self.remaining -= len(parts[-1])
        return parts[0] if len(parts) == 1 else b"".join(parts)

    async def finish(self) -> None:
        """Do nothing: the buffers do not change."""

    async def close(self) -> None:
        """Do nothing: the caller owns the buffers."""


class IteratorSource:
    """An asynchronous iterator of bytes. Its items may have any size."""

    label: str = "stream"
    remaining: int | None = None

    def __init__(self, iterable: AsyncIterable[bytes]) -> None:
        self.sparse: bool = getattr(iterable, "sparse", False)
        self._iterator: AsyncIterator[bytes] = aiter(iterable)
        self._rest = b""
        """Bytes read from the iterator and not yet returned: at most one of its items."""

    async def read(self, n_bytes: int) -> Data:
        """Collect items until there are `n_bytes`."""
        data = bytearray()
        while len(data) < n_bytes:
            if not self._rest:
                try:
                    self._rest = bytes(await anext(self._iterator))
                except StopAsyncIteration:
                    break
            if not data and len(self._rest) == n_bytes:
                whole, self._rest = self._rest, b""
                return whole
            wanted = n_bytes - len(data)
            data += self._rest[:wanted]
            self._rest = self._rest[wanted:]
        return data

    async def finish(self) -> None:
        """Do nothing: a stream has no state to compare."""

    async def close(self) -> None:
        """Close the iterator if it is a generator."""
        close = getattr(self._iterator, "aclose", None)
        if close is not None:
            await close()


class FileObjectSource:
    """A binary file object that the caller opened and will close.

    It is read in a thread of its own, because a pipe may be quiet for any time.
    """

    remaining: int | None = None
    sparse = False

    def __init__(self, file: BinaryIO, turns: AbstractContextManager[object]) -> None:
        """`turns` is held during a read, if the file may be a part of another one."""
        self._file = file
        self._turns = turns if _may_be_part(file) else nullcontext()
        self._threads = Threads(1, thread_name_prefix="nokv-source")
        self.label = str(getattr(file, "name", "file object"))

    async def read(self, n_bytes: int) -> Data:
        """Read from the file object. Repeat short reads, as from pipes."""
        loop = asyncio.get_running_loop()
        data = bytearray()
        while len(data) < n_bytes:
            wanted = n_bytes - len(data)
            more: object = await loop.run_in_executor(self._threads, self._read, wanted)
            if more is None:  # no data at the moment, which is not the end
                message = f"{self.label} is a non-blocking file"
                raise InvalidArgument(message, hint="call os.set_blocking(file.fileno(), True)")
            if not more:
                break
            if not isinstance(more, (bytes, bytearray, memoryview)) or len(more) > wanted:
                raise InvalidArgument(f"{self.label} is not a binary file object")
            data += more
        return data

    def _read(self, n_bytes: int) -> object:
        with self._turns:
            return self._file.read(n_bytes)

    async def finish(self) -> None:
        """Do nothing: there is no state to compare."""

    async def close(self) -> None:
        """End the thread. The caller closes the file object."""
        self._threads.shutdown(wait=False)


def _may_be_part(file: BinaryIO) -> bool:
    """Return whether a file object may share a position with others, as members of a tar file do.

    Such an object can seek, but has no descriptor. Streams must not wait for each other.
    """
    with suppress(AttributeError, OSError, ValueError):
        file.fileno()
        return False
    with suppress(AttributeError, OSError, ValueError):
        return file.seekable()
    return False


class FileSource:
    """A regular local file, which must not change between its opening and `finish`.

    `finish` compares device, inode, size, mtime and ctime of the open file and of its path. It
    misses a change that keeps the size and happens within one tick of the file system's clock.
    """

    def __init__(
        self, path: str | os.PathLike[str], threads: Executor | None, before: os.stat_result | None
    ) -> None:
        self.label = os.fspath(path)
        self.remaining: int | None = None
        self.sparse = False
        self._threads = threads
        self._before = before
        self._file = -1
        self._size = 0
        self._offset = 0
        self._eager: bytes | None = None

    async def open(self) -> None:
        """Open the file.

        Raises:
            SourceChanged: the file no longer matches `before`.
            InvalidArgument: it is not a regular file.
            OSError: it cannot be opened.
        """
        await self._run(self._open)
        self.remaining = self._size

    async def read(self, n_bytes: int) -> Data:
        """Return the next bytes, up to the size that the file had when it was opened."""
        assert self.remaining is not None
        wanted = min(n_bytes, self.remaining)
        if self._eager is not None:
            data = self._eager[self._offset : self._offset + wanted]
        else:
            data = await self._run(lambda: self._read(wanted))
        if len(data) != wanted:
            raise SourceChanged(f"{self.label} became shorter during the upload")
        self._offset += wanted
        self.remaining -= wanted
        return data

    async def finish(self) -> None:
        """Check that the file did not change."""
        if self._eager is None:
            await self._run(self._finish)

    async def close(self) -> None:
        """Close the file."""
        if self._file >= 0:
            await self._run(self._close)

    def read_small(self) -> bytes:
        """Open, read, check and close a file of up to EAGER_BYTES, in the calling thread.

        Raises:
            The errors of `open` and `finish`.
        """
        try:
            self._open()
        finally:
            if self._file >= 0:
                self._close()
        if self._eager is None:
            raise SourceChanged(f"{self.label} became longer during the upload")
        return self._eager

    async def _run(self, call: Callable[[], T]) -> T:
        return await in_thread(self._threads, call)

    def _open(self) -> None:
        try:
            # Without O_NONBLOCK, opening a FIFO would wait for a writer.
            self._file = os.open(self.label, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except FileNotFoundError as error:
            if self._before is None:
                raise
            raise SourceChanged(f"{self.label} disappeared before the upload") from error
        found = os.fstat(self._file)
        if not stat.S_ISREG(found.st_mode):
            raise InvalidArgument(f"{self.label} is not a regular file")
        if self._before is not None and _identity(found) != _identity(self._before):
            raise SourceChanged(f"{self.label} changed before the upload")
        self._before = found
        self._size = found.st_size
        self.sparse = found.st_blocks * 512 < found.st_size
        if self._size <= EAGER_BYTES:
            self._eager = self._read(self._size)
            self._finish()
            self._close()

    def _read(self, n_bytes: int) -> bytes:
        try:
            data = os.pread(self._file, n_bytes, self._offset)
            while len(data) < n_bytes:
                more = os.pread(self._file, n_bytes - len(data), self._offset + len(data))
                if not more:
                    break
                data += more
        except OSError as error:
            error.filename = self.label
            raise
        return data

    def _close(self) -> None:
        file, self._file = self._file, -1
        os.close(file)

    def _finish(self) -> None:
        assert self._before is not None
        try:
            found = os.stat(self.label)  # noqa: PTH116 - a Path costs as much as the call
        except FileNotFoundError as error:
            raise SourceChanged(f"{self.label} disappeared during the upload") from error
        # If the path leads to the open file, this also shows whether the file changed.
        if _identity(found) != _identity(self._before) or os.pread(self._file, 1, self._size):
            raise SourceChanged(f"{self.label} changed during the upload")


class SmallFile(NamedTuple):
    """Bytes in memory, or a local file of up to EAGER_BYTES."""

    data: Data | os.PathLike[str]
    before: os.stat_result | None
    """Status of a local file when the caller decided to upload it."""
    size: int


class SmallFiles:
    """Several small files, one behind the other. A thread reads and hashes all of them at once."""

    sparse = False

    def __init__(self, files: Sequence[SmallFile]) -> None:
        self.label = f"{len(files)} files"
        self.remaining: int | None = sum(file.size for file in files)
        self.digests: list[bytes] = []
        """The SHA-256 of each file, once they have been read."""
        self._files = files

    async def read(self, n_bytes: int) -> Data:
        """Return all bytes.

        Raises:
            SourceChanged: a file is not what it was when the caller decided to upload it.
            OSError: a local file cannot be read.
        """
        assert n_bytes == self.remaining, "they fit into one object"
        data = await in_thread(None, self._read)
        self.remaining = 0
        return data

    def _read(self) -> bytes:
        found = []
        for source, before, size in self._files:
            if isinstance(source, os.PathLike):
                data: Data = FileSource(source, None, before).read_small()
            else:
                data = bytes(source)  # a copy if it can change, so that it matches its digest
            if len(data) != size:
                raise SourceChanged(f"contents of {size} bytes changed during the upload")
            found.append(data)
            self.digests.append(hashlib.sha256(data).digest())
        return b"".join(found)

    async def finish(self) -> None:
        """Do nothing: each file was checked when it was read."""

    async def close(self) -> None:
        """Do nothing: each file was closed when it was read."""


async def in_thread[T](threads: Executor | None, call: Callable[[], T]) -> T:
    """Run a call in a thread. If the caller is cancelled, still wait for the call to end."""
    done = asyncio.get_running_loop().run_in_executor(threads, call)
    try:
        return await shielded(done)
    except asyncio.CancelledError:
        # The thread may still use a descriptor, so wait before anyone closes it.
        while not done.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([done])
        done.exception()
        raise


def is_unchanged(path: os.PathLike[str], before: os.stat_result) -> bool:
    """Return whether a local file still has an earlier status. Raises OSError."""
    return _identity(os.stat(path)) == _identity(before)  # noqa: PTH116 - a Path costs as much


def _identity(found: os.stat_result) -> tuple[int, int, int, int, int]:
    return (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


def refuse_text(source: object) -> None:
    """Raise InvalidArgument if the source is a `str`, which could be text or a path."""
    if isinstance(source, str):
        message = "contents cannot be a str, which could be text or the path of a local file"
        raise InvalidArgument(message, hint="encode it, or pass a pathlib.Path")


async def open_source(
    source: SourceLike | SmallFiles | Buffers,
    threads: Executor,
    *,
    before: os.stat_result | None = None,
) -> Source:
    """Return a `Source` for any value that can be uploaded.

    Args:
        source: bytes, a `Path` of a local file, a binary file object or an async iterable.
        threads: reads local files.
        before: status of the path when the caller decided to upload it.

    Raises:
        InvalidArgument: the source has another type, or its path is not a regular file.
        SourceChanged: the path no longer matches `before`.
        OSError: the file cannot be opened.
    """
    if isinstance(source, SmallFiles | Buffers):
        return source
    if isinstance(source, (bytes, bytearray, memoryview)):
        return BytesSource(source)
    refuse_text(source)
    if isinstance(source, os.PathLike):
        file = FileSource(source, threads, before)
        try:
            await file.open()
        except BaseException:
            await file.close()
            raise
        return file
    if isinstance(source, AsyncIterable):
        return IteratorSource(source)
    if _is_at_end(source):
        text = "the source is at its end, so its file will be empty: call seek(0)"
        warnings.warn_explicit(text, UserWarning, "nokv", 0)  # `warn` would show only the first
    if callable(getattr(source, "read", None)):
        turns = _turns.setdefault(asyncio.get_running_loop(), threading.Lock())
        return FileObjectSource(source, turns)
    message = f"cannot upload a {type(source).__name__}"
    hint = "pass bytes, a pathlib.Path, a binary file object or an async iterator of bytes"
    raise InvalidArgument(message, hint=hint)


def _is_at_end(source: object) -> bool:
    """Return whether a buffer or local file has bytes, but none after its position."""
    if isinstance(source, io.BytesIO):
        return 0 < source.tell() == source.getbuffer().nbytes
    file = getattr(source, "file", source)  # as of a NamedTemporaryFile
    if not isinstance(file, io.IOBase) or not isinstance(getattr(file, "raw", file), io.FileIO):
        return False
    with suppress(OSError, ValueError):  # a pipe, or closed
        found = os.fstat(file.fileno())
        return stat.S_ISREG(found.st_mode) and file.tell() >= max(1, found.st_size)
    return False
