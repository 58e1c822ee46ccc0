"""Directory entries, as listings return them, and matching of names against patterns."""

from __future__ import annotations

import fnmatch
import re
from typing import Final, NamedTuple

import xxhash

from nokv.client.paths import decode_name
from nokv.errors import CrossesShard, InvalidArgument, NameTooLong, PermissionDenied
from nokv.types.reads import DirEntry
from nokv.types.values import ROOT_VIEW, Attr, FileType

SKIPPED: Final = (PermissionDenied, CrossesShard, NameTooLong)
"""Errors of a directory after which a walk can continue."""

_TYPES: Final = {int(one): one for one in FileType}
"""Much faster than calling the enum, for listings of millions of names."""

_SET: Final = re.compile(r"\[([!^]?+)(\]?+(?:\[:[a-z]+:\]|[^\]])*+)\]")
"""A set of characters in a pattern: its negation, and its members."""


class Entry(NamedTuple):
    """An entry of a directory."""

    name: str
    """The name as text. Bytes that are not UTF-8 are surrogate escapes (PEP 383)."""
    path: str
    """The path of the listed directory as it was given, followed by the name."""
    file_type: FileType
    inode: int
    attr: Attr | None
    """None with `attrs=False`, or if an access token may read the directory but not search it."""

    @property
    def name_bytes(self) -> bytes:
        """The name as bytes."""
        return self.name.encode("utf-8", "surrogateescape")

    def is_dir(self) -> bool:
        """Return whether it is a directory. False for a symbolic link to one."""
        return self.file_type == FileType.DIRECTORY

    def is_file(self) -> bool:
        """Return whether it is a regular file."""
        return self.file_type == FileType.REGULAR

    def is_symlink(self) -> bool:
        """Return whether it is a symbolic link."""
        return self.file_type == FileType.SYMLINK


def attr_of(entry: Entry) -> Attr:
    """Return the attributes of a listed entry. Raises PermissionDenied if they were withheld."""
    if entry.attr is None:
        raise PermissionDenied("{}: permission denied", entry.path)
    return entry.attr


def entry_of(directory: str, found: DirEntry) -> Entry:
    """Return the entry for one row of a listing of `directory`."""
    name = decode_name(found.name)
    path = f"/{name}" if directory == "/" else f"{directory}/{name}"
    return Entry(name, path, _TYPES[found.file_type], found.inode, found.attr)


def file_type(attr: Attr) -> FileType:
    """Return the file type from an inode's mode."""
    return _TYPES[attr.mode >> 12]


def is_same(one: Attr, other: Attr) -> bool:
    """Return whether two names are of the same file or directory."""
    return (one.view, one.inode) == (other.view, other.inode)


def has_magic(part: str) -> bool:
    """Return whether a pattern component contains wildcards."""
    return any(character in part for character in "*?[")


def matcher(part: str) -> re.Pattern[str]:
    """Return a regular expression that matches like a pattern component (fnmatch(3)).

    Raises:
        InvalidArgument: it has a class such as `[:digit:]`.
    """

    def as_in_shells(found: re.Match[str]) -> str:
        if named := re.search(r"\[:[a-z]+:\]", found[2]):
            message = f"{part}: classes such as {named[0]} are not supported"
            raise InvalidArgument(message, hint="write ranges, such as [0-9] or [a-zA-Z]")
        return f"[{'!' if found[1] else ''}{found[2]}]"  # Python takes `^` literally

    return re.compile(fnmatch.translate(_SET.sub(as_in_shells, part)))


def matches(pattern: str, path: str) -> bool:
    """Return whether `glob` would find a path with this pattern, if the path existed."""
    names = path.strip("/").split("/")
    ends = {0}
    """How many names the components so far can match."""
    for part in pattern.strip("/").split("/"):
        if part == "**":
            for at, name in enumerate(names):
                if at in ends and not name.startswith("."):
                    ends.add(at + 1)
            continue
        rule = matcher(part)
        ends = {
            at + 1
            for at, name in enumerate(names)
            if at in ends and rule.match(name) and (part[:1] == "." or name[:1] != ".")
        }
    return len(names) in ends


def copied_mode(mode: int, owner: tuple[int, int], new_owner: tuple[int, int]) -> int:
    """Return the permission bits for the copy of a file. Owners are (uid, gid).

    Set-id bits would lend the rights of the new owner to a program that another user wrote.
    """
    return mode & (0o7777 if owner == new_owner else 0o1777)


INO_BIT: Final = 1 << 62
"""Set in every st_ino outside of the live view, whose inode numbers are much smaller."""


def st_ino(view: int, inode: int, snapshot: int = 0) -> int:
    """Return st_ino of an inode, the same on every machine.

    A clone has its origin's inode numbers, and a snapshot those of the live tree. With equal
    st_ino, `cp` would refuse to copy a file from there, and tar would store it as a hard link.
    """
    if view == ROOT_VIEW and not snapshot:
        return inode
    key = b"".join(number.to_bytes(8, "big") for number in (view, inode, snapshot))
    return INO_BIT | xxhash.xxh3_64_intdigest(key) >> 2
