"""The rules of docs/reference/merging.md a second time, on whole trees, without the planner."""

from __future__ import annotations

import stat
import zlib
from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import NamedTuple

from tests.merging.trees import Ignored, Shown, Tree, last, parent, views, without

Key = Hashable
Name = tuple[Key, str]
TOP: Key = "top"


@dataclass(frozen=True)
class Node:
    names: frozenset[Name]
    body: tuple[int, bytes]
    attributes: dict[str, object]
    is_view: bool = False

    @property
    def is_dir(self) -> bool:
        return self.body[0] == stat.S_IFDIR


Graph = dict[Key, Node]


class Verdict(NamedTuple):
    tree: Shown | None
    """None if there are conflicts."""
    conflicts: list[str]
    is_open: bool
    """The rules allow more than one outcome."""


def merge(base: Tree, source: Tree, target: Tree, ignored: Ignored = frozenset()) -> Verdict:
    """Return the outcome of a merge that leaves out the names `ignored`."""
    trees = _with_copies_apart([base, source, target])
    copies = [{one.inode for one in tree.values() if one.inode < 0} for tree in trees]
    visible = {one.inode for tree in trees for one in without(tree, ignored).values()}
    hidden = {tree[path].inode for tree in trees for path in tree.keys() - without(tree, ignored)}
    cloned = {
        old[path].inode
        for old, tree in zip((base, source, target), trees, strict=True)
        for path in tree
        if tree[path].inode < 0
    }
    originals = {frozenset(cloned & {one.inode for one in tree.values()}) for tree in trees}
    # A clone whose original is gone may count as that directory after a move.
    if copies[0] != copies[1] & copies[2] or len(originals) > 1 or visible & hidden:
        return Verdict(None, [], is_open=True)
    if views(source) - views(base) and source != without(source, ignored):
        return Verdict(None, [], is_open=True)  # a new view arrives with its ignored names
    base, source, target = trees
    borders = {tree[path].inode for tree in (base, source, target) for path in views(tree)}
    graphs = [
        _graph(without(base, ignored), borders),
        _graph(without(source, ignored), borders),
        _graph(target, borders),
    ]
    old, theirs, ours = graphs
    if old is None or theirs is None or ours is None:
        return Verdict(None, [], is_open=True)
    theirs, ours = _paired(old, theirs, "theirs"), _paired(old, ours, "ours")
    return _Merger(old, _with_shared_directories(old, theirs, ours), ours, ignored).verdict()


def _with_copies_apart(trees: list[Tree]) -> list[Tree]:
    """Number each clone of a directory of the same tree by its path, below zero."""
    copies = {
        (path, tree[path].inode)
        for tree in trees
        for path in views(tree)
        if sum(one.inode == tree[path].inode for one in tree.values()) > 1
    }
    return [
        tree
        | {
            path: thing._replace(inode=-zlib.crc32(path.encode()))
            for path, thing in tree.items()
            if (path, thing.inode) in copies
        }
        for tree in trees
    ]


def _graph(tree: Tree, borders: set[int]) -> Graph | None:
    """Return the inodes of a tree; None if they have no unique keys, as links across a border."""
    graph: Graph = {}
    keys: dict[str, Key] = {}
    regions: dict[str, tuple[int, ...]] = {}
    for path, thing in tree.items():
        region = regions[parent(path)] if path else ()
        key = keys[path] = (*region, thing.inode) if path else TOP
        regions[path] = (*region, thing.inode) if path and thing.inode in borders else region
        names = frozenset([(keys[parent(path)], last(path))] if path else [])
        is_view = thing.view != tree[parent(path)].view
        if key in graph:
            if thing.is_dir:
                return None
            names |= graph[key].names
        graph[key] = Node(names, (thing.kind, thing.data), dict(thing.attributes), is_view)
    return graph if len(graph) == len({thing[:2] for thing in tree.values()}) else None


def _renumbered(graph: Graph, keys: dict[Key, Key]) -> Graph:
    return {
        keys.get(key, key): replace(
            node, names=frozenset((keys.get(above, above), name) for above, name in node.names)
        )
        for key, node in graph.items()
    }


def _paired(base: Graph, side: Graph, label: str) -> Graph:
    """Give replacements the keys of what they replace, and other new inodes keys of their own."""
    side = _renumbered(side, {key: (label, key) for key in side if key not in base})
    while True:
        gone = {(one.names, one.is_dir): key for key, one in base.items() if key not in side}
        pairs = {
            key: gone[one.names, one.is_dir]
            for key, one in side.items()
            if key not in base and (one.names, one.is_dir) in gone
        }
        if not pairs:
            return side
        side = _renumbered(side, pairs)


def _with_shared_directories(base: Graph, theirs: Graph, ours: Graph) -> Graph:
    """Give a directory that both sides have made one key: moves into it are the same change."""
    made = {one.names: key for key, one in ours.items() if one.is_dir and key not in base}
    while pairs := {
        key: made[one.names]
        for key, one in theirs.items()
        if key not in base
        and key not in ours
        and not one.is_view
        and ours.get(made.get(one.names)) == one
    }:
        theirs = _renumbered(theirs, pairs)
    return theirs


