"""Check that the parts of a target which a merge depends on are as its client has seen them."""

from __future__ import annotations

from collections.abc import Iterable

from nokv.errors import NokvError, PredicateFailed
from nokv.state.context import Context, enter, load_dentry, root_of
from nokv.state.ops.delegations.write_back import is_reachable
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode, Snapshot, body_of, born_of, decode_dentry
from nokv.state.tree.inodes import xattrs_of
from nokv.state.tree.resolve import resolve
from nokv.state.views.lifecycle import nested_below
from nokv.state.views.touched import need_same_trees
from nokv.types.limits import MERGE_WALK_MAX
from nokv.types.merges import Aspect, Check
from nokv.types.values import At, Caller, FileType

_ROOT = Caller()


def need_as_seen(ctx: Context, seen: Snapshot, checks: Iterable[Check]) -> None:
    """Raise PredicateFailed unless each part is the same now as in the snapshot."""
    now, then = ctx.txn, PinnedSource(ctx.txn, seen.version)
    views = {seen.view, *(one.view for one in seen.nested)}
    inodes: dict[tuple[int, int], tuple[Inode, Inode]] = {}
    trees: dict[tuple[int, int], None] = {}
    for check in checks:
        place = check.view, check.inode
        if place not in inodes:
            if check.view not in views or not is_reachable(now, check.view):
                raise _changed(seen)
            try:
                inodes[place] = _load(then, *place), _load(now, *place)
            except NokvError:
                raise _changed(seen) from None
        if _parts(then, check, inodes[place][0]) != _parts(now, check, inodes[place][1]):
            raise _changed(seen)
        if check.aspects & Aspect.TREE:
            trees[place] = None
    if sum(ctx.usage(*place).entries for place in trees) > MERGE_WALK_MAX:
        need_same_trees(ctx, seen.version, _with_nested(ctx, trees))
    elif any(_is_written(now, place, seen.version) for place in trees):
        raise _changed(seen)


def _changed(seen: Snapshot) -> PredicateFailed:
    return PredicateFailed("{} has changed where the merge depends on it", printable(seen.path))


def _load(source: Source, view: int, ino: int) -> Inode:
    return resolve(source, _ROOT, 0, At(view, ino)).inode


def _parts(source: Source, check: Check, inode: Inode) -> list[object]:
    """Return what a check compares."""
    parts: list[object] = []
    if check.name:
        parts.append(load_dentry(source, check.view, check.inode, check.name))
    if check.aspects & Aspect.DATA:
        parts.append(inode.generation)
    if check.aspects & Aspect.ATTRIBUTES:
        parts += inode.mode, inode.uid, inode.gid, inode.flags, inode.acls
        parts.append(inode.xattr_bytes and xattrs_of(source, check.view, check.inode))
    return parts


def _is_written(source: Source, top: tuple[int, int], version: int) -> bool:
    """Whether an inode, or one below it, was written after a version."""
    waiting = [(top, True)]
    while waiting:
        place, may_have_entries = waiting.pop()
        key = keys.inode(*place)
        value = source.get(Family.INODE, key)
        assert value is not None, f"inode {place} is named and does not exist"
        if born_of(value) > version:
            return True
        if may_have_entries:
            for _, row in source.scan(Family.DENTRY, key, keys.after_prefix(key)):
                dentry = decode_dentry(body_of(row))
                waiting.append((enter(place[0], dentry), dentry.file_type == FileType.DIRECTORY))
    return False


def _with_nested(ctx: Context, trees: Iterable[tuple[int, int]]) -> dict[int, list[int]]:
    """Return directories by their view, and the roots of the views below them."""
    tops: dict[int, list[int]] = {}
    for view, ino in trees:
        tops.setdefault(view, []).append(ino)
        for one in nested_below(ctx, view, ino):
            tops[one.view] = [root_of(ctx.txn, one.view)]
    return tops
