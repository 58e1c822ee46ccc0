"""O_TMPFILE of open(2)."""

from __future__ import annotations

import errno
import fcntl
import os

from tests.posix.calls.system import fails, opened, read


def test_a_file_gets_its_name_later() -> None:
    with opened(".", os.O_RDWR | os.O_TMPFILE, 0o640) as fd:
        os.write(fd, b"data")
        assert os.listdir(".") == []
        assert os.fstat(fd).st_nlink == 0
        with opened(".", os.O_RDONLY) as here:  # lets os.link follow the link in /proc
            os.link(f"/proc/self/fd/{fd}", "f", src_dir_fd=here, dst_dir_fd=here)
        assert os.fstat(fd).st_nlink == 1
    assert (read("f"), os.stat("f").st_mode & 0o777) == (b"data", 0o640)


def test_a_file_without_a_name_is_locked_and_opened_again() -> None:
    with opened(".", os.O_RDWR | os.O_TMPFILE, 0o640) as fd:
        os.write(fd, b"data")
        for lock in (fcntl.flock, fcntl.lockf):
            lock(fd, fcntl.LOCK_EX)
            lock(fd, fcntl.LOCK_UN)
        assert read(f"/proc/self/fd/{fd}") == b"data"


def test_a_lock_remains_when_the_file_gets_its_name() -> None:
    with opened(".", os.O_RDWR | os.O_TMPFILE, 0o640) as fd, opened(".", os.O_RDONLY) as here:
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.link(f"/proc/self/fd/{fd}", "f", src_dir_fd=here, dst_dir_fd=here)
        with opened("f", os.O_RDWR) as other:
            fails(errno.EAGAIN, fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.flock(fd, fcntl.LOCK_UN)
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_errors() -> None:
    fails(errno.EINVAL, os.open, ".", os.O_RDONLY | os.O_TMPFILE)
    fails(errno.ENOENT, os.open, "absent", os.O_RDWR | os.O_TMPFILE)
