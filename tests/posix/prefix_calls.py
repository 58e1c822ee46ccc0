"""Makes the system calls of a program in a directory.

    python prefix_calls.py DIRECTORY PROGRAM [CALL DELAY]

prints the results as JSON. With CALL, it kills the directory's mount DELAY seconds after that call
has begun, and stops at the next error. Otherwise it adds the inode numbers and times at the end.
The variable WORKSPACE has the path of the directory in the namespace.
"""

from __future__ import annotations

import errno
import json
import os
import random
import signal
import stat
import subprocess
import sys
import threading
import time
import zlib
from pathlib import Path
from typing import Any

Call = list[Any]
"""The name of a method of `Calls`, and its arguments."""


def data_of(seed: int, length: int) -> bytes:
    return random.Random(seed).randbytes(length)


def entries(top: str, below: str = "") -> dict[str, os.stat_result]:
    """Return the attributes of everything below a directory, in the order of the names."""
    found = {}
    for name in sorted(os.listdir(f"{top}/{below}")):
        found[below + name] = os.lstat(f"{top}/{below}{name}")
        if stat.S_ISDIR(found[below + name].st_mode):
            found |= entries(top, f"{below}{name}/")
    return found


def identities(top: str) -> dict[str, list[int]]:
    """Return what git's index and make rely on, for each path."""
    found = {".": os.stat(top), **entries(top)}
    return {
        path: [one.st_ino, one.st_nlink, one.st_mtime_ns, one.st_ctime_ns]
        for path, one in found.items()
    }


def _attributes(found: os.stat_result) -> list[int]:
    """Return what must be equal. A directory's size and links differ between filesystems."""
    if stat.S_ISDIR(found.st_mode):
        return [found.st_mode]
    return [found.st_mode, found.st_size, found.st_nlink]


class Calls:
    """A directory with its open files. Each call changes it in one step, or not at all."""

    def __init__(self, top: str) -> None:
        self.top = top
        self.files: dict[int, int] = {}
        """slot -> descriptor"""

    def make(self, call: Call) -> Any:
        """Return the result of a call, or the name of its error."""
        try:
            return getattr(self, call[0])(*call[1:])
        except OSError as error:
            return errno.errorcode[error.errno or 0]

    def close_all(self) -> None:
        for slot in list(self.files):
            self.close(slot)

    def _at(self, path: str) -> str:
        return f"{self.top}/{path}"

    def open(self, slot: int, path: str, flags: int) -> None:
        self.files[slot] = os.open(self._at(path), os.O_RDWR | flags, 0o640)

    def close(self, slot: int) -> None:
        os.close(self.files.pop(slot))

    def write(self, slot: int, offset: int, seed: int, length: int) -> int:
        return os.pwrite(self.files[slot], data_of(seed, length), offset)

    write_synced = write
    """The file is open with O_SYNC."""

    def ftruncate(self, slot: int, size: int) -> None:
        os.ftruncate(self.files[slot], size)

    def pread(self, slot: int, offset: int, length: int) -> list[int]:
        data = os.pread(self.files[slot], length, offset)
        return [len(data), zlib.crc32(data), *_attributes(os.fstat(self.files[slot]))]

    def fsync(self, slot: int) -> None:
        os.fsync(self.files[slot])

    def sync_directory(self, path: str) -> None:
        fd = os.open(self._at(path), os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def read(self, path: str) -> list[int]:
        with open(self._at(path), "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # so the mount answers
            data = file.read()
        return [len(data), zlib.crc32(data)]

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(self._at(path)))

    def stat(self, path: str) -> list[int]:
        return _attributes(os.lstat(self._at(path)))

    def readlink(self, path: str) -> list[str]:
        return [os.readlink(self._at(path))]

    def truncate(self, path: str, size: int) -> None:
        os.truncate(self._at(path), size)

    def mkdir(self, path: str) -> None:
        os.mkdir(self._at(path))

    def mkfifo(self, path: str) -> None:
        os.mkfifo(self._at(path))

    def symlink(self, target: str, path: str) -> None:
        os.symlink(target, self._at(path))

    def link(self, old: str, new: str) -> None:
        os.link(self._at(old), self._at(new), follow_symlinks=False)

    def rename(self, old: str, new: str) -> None:
        os.rename(self._at(old), self._at(new))

    def unlink(self, path: str) -> None:
        os.unlink(self._at(path))

    def rmdir(self, path: str) -> None:
        os.rmdir(self._at(path))

    def chmod(self, path: str, mode: int) -> None:
        os.chmod(self._at(path), mode)

    def utime(self, path: str, time_ns: int) -> None:
        os.utime(self._at(path), ns=(time_ns, time_ns), follow_symlinks=False)

    def setxattr(self, path: str, name: str, value: str) -> None:
        os.setxattr(self._at(path), name, value.encode())

    def removexattr(self, path: str, name: str) -> None:
        os.removexattr(self._at(path), name)

    def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    def recall(self) -> None:
        """Start another client, which waits for the delegation and changes no file."""
        command = ["snapshot", "create", os.environ["WORKSPACE"], "--name", f"at-{time.time_ns()}"]
        subprocess.Popen([sys.executable, "-m", "nokv", *command], stdout=subprocess.DEVNULL)
        time.sleep(0.3)


def run(top: str, program: list[Call], kill_at: int = -1, delay_s: float = 0) -> dict[str, Any]:
    """Return the results of the calls that have returned."""
    calls, results, is_killed = Calls(top), [], threading.Event()

    def kill(process: int) -> None:
        is_killed.set()
        os.kill(process, signal.SIGKILL)

    # Python waits for this thread before it exits.
    killer = threading.Timer(delay_s, kill, [int(os.getxattr(top, "system.nokv.keeper"))])
    for number, call in enumerate(program):
        if number == kill_at:
            killer.start()
        result = calls.make(call)
        is_cut = call[0].startswith("write") and result != call[-1]
        if is_killed.is_set() and (is_cut or isinstance(result, str)):
            break
        results.append(result)
    return {"results": results, "identities": identities(top) if kill_at < 0 else None}


if __name__ == "__main__":
    given = json.loads(Path(sys.argv[2]).read_text())
    print(json.dumps(run(sys.argv[1], given, *map(json.loads, sys.argv[3:]))))
