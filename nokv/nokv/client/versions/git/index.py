"""Parse git's index (gitformat-index(5)).

A merge reads up to three of them. Unlike dulwich, this parser skips the times of each entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

INDEX_BYTES_MAX: Final = 256 * 1024 * 1024

HEADER_BYTES: Final = 12

_EXTENDED: Final = 0x40
_LENGTH_MAX: Final = 0xFFF
_PREFIXED_VERSION: Final = 4
_SUBMODULE: Final = (0o160000).to_bytes(4)
_INTENDED: Final = b"\x20\x00"
"""Ends the flags of a file after `git add --intent-to-add`."""


Entry = tuple[bytes, bytes, bytes, bytes]
"""Path, object id, mode and flags. A sparse directory has a path that ends with a slash."""


class Index(NamedTuple):
    """The staged files. `git status` rewrites an index, but does not change this."""

    entries: frozenset[Entry] = frozenset()

    def staged_since(self, older: Index) -> dict[bytes, bytes]:
        """Return the path and the hexadecimal id of each file that has new contents."""
        return {
            path: name.hex().encode()
            for path, name, mode, flags in sorted(self.entries - older.entries)
            if path[-1:] not in b"/" and mode != _SUBMODULE and flags[2:] != _INTENDED
        }


def parse_index(data: bytes, id_bytes: int, shared: bytes = b"") -> Index:
    """Return the contents of an index. Raises ValueError.

    `id_bytes` is 20, or 32 for SHA-256. `shared` has the contents of the file `shared_name`.
    """
    entries = _entries(data, id_bytes)
    if not shared:
        return Index(frozenset(entries))
    older, link = _entries(shared, id_bytes), _link(data, id_bytes)
    deleted, after = _bitmap(link, id_bytes, len(older))
    replaced, _ = _bitmap(link, after, len(older))
    for position, (_, name, mode, flags) in zip(replaced, entries, strict=False):
        path = older[position][0]  # a replacement has no path, so its flags lack the length
        whole = int.from_bytes(flags[:2]) | min(len(path), _LENGTH_MAX)
        older[position] = path, name, mode, whole.to_bytes(2) + flags[2:]
    remaining = set(older) - {older[position] for position in deleted}
    return Index(frozenset(remaining.union(entries[len(replaced) :])))


def shared_name(data: bytes, id_bytes: int) -> str:
    """Return the file beside a split index that has its other entries; empty for a whole index."""
    if b"link" not in data:  # saves a pass over the entries
        return ""
    name = _link(data, id_bytes)[:id_bytes]
    return f"sharedindex.{name.hex()}" if any(name) else ""


def _entries(data: bytes, id_bytes: int) -> list[Entry]:
    entries = []
    for path, start, name, _ in entry_offsets(data, id_bytes) if data else ():
        flags, mode = start + 40 + id_bytes, data[start + 24 : start + 28]
        entries.append((path, data[start + 40 : flags], mode, data[flags:name]))
    return entries


def _link(data: bytes, id_bytes: int) -> bytes:
    at = max((end for *_, end in entry_offsets(data, id_bytes)), default=HEADER_BYTES)
    found = (one[8:] for one in extensions(data, at, id_bytes) if one.startswith(b"link"))
    return next(found, b"")


def extensions(data: bytes, at: int, id_bytes: int) -> Iterator[bytes]:
    """Yield the extensions after the last entry, each with its signature and its size."""
    while at < len(data) - id_bytes:
        end = at + 8 + int.from_bytes(data[at + 4 : at + 8])
        yield data[at:end]
        at = end


def _bitmap(data: bytes, at: int, count: int) -> tuple[list[int], int]:
    """Return the set bits of an EWAH bitmap for `count` entries, and the offset after it."""
    end = at + 8 + 8 * int.from_bytes(data[at + 4 : at + 8])
    bits: list[int] = []
    position = literals = 0
    for start in range(at + 8, min(end, len(data)), 8):
        word = int.from_bytes(data[start : start + 8])
        if literals:
            bits += [position + bit for bit in range(word.bit_length()) if word >> bit & 1]
            position += 64
            literals -= 1
        else:
            run, literals = 64 * (word >> 1 & 0xFFFFFFFF), word >> 33
            if word & 1:
                bits += range(position, position + min(run, count + 1))
            position += run
        if bits and bits[-1] >= count:
            raise ValueError("the split index is damaged")
    return bits, end + 4


def entry_offsets(data: bytes, id_bytes: int) -> Iterator[tuple[bytes, int, int, int]]:
    """Yield each entry's path, and the offsets of its start, name and end. Raises ValueError."""
    version, count = int.from_bytes(data[4:8]), int.from_bytes(data[8:12])
    if data[:4] != b"DIRC" or version not in (2, 3, _PREFIXED_VERSION):
        raise ValueError("the index has an unknown format")
    at, path, room = HEADER_BYTES, b"", INDEX_BYTES_MAX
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
