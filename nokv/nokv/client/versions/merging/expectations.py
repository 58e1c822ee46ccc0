"""The value `expect`: a digest of the source's changes, then one of their effect on the target.

A merge compares both and then applies the pinned source. A discard compares only the first.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

import msgspec
from msgspec.structs import replace

from nokv.client.versions.diff import Difference
from nokv.client.versions.merging.results import MergeResult
from nokv.client.versions.merging.states import Item, Key, States
from nokv.client.versions.merging.view_matching import BASE, SOURCE
from nokv.errors import InvalidArgument, PermissionDenied, ResultTooLarge

DIGITS: Final = 32
"""Of each digest. An agent can choose what is hashed, so collisions must be out of its reach."""

NEW_VIEW_ENTRIES_MAX: Final = 100_000
"""Entries of a new workspace in the source that are read. The merge itself reads none."""


class Unexpected(Exception):
    """A digest differs. Unlike after PredicateFailed, another attempt would not help."""


def check(expect: str) -> None:
    """Raise InvalidArgument unless a dry run may have returned this value."""
    if not re.fullmatch(rf"([0-9a-f]{{{DIGITS}}}){{1,2}}", expect):
        message = f"expect must be the value from a dry run, got {expect!r}"
        raise InvalidArgument(message, hint="get one: nokv merge --dry-run --json")


def digest(value: object) -> str:
    """Return the digest of plain data."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:DIGITS]


def of_result(result: MergeResult, *, git: str, chown: bool) -> str:
    """Return the digest of what a merge does to its target.

    With a mode for `git`, the reports count instead of the files in `.git`, which `git status` and
    the merge itself change.
    """
    changes = result.changes
    if git:
        changes = tuple(_without_sums(row) for row in changes if "/.git/" not in f"/{row.path}")
    rows = [(*row[:3], msgspec.msgpack.encode(row[3:])) for row in changes]
    effect = rows, [tuple(one) for one in result.resolved], result.texts, *["chown"] * chown
    if result.rebuilt:
        effect += (result.rebuilt,)
    return digest((*effect, git, result.repositories) if git else effect)


def _without_sums(row: Difference) -> Difference:
    """Return a row without the size of a directory that remains, which may contain `.git`."""
    if not (row.before and row.after and row.before.entries):
        return row
    before, after = (replace(one, size=0, entries=0) for one in (row.before, row.after))
    return row._replace(before=before, after=after)


async def of_source(states: States, view: int) -> str:
    """Return the digest of the source's changes; empty if a new workspace is closed or huge."""
    rows: set[bytes] = set()
    whole = states.without_patterns()  # a new workspace arrives with its ignored files
    waiting = [(states, key) for key in await states.changed()]

    def note(found: tuple[States, Key]) -> None:
        among, key = found
        base, source = among.item(BASE, key), among.item(SOURCE, key)
        if source and source.is_directory and not (base and base.node.inode == source.node.inode):
            if source.is_view and source.node.entries > NEW_VIEW_ENTRIES_MAX:
                raise ResultTooLarge("a new workspace has too many entries")
            among = whole if source.is_view else among
            waiting.extend((among, one) for one in among.listing(SOURCE, source))
        if _plain(base) != _plain(source):
            rows.add(msgspec.msgpack.encode((_plain(base), _plain(source))))

    seen: set[tuple[States, Key]] = set()
    try:
        while level := set(waiting) - seen:
            seen |= level
            waiting.clear()
            await states.loader.each(level, note)
    except PermissionDenied, ResultTooLarge:
        return ""
    return digest((view, sorted(rows)))


def _plain(item: Item | None) -> object:
    """Return an inode and its names, without the sums of what lies below it."""
    if item is None:
        return None
    node = replace(item.node, size=0, entries=0, grafts=0) if item.is_directory else item.node
    return node, [(directory, name) for (_, directory), name in item.names]
