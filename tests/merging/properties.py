"""What holds for every merge, also where the oracle predicts nothing. These look at paths only."""

from __future__ import annotations

import stat
from collections import Counter
from typing import NamedTuple

from tests.merging.edits import Edit
from tests.merging.trees import Ignored, Tree, is_within, shown, views, without

from nokv import MergeResult


class Sides(NamedTuple):
    base: Tree
    source: Tree
    target: Tree
    ignored: Ignored


def is_same(one: Tree, other: Tree) -> bool:
    """Return whether two trees have the same inodes under the same names, apart from times."""

    def plain(tree: Tree) -> dict[str, tuple]:
        return {path: thing[1:5] for path, thing in tree.items() if path}

    return plain(one) == plain(other) and _xattrs(one) == _xattrs(other)


def look_alike(one: Tree, other: Tree, ignored: Ignored) -> bool:
    """Return whether two trees differ only in inode numbers, times and ignored names."""
    left, right = ({**shown(without(tree, ignored)), "": _xattrs(tree)} for tree in (one, other))
    parts = 3 if views(one) != views(other) else 4  # hard links cannot cross a border
    return {path: thing[:parts] for path, thing in left.items()} == {
        path: thing[:parts] for path, thing in right.items()
    }


def touched(base: Tree, source: Tree, target: Tree) -> Tree:
    """Return the top of the target, and the part of it that the source has changed."""
    return {
        path: thing
        for path, thing in target.items()
        if not path or base.get(path, ())[1:] != source.get(path, ())[1:]
    }


def untouched(base: Tree, source: Tree, target: Tree, edit: Edit) -> str:
    """Return a file that all sides have unchanged under its only name, or else a free name."""
    sides = [shown(tree) for tree in (base, source, target)]
    paths = [
        path
        for path, thing in base.items()
        if thing.kind == stat.S_IFREG
        and all(side.get(path) == (*thing[2:5], (path,)) for side in sides)
        and source[path].mtime_ns == thing.mtime_ns
        and all(
            tree[above].inode == base[above].inode
            for tree in (source, target)
            for above in base
            if is_within(path, above)
        )
    ]
    paths.append(next(name for n in range(99) if (name := f"z{n}") not in base | source | target))
    return paths[edit.thing % len(paths)]


def check(sides: Sides, after: Tree, result: MergeResult) -> None:
    base, source, target, ignored = sides
    check_nothing_is_lost(sides, after, result, ours=True)
    check_nothing_is_lost(sides, after, result, ours=False)
    assert _contents(after).keys() <= {*_contents(source), *_contents(target)}
    if not result.resolved and not ignored and not any(map(views, sides[:3])):
        _check_old_contents(sides, after)
    if is_same(base, target) and not ignored:
        assert look_alike(after, source, ignored)
    if is_same(base, source):
        assert shown(after) == shown(target)
    assert result.changes or shown(after) == shown(target)
    times = {(thing.data, thing.mtime_ns) for tree in (source, target) for thing in tree.values()}
    newest = max(mtime_ns for _, mtime_ns in times)
    for thing in after.values():
        is_kept = thing.kind != stat.S_IFREG or (thing.data, thing.mtime_ns) in times
        assert is_kept or thing.mtime_ns >= newest
    if not result.is_replaced:
        assert after[""][:2] == target[""][:2]


def check_nothing_is_lost(sides: Sides, after: Tree, result: MergeResult, *, ours: bool) -> None:
    """Contents that a side has written remain, unless it lost a conflict over them."""
    side = sides.target if ours else without(sides.source, sides.ignored)
    lost = [
        path
        for conflict in result.resolved
        if conflict.resolution == ("theirs" if ours else "ours")
        for path in (conflict.path, conflict.their_path)
        if path is not None
    ]
    for data in _contents(side).keys() - _contents(sides.base) - _contents(after).keys():
        paths = [path for path, thing in side.items() if thing.data == data]
        assert any(is_within(path, top) for path in paths for top in lost), f"{paths} lost"


def _check_old_contents(sides: Sides, after: Tree) -> None:
    """Contents with one name remain if both sides have kept them, and only then."""
    base, source, target, result = map(_contents, (*sides[:3], after))
    for data, count in base.items():
        if count == 1 and source[data] <= 1 and target[data] <= 1:
            inodes = {
                thing.inode for tree in sides[:3] for thing in tree.values() if thing.data == data
            }
            if len(inodes) == 1:
                assert bool(result[data]) == bool(source[data] and target[data]), data


def _contents(tree: Tree) -> Counter[bytes]:
    return Counter(thing.data for thing in tree.values() if thing.data)


def _xattrs(tree: Tree) -> list[tuple[str, object]]:
    return [pair for pair in tree[""].attributes if pair[0].startswith("user.")]
