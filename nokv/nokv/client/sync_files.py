"""Files, locks and watches of the synchronous client, each a wrapper of the asynchronous one."""

from __future__ import annotations

import asyncio
import codecs
import io
import logging
import os
import sys
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol, Self, TypeVar

from nokv.client.arguments import check, checked_methods
from nokv.client.files.file_objects import AsyncReader, AsyncWriter, check_fits_memory
from nokv.client.files.locks import AsyncLock
from nokv.client.files.upload import FileInfo
from nokv.client.paths import AnyPath
from nokv.client.reads import ReadHandle
from nokv.client.watch import TAKE, Change, Watch
from nokv.errors import InvalidArgument, Stale
from nokv.objects.transfer.read import READ_BYTES_MAX
from nokv.objects.transfer.upload_sources import bytes_of
from nokv.types.limits import BLOCK_BYTES
from nokv.types.values import Attr

T = TypeVar("T")

LOST: Final = "%s was never closed: the written data is discarded"

_LOG: Final = logging.getLogger("nokv.client")

READ_BUFFER_BYTES: Final = 1024 * 1024
"""Buffer of a reader. Each refill is one call to the event loop's thread."""

WITHOUT_MARK: Final = {"utf-8-sig": "utf-8"} | {
    name: f"{name}-{sys.byteorder[0]}e" for name in ("utf-16", "utf-32")
}
"""The encodings that begin with a byte-order mark, each with the one of the text after it."""

WRITE_BUFFER_BYTES: Final = 1024 * 1024
"""Written bytes that are buffered before they are passed to the event loop's thread."""


class Runner(Protocol):
    """Runs coroutines for synchronous callers. `sync.Owner` implements it."""

    epoch: int
    closed: bool

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result."""
        ...

    def submit(self, work: Coroutine[Any, Any, object]) -> None:
        """Start a coroutine without waiting for it."""
        ...

    def clean_up(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that releases something; also for finalizers."""
        ...


class _Filling:
    """A read into a caller's buffer, which has to stop before the caller goes on after Ctrl-C.

    The buffer of `io.BufferedReader` does not keep its memory alive.
    """

    def __init__(self, file: AsyncReader, out: memoryview) -> None:
        self._file = file
        self._out = out
        self._task: asyncio.Task[object] | None = None

    async def run(self) -> int:
        self._task = asyncio.current_task()
        return await self._file.readinto(self._out)

    async def stop(self) -> None:
        self._out = memoryview(bytearray())  # for a `run` that has not begun
        if self._task is not None:
            if not self._task.cancelling():
                self._task.cancel()
            await asyncio.wait([self._task])


class ReaderFile(io.RawIOBase):
    """An unbuffered, seekable file open for reading.

    It returns verified bytes of one generation.
    """

    def __init__(self, owner: Runner, file: AsyncReader) -> None:
        super().__init__()
        self.name = file.name
        self.mode = "rb"
        self._owner = owner
        self._epoch = owner.epoch
        self._file = file

    @property
    def attr(self) -> Attr:
        """The file's attributes when it was opened."""
        return self._file.attr

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the position."""
        self._check()
        return self._file.tell()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Set the position and return it."""
        self._check()
        return self._file.seek(offset, whence)

    def readinto(self, buffer: Any, /) -> int:  # noqa: ANN401  any writable buffer
        """Read into `buffer` and return the number of bytes.

        Raises:
            Stale: the file was opened before a fork, or its session has ended.
        """
        self._check()
        filling = _Filling(self._file, memoryview(buffer))
        try:
            return self._owner.run(filling.run())
        except BaseException:
            while True:
                with suppress(KeyboardInterrupt):
                    self._owner.clean_up(filling.stop())
                    break
            raise

    def readall(self) -> bytes:
        """Return the rest of the file. Raise ResultTooLarge if it cannot fit into memory."""
        self._check()
        check_fits_memory(self.name, self._file.size - self._file.tell())
        parts = [self._owner.run(self._file.read(READ_BYTES_MAX))]
        while self._file.tell() < self._file.size:
            parts.append(self._owner.run(self._file.read(READ_BYTES_MAX)))
        return b"".join(parts)

    def close(self) -> None:
        """Close the file."""
        if not self.closed and self._owner.epoch == self._epoch:
            self._owner.submit(self._file.close())
        super().close()

    def _check(self) -> None:
        if self.closed:
            message = "I/O operation on closed file"
            raise ValueError(message)
        if self._owner.epoch != self._epoch:
            message = f"{self.name} was opened before a fork"
            raise Stale(message, hint="open it again in this process")


