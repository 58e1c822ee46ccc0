"""Download a file: write a temporary file, verify and sync it, then rename it to its target.

The target keeps its owner, mode and access control list if it exists. A device, FIFO or open file
(/dev/stdout) receives the bytes instead.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import hashlib
import os
import stat
import sys
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from pathlib import Path
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import open_body
from nokv.errors import NokvError, ObjectCorrupt
from nokv.objects.transfer.upload_sources import in_thread
from nokv.types.values import At, Attr

Progress = Callable[[int], None]
"""Called with the size of each piece that was written."""

Fetched = tuple[str | os.PathLike[str], Attr, bytes]
"""The local path of a small file, its attributes and its contents."""

PAGE: Final = bytes(4096)
"""The unit that a file system can leave out as a hole."""

READER_POLL_S: Final = 0.05
"""How often a download looks for the reader of its FIFO. An open(2) that waits cannot be ended."""


async def get_file(
    core: Core,
    options: Options,
    where: At,
    local: str | os.PathLike[str],
    progress: Progress | None,
) -> Attr:
    """Download the file at `where` to `local`; see `ReadHandle.get_file`."""
    body = await open_body(core, options, where)
    try:
        async with aclosing(body.stream(0)) as pieces:
            await _write(local, body.attr, pieces, progress)
    finally:
        body.close()
    return body.attr


def save_all(files: Mapping[int, Fetched]) -> dict[int, OSError | None]:
    """Write small files, sync each directory once, and return the error of each file. Blocking.

    The result leaves out targets that need `get_file`, such as a FIFO.
    """
    errors: dict[int, OSError | None] = {}
    renamed: dict[Path, list[int]] = {}
    for number, (local, attr, data) in files.items():
        if _names_directory(local) or _is_stream(local):
            continue
        download = _Download(Path(local), attr)
        try:
            try:
                download.write(data, sync_name=False)
            finally:
                download.discard()
            renamed.setdefault(download.directory, []).append(number)
        except OSError as error:
            errors[number] = error
    for directory, numbers in renamed.items():
        try:
            with _naming(directory):
                _sync_directory(directory)
            errors |= dict.fromkeys(numbers)
        except OSError as error:
            errors |= dict.fromkeys(numbers, error)
    return errors


async def _write(
    local: str | os.PathLike[str],
    attr: Attr,
    pieces: AsyncGenerator[bytes],
    progress: Progress | None,
) -> None:
    if _names_directory(local):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(local))
    if _is_stream(local):
        await _write_stream(local, pieces, progress)
        return
    download = _Download(Path(local), attr)
    try:
        async for data in pieces:
            await in_thread(None, functools.partial(download.write, data))
            if progress is not None:
                progress(len(data))
        if not attr.size:
            await in_thread(None, functools.partial(download.write, b""))
    except BaseException:
        await in_thread(None, download.discard)
        raise


def _names_directory(local: str | os.PathLike[str]) -> bool:
    return os.fspath(local).endswith(("/", "/."))  # a Path would drop that


@contextmanager
def _naming(local: str | os.PathLike[str]) -> Iterator[None]:
    """Add the local path to the errors of the system, instead of that of the temporary file."""
    try:
        yield
    except OSError as error:
        if not isinstance(error, NokvError):
            error.filename = os.fspath(local)
            del error.filename2  # None would be printed
        raise


# ---------------------------------------------------------------- files


class _Download:
    """Writes a file. The first piece creates it, the last one completes it.

    So each piece needs a single call to a thread, which matters for small files.
    """

    def __init__(self, target: Path, attr: Attr) -> None:
        self._named = target
        self._target = target
        """The file itself, if `target` is a symbolic link."""
        self._attr = attr
        self._done = 0
        self._digest = hashlib.sha256()
        self._file = -1
        self._temporary = ""

    @property
    def directory(self) -> Path:
        """The directory that gets the file, after the first piece."""
        return self._target.parent

    def write(self, data: bytes, *, sync_name: bool = True) -> None:
        """Write the next piece, and give the file its name after the last one.

        Raises:
            ObjectCorrupt: the whole file does not match its SHA-256.
            OSError: with the name of the target.
        """
        with _naming(self._named):
            if self._file < 0:
                self._create()
            _write_sparse(self._file, data, self._done)
            self._done += len(data)
            if self._attr.sha256:
                self._digest.update(data)
            if self._done == self._attr.size:
                self._complete()
                if sync_name:
                    _sync_directory(self.directory)

    def _create(self) -> None:
        """Create the temporary file with its final mode and owner.

        Raises:
            PermissionError: the target belongs to another user, and this one may not keep it so.
        """
        self._target = Path(os.path.realpath(self._target))
        self._temporary = str(self._target.parent / f".nokv-{os.urandom(8).hex()}")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            there = self._target.stat()
        except FileNotFoundError:
            self._file = os.open(self._temporary, flags, self._attr.mode & 0o777)
            return
        if stat.S_ISDIR(there.st_mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        self._file = os.open(self._temporary, flags, 0o600)
        _copy_access(self._file, self._target, there)

    def _complete(self) -> None:
        attr = self._attr
        if attr.sha256 and self._digest.digest() != attr.sha256:
            message = f"inode {attr.inode} generation {attr.generation}: {attr.size} bytes"
            raise ObjectCorrupt(f"{message} do not match SHA-256 {attr.sha256.hex()}")
        os.ftruncate(self._file, attr.size)
        os.utime(self._file, ns=(attr.atime_ns, attr.mtime_ns))
        os.fsync(self._file)
        os.rename(self._temporary, self._target)  # noqa: PTH104  it may be any path
        self._temporary = ""
        self._close()

    def _close(self) -> None:
        file, self._file = self._file, -1
        if file >= 0:
            os.close(file)

    def discard(self) -> None:
        """Remove what was written, unless it has its name."""
        self._close()
        if self._temporary:
            Path(self._temporary).unlink(missing_ok=True)


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def _copy_access(file: int, target: Path, there: os.stat_result) -> None:
    """Give a new file the owner, mode and attributes of the one that it will replace."""
    here = os.fstat(file)
    if (here.st_uid, here.st_gid) != (there.st_uid, there.st_gid):
        try:
            os.fchown(file, there.st_uid, there.st_gid)
        except PermissionError:
            message = "only root could keep its owner and group: delete it first"
            raise PermissionError(errno.EPERM, message) from None
    if sys.platform == "linux":
        _copy_attributes(file, target)
    if stat.S_IMODE(os.fstat(file).st_mode) != stat.S_IMODE(there.st_mode):
        os.fchmod(file, stat.S_IMODE(there.st_mode))


if sys.platform == "linux":

    def _copy_attributes(file: int, target: Path) -> None:
        """Copy access control lists and other extended attributes."""
        try:
            names = os.listxattr(target)
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
            return
        for name in names:
            if not name.startswith("security."):
                os.setxattr(file, name, os.getxattr(target, name))


def _write_sparse(file: int, data: bytes, offset: int) -> None:
    """Write the pages of `data` that are not empty. The others become holes."""
    start = 0
    """Of the pages that are not written yet."""
    for at in range(0, len(data), len(PAGE)):
        if data[at] == 0:
            page = data[at : at + len(PAGE)]
            if page == PAGE[: len(page)]:
                _write_at(file, data, start, at, offset)
                start = at + len(page)
    _write_at(file, data, start, len(data), offset)


def _write_at(file: int, data: bytes, start: int, end: int, offset: int) -> None:
    with memoryview(data) as view:
        while start < end:
            start += os.pwrite(file, view[start:end], offset + start)


# ---------------------------------------------------------------- devices, FIFOs, open files


def _is_stream(local: str | os.PathLike[str]) -> bool:
    """Return whether a local path is a device, FIFO, socket or open file (/dev/stdout).

    Replacing it would break it for other programs.
    """
    try:
        found = os.stat(local)  # noqa: PTH116  a Path costs as much as the call
    except OSError:
        return False
    if not stat.S_ISREG(found.st_mode):
        return not stat.S_ISDIR(found.st_mode)
    path = Path(local)
    if not path.is_symlink():
        return False
    folders = path.parent.resolve(), (path.parent / path.readlink()).parent.resolve()
    return any(folder.is_relative_to("/proc") for folder in folders)


async def _write_stream(
    local: str | os.PathLike[str], pieces: AsyncGenerator[bytes], progress: Progress | None
) -> None:
    """Write into an existing device, FIFO or open file. Cancelling it ends any wait."""
    with _naming(local):
        file = await _open_stream(local)
        try:
            async for data in pieces:
                left = memoryview(data)
                while left:
                    try:
                        left = left[os.write(file, left) :]
                    except BlockingIOError:
                        await _writable(file)
                if progress is not None:
                    progress(len(data))
        finally:
            os.close(file)


async def _open_stream(local: str | os.PathLike[str]) -> int:
    found = os.stat(local)  # noqa: PTH116
    for own in (1, 2) if stat.S_ISREG(found.st_mode) else ():
        with suppress(OSError):  # it is closed
            if os.path.samestat(found, os.fstat(own)):
                return os.dup(own)  # with its position, so that later output follows these bytes
    # O_APPEND: the shell may have opened a file with `>>`.
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY
    while True:
        try:
            return os.open(local, flags)
        except OSError as error:
            if error.errno != errno.ENXIO or not stat.S_ISFIFO(os.stat(local).st_mode):  # noqa: PTH116
                raise
        await asyncio.sleep(READER_POLL_S)


async def _writable(file: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(file, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(file)
