"""copy_file_range(2)."""

from __future__ import annotations

import ctypes
import errno
import os

from tests.posix.calls.system import as_user, fails, make, opened, read

from nokv.host.mounts import call

pytestmark = as_user


def copy_file_range(source, target, length, from_offset=None, to_offset=None) -> int:
    """The Python of conda lacks `os.copy_file_range`."""
    there, here = (
        None if at is None else ctypes.byref(ctypes.c_int64(at)) for at in (from_offset, to_offset)
    )
    return call("copy_file_range", "", source, there, target, here, ctypes.c_size_t(length), 0)


def copy(source: int, target: int, length: int, *offsets: int) -> int:
    """Copy a range completely, as a program has to. Return the number of bytes."""
    total = 0
    while True:
        places = (at + total for at in offsets)
        done = copy_file_range(source, target, length - total, *places)
        if not done:
            return total
        total += done


def test_offsets_of_the_descriptors_move() -> None:
    make("f", b"0123456789")
    make("g", b"abcdefghij")
    with opened("f", os.O_RDONLY) as source, opened("g") as target:
        os.lseek(source, 2, os.SEEK_SET)
        os.lseek(target, 1, os.SEEK_SET)
        assert copy(source, target, 3) == 3
        assert os.lseek(source, 0, os.SEEK_CUR) == 5
        assert os.lseek(target, 0, os.SEEK_CUR) == 4
        assert copy(source, target, 4, 0, 8) == 4
        assert os.lseek(source, 0, os.SEEK_CUR) == 5
    assert read("g") == b"a234efgh0123"


def test_the_end_of_the_source() -> None:
    make("f", b"0123456789")
    make("g")
    with opened("f", os.O_RDONLY) as source, opened("g") as target:
        assert copy(source, target, 100, 7, 0) == 3
        assert copy_file_range(source, target, 100, 10, 0) == 0
    assert read("g") == b"789"


def test_within_one_file() -> None:
    make("f", b"0123456789")
    with opened("f") as fd:
        assert copy(fd, fd, 3, 0, 7) == 3
        fails(errno.EINVAL, copy_file_range, fd, fd, 3, 0, 2)
    assert read("f") == b"0123456012"


def test_bytes_that_were_just_written_and_large_files() -> None:
    data = os.urandom(1 << 20) * 3
    make("g")
    with opened("f", os.O_RDWR | os.O_CREAT) as source, opened("g") as target:
        os.write(source, data)
        os.write(target, b"head")
        assert copy(source, target, 1 << 30, 0, 4) == len(data)
        os.pwrite(source, b"changed later", 0)
        assert os.fstat(target).st_size == len(data) + 4
    assert read("g") == b"head" + data


def test_errors() -> None:
    make("f", b"data")
    make("g")
    os.mkfifo("p")
    with opened("f", os.O_RDONLY) as f, opened("g", os.O_WRONLY) as g, opened("p") as fifo:
        fails(errno.EBADF, copy_file_range, g, g, 1)
        fails(errno.EBADF, copy_file_range, f, f, 1)
        fails(errno.EINVAL, copy_file_range, fifo, g, 1)
        with opened("g", os.O_WRONLY | os.O_APPEND) as appending:
            fails(errno.EBADF, copy_file_range, f, appending, 1)
        with opened(".", os.O_RDONLY) as directory:
            fails(errno.EISDIR, copy_file_range, directory, g, 1)
