"""Record locks and open file description locks of fcntl(2), and flock(2)."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import struct
import time
from collections.abc import Callable

import pytest
from tests.posix.calls.system import as_user, child, fails, make, opened, read

OFD_GETLK, OFD_SETLK, OFD_SETLKW = 36, 37, 38
READ, WRITE, UNLOCK = fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK
FLOCK = struct.Struct("hhqqi4x")


def lock(
    fd: int, kind: int, start: int = 0, length: int = 0, command: int = fcntl.F_SETLK
) -> tuple[int, ...]:
    """Set or test a lock."""
    found = fcntl.fcntl(fd, command, FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
    return FLOCK.unpack(found)


def is_free(path: str, kind: int, start: int = 0, length: int = 0) -> bool:
    """Return whether another process could lock a range."""

    def run() -> None:
        with opened(path) as fd:
            assert lock(fd, kind, start, length, fcntl.F_GETLK)[0] == UNLOCK
            lock(fd, kind, start, length)

    return child(run) == 0


@pytest.mark.more
def test_record_locks_of_ranges() -> None:
    make("f")
    with opened("f") as fd:
        lock(fd, WRITE, 10, 10)
        lock(fd, READ, 15, 10)
        lock(fd, UNLOCK, 12, 1)
        wanted = {(9, 1): 3, (10, 2): 0, (12, 1): 3, (13, 2): 0, (15, 10): 1, (25, 0): 3}
        for (start, length), expected in wanted.items():
            free = is_free("f", READ, start, length) + 2 * is_free("f", WRITE, start, length)
            assert free == expected, (start, length)


def test_the_holder_of_a_lock_is_reported() -> None:
    make("f")
    with opened("f") as fd:
        lock(fd, WRITE, 10, 10)
        own = os.getpid()

        def run() -> None:
            with opened("f") as other:
                found = lock(other, READ, 0, 0, fcntl.F_GETLK)
                assert found == (WRITE, os.SEEK_SET, 10, 10, own)
                fails(errno.EAGAIN, lock, other, READ)

        assert child(run) == 0


def test_any_close_releases_the_record_locks_of_a_process() -> None:
    make("f")
    with opened("f") as fd:
        lock(fd, WRITE)
        with opened("f", os.O_RDONLY):
            assert not is_free("f", READ)
        assert is_free("f", WRITE)
        lock(fd, WRITE)
        assert child(lambda: os.close(fd)) == 0
        assert not is_free("f", READ)


def test_open_file_description_locks() -> None:
    """They conflict within a process, and end with the last descriptor."""
    make("f")
    first, second = os.open("f", os.O_RDWR), os.open("f", os.O_RDWR)
    lock(first, WRITE, 0, 10, OFD_SETLK)
    fails(errno.EAGAIN, lock, second, READ, 0, 10, OFD_SETLK)
    assert lock(second, READ, 5, 10, OFD_GETLK) == (WRITE, os.SEEK_SET, 0, 10, -1)
    lock(second, WRITE, 10, 10, OFD_SETLK)
    copy = os.dup(first)
    os.close(first)
    fails(errno.EAGAIN, lock, second, READ, 0, 10, OFD_SETLK)
    os.close(copy)
    lock(second, WRITE, 0, 10, OFD_SETLK)
    os.close(second)
    assert is_free("f", WRITE)


def test_flock() -> None:
    """It belongs to the open file, too. A child shares it."""
    make("f")
    first, second = os.open("f", os.O_RDWR), os.open("f", os.O_RDONLY)
    fcntl.flock(first, fcntl.LOCK_SH)
    fcntl.flock(second, fcntl.LOCK_SH | fcntl.LOCK_NB)
    fails(errno.EWOULDBLOCK, fcntl.flock, first, fcntl.LOCK_EX | fcntl.LOCK_NB)
    fcntl.flock(second, fcntl.LOCK_UN)
    fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert child(lambda: os.close(first)) == 0
    fails(errno.EWOULDBLOCK, fcntl.flock, second, fcntl.LOCK_SH | fcntl.LOCK_NB)
    os.close(first)
    fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(second)


def test_a_program_waits_for_a_lock() -> None:
    make("f")

    def flock(fd: int, kind: int) -> None:
        fcntl.flock(fd, fcntl.LOCK_EX if kind == WRITE else fcntl.LOCK_UN)

    ways: tuple[Callable[[int, int], object], ...] = (
        lambda fd, kind: lock(fd, kind, command=fcntl.F_SETLKW),
        lambda fd, kind: lock(fd, kind, command=OFD_SETLKW),
        flock,
    )
    for way in ways:
        with opened("f") as fd:
            way(fd, WRITE)
            reader, writer = os.pipe()
            pid = os.fork()
            if not pid:
                os.close(fd)
                with opened("f") as other:
                    os.write(writer, b"next")
                    way(other, WRITE)
                os._exit(0)
            assert os.read(reader, 9) == b"next"
            wait_until_asleep(pid)
            way(fd, UNLOCK)
            assert os.waitpid(pid, 0)[1] == 0


def wait_until_asleep(pid: int) -> None:
    """Wait until a process waits in the kernel."""
    while read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[0] != b"S":
        time.sleep(0.001)


def test_the_locks_of_a_killed_program_end() -> None:
    make("f")
    reader, writer = os.pipe()
    pid = os.fork()
    if not pid:
        fd = os.open("f", os.O_RDWR)
        lock(fd, WRITE)
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.write(writer, b"locked")
        signal.pause()
    assert os.read(reader, 9) == b"locked"
    assert not is_free("f", READ)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    assert is_free("f", WRITE)
    with opened("f") as fd:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_deadlock_is_refused() -> None:
    make("f")
    with opened("f") as fd:
        lock(fd, WRITE, 0, 1)
        reader, writer = os.pipe()
        pid = os.fork()
        if not pid:
            with opened("f") as other:
                lock(other, WRITE, 1, 1)
                os.write(writer, b"locked")
                lock(other, WRITE, 0, 1, fcntl.F_SETLKW)
            os._exit(0)
        assert os.read(reader, 9) == b"locked"
        wait_until_asleep(pid)
        fails(errno.EDEADLK, lock, fd, WRITE, 1, 1, fcntl.F_SETLKW)
        lock(fd, UNLOCK)
        assert os.waitpid(pid, 0)[1] == 0


@as_user
def test_errors() -> None:
    make("f")
    with opened("f", os.O_RDONLY) as fd:
        fails(errno.EBADF, lock, fd, WRITE)
        fails(errno.EINVAL, lock, fd, 77)
        fails(errno.EINVAL, lock, fd, READ, -1)
    with opened("f", os.O_WRONLY) as fd:
        fails(errno.EBADF, lock, fd, READ)