class BufferedFile(io.BufferedReader):
    """A file open for reading, in which threads may seek and then read without a lock.

    DuckDB does so. A thread's next read begins where its own `seek` led. A read without one
    continues at the shared position, and discards the seeks of the other threads.
    """

    def __init__(self, raw: ReaderFile, buffer_size: int) -> None:
        super().__init__(raw, buffer_size)
        self._size = raw.attr.size
        self._lock = threading.RLock()
        self._round = 0
        """Counts the reads without a seek. A seek of an earlier round is discarded."""
        self._thread = _ThreadSeek()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Set the position and return it."""
        with self._lock:
            if whence == io.SEEK_CUR:
                self._restore()
            position = super().seek(offset, whence)
            self._thread.seek = self._round, position
            return position

    def tell(self) -> int:
        """Return the position of this thread's next read."""
        with self._lock:
            round_, position = self._thread.seek
            shared = super().tell()  # raises for a closed file
            return position if round_ == self._round else shared

    def peek(self, size: int = 0, /) -> bytes:
        """Return some of the next bytes, and keep the position."""
        with self._lock:
            self._restore()
            return super().peek(size)

    def read(self, size: int | None = -1, /) -> bytes:
        """Return the next `size` bytes; by default the rest."""
        return self._read(super().read, size)

    def read1(self, size: int = -1, /) -> bytes:
        """Return up to `size` bytes, with at most one read of the raw file."""
        return self._read(super().read1, size)

    def readinto(self, buffer: Any, /) -> int:  # noqa: ANN401  any writable buffer
        """Fill `buffer` and return the number of bytes."""
        return self._read(super().readinto, buffer)

    def readinto1(self, buffer: Any, /) -> int:  # noqa: ANN401  any writable buffer
        """Read into `buffer` with at most one read of the raw file."""
        return self._read(super().readinto1, buffer)

    def readline(self, size: int | None = -1, /) -> bytes:
        """Return the next line. Iteration calls this too."""
        return self._read(super().readline, size)

    def readlines(self, hint: int = -1, /) -> list[bytes]:
        """Return the next lines, until they have `hint` bytes; by default all."""
        if (hint or 0) <= 0:
            check_fits_memory(self.name, self._size - self.tell())
        return self._read(super().readlines, hint)

    def _read(self, method: Callable[[Any], T], argument: object) -> T:
        with self._lock:
            after = self._round if self._restore() else self._round + 1
            self._thread.seek = _ThreadSeek.seek
            try:
                return method(argument)
            finally:
                self._round = after  # `readlines` calls `readline`, but counts as one read

    def _restore(self) -> bool:
        """Go to the position of this thread's seek. Return False if it has none."""
        round_, position = self._thread.seek
        if round_ != self._round:
            return False
        super().seek(position)
        return True


class _ThreadSeek(threading.local):
    seek = (-1, 0)
    """The round and the position of a seek that no read has followed yet."""


class PublishingFile(io.BufferedIOBase):
    """A file that only `close` publishes, also at the end of a block without an exception."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.mode = "wb"
        self._written = 0

    def writable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the number of bytes written."""
        return self._written

    def abort(self) -> None:
        """Discard the written bytes; the file is unchanged."""
        raise NotImplementedError

    def lose(self) -> None:
        """Discard the written bytes with a warning, unless the file is closed."""
        raise NotImplementedError

    def __exit__(self, kind: object, *_: object) -> None:
        """Publish the file, or discard it if the block raised an exception."""
        if kind is None:
            self.close()
        else:
            self.abort()

    def __del__(self) -> None:
        """Discard a file that was never closed."""
        try:  # noqa: SIM105 - at exit, the names of this module may be None
            self.lose()
        except AttributeError:  # a signal has interrupted `__init__`
            pass


