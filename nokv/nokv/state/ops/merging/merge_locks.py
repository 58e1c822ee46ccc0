"""Keep a merge away from the files that programs have locked (docs/reference/rules.md: Merges)."""

from __future__ import annotations

from functools import cache, partial
from itertools import islice
from typing import NamedTuple

from nokv.errors import LockHeld, ResultTooLarge
from nokv.state.context import (
    Context,
    enter,
    is_alive,
    is_directory,
    load_dentry,
    load_inode,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Snapshot
from nokv.state.tree.inode_names import names_by_inode, names_of
from nokv.state.tree.lock_tables import load_table, need_returned
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.token_cover import Place
from nokv.types.formats import SAFE_MERGE_FORMAT
from nokv.types.limits import MERGE_LOCKS_MAX
from nokv.types.locks import LockKind
from nokv.types.merges import JOURNAL_SUFFIXES

NAMED_MAX = 16
"""Locked files that the error names."""

_SUFFIXES = (b"", b"-shm", *JOURNAL_SUFFIXES)


class Locked(NamedTuple):
    """A name of a locked inode, as it was before the merge."""

    directory: Place
    name: bytes
    path: bytes
    """Of the directory."""
    files: list[object]
    shown: bytes
    """The path below the target; empty if the caller may not see it."""
    cached: list[tuple[int, int, int]]
    """View, inode and session of its locks if all are cached, else empty."""


def locked_below(ctx: Context, seen: Snapshot) -> list[Locked]:
    """Return the names of locked inodes below the target. Raises ResultTooLarge."""
    txn, found = ctx.txn, list[Locked]()
    if not ctx.counters.locks or ctx.counters.format < SAFE_MERGE_FORMAT:
        return found
    path_to = cache(partial(path_of, txn))
    top = path_to(seen.view, seen.inode).rstrip(b"/") + b"/"
    names_in = cache(partial(names_by_inode, txn))
    for view, ino in _locked(txn, seen):
        for directory, known in names_of(txn, view, ino):
            path = path_to(*directory)
            if not (path + b"/").startswith(top):
                continue
            is_open = may_reach(txn, ctx.caller, *directory)
            for name in [known] if known else names_in(directory).get(ino, ()):
                shown = (path.rstrip(b"/") + b"/" + name)[len(top) :] if is_open else b""
                files, cached = _files(txn, directory, name), _only_cached(txn, view, ino)
                found.append(Locked(directory, name, path, files, shown, cached))
    return found


def need_unchanged_locked(ctx: Context, locked: list[Locked]) -> None:
    """Raise LockHeld if the merge has changed, moved or removed one of these, or its journal.

    If they have only cached locks, the merge waits for those instead.
    """
    txn, path_to = ctx.txn, cache(partial(path_of, ctx.txn))
    changed = [
        one
        for one in locked
        if not is_alive(txn, one.directory[0])
        or path_to(*one.directory) != one.path
        or _files(txn, one.directory, one.name) != one.files
    ]
    if held := {one.shown for one in changed if not one.cached}:
        paths = [f"./{printable(path)}" for path in sorted(held)[:NAMED_MAX]]
        message = "the merge would change what a program has locked: " + ", ".join(
            ["{}"] * len(paths)
        )
        raise LockHeld(message, *paths, hint="stop that program, or ignore its files")
    need_returned([lock for one in changed for lock in one.cached])


def _only_cached(source: Source, view: int, ino: int) -> list[tuple[int, int, int]]:
    holds = [one for kind in LockKind for one in load_table(source, view, ino, kind).holds]
    is_held = any(not one.is_cached for one in holds)
    return [] if is_held else [(view, ino, one.session) for one in holds]


def _locked(source: Source, seen: Snapshot) -> list[Place]:
    """Return the locked inodes of the target's views. Raises ResultTooLarge."""
    views = (seen.view, *(one.view for one in seen.nested))
    rows = (
        keys.lock_parts(key)[:2]
        for view in views
        if is_alive(source, view)
        for key, _ in source.scan(Family.LOCK, keys.pack(view), keys.pack(view + 1))
    )
    found = list(islice(rows, MERGE_LOCKS_MAX + 1))
    if len(found) > MERGE_LOCKS_MAX:
        message = f"the target's view has over {MERGE_LOCKS_MAX} locked files"
        raise ResultTooLarge(message, hint="make the target a workspace: nokv workspace convert")
    return list(dict.fromkeys(found))


def _files(source: Source, directory: Place, name: bytes) -> list[object]:
    """Return what must not change: a file and its journals, or only the entry of a directory."""
    found: list[object] = []
    for suffix in _SUFFIXES:
        dentry = load_dentry(source, *directory, name + suffix)
        found.append(dentry)
        if dentry is not None:
            place = enter(directory[0], dentry)
            inode = load_inode(source, *place)
            if inode is not None and not is_directory(inode):
                found.append(source.get(Family.INODE, keys.inode(*place)))
            elif not suffix:
                break
    return found
