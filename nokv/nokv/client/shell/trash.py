"""Find entries of the trash by their ids or original paths."""

from __future__ import annotations

import posixpath
import re
import time
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Final

from nokv.client.entries import is_same
from nokv.client.fs import AsyncClient
from nokv.client.paths import child
from nokv.client.reserved import ABOVE
from nokv.client.shell.globs import matching
from nokv.client.trash import deletable
from nokv.errors import IsADirectory, NokvError, NotFound, quoted
from nokv.types.trash import Replaced, TrashRow
from nokv.types.values import FileType

UNDO_RECORDS: Final = re.compile(
    rb"%b/undo-|\(shard \d+\)(/token-\w+)?/undo-\d+/[0-9a-f]{16}$" % ABOVE.encode()
)
"""Where `nokv.agent.undo_records` puts what agents need to undo a change."""


def is_id(name: str) -> bool:
    """Return whether a name is an id, and not a path."""
    return bool(re.fullmatch(r"\d{1,19}-\d{1,19}", name))


def id_text(row: TrashRow | Replaced) -> str:
    """Return the id of an entry as text."""
    return f"{row.view}-{row.trash}"


async def listed(fs: AsyncClient, pattern: str | None) -> list[TrashRow]:
    """Return the entries that were at or below a path or its matches, without those of agents."""
    rows = await fs.trash.list()
    inside: tuple[str, ...] = ("",)
    if pattern:
        originals = [PurePosixPath(row.path_text) for row in rows]
        paths = {str(one) for path in originals for one in (path, *path.parents)}
        inside = tuple(child(path, "") for path in await matching(fs, paths, pattern))
    found = (row for row in rows if f"{row.path_text}/".startswith(inside))
    return [row for row in found if not UNDO_RECORDS.match(row.path)]


def holding(rows: Sequence[TrashRow], path: str) -> list[str]:
    """Return the original paths of the entries that may contain a path, outermost first."""
    return sorted(row.path_text for row in rows if path.startswith(f"{row.path_text}/"))


async def find(fs: AsyncClient, rows: Sequence[TrashRow], name: str) -> TrashRow:
    """Return the entry with this id, or the newest one of this path. May raise NotFound."""
    if is_id(name):
        found = [row for row in rows if id_text(row) == name]
    else:
        path = name.rstrip("/")
        found = [row for row in rows if row.path_text == path] or [
            row for row in rows if await _is_same_name(fs, row.path_text, path)
        ]
    if found:
        return max(found, key=lambda row: row.trash)
    if above := holding(rows, name):
        hint = f"the directory {above[-1]} has one, which may contain it"
        raise NotFound(f"{name} has no entry of its own in the trash", hint=hint)
    hint = "give an id or a whole path; list the entries: nokv trash list"
    raise NotFound(f"{name} is not in the trash", hint=hint)


async def _is_same_name(fs: AsyncClient, one: str, other: str) -> bool:
    """Return whether two paths lead to one name in one directory, as through a symbolic link."""
    if posixpath.basename(one) != posixpath.basename(other):
        return False
    try:
        return is_same(*[await fs.stat(posixpath.dirname(path)) for path in (one, other)])
    except NokvError:
        return False


async def restore(
    fs: AsyncClient, row: TrashRow, to: str | None, *, exchange: bool
) -> Replaced | None:
    """Restore an entry, and return what it replaced. A file never replaces the directory `to`."""
    is_file = row.file_type != FileType.DIRECTORY
    if to and is_file and await fs.is_dir(to) and not await fs.is_symlink(to):
        inside = child(to, posixpath.basename(row.path_text))
        hint = f"give the whole path of the file: --to {quoted(inside)}"
        raise IsADirectory("{} is a directory", to, hint=hint)
    if exchange:
        return await fs.trash.exchange(row, to)
    await fs.trash.restore(row, to)
    return None


async def empty(
    fs: AsyncClient, names: list[str], older_than_ns: int
) -> tuple[int, list[TrashRow]]:
    """Delete the named entries, or all. With an age, a path means all its entries, not the newest.

    Return how many were deleted, and the entries of the named paths that were not chosen.
    """
    rows = before = await fs.trash.list()
    if names:
        found = {name: await find(fs, rows, name) for name in names}
        whole = {row.path for name, row in found.items() if older_than_ns and not is_id(name)}
        rows = tuple(row for row in rows if row in found.values() or row.path in whole)
    else:
        rows = deletable(fs.core.caller, rows)
    last_ns = time.time_ns() - older_than_ns
    removed = await fs.trash.empty(row for row in rows if row.trashed_wall_ns <= last_ns)
    paths = {name.rstrip("/") for name in names}
    return removed, [row for row in before if row.path_text in paths and row not in rows]
