"""Access control lists, as acl(5) describes them."""

from __future__ import annotations

import errno
import os
import struct

from tests.posix.calls.system import (
    OTHER_GROUP,
    STRANGER,
    USER,
    acting_as,
    as_root,
    as_user,
    fails,
    make,
    opened,
)

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
OWNER, NAMED_USER, GROUP, NAMED_GROUP, MASK, OTHER = 1, 2, 4, 8, 16, 32
ANYBODY = 0xFFFF_FFFF


def acl(*entries: tuple[int, int, int]) -> bytes:
    """Return a list of (kind, permissions, uid or gid)."""
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def named(user: int, group: int, mask: int) -> bytes:
    """Return a list for the owner, USER and OTHER_GROUP."""
    return acl(
        (OWNER, 6, ANYBODY),
        (NAMED_USER, user, USER),
        (GROUP, 0, ANYBODY),
        (NAMED_GROUP, group, OTHER_GROUP),
        (MASK, mask, ANYBODY),
        (OTHER, 0, ANYBODY),
    )


def rights(path: str, uid: int, *groups: int) -> int:
    """Return what a user may do."""
    with acting_as(uid, *groups):
        return sum(bit for bit in (4, 2, 1) if os.access(path, bit, effective_ids=True))


@as_root
def test_named_users_and_groups_within_the_mask() -> None:
    make("f")
    os.setxattr("f", ACCESS, named(user=7, group=4, mask=6))
    assert os.stat("f").st_mode & 0o777 == 0o660
    assert (rights("f", USER), rights("f", STRANGER, OTHER_GROUP)) == (6, 4)
    assert rights("f", STRANGER) == 0
    os.chmod("f", 0o620)
    assert os.getxattr("f", ACCESS) == named(user=7, group=4, mask=2)
    assert (rights("f", USER), rights("f", STRANGER, OTHER_GROUP)) == (2, 0)
    os.removexattr("f", ACCESS)
    fails(errno.ENODATA, os.getxattr, "f", ACCESS)
    assert rights("f", USER) == 0


@as_root
def test_a_default_list_is_inherited() -> None:
    """It replaces the umask."""
    os.umask(0o077)
    os.mkdir("d", 0o755)
    os.setxattr("d", DEFAULT, named(user=7, group=5, mask=7))
    make_with(0o666, "d/f")
    os.mkdir("d/below", 0o750)
    assert os.getxattr("d/f", ACCESS) == named(user=7, group=5, mask=6)
    assert os.stat("d/f").st_mode & 0o777 == 0o660
    assert os.getxattr("d/below", DEFAULT) == named(user=7, group=5, mask=7)
    assert os.getxattr("d/below", ACCESS) == named(user=7, group=5, mask=5)
    fails(errno.ENODATA, os.getxattr, "d/f", DEFAULT)


def make_with(mode: int, path: str) -> None:
    with opened(path, os.O_WRONLY | os.O_CREAT, mode):
        pass


def test_a_list_without_names_is_the_mode() -> None:
    make("f")
    os.setxattr("f", ACCESS, acl((OWNER, 6, ANYBODY), (GROUP, 5, ANYBODY), (OTHER, 1, ANYBODY)))
    assert os.stat("f").st_mode & 0o777 == 0o651
    fails(errno.ENODATA, os.getxattr, "f", ACCESS)


@as_user
def test_errors() -> None:
    make("f")
    fails(errno.EINVAL, os.setxattr, "f", ACCESS, acl((OWNER, 6, ANYBODY)))
    fails(errno.EACCES, os.setxattr, "f", DEFAULT, named(7, 7, 7))
    fails(errno.EPERM, os.setxattr, "..", ACCESS, named(7, 7, 7))


@as_root
def test_the_groups_that_matter_among_very_many() -> None:
    many = (*range(4000, 4100), OTHER_GROUP + 5000)
    os.chmod(".", 0o777)
    entries = ((OWNER, 6, ANYBODY), (GROUP, 0, ANYBODY), (NAMED_GROUP, 4, many[-1]))
    os.setxattr(make("listed"), ACCESS, acl(*entries, (MASK, 4, ANYBODY), (OTHER, 0, ANYBODY)))
    os.mkdir("team", 0o770)
    make("team/f")
    os.chown("team", -1, many[-1])
    os.chown(make("shared", mode=0o640), -1, many[-1])
    with acting_as(USER, *many):
        for path in ("listed", "team/f", "shared"):
            os.close(os.open(path, os.O_RDONLY))
        assert os.listdir("team") == ["f"]
        os.chown(make("own"), -1, many[-1])
