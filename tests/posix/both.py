"""A process that makes each system call twice: on a mount, and in a directory of tmpfs.

It reads calls such as `["pread", 0, 0, 9]` from its input, and writes both results as one line. A
file is open in the same slot on both sides.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import mmap
import os
import stat
import sys
from contextlib import suppress
from typing import Any

FLAGS = {"r": os.O_RDONLY, "w": os.O_RDWR, "a": os.O_RDWR | os.O_APPEND}
CLOSED = "no file is open"


def attributes(found: os.stat_result) -> list[int]:
    """Return what must be equal. A directory's size and links differ between filesystems."""
    if stat.S_ISDIR(found.st_mode):
        return [found.st_mode]
    return [found.st_mode, found.st_size, found.st_nlink]


class Side:
    """One of the two directories, with its open files."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._files: dict[int, int] = {}

    def make(self, call: list[Any]) -> Any:
        """Return the result of a call, or its error."""
        verb, *arguments = call
        if verb.startswith("f_"):
            if arguments[0] not in self._files:
                return CLOSED
            arguments[0] = self._files[arguments[0]]
        try:
            return getattr(self, verb)(*arguments)
        except OSError as error:
            return errno.errorcode[error.errno or 0]

    def begin(self, folder: str) -> None:
        """Close all files, and use a directory from now on."""
        for slot in list(self._files):
            self.close(slot)
        os.makedirs(f"{self._root}/{folder}", exist_ok=True)
        self.folder = folder

    def _at(self, name: str) -> str:
        return f"{self._root}/{self.folder}/{name}"

    # ------------------------------------------------------------ names

    def open(self, slot: int, name: str, how: str, more: int) -> None:
        self.close(slot)
        self._files[slot] = os.open(self._at(name), FLAGS[how] | more, 0o640)

    def close(self, slot: int) -> None:
        if slot in self._files:
            os.close(self._files.pop(slot))

    def rename(self, old: str, new: str) -> None:
        os.rename(self._at(old), self._at(new))

    def link(self, old: str, new: str) -> None:
        os.link(self._at(old), self._at(new), follow_symlinks=False)

    def symlink(self, old: str, new: str) -> None:
        os.symlink(old, self._at(new))

    def unlink(self, name: str) -> None:
        os.unlink(self._at(name))

    def mkdir(self, name: str) -> None:
        os.mkdir(self._at(name))

    def rmdir(self, name: str) -> None:
        os.rmdir(self._at(name))

    def stat(self, name: str) -> list[int]:
        return attributes(os.stat(self._at(name)))

    def chmod(self, name: str, mode: int) -> None:
        os.chmod(self._at(name), mode)

    def truncate(self, name: str, size: int) -> None:
        os.truncate(self._at(name), size)

    def utime(self, name: str, time_s: int) -> list[float]:
        os.utime(self._at(name), (time_s, time_s))
        return [os.stat(self._at(name)).st_mtime]

    def setxattr(self, name: str, key: str, value: str) -> None:
        os.setxattr(self._at(name), f"trusted.{key}", value.encode())

    def removexattr(self, name: str, key: str) -> None:
        os.removexattr(self._at(name), f"trusted.{key}")

    # ------------------------------------------------------------ open files

    def f_read(self, fd: int, offset: int, length: int) -> str:
        data = os.pread(fd, length, offset)
        return f"{len(data)} bytes, {hashlib.sha256(data).hexdigest()[:8]}, {data[:9]!r}"

    def f_write(self, fd: int, offset: int, length: int, letter: str) -> int:
        return os.pwrite(fd, letter.encode() * length, offset)

    def f_truncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def f_stat(self, fd: int) -> list[int]:
        return attributes(os.fstat(fd))

    def f_sync(self, fd: int) -> None:
        os.fsync(fd)

    def f_map_read(self, fd: int, offset: int, length: int) -> str:
        size = os.fstat(fd).st_size
        if not size:
            return "empty"
        with mmap.mmap(fd, size, prot=mmap.PROT_READ) as page:
            return hashlib.sha256(page[offset : offset + length]).hexdigest()[:8]

    def f_map_write(self, fd: int, offset: int, length: int, letter: str) -> int:
        size = os.fstat(fd).st_size
        length = min(length, size - offset)
        if length > 0:
            with mmap.mmap(fd, size) as page:
                page[offset : offset + length] = letter.encode() * length
        return length

    # ------------------------------------------------------------ machines

    def leave(self) -> None:
        """Store everything, because another machine is about to look."""
        for fd in self._files.values():
            os.fsync(fd)

    def drop(self) -> None:
        """Forget all files, because the process of the mount was killed."""
        for fd in self._files.values():
            with suppress(OSError):
                os.close(fd)
        self._files.clear()

    def arrive(self) -> list[int]:
        """See what another machine has stored, as each lock promises.

        Close deleted files: from now on, each machine has contents of its own.
        """
        for slot, fd in list(self._files.items()):
            fcntl.flock(fd, fcntl.LOCK_SH)
            fcntl.flock(fd, fcntl.LOCK_UN)
            if not os.fstat(fd).st_nlink:
                self.close(slot)
        return sorted(self._files)

    def tree(self) -> dict[str, Any]:
        """Return everything below the directory."""
        found: dict[str, Any] = {}
        for folder, directories, files in os.walk(self._at("")):
            for name in directories + files:
                path = os.path.join(folder, name)
                data = b""
                if os.path.isfile(path) and not os.path.islink(path):
                    with open(path, "rb") as file:
                        data = file.read()
                keys = os.listxattr(path, follow_symlinks=False)
                values = {key: str(os.getxattr(path, key)) for key in keys}
                entry = [attributes(os.lstat(path)), hashlib.sha256(data).hexdigest(), values]
                found[path.removeprefix(self._at(""))] = entry
        return found


if __name__ == "__main__":
    sides = [Side(root) for root in sys.argv[1:]]
    for line in sys.stdin:
        print(json.dumps([side.make(json.loads(line)) for side in sides]), flush=True)
