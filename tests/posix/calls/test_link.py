"""link(2)."""

from __future__ import annotations

import errno
import os

from tests.posix.calls.system import as_root, fails, make, opened, read, tick


def test_another_name_of_the_same_file() -> None:
    make("f", b"data")
    os.mkdir("d")
    before, above = os.stat("f"), os.stat("d")
    tick()
    os.link("f", "d/l")
    found = os.stat("d/l")
    assert (found.st_ino, found.st_nlink) == (before.st_ino, 2)
    assert found.st_ctime_ns > before.st_ctime_ns
    assert os.stat("d").st_mtime_ns > above.st_mtime_ns
    with opened("d/l") as fd:
        os.write(fd, b"DA")
        assert read("f") == b"DAta"
    os.chmod("f", 0o600)
    assert os.stat("d/l").st_mode & 0o777 == 0o600
    os.unlink("f")
    assert (read("d/l"), os.stat("d/l").st_nlink) == (b"DAta", 1)


def test_a_symbolic_link_gets_the_name_itself() -> None:
    os.symlink("absent", "l")
    os.link("l", "m", follow_symlinks=False)
    assert (os.readlink("m"), os.lstat("m").st_nlink) == ("absent", 2)


def test_a_file_that_is_open_and_not_written_yet() -> None:
    with opened("f", os.O_WRONLY | os.O_CREAT) as fd:
        os.write(fd, b"data")
        os.link("f", "l")
        assert (read("l"), os.fstat(fd).st_nlink) == (b"data", 2)


def test_errors() -> None:
    make("f")
    make("g")
    os.mkdir("d")
    os.symlink("absent", "l")
    for expected, source, target in (
        (errno.EEXIST, "f", "g"),
        (errno.EEXIST, "f", "f"),
        (errno.EEXIST, "f", "d"),
        (errno.EEXIST, "f", "l"),
        (errno.EPERM, "d", "new"),
        (errno.ENOENT, "f", "new/"),
        (errno.EXDEV, "f", "/dev/shm/absent"),
    ):
        fails(expected, os.link, source, target)


@as_root
def test_the_last_name_of_a_removed_directory() -> None:
    make("f")
    os.mkdir("d")
    with opened("d", os.O_RDONLY) as fd:
        os.rmdir("d")
        fails(errno.ENOENT, os.link, "f", "l", dst_dir_fd=fd)
