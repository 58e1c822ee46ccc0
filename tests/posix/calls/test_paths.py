"""The errors of paths, which all calls that take one have in common."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Final

from tests.posix.calls.system import as_user, fails, make, opened

CALLS: Final[tuple[Callable[[str], object], ...]] = (
    lambda path: os.open(path, os.O_RDONLY),
    lambda path: os.open(path, os.O_WRONLY | os.O_CREAT),
    os.stat,
    os.lstat,
    os.listdir,
    os.readlink,
    os.statvfs,
    os.rmdir,
    os.unlink,
    os.mkdir,
    os.mkfifo,
    os.chdir,
    lambda path: os.access(path, os.F_OK) or os.stat(path),
    lambda path: os.chmod(path, 0o700),
    lambda path: os.chown(path, -1, -1),
    lambda path: os.truncate(path, 0),
    os.utime,
    lambda path: os.symlink("target", path),
    lambda path: os.link(path, "new", follow_symlinks=False),
    lambda path: os.link("f", path),
    lambda path: os.rename(path, "new"),
    lambda path: os.rename("f", path),
    lambda path: os.getxattr(path, "user.a"),
    lambda path: os.setxattr(path, "user.a", b""),
    lambda path: os.removexattr(path, "user.a"),
    os.listxattr,
)


@as_user
def test_errors() -> None:
    make("f")
    os.symlink("loop", "loop")
    for expected, path in (
        (errno.ENOENT, ""),
        (errno.ENOENT, "absent/name"),
        (errno.ENOTDIR, "f/name"),
        (errno.ELOOP, "loop/name"),
        (errno.ENAMETOOLONG, "n" * 256),
        (errno.ENAMETOOLONG, "n" * 256 + "/name"),
        (errno.ENAMETOOLONG, "./" * 2048),
    ):
        for call in CALLS:
            fails(expected, call, path)


@as_user
def test_a_directory_that_may_not_be_searched() -> None:
    os.mkdir("closed")
    make("f")
    make("closed/f")
    os.chmod("closed", 0o600)
    for call in CALLS:
        fails(errno.EACCES, call, "closed/f")
    os.chmod("closed", 0o100)
    fails(errno.EACCES, os.listdir, "closed")
    assert os.stat("closed/f").st_size == 0


def test_paths_from_a_directory_descriptor() -> None:
    os.mkdir("d")
    make("d/f", b"data")
    with opened("d", os.O_RDONLY) as top:
        os.rename("d", "moved")
        assert os.stat("f", dir_fd=top).st_size == 4
        os.mkdir("new", dir_fd=top)
        os.rename("f", "new/f", src_dir_fd=top, dst_dir_fd=top)
        fails(errno.ENOENT, os.stat, "f", dir_fd=top)
    assert os.listdir("moved/new") == ["f"]
    with opened("moved/new/f") as file:
        fails(errno.ENOTDIR, os.stat, "f", dir_fd=file)


def test_the_longest_names_and_any_bytes() -> None:
    names = {b"n" * 255, "ü".encode() * 127, b"\xff\x01 \n\\", b"...", b"*"}
    for name in names:
        os.close(os.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    assert set(os.listdir(b".")) == names
    for name in names:
        os.unlink(name)