def _report_lost(name: str, process: int) -> None:
    """Log that a file is discarded, unless this is a fork of the process that opened it."""
    if os.getpid() != process:
        return
    _LOG.warning(LOST, name)
    streams = [getattr(one, "stream", None) for one in logging.root.handlers]
    if any(getattr(one, "name", None) == name for one in streams):  # the file is the log
        sys.stderr.write(f"{LOST % name}\n")


class WriterFile(PublishingFile):
    """A file open for writing. `close` publishes it; `abort` or an exception in its block does not.

    If the file is garbage-collected while open, its contents are discarded with a ResourceWarning.
    """

    def __init__(self, owner: Runner, file: AsyncWriter) -> None:
        super().__init__(file.name)
        self._owner = owner
        self._epoch = owner.epoch
        self._file = file
        self._buffer = bytearray()
        self._writing = threading.RLock()
        """Keeps the bytes of each `write` together."""
        self._report_lost = weakref.finalize(self, _report_lost, self.name, os.getpid())
        """Also runs at exit, where Python may never collect the file."""

    def __enter__(self) -> Self:
        """Return the file. The block ends it, so it is not reported if the program exits in it."""
        self._report_lost.atexit = False
        return super().__enter__()

    @property
    def info(self) -> FileInfo | None:
        """The result of the publish; None until the file is closed."""
        return self._file.info

    def write(self, data: Any, /) -> int:  # noqa: ANN401  any bytes-like object
        """Append bytes and return their number. Raises the errors of `AsyncWriter.write`."""
        self._check()
        view = bytes_of(data)
        with self._writing:
            self._check()  # another thread may have closed it meanwhile
            for start in range(0, len(view), BLOCK_BYTES):  # a large write is not copied as a whole
                part = view[start : start + BLOCK_BYTES]
                self._buffer += part
                self._written += len(part)
                if len(self._buffer) >= WRITE_BUFFER_BYTES:
                    self._pass_on()
        return len(view)

    def flush(self) -> None:
        """Do nothing: the contents become visible when the file is closed."""
        if self.closed:
            message = "I/O operation on closed file"
            raise ValueError(message)

    def close(self) -> None:
        """Publish the file.

        Raises the errors of `AsyncWriter.close`; the file is then unchanged.
        """
        if self.closed:
            return
        self._report_lost.detach()
        try:
            self._check()
            with self._writing:
                super().close()  # for other threads
                self._pass_on()
                self._owner.run(self._file.close())
        finally:
            super().close()

    def abort(self) -> None:
        """Discard the written bytes; the file is unchanged."""
        if self.closed:
            return
        super().close()
        self._report_lost.detach()
        self._buffer.clear()
        if self._owner.epoch == self._epoch:
            self._owner.clean_up(self._file.abort())

    def lose(self) -> None:
        """Discard the written data, unless the file is closed, and say so.

        Python hides warnings about open files, but its own files are stored without a `close`.
        """
        if not self.closed and self._owner.epoch == self._epoch:  # or the parent process has it
            warnings.warn(LOST % self.name, ResourceWarning, stacklevel=3, source=self)
            self._report_lost()
            self._owner.submit(self._file.abort())
        super().close()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        """Raise io.UnsupportedOperation, as for a pipe."""
        del offset, whence
        message = f"{self.name} is written as a stream and cannot seek: write to a BytesIO first"
        raise io.UnsupportedOperation(message)

    def _pass_on(self) -> None:
        if self._buffer:
            start = self._file.tell()
            data, self._buffer = self._buffer, bytearray()
            try:
                self._owner.run(self._file.write(data))
            except BaseException:  # after a signal the program may go on, so nothing may be lost
                with suppress(OSError, ValueError):  # the file or the client has ended
                    self._owner.run(self._file.write(b""))  # returns after the cancelled one
                self._buffer = data[self._file.tell() - start :]
                raise

    def _check(self) -> None:
        if self.closed:
            message = "I/O operation on closed file"
            raise ValueError(message)
        if self._owner.epoch != self._epoch:
            message = f"{self.name} was opened before a fork"
            raise Stale(message, hint="open it again in this process")


