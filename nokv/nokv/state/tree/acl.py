"""POSIX access control lists, acl(5): their encoding, permission checks and inheritance.

A list is stored as the kernel passes it (`linux/posix_acl_xattr.h`, version 2, little-endian). Its
entries are ordered by tag and id. Entries that name no user or group have an id of all ones.

An ACL that adds nothing to the mode bits is not stored, so every stored one has a mask. The
permissions of the owner, the mask and the others always equal the three classes of the mode bits.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple, NoReturn

from nokv.errors import InvalidArgument, NotSupported, ResultTooLarge
from nokv.state.store.records import Acls, Inode
from nokv.types.limits import ACL_ENTRIES_MAX
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, Caller, FileType

ACCESS = ACCESS_LIST
DEFAULT = DEFAULT_LIST
NAMES = (ACCESS, DEFAULT)

VERSION = 2
NO_ID = 2**32 - 1
"""The id of entries that name no user or group. No real user or group has it."""

_HEADER = struct.Struct("<I")
_ENTRY = struct.Struct("<HHI")
_RWX = 7


class Tag(IntEnum):
    """Who an entry applies to."""

    USER_OBJ = 0x01
    USER = 0x02
    GROUP_OBJ = 0x04
    GROUP = 0x08
    MASK = 0x10
    OTHER = 0x20


_NAMED = (Tag.USER, Tag.GROUP)
_ORDER = tuple(Tag)


class Entry(NamedTuple):
    """One entry; `id` is a uid, a gid or NO_ID."""

    tag: int
    permissions: int
    id: int


# ---------------------------------------------------------------- encoding


def parse(value: bytes) -> tuple[Entry, ...]:
    """Return the entries of a list in canonical order, or none if the value is empty.

    Raises InvalidArgument for a list that acl(5) does not allow, NotSupported for another version,
    and ResultTooLarge for more than ACL_ENTRIES_MAX entries.
    """
    if not value:
        return ()
    if len(value) < _HEADER.size or (len(value) - _HEADER.size) % _ENTRY.size:
        _refuse(f"{len(value)} bytes")
    (version,) = _HEADER.unpack_from(value)
    if version != VERSION:
        message = f"an access control list of version {version}"
        raise NotSupported(message)
    entries = [Entry(*fields) for fields in _ENTRY.iter_unpack(value[_HEADER.size :])]
    if len(entries) > ACL_ENTRIES_MAX:
        message = f"{len(entries)} entries; the limit is {ACL_ENTRIES_MAX}"
        raise ResultTooLarge(message)
    return _checked(entries)


def _checked(entries: list[Entry]) -> tuple[Entry, ...]:
    if not entries:
        return ()
    tags = [entry.tag for entry in entries]
    for entry in entries:
        if entry.tag not in _ORDER or entry.permissions & ~_RWX:
            _refuse(f"entry {tuple(entry)}")
        if entry.tag in _NAMED and entry.id == NO_ID:
            _refuse(f"entry {tuple(entry)} names nobody")
    if tags != sorted(tags):
        _refuse("its entries are out of order")
    for tag in (Tag.USER_OBJ, Tag.GROUP_OBJ, Tag.OTHER):
        if tags.count(tag) != 1:
            _refuse(f"{tags.count(tag)} entries {tag.name}")
    named = [(entry.tag, entry.id) for entry in entries if entry.tag in _NAMED]
    if len(set(named)) != len(named):
        _refuse("an entry twice")
    if tags.count(Tag.MASK) > 1 or (named and Tag.MASK not in tags):
        _refuse(f"{tags.count(Tag.MASK)} masks")
    shown = [
        entry if entry.tag in _NAMED else Entry(entry.tag, entry.permissions, NO_ID)
        for entry in entries
    ]
    return tuple(sorted(shown, key=lambda entry: (entry.tag, entry.id)))


def _refuse(what: str) -> NoReturn:
    message = f"no valid access control list: {what}"
    raise InvalidArgument(message, hint="see acl(5)")


def encode(entries: tuple[Entry, ...]) -> bytes:
    """Return the binary form."""
    return _HEADER.pack(VERSION) + b"".join(_ENTRY.pack(*entry) for entry in entries)


def decode(value: bytes) -> tuple[Entry, ...]:
    """Return the entries of a stored list."""
    return tuple(Entry(*fields) for fields in _ENTRY.iter_unpack(value[_HEADER.size :]))


# ---------------------------------------------------------------- lists and mode bits


def mode_of(entries: tuple[Entry, ...]) -> tuple[int, bool]:
    """Return the permission bits of a list, and whether they express the whole list."""
    bits = {entry.tag: entry.permissions for entry in entries}
    group = bits.get(Tag.MASK, bits[Tag.GROUP_OBJ])
    mode = bits[Tag.USER_OBJ] << 6 | group << 3 | bits[Tag.OTHER]
    return mode, len(entries) == len((Tag.USER_OBJ, Tag.GROUP_OBJ, Tag.OTHER))


def with_mode(value: bytes, mode: int) -> bytes:
    """Return an ACL after chmod(2), which sets the owner, the mask and the others."""
    bits = {Tag.USER_OBJ: mode >> 6 & _RWX, Tag.MASK: mode >> 3 & _RWX, Tag.OTHER: mode & _RWX}
    return encode(
        tuple(
            Entry(entry.tag, bits.get(Tag(entry.tag), entry.permissions), entry.id)
            for entry in decode(value)
        )
    )


def inherited(parent: Inode, mode: int, umask: int) -> tuple[int, Acls | None]:
    """Return the mode and the ACLs of a new inode in a directory.

    If the directory has no default ACL, the umask applies. Otherwise its default ACL becomes the
    access ACL, limited to the requested mode, and the umask has no effect (acl(5): object creation
    and default ACLs). Symbolic links get no list.
    """
    default = parent.acls.default if parent.acls is not None else b""
    if not default or mode >> 12 == FileType.SYMLINK:
        return mode & ~umask, None
    masked = any(entry.tag == Tag.MASK for entry in decode(default))
    shifts = {Tag.USER_OBJ: 6, Tag.MASK if masked else Tag.GROUP_OBJ: 3, Tag.OTHER: 0}
    entries: list[Entry] = []
    for entry in decode(default):
        shift = shifts.get(Tag(entry.tag))
        if shift is None:
            entries.append(entry)
            continue
        permissions = entry.permissions & (mode >> shift)
        mode = mode & ~(_RWX << shift) | permissions << shift
        entries.append(Entry(entry.tag, permissions, entry.id))
    directory = mode >> 12 == FileType.DIRECTORY
    access = encode(tuple(entries)) if masked else b""
    return mode, lists(access, default if directory else b"")


def passed_on(parent: Inode) -> Acls | None:
    """Return the ACLs of a staged root: only the default ACL that applies at its destination."""
    return None if parent.acls is None else lists(b"", parent.acls.default)


def lists(access: bytes, default: bytes) -> Acls | None:
    """Return both lists as an inode stores them, or None if both are empty."""
    return Acls(access, default) if access or default else None


# ---------------------------------------------------------------- permission checks


def allows(value: bytes, gid: int, caller: Caller, wanted: int) -> bool:
    """Whether an ACL grants a caller, who is not the owner, all of `wanted`.

    This is the access check algorithm of acl(5). The entry of a named user decides alone. Otherwise
    one entry of the caller's groups must grant everything. The mask limits both. The entry for
    others applies only if no group matches.
    """
    entries = decode(value)
    mask = next(entry.permissions for entry in entries if entry.tag == Tag.MASK)
    in_some_group = False
    for entry in entries:
        if entry.tag == Tag.USER and entry.id == caller.uid:
            return entry.permissions & mask & wanted == wanted
        if entry.tag in (Tag.GROUP_OBJ, Tag.GROUP):
            group = gid if entry.tag == Tag.GROUP_OBJ else entry.id
            if group == caller.gid or group in caller.groups:
                in_some_group = True
                if entry.permissions & wanted == wanted:
                    return mask & wanted == wanted
    if in_some_group:
        return False
    others = entries[-1]
    assert others.tag == Tag.OTHER, "a kept list ends with the others"
    return others.permissions & wanted == wanted


def names_bytes(inode: Inode) -> int:
    """Return the bytes that the names of the lists add to a list of attributes, with their NULs."""
    return sum(len(name) + 1 for name in names_of(inode))


def names_of(inode: Inode) -> tuple[bytes, ...]:
    """Return the attribute names of an inode's lists."""
    if inode.acls is None:
        return ()
    both = ((ACCESS, inode.acls.access), (DEFAULT, inode.acls.default))
    return tuple(name for name, value in both if value)
