"""Keep a token from removing or reverting a tree with other users' files that it may not change.

For other callers it is enough to own the top directory (docs/reference/rules.md: Tokens).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from nokv.errors import NotPermitted, ResultTooLarge
from nokv.state.context import Context, enter, is_directory, load_inode, need_inode, view_of
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource, Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode, Snapshot, body_of, decode_dentry
from nokv.state.tree.inodes import xattrs_of
from nokv.state.tree.permissions import STICKY, W, X, as_owner, may, need_owner
from nokv.state.tree.token_cover import Place
from nokv.state.views.changed_inodes import Span, changed_inodes
from nokv.state.views.lifecycle import nested_below
from nokv.state.views.merge_bases import load_cloned
from nokv.state.views.touched import is_inside
from nokv.types.limits import FOREIGN_SEARCH_MAX
from nokv.types.values import FileType

Search = Iterator[None]
"""Raises NotPermitted, and yields once for each name or inode that it has looked at."""


def need_removable(ctx: Context, top: Place, inode: Inode) -> None:
    """Raise NotPermitted unless the caller may remove a directory with everything below it.

    `inode` is its record. Raises ResultTooLarge if a token's search exceeds its limit.
    """
    if ctx.caller.grant is None:
        need_owner(inode, ctx.caller)
        return
    cloned = load_cloned(ctx.txn, top[0]) if top[1] == view_of(ctx.txn, top[0]).root else None
    if cloned is None or cloned.token != ctx.caller.token:
        _finish(ctx, top, _removal(ctx, top))


def need_revertible(ctx: Context, top: Place, snapshot: Snapshot) -> None:
    """Raise NotPermitted if a token would undo changes of other users' files with a snapshot.

    Raises ResultTooLarge if the search exceeds its limit.
    """
    if ctx.caller.grant is not None:
        _finish(ctx, top, _replacement(ctx, top, snapshot))


def _finish(ctx: Context, top: Place, search: Search) -> None:
    if any(True for _ in islice(search, FOREIGN_SEARCH_MAX, None)):
        message = "{} has over {} entries or changes, too many to check for a token"
        hint = "take its subdirectories one by one, or ask an operator"
        raise ResultTooLarge(
            message, printable(path_of(ctx.txn, *top)), FOREIGN_SEARCH_MAX, hint=hint
        )


def _refusal(ctx: Context, top: Place, inode: Inode) -> NotPermitted:
    message = "{} has files of uid {} that this token may not remove or change"
    return NotPermitted(
        message, printable(path_of(ctx.txn, *top)), inode.uid, hint="ask an operator"
    )


def _is_guarded(ctx: Context, directory: Inode) -> bool:
    """Whether the caller may remove only its own entries of a directory."""
    return bool(directory.mode & STICKY) and directory.uid != ctx.caller.uid


def _removal(ctx: Context, top: Place) -> Search:
    """Check each directory of a tree. One without subdirectories is rarely read."""
    txn, caller, waiting = ctx.txn, as_owner(ctx.caller), [top]
    while waiting:
        view, ino = waiting.pop()
        directory = need_inode(txn, view, ino)
        if directory.children and not may(directory, caller, W | X):
            raise _refusal(ctx, top, directory)
        is_guarded = _is_guarded(ctx, directory)
        if directory.nlink <= 2 and not is_guarded:
            continue
        prefix = keys.inode(view, ino)
        for _, value in txn.scan(Family.DENTRY, prefix, keys.after_prefix(prefix)):
            dentry = decode_dentry(body_of(value))
            if is_guarded and (entry := need_inode(txn, *enter(view, dentry))).uid != caller.uid:
                raise _refusal(ctx, top, entry)
            if dentry.file_type == FileType.DIRECTORY:
                waiting.append(enter(view, dentry))
            yield


def _replacement(ctx: Context, top: Place, snapshot: Snapshot) -> Search:
    """Check each view of a tree against the one that takes its place, or else its removal."""
    txn = ctx.txn
    entries = {(one.in_view, one.directory, one.name): one.view for one in snapshot.nested}
    successors = {top[0]: snapshot.view} if top[1] == snapshot.inode else {}
    yield from _changes(ctx, top, snapshot.view, snapshot) if successors else _removal(ctx, top)
    for one in nested_below(ctx, *top):
        if one.in_view not in successors:
            continue
        place = one.view, view_of(txn, one.view).root
        other = entries.get((successors[one.in_view], one.directory, one.name))
        if other is None or view_of(txn, other).root != place[1]:
            yield from _removal(ctx, place)
        else:
            successors[one.view] = other
            yield from _changes(ctx, place, other, snapshot)


def _changes(ctx: Context, top: Place, other: int, snapshot: Snapshot) -> Search:
    """Check the inodes of other users that differ in a view of the snapshot."""
    txn, view, uid = ctx.txn, top[0], ctx.caller.uid
    then, below = PinnedSource(txn, snapshot.version), {0: False, top[1]: True}
    record, since = view_of(txn, other), (other, snapshot.version)
    if other != view and record.origin is not None and load_cloned(txn, other) is not None:
        since = record.origin, record.origin_version  # the changes in a clone were checked there
    for ino, may_differ in changed_inodes(txn, Span(txn, (view, PRESENT), since), 0):
        now = load_inode(txn, view, ino) if may_differ else None
        old = None if now is None else load_inode(then, other, ino)
        if now is not None and (now.uid != uid or (old is not None and old.uid != uid)):
            is_open = _may_become(ctx, (view, ino), now, old, (then, other))
            if not is_open and is_inside(txn, view, ino, below):
                raise _refusal(ctx, top, old if old is not None and now.uid == uid else now)
        yield


def _may_become(
    ctx: Context, place: Place, now: Inode, old: Inode | None, then: tuple[Source, int]
) -> bool:
    """Whether the caller could give another user's inode its old state, or remove it if it is new.

    Its directory decides about its name.
    """
    parent = load_inode(ctx.txn, place[0], now.parent)
    is_named_anew = old is None or (now.parent, now.name) != (old.parent, old.name)
    if is_named_anew and parent is not None and _is_guarded(ctx, parent):
        return False
    is_writable = may(now, ctx.caller, W | X if is_directory(now) else W)
    if old is None:
        return is_writable or not now.children
    if (now.mode, now.uid, now.gid, now.acls) != (old.mode, old.uid, old.gid, old.acls):
        return False
    same = (now.generation, now.mtime_ns, now.children) == (
        old.generation,
        old.mtime_ns,
        old.children,
    )
    return is_writable or (same and xattrs_of(ctx.txn, *place) == xattrs_of(*then, place[1]))
