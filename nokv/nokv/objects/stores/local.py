"""The object store in a local directory, with one file per object.

A put writes a temporary file, syncs it, renames it and syncs the directory. After a power failure,
every acknowledged object exists, and none is incomplete. A delete also syncs the directory, because
the collector forgets an object once its deletion has returned.

File operations run in a pool of threads, so a slow disk never blocks the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import stat
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import ParamSpec, TypeVar

from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.concurrency.threads import Threads
from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreFull,
    ObjectStoreUnavailable,
)
from nokv.objects.interface import (
    DELETE_NAMES_MAX,
    LIST_NAMES_MAX,
    OBJECT_BYTES_MAX,
    Data,
    ObjectInfo,
    Page,
    check_name,
    check_prefix,
)

P = ParamSpec("P")
T = TypeVar("T")
_Move = Callable[[Path, Path], object]

TEMPORARY = ".tmp"
"""Directory of files that are being written. Object names cannot start with a dot."""

RACE_TRIES = 8
"""Attempts of a put to create its directories while a delete removes them as empty."""

DURABLE_MAX = 65_536
"""Maximum number of directories that a store remembers as durable."""

_FULL = (errno.ENOSPC, errno.EDQUOT)
_DENIED = (errno.EACCES, errno.EPERM, errno.EROFS)
_PASSING = (errno.EAGAIN, errno.EINTR, errno.EMFILE, errno.ENFILE, errno.EBUSY, errno.ETIMEDOUT)


def _no_hook(call: str, path: str) -> None:
    """The default hook: do nothing."""


def _rename_if_new(temporary: Path, final: Path) -> None:
    with contextlib.suppress(FileExistsError):
        os.link(temporary, final)
    temporary.unlink()


class LocalStore:
    """An `ObjectStore` in a directory.

    Args:
        root: the directory. Only `ensure_bucket` creates it. A file system that is not mounted is
            therefore an error, not a new empty store.
        threads: maximum number of parallel file operations.
        before_call: called in the worker thread before each file operation, with its name (`mkdir`,
            `create`, `write`, `sync`, `rename`, `sync_directory`, `read`, `stat`, `scan`, `unlink`,
            `rmdir`) and path. A test can raise an OSError there.
    """

    def __init__(
        self,
        root: str | os.PathLike[str],
        *,
        threads: int = 8,
        before_call: Callable[[str, str], None] = _no_hook,
    ) -> None:
        self.root = Path(root).absolute()
        self._before = before_call
        self._threads_count = threads
        self._threads = Threads(threads, thread_name_prefix="nokv-objects")
        self._durable: set[Path] = set()
        """Directories that exist and are synced into their parents; at most DURABLE_MAX."""

    async def put(self, name: str, data: Data) -> None:
        """Store an object. After a CancelledError, no thread works on it any more."""
        await self._store(name, data, Path.replace)

    async def create(self, name: str, data: Data) -> None:
        """Store an object unless it exists. The file system must have hard links."""
        await self._store(name, data, _rename_if_new)

    async def _store(self, name: str, data: Data, move: _Move) -> None:
        check_name(name)
        assert len(data) <= OBJECT_BYTES_MAX
        rename = threading.Lock()
        done = self._threads.submit(self._put, name, data, rename, move)
        waiter = asyncio.wrap_future(done)
        try:
            await shielded(waiter)
        except asyncio.CancelledError:
            # A thread cannot be stopped. The lock decides whether the object appears. If the
            # thread has it, wait for the remaining calls: the caller may delete the object next.
            if not done.cancel() and not rename.acquire(blocking=False):
                await asyncio.wait([waiter])
            waiter.add_done_callback(retrieve_error)
            raise

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Return a range of an object's bytes."""
        check_name(name)
        assert offset >= 0
        assert length is None or length > 0
        return await self._run(self._get, name, offset, length)

    async def head(self, name: str) -> ObjectInfo:
        """Return an object's size and time."""
        return await self._run(self._head, check_name(name))

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return a page of object names."""
        check_prefix(prefix)
        assert 1 <= limit <= LIST_NAMES_MAX
        return await self._run(self._list, prefix, after, limit)

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete files, and the directories that become empty.

        The threads share a batch, because each deletion waits for the file system's journal.
        """
        assert len(names) <= DELETE_NAMES_MAX
        for name in names:
            check_name(name)
        ordered = sorted(names)  # neighbours share directories
        share = max(1, -(-len(ordered) // self._threads_count))
        parts = [ordered[at : at + share] for at in range(0, len(ordered), share)]
        done = await asyncio.gather(*(self._run(self._delete, tuple(part)) for part in parts))
        return {name: error for failed in done for name, error in failed.items()}

    async def ensure_bucket(self) -> None:
        """Create the directory and its parents if they do not exist.

        Its mode decides who can read file bodies without asking the cluster. A new one is closed to
        all other users of the machine.
        """
        await self._run(self._ensure)

    async def abort_stale(self, before_ns: int) -> int:
        """Remove temporary files that were last written before `before_ns`."""
        return await self._run(self._abort_stale, before_ns)

    async def close(self) -> None:
        """Wait for running operations and stop the threads."""
        await asyncio.get_running_loop().run_in_executor(None, self._threads.shutdown)

    async def _run(self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._threads.submit(call, *args, **kwargs))

    # ------------------------------------------------------------ in a thread

    def _put(self, name: str, data: Data, rename: threading.Lock, move: _Move) -> None:
        temporary = self.root / TEMPORARY / f"{os.getpid()}-{os.urandom(12).hex()}"
        try:
            self._write(temporary, data)
            if rename.acquire(blocking=False):
                self._rename(temporary, self.root / name, move)
            else:
                self._discard(temporary)
        except OSError as error:
            self._discard(temporary)
            raise self._typed("put", name, error) from error

    def _write(self, path: Path, data: Data) -> None:
        self._make_directory(path.parent)
        self._before("create", str(path))
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
        try:
            os.fchmod(file, 0o644)  # whatever the umask: the root's mode decides who can read
            view = memoryview(data)
            while view.nbytes:
                self._before("write", str(path))
                view = view[os.write(file, view) :]
            self._before("sync", str(path))
            _sync(file)
        finally:
            os.close(file)

    def _rename(self, temporary: Path, final: Path, move: _Move) -> None:
        for _ in range(RACE_TRIES - 1):
            try:
                return self._rename_once(temporary, final, move)
            except FileNotFoundError:
                self._forget(final.parent)
        return self._rename_once(temporary, final, move)

    def _rename_once(self, temporary: Path, final: Path, move: _Move) -> None:
        self._make_directory(final.parent)
        self._before("rename", str(final))
        move(temporary, final)
        self._sync_directory(final.parent)

    def _make_directory(self, path: Path) -> None:
        """Create `path` and its missing parents below the root, and sync each into its parent.

        An existing directory is also synced the first time, because its creator may not have done
        so yet.
        """
        if path in self._durable:
            return
        if path == self.root:
            if not path.is_dir():
                raise FileNotFoundError(errno.ENOENT, "the store's directory does not exist")
            return
        self._make_directory(path.parent)
        self._before("mkdir", str(path))
        try:
            _make_shared(path)
        except FileExistsError as error:
            if path.is_file():
                raise
            if not path.is_dir():  # a deletion has removed it meanwhile
                message = "the directory was removed"
                raise FileNotFoundError(errno.ENOENT, message, str(path)) from error
        self._sync_directory(path.parent)
        if len(self._durable) >= DURABLE_MAX:
            self._durable.clear()
        self._durable.add(path)

    def _forget(self, path: Path) -> None:
        """Forget that `path` and its parents are durable."""
        while path != self.root:
            self._durable.discard(path)
            path = path.parent

    def _sync_directory(self, path: Path) -> None:
        self._before("sync_directory", str(path))
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            _sync(directory)
        finally:
            os.close(directory)

    def _discard(self, path: Path) -> None:
        with contextlib.suppress(OSError):  # it may not exist; otherwise `abort_stale` removes it
            path.unlink()

    def _get(self, name: str, offset: int, length: int | None) -> bytes:
        try:
            self._before("read", name)
            file = os.open(self.root / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                found = os.fstat(file)
                if stat.S_ISDIR(found.st_mode):
                    raise IsADirectoryError(errno.EISDIR, "it is a directory")
                size = found.st_size
                end = size if length is None else offset + length
                if end > size or offset > size or end - offset > OBJECT_BYTES_MAX:
                    raise ObjectCorrupt(
                        f"get {name}: the range [{offset}, {end}) exceeds the object's {size} bytes"
                    )
                data = os.pread(file, end - offset, offset)
            finally:
                os.close(file)
        except ObjectStoreError:
            raise
        except OSError as error:
            raise self._typed("get", name, error) from error
        if len(data) != end - offset:
            raise ObjectCorrupt(f"get {name}: {len(data)} of {end - offset} bytes at {offset}")
        return data

    def _head(self, name: str) -> ObjectInfo:
        try:
            self._before("stat", name)
            found = (self.root / name).stat()
            if stat.S_ISDIR(found.st_mode):
                raise IsADirectoryError(errno.EISDIR, "it is a directory")
        except OSError as error:
            raise self._typed("head", name, error) from error
        return ObjectInfo(name, found.st_size, found.st_mtime_ns)

    def _list(self, prefix: str, after: str, limit: int) -> Page:
        found: list[ObjectInfo] = []
        try:
            self._make_directory(self.root)
            for info in self._walk("", prefix, after):
                if len(found) == limit:
                    return Page(tuple(found), more=True)
                found.append(info)
        except OSError as error:
            raise self._typed("list", prefix, error) from error
        return Page(tuple(found), more=False)

    def _walk(self, base: str, prefix: str, after: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `base` in the order of their names.

        Skip irrelevant directories.
        """
        self._before("scan", base)
        try:
            with os.scandir(self.root / base) as entries:
                names = sorted(
                    base + entry.name + ("/" if entry.is_dir(follow_symlinks=False) else "")
                    for entry in entries
                    if not entry.name.startswith(".")
                )
        except FileNotFoundError:
            return  # removed by a delete because it was empty
        for name in names:
            if name.endswith("/"):
                # All names below a directory start with its own name: skip it if they cannot match.
                if (name > after or after.startswith(name)) and (
                    name.startswith(prefix) or prefix.startswith(name)
                ):
                    yield from self._walk(name, prefix, after)
            elif name > after and name.startswith(prefix):
                try:
                    found = (self.root / name).stat()
                except FileNotFoundError:
                    continue  # deleted meanwhile
                yield ObjectInfo(name, found.st_size, found.st_mtime_ns)

    def _delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        failed: dict[str, ObjectStoreError] = {}
        inside: dict[Path, list[str]] = {}
        left: dict[Path, list[str]] = {}
        for name in names:
            inside.setdefault((self.root / name).parent, []).append(name)
        for directory, children in inside.items():
            try:
                self._make_directory(self.root)
                for name in children:
                    try:
                        self._before("unlink", name)
                        (self.root / name).unlink(missing_ok=True)
                    except NotADirectoryError:
                        continue  # a parent is an object, so this one cannot exist
                    except OSError as error:
                        failed[name] = self._typed("delete", name, error)
                left.setdefault(self._prune(directory), []).extend(children)
            except OSError as error:
                failed |= {name: self._typed("delete", name, error) for name in children}
        # Most objects of a session leave the same directory behind: sync it once.
        for directory, children in left.items():
            try:
                self._sync_left(directory)
            except OSError as error:
                failed |= {name: self._typed("delete", name, error) for name in children}
        return failed

    def _prune(self, directory: Path) -> Path:
        """Remove `directory` and its parents while they are empty.

        Return the first that remains.
        """
        while directory != self.root:
            self._durable.discard(directory)
            self._before("rmdir", str(directory))
            try:
                directory.rmdir()
            except FileNotFoundError, NotADirectoryError:
                pass
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                    raise
                break
            directory = directory.parent
        return directory

    def _sync_left(self, directory: Path) -> None:
        """Sync a directory, or its nearest remaining parent if it was removed."""
        while True:
            try:
                self._sync_directory(directory)
            except FileNotFoundError:
                if directory == self.root:
                    raise
                directory = self._prune(directory.parent)
            else:
                return

    def _ensure(self) -> None:
        try:
            missing = [path for path in (self.root, *self.root.parents) if not path.exists()]
            for path in reversed(missing):
                self._before("mkdir", str(path))
                path.mkdir(0o700 if path == self.root else 0o777, exist_ok=True)
                self._sync_directory(path.parent)
            if not os.access(self.root, os.R_OK | os.W_OK | os.X_OK):
                raise PermissionError(errno.EACCES, "the directory is not readable and writable")
        except OSError as error:
            raise self._typed("ensure_bucket", str(self.root), error) from error

    def _abort_stale(self, before_ns: int) -> int:
        removed = 0
        try:
            self._make_directory(self.root)
            self._make_directory(self.root / TEMPORARY)
            for path in list((self.root / TEMPORARY).iterdir()):
                with contextlib.suppress(FileNotFoundError):  # its put has just finished
                    if path.stat().st_mtime_ns < before_ns:
                        self._before("unlink", str(path))
                        path.unlink()
                        removed += 1
        except OSError as error:
            raise self._typed("abort_stale", TEMPORARY, error) from error
        return removed

    def _permission_hint(self) -> str:
        with contextlib.suppress(OSError):
            found = self.root.stat()
            if found.st_uid != os.geteuid():
                if not found.st_mode & 0o011:
                    return (
                        "the store is closed to other users; use a mount, or share the store with a"
                        f" group; or let all users read every file's data: chmod 755 {self.root}"
                    )
                if found.st_mode & 0o010 and found.st_gid in {os.getegid(), *os.getgroups()}:
                    both = f"chgrp -R {found.st_gid} {self.root}; chmod -R g+rwX {self.root}"
                    return f"to let its group read and write all that is in it: {both}"
                if not found.st_mode & 0o001:
                    return f"{self.root} is open to its group only: add this user to the group"
                return "to let other users write, use a directory of a group, or a bucket"
        return f"check the permissions of {self.root}"

    def _typed(self, operation: str, name: str, error: OSError) -> ObjectStoreError:
        text = f"{operation} {name}: {error.strerror or error}"
        if isinstance(error, (FileNotFoundError, NotADirectoryError, IsADirectoryError)):
            # The file system may have been mounted since the call failed: look again.
            missing = self.root.is_dir() and not (self.root / name).is_file()
            if operation in ("get", "head") and missing:
                return ObjectMissing(f"{operation} {name}: no such object")
            return ObjectStoreUnavailable(
                text, hint=f"check that {self.root} exists and is mounted"
            )
        if error.errno in _DENIED:
            return ObjectStoreDenied(text, hint=self._permission_hint())
        if error.errno in _FULL:
            return ObjectStoreFull(text, hint=f"free space on the file system of {self.root}")
        if error.errno in _PASSING:
            return ObjectStoreUnavailable(text)
        return ObjectStoreError(text)


def _make_shared(path: Path) -> None:
    """Create a directory with the group and writers of the one above; root also keeps its owner.

    So nodes and clients can run as different users, and the collector can delete what any of them
    stored. Only open directories are changed: another user could replace a path by a link.
    """
    above = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.mkdir(path.name, dir_fd=above)
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        made = os.open(path.name, flags, dir_fd=above)
        try:
            found = os.fstat(above)
            with contextlib.suppress(PermissionError):  # not in this group, or a file system's rule
                os.fchown(made, -1 if os.geteuid() else found.st_uid, found.st_gid)
            os.fchmod(made, 0o755 | found.st_mode & 0o022)
        finally:
            os.close(made)
    finally:
        os.close(above)


def _sync(file: int) -> None:
    """Make a file or directory durable. On macOS, fsync(2) leaves data in the drive's cache."""
    if sys.platform == "darwin":
        import fcntl

        fcntl.fcntl(file, fcntl.F_FULLFSYNC)
    else:
        os.fsync(file)
