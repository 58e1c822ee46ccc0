"""Programs that use a mount while its process is replaced. Run one with its name as the argument.

$M is the mount, and $TOP the beginning of its paths in the namespace.
"""

# ruff: noqa: PTH102, PTH104, PTH108, PTH208 - these calls are what is tested

from __future__ import annotations

import errno
import fcntl
import json
import mmap
import os
import random
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import nokv
from nokv.host import mounts

M = os.environ["M"]
LARGE = random.Random(1).randbytes(3 << 20)


def stats() -> Any:
    return json.loads(os.getxattr(M, mounts.STATS_XATTR))


def crash() -> None:
    before = stats()
    os.kill(before["process"], signal.SIGKILL)
    assert stats()["restarts"] == before["restarts"] + 1


def reload() -> None:
    before = stats()
    assert mounts.reload(M) == ""
    after = stats()
    assert (after["reloads"], after["keeper"]) == (before["reloads"] + 1, before["keeper"])
    assert after["process"] != before["process"]


def fails(call: Callable[..., object], *arguments: object) -> None:
    try:
        call(*arguments)
    except OSError as error:
        if error.errno not in {errno.EIO, errno.ESTALE}:
            raise
    else:
        raise AssertionError(f"{call} succeeded")


def uncached(fd: int) -> bytes:
    """Return the bytes of a file from the mount, and not from the kernel's pages."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(fd, 1 << 24, 0)


def enter(name: str) -> str:
    """Work in a new directory, and return its path in the namespace."""
    os.mkdir(f"{M}/{name}")
    os.chdir(f"{M}/{name}")
    os.close(made("first", b""))  # with write-back, the sync commits the directory
    return f"{os.environ['TOP']}/{name}"


def made(name: str, data: bytes, flags: int = os.O_RDONLY) -> int:
    with open(name, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return os.open(name, flags)


def until(is_reached: Callable[[], object]) -> None:
    while not is_reached():
        time.sleep(0.01)


class Readers:
    """Open files and directories that survive both a reload and a crash."""

    def __init__(self, fs: nokv.Client, path: str) -> None:
        self.names = sorted(f"{number:03}-{'n' * 200}" for number in range(400))
        fs.publish(f"{path}/many", dict.fromkeys(self.names, b""))
        fs.write_bytes(f"{path}/replaced", LARGE)
        self.files = [made(name, LARGE) for name in ("plain", "deleted", "deleted-elsewhere")]
        self.files.append(os.open("replaced", os.O_RDONLY))
        self.snapshot = path.replace("/", "s")
        fs.snapshots.create(path, name=self.snapshot)
        self.files.append(os.open(f"{M}/.nokv/snapshots/{self.snapshot}/plain", os.O_RDONLY))
        assert [os.pread(fd, 1, 0) for fd in self.files] == [LARGE[:1]] * len(self.files)
        self.inodes = [os.fstat(fd).st_ino for fd in self.files]
        os.unlink("deleted")
        fs.remove(f"{path}/deleted-elsewhere")
        fs.write_bytes(f"{path}/replaced", b"new")
        self.snapshots = os.scandir(f"{M}/.nokv/snapshots")
        self.listing = os.scandir("many")
        self.first = next(self.listing).name
        fs.remove(f"{path}/many/{self.first}")  # so positions and names differ

    def check(self) -> None:
        assert [self.first, *(one.name for one in self.listing)] == self.names
        assert self.snapshot in [one.name for one in self.snapshots]
        for number in range(10):  # new nodes must not take the ids of the old ones
            Path(f"later-{number}").write_text("later")
        assert [uncached(fd) == LARGE for fd in self.files] == [True] * len(self.files)
        assert [os.fstat(fd).st_ino for fd in self.files] == self.inodes
        assert Path("replaced").read_bytes() == b"new"
        for fd in self.files:
            os.close(fd)


def everything_goes_on() -> None:
    fs, path = nokv.connect_sync(), enter("reloaded")
    readers = Readers(fs, path)
    locked, mapped = made("locked", b"0", os.O_RDWR), made("mapped", bytes(8192), os.O_RDWR)
    fcntl.flock(locked, fcntl.LOCK_EX)
    waiter = subprocess.Popen(["flock", "locked", "cat", "locked"], stdout=subprocess.PIPE)
    until(lambda: stats()["waiting_locks"])
    deleted, unnamed = made("gone", b"old ", os.O_RDWR), os.open(".", os.O_TMPFILE | os.O_RDWR)
    os.unlink("gone")
    written = os.open("written", os.O_CREAT | os.O_WRONLY)
    appended = made("appended", b"1", os.O_WRONLY | os.O_APPEND)
    memory = mmap.mmap(mapped, 8192)
    for round_ in (b"a", b"b"):
        for fd in (locked, unnamed, written, appended):
            os.write(fd, round_)
        os.pwrite(deleted, round_, os.fstat(deleted).st_size)
        memory.write(round_)
        reload()
    assert subprocess.run(["flock", "-n", "locked", "true"], check=False).returncode == 1
    assert waiter.poll() is None
    os.write(locked, b"c")
    fcntl.flock(locked, fcntl.LOCK_UN)
    assert waiter.communicate()[0] == b"abc"
    assert uncached(deleted) == b"old ab"
    here = os.open(".", os.O_RDONLY)
    os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=here)
    memory.close()
    for fd in (locked, mapped, deleted, unnamed, written, appended, here):
        os.fsync(fd)
        os.close(fd)
    stored = [fs.read_bytes(f"{path}/{name}")[:3] for name in ("named", "written", "appended")]
    assert stored == [b"ab", b"ab", b"1ab"]
    assert fs.read_bytes(f"{path}/mapped")[:3] == b"ab\0"
    readers.check()
    assert "EIO" not in stats()["errors"]
    until(lambda: not stats()["open_files"])


def readers_go_on() -> None:
    fs, path = nokv.connect_sync(), enter("crashed")
    readers = Readers(fs, path)
    locked, synced = made("locked", b"", os.O_RDWR), made("synced", b"", os.O_RDWR)
    fcntl.flock(locked, fcntl.LOCK_EX)
    cached = made("cached", b"read under a lock")
    fcntl.flock(cached, fcntl.LOCK_SH)
    assert os.pread(cached, 4, 0) == b"read"
    waiter = subprocess.Popen(["flock", "locked", "true"])
    until(lambda: stats()["waiting_locks"])
    os.write(synced, b"a")
    os.fsync(synced)
    unstored, unnamed = made("unstored", b"old", os.O_RDWR), os.open(".", os.O_TMPFILE | os.O_RDWR)
    os.write(unnamed, b"lost")
    os.write(unstored, b"lost")
    crash()
    assert waiter.wait() == 0
    crash()
    fails(os.pread, cached, 4, 0)
    here = os.open(".", os.O_RDONLY)
    fails(lambda: os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=here))
    for fd in (locked, unstored, unnamed):
        fails(os.write, fd, b"more")
        fails(os.fsync, fd)
        fails(os.fsync, fd)
        fails(os.close, fd)
    fails(os.rename, "unstored", "plain")
    assert Path("unstored").read_bytes() == b"old"
    os.write(synced, b"b")
    os.close(synced)
    assert fs.read_bytes(f"{path}/synced") == b"ab"
    readers.check()


def no_sync_hides_a_loss() -> None:
    fs, path = nokv.connect_sync(), enter("lossy")
    reader, here = made("synced", LARGE), os.open(".", os.O_RDONLY)
    process = stats()["process"]
    created = os.open("created", os.O_CREAT | os.O_WRONLY)
    while True:  # until the process is caught with unsent changes
        os.close(made("closed", b""))
        Path("closed").write_text("lost")
        stats()  # it follows the RELEASE
        os.kill(process, signal.SIGSTOP)
        if not fs.stat(f"{path}/closed").size:
            break
        os.kill(process, signal.SIGCONT)
    os.kill(process, signal.SIGKILL)
    assert stats()["restarts"] == 1
    time.sleep(0.02)  # the kernel counts the start of a process in ticks

    def codes(*command: str, is_new: bool = False) -> list[int]:
        how = {"stderr": subprocess.DEVNULL, "start_new_session": is_new}
        return [subprocess.call(command, **how) for _ in range(2)]  # type: ignore[arg-type]

    assert codes("mkdir", "-p", "new", is_new=True) == [0, 0]
    assert codes("mv", "closed", "renamed", is_new=True) == [1, 0]
    assert codes("sync", ".", is_new=True) == [1, 0]
    assert codes("mkdir", "of-a-script") == codes("sync", ".") == [1, 0]
    reload()
    fails(os.mkdir, "later")
    os.mkdir("later")
    fails(os.fsync, here)
    os.fsync(here)
    fails(os.fsync, created)
    assert uncached(reader) == LARGE
    os.close(made("again", b"stored"))
    assert fs.read_bytes(f"{path}/again") == b"stored"


def a_snapshot_goes_on() -> None:
    os.chdir(f"{M}/d")
    fd, listing = os.open("f", os.O_RDONLY), os.scandir()
    names = [next(listing).name]
    for replace in (reload, crash):
        replace()
        assert uncached(fd) == b"past" * 100_000
        names += [next(listing).name for _ in range(150)]
    assert [*names, *(one.name for one in listing)] == os.listdir()


def the_cluster_is_away() -> None:
    """The test stops and continues the cluster after the lines of this program."""
    enter("away")
    fd, written = made("f", LARGE), made("g", b"", os.O_WRONLY)
    os.write(written, b"kept")
    input("stop\n")
    assert "no node of the cluster answered" in mounts.reload(M)
    input("continue\n")
    os.close(written)
    assert Path("g").read_bytes() == b"kept"
    input("stop\n")
    with ThreadPoolExecutor() as threads:
        changing, reading = threads.submit(os.chmod, fd, 0o600), threads.submit(os.statvfs, fd)
        until(lambda: stats()["waiting"] == 2)
        os.kill(stats()["process"], signal.SIGKILL)
        input("continue\n")
        fails(changing.result)
        assert reading.result().f_blocks
    assert uncached(fd) == LARGE


def a_crash_loop_ends() -> None:
    keeper = mounts.pidfd_open(stats()["keeper"])
    for _ in range(4):
        crash()
    os.kill(stats()["process"], signal.SIGKILL)
    select.select([keeper], [], [])
    assert mounts.process_of(M) == 0


class Load:
    """Threads that check what they read, and what they were told is stored."""

    def __init__(self, seed: int, *, may_fail: bool) -> None:
        self.fs, self.path = nokv.connect_sync(), enter(f"load-{seed}-{may_fail}")
        self.may_fail, self.is_over = may_fail, False
        self.rng = random.Random(seed)
        self.rounds: dict[str, int] = {}
        self.synced: dict[str, bytes] = {}
        self.reader = made("read", LARGE)
        os.close(made("counter", bytes(4096)))
        self.counted = 0

    def repeat(self, work: Callable[[int], None]) -> None:
        number = 0
        while not self.is_over:
            number += 1
            try:
                work(number)
            except OSError as error:
                is_expected = error.errno in {errno.EIO, errno.ESTALE, errno.ENOENT}
                if not (self.may_fail and is_expected) or work == self.read:
                    raise
            else:
                self.rounds[work.__name__] = number

    def read(self, _: int) -> None:
        assert uncached(self.reader) == LARGE == Path("read").read_bytes()
        assert {"read", "counter"} <= set(os.listdir())

    def write(self, number: int) -> None:
        data = b"%d " % number * self.rng.choice((1, 1000, 100_000))
        with open("new", "wb") as file:
            file.write(data)
        os.rename("new", f"f{number}")
        fd = os.open(".", os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
        self.synced[f"f{number}"] = data

    def count(self, _: int) -> None:
        with open("counter", "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            value = int.from_bytes(file.read(8))
            assert value >= self.counted if self.may_fail else value == self.counted
            if self.may_fail:  # a page that cannot be read would end this program with SIGBUS
                os.pwrite(file.fileno(), (value + 1).to_bytes(8), 0)
            else:
                with mmap.mmap(file.fileno(), 8) as memory:
                    memory[:] = (value + 1).to_bytes(8)
            os.fsync(file.fileno())
            self.counted = value + 1
            fcntl.flock(file, fcntl.LOCK_UN)


def under_load(seed: str, how: str, times: str) -> None:
    def end(failed: threading.ExceptHookArgs) -> None:
        threading.__excepthook__(failed)
        os._exit(1)

    threading.excepthook = end
    load, rng = Load(int(seed), may_fail=how == "crash"), random.Random(seed)
    works = (load.read, load.write, load.count, load.count)
    threads = [threading.Thread(target=load.repeat, args=(work,)) for work in works]
    for thread in threads:
        thread.start()
    for number in range(int(times) + 1):
        load.rounds.clear()
        until(lambda: len(load.rounds) == 3)
        time.sleep(rng.uniform(0, 0.1))
        if number < int(times):
            (crash if load.may_fail and number % 3 != 2 else reload)()
    load.is_over = True
    for thread in threads:
        thread.join()
    for name, data in load.synced.items():
        assert load.fs.read_bytes(f"{load.path}/{name}") == data, name


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