class _Merger:
    def __init__(self, base: Graph, theirs: Graph, ours: Graph, ignored: Ignored) -> None:
        self.base, self.theirs, self.ours, self.ignored = base, theirs, ours, ignored
        self.result: Graph = {}
        self.conflicts: list[str] = []
        self.is_open = False

    def verdict(self) -> Verdict:
        for key in {**self.base, **self.theirs, **self.ours}:
            if node := self._merged(key):
                self.result[key] = node
        self._keep_directories()
        while self._join():
            pass
        if any(self._is_in_a_cycle(key) for key in self.result):
            self.conflicts.append("moved into each other")
        return Verdict(None if self.conflicts else self._shown(), self.conflicts, self.is_open)

    def _merged(self, key: Key) -> Node | None:
        old, theirs, ours = self.base.get(key), self.theirs.get(key), self.ours.get(key)
        if old is None:
            return theirs or ours
        if not old.is_dir:
            self._check_reused_names(old, key)
        if theirs is None or ours is None:
            left = theirs or ours
            if left and (_is_edited(old, left) or left.names - old.names):
                self.conflicts.append("removed and changed")
            return None
        names = (ours.names - (old.names - theirs.names)) | (theirs.names - old.names)
        added = theirs.names - old.names, ours.names - old.names
        is_nested = all(added) and (added[0] < added[1] or added[1] < added[0])
        if old.names - theirs.names - ours.names and added[0] != added[1] and not is_nested:
            self.conflicts.append("moved twice")
            names = ours.names
        if key != TOP and not names:
            if _is_edited(old, theirs) or _is_edited(old, ours):
                self.conflicts.append("removed and changed")
            return None
        if theirs.body[0] != ours.body[0] and _is_edited(old, theirs) and _is_edited(old, ours):
            self.conflicts.append("changed twice")
        if theirs.body == ours.body != old.body:
            self.is_open |= theirs.attributes["uid"] != ours.attributes["uid"]
        attributes = {
            name: ours.attributes[name]
            if key == TOP and name in ("mode", "uid")
            else self._pick(*(one.attributes.get(name) for one in (old, theirs, ours)))
            for name in {**old.attributes, **theirs.attributes, **ours.attributes}
        }
        attributes = {name: value for name, value in attributes.items() if value is not None}
        return Node(names, self._pick(old.body, theirs.body, ours.body), attributes, ours.is_view)

    def _pick(self, old, theirs, ours):
        if old != theirs != ours != old:
            self.conflicts.append("changed twice")
        return theirs if ours == old else ours

    def _check_reused_names(self, old: Node, key: Key) -> None:
        """Find names of a file that one side gave to another file."""
        for one, other in ((self.theirs, self.ours), (self.ours, self.theirs)):
            reused = {
                name: there
                for there, node in one.items()
                if there != key and not node.is_dir
                for name in node.names & old.names
            }
            kept = other[key].names if key in other else frozenset()
            taken = {name for node in other.values() for name in node.names}
            if reused.keys() - taken and not kept - old.names:
                self.conflicts.append("removed and changed")
            is_new = any(there not in self.base for name, there in reused.items() if name in kept)
            if is_new and key in one and other[key].body not in (old.body, one[key].body):
                self.conflicts.append("changed twice")

    def _keep_directories(self) -> None:
        """Bring back each removed directory that still has something in it."""
        names = [name for node in self.result.values() for name in node.names]
        names.sort(key=lambda name: name[1] not in self.ignored)
        kept: set[Key] = set()
        for first, name in names:
            above = first
            self.is_open |= above in kept and name not in self.ignored
            if above not in self.result and name not in self.ignored:
                self.conflicts.append("removed around it")
            while above not in self.result:
                node = self.ours.get(above) or self.theirs.get(above) or self.base[above]
                self.result[above] = node
                if name in self.ignored:
                    kept.add(above)
                ((above, _),) = node.names

    def _join(self) -> bool:
        """Make one thing of two with one name. Return whether there were any."""
        owners: dict[Name, Key] = {}
        for key, node in self.result.items():
            for name in node.names:
                first = owners.setdefault(name, key)
                if first == key:
                    continue
                self.is_open |= node.is_view or self.result[first].is_view
                self.is_open |= node.attributes["uid"] != self.result[first].attributes["uid"]
                if node != self.result[first] or (key in self.base and first in self.base):
                    self.conflicts.append("one name")
                del self.result[key]
                self.result = _renumbered(self.result, {key: first})
                return True
        return False

    def _is_in_a_cycle(self, key: Key) -> bool:
        for _ in self.result:
            if key == TOP:
                return False
            key = next(iter(self.result[key].names))[0]
        return True

    def _paths(self, key: Key) -> list[str]:
        if key == TOP:
            return [""]
        names = self.result[key].names
        return sorted(f"{self._paths(above)[0]}/{name}".lstrip("/") for above, name in names)

    def _shown(self) -> Shown:
        return {
            path: (*node.body, tuple(sorted(node.attributes.items())), tuple(self._paths(key)))
            for key, node in self.result.items()
            for path in self._paths(key)
        }


def _is_edited(old: Node, new: Node) -> bool:
    return (old.body, old.attributes) != (new.body, new.attributes)
