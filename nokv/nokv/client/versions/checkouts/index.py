"""Use the index of a checkout: to protect tracked files, and to keep git from reading them."""

from __future__ import annotations

import hashlib
import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from nokv.client.entries import st_ino
from nokv.client.versions.checkouts.scan import GIT, MTIME, Scanner
from nokv.client.versions.checkouts.update import Manifest
from nokv.client.versions.git.index import HEADER_BYTES, entry_offsets, extensions
from nokv.errors import InvalidArgument
from nokv.types.values import Caller

_STATUS: Final = struct.Struct(">10I")
"""Begins an entry: ctime and mtime in two parts each, device, inode, mode, uid, gid and size."""
_DROPPED: Final = (b"FSMN", b"EOIE")
"""The files that a monitor of the checkout takes for unchanged, and a hash of the extensions."""
_LOW: Final = 0xFFFFFFFF
_SECOND: Final = 10**9


def _hash_name(git: Path) -> str:
    """Return the hash function of a repository. The parser of dulwich would load too slowly."""
    config = (git / "config").read_bytes()
    return "sha256" if re.search(rb"(?im)^\s*objectformat\s*=\s*sha256", config) else "sha1"


def check_excluded(scanner: Scanner) -> None:
    """Refuse to leave out a tracked file, because `git commit -a` in the copy would delete it."""
    prefixes, tracked = tuple(one + b"/" for one in scanner.excluded), []
    git = scanner.top / ".git"
    for file in (git / "index", *git.glob("sharedindex.*")) if prefixes else ():
        with suppress(FileNotFoundError, ValueError):
            rows = entry_offsets(file.read_bytes(), hashlib.new(_hash_name(git)).digest_size)
            tracked += [path for path, *_ in rows if (path + b"/").startswith(prefixes)]
    if tracked:
        message = "cannot exclude {}: git tracks it, and would see it as deleted"
        hint = "exclude only the untracked paths beside it"
        raise InvalidArgument(message, os.fsdecode(tracked[0]), hint=hint)


class IndexFile(NamedTuple):
    """The index of the checkout, or of a submodule or other repository in it."""

    path: bytes
    prefix: bytes
    """Of the paths of its working files."""
    hash_name: str


def find_indexes(top: Path, stored: Manifest) -> Iterator[IndexFile]:
    """Yield the indexes among the stored files."""
    for path in [GIT, *(one for one in stored if one.endswith(b"/.git"))]:
        with suppress(OSError, ValueError):
            if (git := top / os.fsdecode(path)).is_file():
                git = (git.parent / git.read_text().removeprefix("gitdir: ").strip()).resolve()
            index = bytes(git.relative_to(top) / "index")
            if index in stored and stored[index].inode:
                yield IndexFile(index, path.removesuffix(GIT), _hash_name(git))


def index_for_copy(
    index: IndexFile, data: bytes, stored: Manifest, view: int, owner: Caller
) -> bytes:
    """Give each entry that is clean in the checkout the status that a mount shows in the copy.

    The others keep their local inode, so git compares their contents. Raises ValueError.
    """
    digest, written_ns = hashlib.new(index.hash_name), stored[index.path].stamp[MTIME]
    made, end = bytearray(data), HEADER_BYTES
    for path, at, _, end in entry_offsets(data, digest.digest_size):  # noqa: B007 - the last one counts
        if (one := stored.get(index.prefix + path)) is None or not one.inode:
            continue
        c_s, c_ns, m_s, m_ns, device, inode, mode, _, _, size = _STATUS.unpack_from(data, at)
        _, local_size, mtime_ns, ctime_ns, local_inode = one.stamp
        seen = c_s * _SECOND + c_ns, m_s * _SECOND + m_ns, inode, size
        is_racy = ctime_ns >= written_ns
        if seen == (ctime_ns, mtime_ns, local_inode & _LOW, local_size & _LOW) and not is_racy:
            (c_s, c_ns), inode = divmod(one.ctime_ns, _SECOND), st_ino(view, one.inode) & _LOW
            status = c_s, c_ns, m_s, m_ns, device, inode, mode, owner.uid, owner.gid, size
            _STATUS.pack_into(made, at, *status)
    rest = extensions(data, end, digest.digest_size)
    made[end:] = b"".join(one for one in rest if not one.startswith(_DROPPED))
    digest.update(made)
    return bytes(made) + digest.digest()
