"""open(2) and creat(2)."""

from __future__ import annotations

import errno
import os
import stat

from tests.posix.calls.system import as_user, fails, make, opened, read, tick

NEW = os.O_WRONLY | os.O_CREAT


def test_creating_a_file(uid: int) -> None:
    os.umask(0o027)
    before = os.stat(".")
    tick()
    with opened("f", NEW, 0o666) as fd:
        found = os.fstat(fd)
    assert (found.st_mode, found.st_size, found.st_nlink) == (stat.S_IFREG | 0o640, 0, 1)
    assert (found.st_uid, found.st_gid) == (uid, uid)
    assert os.stat(".").st_mtime_ns > before.st_mtime_ns
    assert os.stat(".").st_ctime_ns > before.st_ctime_ns


def test_an_existing_file_keeps_contents_and_mode() -> None:
    make("f", b"old", 0o640)
    with opened("f", NEW, 0o777) as fd:
        assert os.fstat(fd).st_mode == stat.S_IFREG | 0o640
    assert read("f") == b"old"


def test_truncating() -> None:
    make("f", b"old")
    os.utime("f", (1, 1))
    with opened("f", os.O_WRONLY | os.O_TRUNC) as fd:
        assert os.fstat(fd).st_size == 0
    assert os.stat("f").st_mtime > 1


def test_the_creator_may_write_to_a_file_without_permissions() -> None:
    with opened("f", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0) as fd:
        os.write(fd, b"written")
        assert os.pread(fd, 9, 0) == b"written"


def test_links_are_followed() -> None:
    os.symlink("f", "l")
    fails(errno.EEXIST, os.open, "l", NEW | os.O_EXCL)
    fails(errno.ELOOP, os.open, "l", NEW | os.O_NOFOLLOW)
    with opened("l", NEW) as fd:
        os.write(fd, b"through")
    assert read("f") == b"through"
    with opened("l", os.O_PATH | os.O_NOFOLLOW) as fd:
        assert stat.S_ISLNK(os.fstat(fd).st_mode)


def test_errors() -> None:
    make("f")
    os.mkdir("d")
    os.mkfifo("p")
    for expected, name, flags in (
        (errno.ENOENT, "absent", os.O_RDONLY),
        (errno.EEXIST, "f", NEW | os.O_EXCL),
        (errno.EEXIST, "d", NEW | os.O_EXCL),
        (errno.EISDIR, "d", os.O_WRONLY),
        (errno.EISDIR, "d", os.O_RDONLY | os.O_CREAT),
        (errno.EISDIR, "new/", NEW),
        (errno.ENOTDIR, "f", os.O_DIRECTORY),
        (errno.ENXIO, "p", os.O_WRONLY | os.O_NONBLOCK),
    ):
        fails(expected, os.open, name, flags)


@as_user
def test_permissions() -> None:
    make("none", mode=0)
    make("readable", b"kept", mode=0o400)
    make("writable", mode=0o200)
    os.mkdir("closed", 0o500)
    for name, flags in (
        ("none", os.O_RDONLY),
        ("none", os.O_WRONLY),
        ("readable", os.O_WRONLY),
        ("readable", os.O_RDWR),
        ("readable", os.O_RDONLY | os.O_TRUNC),
        ("writable", os.O_RDONLY),
        ("closed/new", NEW),
    ):
        fails(errno.EACCES, os.open, name, flags)
    assert read("readable") == b"kept"


def test_only_the_owner_may_leave_the_access_time(uid: int) -> None:
    """The root directory of tmpfs and of the mount belong to root."""
    if uid:
        fails(errno.EPERM, os.open, "..", os.O_RDONLY | os.O_NOATIME)
    with opened(".", os.O_RDONLY | os.O_NOATIME):
        pass


def test_a_program_that_runs_cannot_be_written() -> None:
    make("sleep", read("/bin/sleep"), 0o755)
    pid = os.posix_spawn("sleep", ["sleep", "100"], {})
    fails(errno.ETXTBSY, os.open, "sleep", os.O_WRONLY)
    fails(errno.ETXTBSY, os.truncate, "sleep", 0)
    fails(errno.ETXTBSY, os.open, "sleep", os.O_RDONLY | os.O_TRUNC)
    assert read("sleep") == read("/bin/sleep")
    os.kill(pid, 9)
    os.waitpid(pid, 0)
    with opened("sleep", os.O_WRONLY):
        fails(errno.ETXTBSY, os.execv, "sleep", ["sleep", "0"])


def test_a_path_descriptor() -> None:
    make("f", b"data")
    with opened("f", os.O_PATH) as fd:
        assert os.fstat(fd).st_size == 4
        fails(errno.EBADF, os.read, fd, 1)
        fails(errno.EBADF, os.fchmod, fd, 0)
        assert read(f"/proc/self/fd/{fd}") == b"data"


def test_synchronous_and_direct_writes() -> None:
    for flag in (os.O_SYNC, os.O_DSYNC):
        with opened("f", NEW | flag) as fd:
            assert os.write(fd, b"data") == 4
        assert read("f") == b"data"
