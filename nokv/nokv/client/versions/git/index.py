"""Parse git's index (gitformat-index(5)).

A merge reads up to three of them. Unlike dulwich, this parser skips the times of each entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

INDEX_BYTES_MAX: Final = 256 * 1024 * 1024

_EXTENDED: Final = 0x40
_PREFIXED_VERSION: Final = 4
_SUBMODULE: Final = (0o160000).to_bytes(4)
_INTENDED: Final = b"\x20\x00"
"""Ends the flags of a file after `git add --intent-to-add`."""


class Index(NamedTuple):
    """The staged files. `git status` rewrites an index, but does not change this."""

    entries: frozenset[tuple[bytes, bytes, bytes, bytes]] = frozenset()
    """Path, object id, mode and flags. A sparse directory has a path that ends with a slash."""
    shared: str = ""
    """For a split index: the file beside it that has the other entries."""

    def staged_since(self, older: Index) -> dict[bytes, bytes]:
        """Return the path and the hexadecimal id of each file that has new contents."""
        return {
            path: name.hex().encode()
            for path, name, mode, flags in sorted(self.entries - older.entries)
            if path[-1:] not in b"/" and mode != _SUBMODULE and flags[2:] != _INTENDED
        }


def parse_index(data: bytes, id_bytes: int) -> Index:
    """Return the contents of an index; `id_bytes` is 20, or 32 for SHA-256. Raises ValueError."""
    if not data:
        return Index()
    entries, at = [], 12
    for path, start, name, at in entry_offsets(data, id_bytes):  # noqa: B007 - the last one counts
        flags, mode = start + 40 + id_bytes, data[start + 24 : start + 28]
        entries.append((path, data[start + 40 : flags], mode, data[flags:name]))
    while at < len(data) - id_bytes and data[at : at + 4] != b"link":
        at += 8 + int.from_bytes(data[at + 4 : at + 8])
    shared = data[at + 8 : at + 8 + id_bytes] if at < len(data) - id_bytes else b""
    return Index(frozenset(entries), f"sharedindex.{shared.hex()}" if any(shared) else "")


def entry_offsets(data: bytes, id_bytes: int) -> Iterator[tuple[bytes, int, int, int]]:
    """Yield each entry's path, and the offsets of its start, name and end. Raises ValueError."""
    version, count = int.from_bytes(data[4:8]), int.from_bytes(data[8:12])
    if data[:4] != b"DIRC" or version not in (2, 3, _PREFIXED_VERSION):
        raise ValueError("the index has an unknown format")
    at, path, room = 12, b"", INDEX_BYTES_MAX
    try:
        for _ in range(count):
            flags = at + 40 + id_bytes
            name = flags + (4 if data[flags] & _EXTENDED else 2)
            if version == _PREFIXED_VERSION:
                path, after = _prefixed_path(data, name, path)
                if (room := room - len(path)) < 0:
                    raise ValueError("the paths of the index are too long")
            else:
                end = data.index(0, name)
                path, after = data[name:end], at + ((end - at + 8) & ~7)
            yield path, at, name, after
            at = after
    except IndexError:
        raise ValueError("the index is truncated") from None


def _prefixed_path(data: bytes, at: int, previous: bytes) -> tuple[bytes, int]:
    """Return a path that begins like the previous one, and the offset after it."""
    dropped = data[at] & 0x7F
    while data[at] & 0x80 and dropped <= len(previous):
        at += 1
        dropped = (dropped + 1) << 7 | data[at] & 0x7F
    end = data.index(0, at + 1)
    return previous[: max(0, len(previous) - dropped)] + data[at + 1 : end], end + 1
