"""utimensat(2) and futimens(3)."""

from __future__ import annotations

import ctypes
import errno
import os
import time

from tests.posix.calls.system import (
    AT_FDCWD,
    STRANGER,
    acting_as,
    as_root,
    call,
    fails,
    make,
    opened,
    tick,
)

UTIME_NOW, UTIME_OMIT = (1 << 30) - 1, (1 << 30) - 2


def utimensat(path: str, atime: tuple[int, int], mtime: tuple[int, int]) -> None:
    times = (ctypes.c_long * 4)(*atime, *mtime)
    call("utimensat", AT_FDCWD, path.encode(), times, 0)


def times(path: str) -> tuple[int, int]:
    found = os.lstat(path)
    return found.st_atime_ns, found.st_mtime_ns


def test_nanoseconds() -> None:
    make("f")
    for ns in (0, 1, 1_234_567_890_123_456_789, 1 << 62):
        os.utime("f", ns=(ns, ns + 1))
        assert times("f") == (ns, ns + 1)


def test_times_that_a_filesystem_may_not_have() -> None:
    """Linux takes the nearest one that it has."""
    make("f")
    os.utime("f", (-2, 1 << 40))
    atime_ns, mtime_ns = times("f")
    assert atime_ns in {-2_000_000_000, 0}
    ext4_s = (1 << 34) - (1 << 31) - 1
    assert mtime_ns in {(1 << 40) * 1_000_000_000, ext4_s * 1_000_000_000, (1 << 63) - 1}


def test_now_and_unchanged() -> None:
    make("f")
    os.utime("f", ns=(1, 2))
    utimensat("f", (0, UTIME_OMIT), (5, 6))
    assert times("f") == (1, 5_000_000_006)
    utimensat("f", (0, UTIME_NOW), (0, UTIME_OMIT))
    assert abs(times("f")[0] / 1e9 - time.time()) < 5
    assert times("f")[1] == 5_000_000_006


def test_links_descriptors_and_the_time_of_the_change() -> None:
    make("f")
    os.symlink("f", "l")
    before_ns = os.stat("f").st_ctime_ns
    tick()
    os.utime("l", ns=(1, 1))
    os.utime("l", ns=(2, 2), follow_symlinks=False)
    assert (times("f"), times("l")) == ((1, 1), (2, 2))
    assert os.stat("f").st_ctime_ns > before_ns
    with opened("f", os.O_RDONLY) as fd:
        os.utime(fd, ns=(3, 3))
    assert times("f") == (3, 3)


def test_times_remain_when_a_written_file_is_closed() -> None:
    with opened("f", os.O_WRONLY | os.O_CREAT) as fd:
        os.write(fd, b"data")
        os.utime(fd, ns=(1, 2))
    assert times("f") == (1, 2)


@as_root
def test_errors() -> None:
    make("f", mode=0o666)
    make("closed", mode=0o644)
    fails(errno.EINVAL, utimensat, "f", (0, 1_000_000_000), (0, 0))
    with acting_as(STRANGER):
        os.utime("f")
        fails(errno.EPERM, os.utime, "f", (1, 1))
        fails(errno.EACCES, os.utime, "closed")
        fails(errno.EPERM, os.utime, "closed", (1, 1))