class TextWriterFile(io.TextIOWrapper):
    """A text file open for writing. It publishes through the file that it wraps."""

    def __init__(
        self,
        file: PublishingFile,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> None:
        self._below = file
        super().__init__(file, encoding or "utf-8", errors, newline or "", write_through=True)

    def __enter__(self) -> Self:
        """Return the file."""
        self._below.__enter__()
        return super().__enter__()

    @property
    def info(self) -> FileInfo | None:
        """The result of the publish; None until the file is closed, or if it is compressed."""
        return self._below.info if isinstance(self._below, WriterFile) else None

    def abort(self) -> None:
        """Discard the written text; the file is unchanged."""
        self._below.abort()

    def __exit__(self, kind: object, *_: object) -> None:
        """Publish the file, or discard it if the block raised an exception."""
        if kind is not None:
            self.abort()
        self.close()

    def __del__(self) -> None:
        """Discard a file that was never closed."""
        if hasattr(self, "_below"):  # a signal may have interrupted `__init__`
            self._below.lose()


def open_file(
    owner: Runner,
    handle: ReadHandle,
    path: AnyPath,
    mode: str,
    buffering: int,
    codec: tuple[str, str | None, str | None] = ("utf-8", None, None),
) -> io.IOBase:
    """Open a file; see `SyncReadHandle.open`. `codec` has its `encoding`, `errors` and `newline`.

    Raises:
        InvalidArgument: the mode is unknown, or text is to be unbuffered.
        NokvError: the errors of the asynchronous `open`.
    """
    text = "b" not in mode
    if text and buffering == 0:
        message = "text files cannot be unbuffered"
        raise InvalidArgument(message)
    binary = mode.replace("t", "") + "b" if text else mode
    encoding, errors, newline = codec
    mark = b""
    if text and "r" not in mode and (plain := WITHOUT_MARK.get(codecs.lookup(encoding).name)):
        # TextIOWrapper decides by the position in a file, which a writer does not have.
        mark, encoding = "".encode(encoding), plain
        if "a" in mode and owner.run(handle.exists(path)) and owner.run(handle.stat(path)).size:
            mark = b""
    opened = owner.run(_open(handle, path, binary))
    if isinstance(opened, AsyncWriter):
        writer = WriterFile(owner, opened)
        writer.write(mark)
        return TextWriterFile(writer, encoding, errors, newline) if text else writer
    raw = ReaderFile(owner, opened)
    if buffering == 0:
        return raw
    size = READ_BUFFER_BYTES if buffering < 2 else buffering
    if text:  # threads cannot share the state of a decoder
        return io.TextIOWrapper(io.BufferedReader(raw, size), encoding, errors, newline)
    return BufferedFile(raw, size)


async def _open(handle: ReadHandle, path: AnyPath, mode: str) -> AsyncReader | AsyncWriter:
    opened: AsyncReader | AsyncWriter = await handle.open(path, mode)  # type: ignore[call-overload]
    return opened


class SyncLock:
    """An advisory lock for synchronous code: `with fs.lock(path):`."""

    _has_block = False

    def __init__(self, owner: Runner, lock: AsyncLock) -> None:
        self._runner = owner
        self._epoch = owner.epoch
        self._lock = lock

    @property
    def held(self) -> bool:
        """Whether the lock is certainly held. Always False in a forked child."""
        return self._epoch == self._runner.epoch and self._lock.held

    def check(self) -> None:
        """Raise Stale unless the lock is held."""
        self._check_process()
        self._lock.check()

    def acquire(self) -> None:
        """Wait for the lock. Raises the errors of `AsyncLock.acquire`."""
        self._check_process()
        lock, is_granted = self._lock, False

        async def acquire() -> None:
            nonlocal is_granted
            await lock.acquire()
            is_granted = True

        async def undo() -> None:
            if is_granted:  # the signal came after the grant
                await lock.release()

        try:
            self._runner.run(acquire())
        except BaseException:
            self._runner.submit(undo())
            raise

    def release(self) -> None:
        """Release the lock."""
        self._check_process()
        self._runner.clean_up(self._lock.release())

    def _check_process(self) -> None:
        if self._epoch != self._runner.epoch:
            message = "the lock was created before a fork"
            raise Stale(message, hint="create one in this process")

    def __enter__(self) -> Self:
        """Acquire it."""
        self._has_block = True
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        """Release it."""
        self.release()
        self._has_block = False

    def __del__(self) -> None:
        """Release the lock of a block whose start or end a signal has interrupted."""
        if self._has_block and self.held:
            self._runner.submit(_release(self._lock))


async def _release(lock: AsyncLock) -> None:
    if lock.held:
        await lock.release()


@checked_methods
class SyncWatch:
    """The changes of a directory: `with fs.watch(path) as changes`, then `for one in changes`."""

    def __init__(self, owner: Runner, watch: Watch) -> None:
        self._owner = owner
        self._watch = watch
        self._epoch = owner.epoch
        self._changes: deque[Change] = deque()
        self.cursor: int | None = watch.cursor
        """The position after the last returned change."""

    @property
    def behind(self) -> int:
        """The number of versions that are not delivered yet."""
        fetched = (self._watch.cursor or 0) - (self.cursor or 0) if self._changes else 0
        return self._watch.behind + fetched

    @property
    def oldest(self) -> int:
        """The oldest cursor that still works."""
        return self._watch.oldest

    def open(self) -> Self:
        """Start the watch. Raises the errors of `Watch.open`."""
        self._owner.run(self._here().open())
        if not self._changes:
            self.cursor = self._watch.cursor
        return self

    def take(self, limit: int = TAKE, timeout_s: float | None = None) -> list[Change]:
        """Wait for changes and return up to `limit` of them, as `Watch.take`."""
        check("take", "limit", "int", limit)
        if not self._changes:
            self._owner.run(self._fetch(self._here(), limit, timeout_s))
        fetched = list(self._changes)
        found, rest = fetched[:limit], deque(fetched[limit:])
        cursor = self._watch.cursor if not rest else found[-1].cursor if found else self.cursor
        self._changes, self.cursor = rest, cursor
        return found

    async def _fetch(self, watch: Watch, limit: int, timeout_s: float | None) -> None:
        """Store changes instead of returning them, because a signal may interrupt the caller."""
        if not self._changes:
            self._changes.extend(await watch.take(limit, timeout_s))

    def close(self) -> None:
        """Stop the watch."""
        if self._epoch == self._owner.epoch and not self._owner.closed:
            self._owner.clean_up(_close(self._watch))

    def _here(self) -> Watch:
        if self._epoch != self._owner.epoch:
            message = "the watch was opened before a fork"
            raise InvalidArgument(
                message, hint="start a new watch in this process with since=cursor"
            )
        return self._watch

    def __enter__(self) -> Self:
        """Open it."""
        return self.open()

    def __exit__(self, *_: object) -> None:
        """Close it."""
        self.close()

    def __iter__(self) -> Self:
        """Return itself."""
        return self

    def __next__(self) -> Change:
        """Wait for the next change and return it."""
        if not self._changes:
            self._owner.run(self._fetch(self._here(), TAKE, None))
            if not self._changes:
                raise StopIteration
        change = self._changes.popleft()
        self.cursor = change.cursor
        return change


async def _close(watch: Watch) -> None:
    watch.close()
