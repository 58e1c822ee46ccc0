"""Recognise the missing names that would damage newer work if they returned.

Git and databases remove files on purpose, and trust whatever they find. An old ref sets a branch
back, and an old journal overwrites newer rows.
"""

from __future__ import annotations

import stat
from contextlib import suppress
from typing import Final

from nokv.client.entries import file_type
from nokv.client.paths import basename
from nokv.client.reads import ReadHandle
from nokv.client.trees.walk import look_up
from nokv.errors import NameTooLong
from nokv.types.values import Attr

JOURNALS: Final = "-wal", "-wal2", "-shm", "-journal", ".wal", ".journal"
"""What SQLite, DuckDB and others append to the name of a database."""

REPOSITORY_NAMES: Final = frozenset({"HEAD", "objects", "refs"})
"""By these, git recognises a repository that is bare, or that a `.git` file names."""


def has_changed(was: Attr | None, now: Attr) -> bool:
    """Return whether a name has other contents than it had. A restored copy has the same."""
    if was is None or file_type(was) != file_type(now) or was.size != now.size:
        return True
    if was.inode == now.inode:
        return was.generation != now.generation
    return was.mtime_ns != now.mtime_ns


def is_repository(path: str, names: set[str]) -> bool:
    """Return whether a directory is one of git. `names`: those of REPOSITORY_NAMES that it has."""
    return basename(path) == ".git" or names == REPOSITORY_NAMES


def is_lock(path: str) -> bool:
    """Return whether a name in a repository is a lock, which would block git for ever."""
    return path.endswith(".lock")


async def with_journals(past: ReadHandle, path: str) -> list[str]:
    """Return a file, and the journals that it had. They may hold a database's newest rows."""
    found = [path]
    for suffix in JOURNALS:
        with suppress(NameTooLong, PermissionError):
            if await look_up(past, path + suffix, follow=False):
                found.append(path + suffix)
    return found


async def is_stale_journal(past: ReadHandle, source: str, live: ReadHandle, target: str) -> bool:
    """Return whether a name is the journal of a database that has changed since.

    The database's other journals count as a part of it.
    """
    suffix = next((one for one in JOURNALS if target.endswith(one)), None)
    if suffix is None:
        return False
    source, target = source.removesuffix(suffix), target.removesuffix(suffix)
    for part in ("", *JOURNALS):
        now = await look_up(live, target + part, follow=False)
        if now is None or stat.S_ISDIR(now.mode):
            continue
        if has_changed(await look_up(past, source + part, follow=False), now):
            return True
    return False
