"""Write objects and refs into a repository of this machine, durably and beside a running git."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from nokv.client.versions.fetching.local_folder import LocalFolder
from nokv.client.versions.git.checkout import Checkout, resolve
from nokv.errors import LockHeld, PredicateFailed

LOCK_S: Final = 2.0
"""How long to wait for git's lock of a ref."""


class LocalWriter:
    """Creates entries with the mode of `objects`; for root, also with its owner. It blocks.

    Until `stack` is closed, a repack keeps the new packs, to which no ref may lead yet.
    """

    def __init__(self, git: Path, stack: ExitStack) -> None:
        self._stack = stack
        self._git, self._like = git, (git / "objects").stat()

    def add(self, path: bytes, contents: bytes | Path) -> None:
        """Create a file whose name is the hash of its contents."""
        target = self._git / os.fsdecode(path)
        self._make_directory(target.parent)
        if target.suffix == ".pack":
            (keep := target.with_suffix(".keep")).touch()
            self._stack.callback(keep.unlink, missing_ok=True)
        fd, name = tempfile.mkstemp(prefix="tmp_", dir=target.parent)  # git gc knows this prefix
        try:
            self._fill(fd, contents, 0o444)
        except BaseException:
            Path(name).unlink()
            raise
        _install(Path(name), target)

    def set_ref(self, name: bytes, value: bytes, old: bytes) -> None:
        """Change a ref under git's lock. Raises PredicateFailed if it has a third value."""
        target = self._git / os.fsdecode(name)
        lock = target.with_name(f"{target.name}.lock")
        fd = self._lock(lock)
        try:
            self._fill(fd, value + b"\n", 0o666)
            if resolve(Checkout(LocalFolder(self._git)).refs, name) not in (old, value):
                message = "{} has changed during the fetch"
                raise PredicateFailed(message, os.fsdecode(name), hint="fetch again")
        except BaseException:
            lock.unlink()
            raise
        _install(lock, target)

    def _lock(self, lock: Path) -> int:
        end_s = time.monotonic() + LOCK_S
        while time.monotonic() < end_s:
            with suppress(FileExistsError, FileNotFoundError):  # git removes empty directories
                self._make_directory(lock.parent)
                return os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            time.sleep(0.02)
        hint = "fetch again when git has finished; if no git is running, remove the file"
        raise LockHeld("the lock file {} exists", str(lock), hint=hint)

    def _fill(self, fd: int, contents: bytes | Path, mask: int) -> None:
        with open(fd, "wb") as file:
            if isinstance(contents, bytes):
                file.write(contents)
            else:
                with contents.open("rb") as source:
                    shutil.copyfileobj(source, file)
            file.flush()
            self._set_rights(fd, mask)
            os.fsync(fd)

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir() and path != self._git:
            self._make_directory(path.parent)
            path.mkdir(exist_ok=True)
            self._set_rights(path, 0o2777)
            _sync(path.parent)

    def _set_rights(self, entry: int | Path, mask: int) -> None:
        if not os.geteuid():
            os.chown(entry, self._like.st_uid, self._like.st_gid)
        os.chmod(entry, self._like.st_mode & mask)  # noqa: PTH101 - or a descriptor


def _install(file: Path, target: Path) -> None:
    try:
        file.replace(target)
    except OSError:
        file.unlink(missing_ok=True)
        raise
    with suppress(FileNotFoundError):  # git has just packed the ref
        _sync(target.parent)


def _sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
