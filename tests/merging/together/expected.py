"""The plain tree in memory, and what each change makes of it.

Its paths are absolute. A prediction has negative numbers for new views and inodes, and `confirm`
learns the real ones from the listing.
"""

from __future__ import annotations

import itertools
import stat
from typing import NamedTuple

from tests.merging.together.rights import rights_of
from tests.merging.trees import Thing, Tree, is_within, parent, shown, views

Place = tuple[int, int]
"""(view, inode)."""


class Import(NamedTuple):
    user: str
    base: Tree
    """The bucket at the last refresh."""


class View(NamedTuple):
    """The properties of a view that a listing does not show."""

    line: int
    """Shared with the views that continue it in copies of a directory above."""
    is_incomplete: bool = False
    imported: Import | None = None
    """Set if a refresh must work."""


class Saved(NamedTuple):
    """A directory at one moment, with relative paths."""

    tree: Tree
    views: dict[int, View]

    @property
    def is_incomplete(self) -> bool:
        return any(view.is_incomplete for view in self.views.values())

    def lines(self) -> dict[tuple[int, ...], int]:
        """Return the nested views by the lines of the views that lead to them."""
        line = {path: self.views[self.tree[path].view].line for path in sorted(views(self.tree))}
        return {
            tuple(line[above] for above in line if is_within(path, above)): self.tree[path].view
            for path in line
        }


def below(tree: Tree, top: str) -> Tree:
    return {path[len(top) + 1 :]: tree[path] for path in sorted(tree) if is_within(path, top)}


def put(tree: Tree, top: str, part: Tree) -> Tree:
    """Return a tree with `part` at a path. An empty part removes the path."""
    rest = {path: thing for path, thing in tree.items() if not is_within(path, top)}
    return rest | {f"{top}/{path}".rstrip("/"): thing for path, thing in part.items()}


def files(tree: Tree) -> dict[str, bytes]:
    return {path: thing.data for path, thing in tree.items() if thing.kind == stat.S_IFREG}


def usage(tree: Tree, top: str) -> tuple[int, int]:
    part = below(tree, top)
    return len(part) - 1, sum(len(thing.data) for thing in part.values())


def attribute(thing: Thing, name: str):
    return dict(thing.attributes).get(name)


def having(thing: Thing, **attributes: object) -> Thing:
    return thing._replace(attributes=tuple(sorted((dict(thing.attributes) | attributes).items())))


def assert_equal(found: dict, wanted: dict, what: str) -> None:
    pairs = {key: (found.get(key), wanted.get(key)) for key in found | wanted}
    lines = [f"{key}: {one}, expected {two}" for key, (one, two) in pairs.items() if one != two]
    assert not lines, "\n".join([f"{what} differs", *lines])


class Expected:
    """The tree. Methods that return a `Tree` predict one, and leave the present one as it is."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.views = {thing.view: View(thing.view) for thing in tree.values()}
        self.inodes = {thing[:2]: thing for thing in tree.values()}
        """The last state of each inode that ever had a name."""
        self._numbers = itertools.count(-1, -1)

    def confirm(self, predicted: Tree, listing: Tree) -> None:
        """Compare a prediction with the listing, and make it the present tree."""
        assert_equal(shown(listing), shown(predicted), "the listing")
        numbers: dict[int, int] = {}
        for path, wanted in predicted.items():
            view, inode = listing[path][:2]
            if wanted.view < 0 and wanted.view not in numbers:
                assert view not in self.views, f"{path} is not in a new view"
                numbers[wanted.view], self.views[view] = view, self.views[wanted.view]
            assert view == numbers.get(wanted.view, wanted.view), f"{path} is in another view"
            if wanted.inode < 0:
                assert (view, inode) not in self.inodes, f"{path} has a returning inode number"
            else:
                assert inode == wanted.inode, f"{path} has another inode"
        self.tree = dict(sorted(listing.items()))
        self.inodes |= {thing[:2]: thing for thing in listing.values()}

    def save(self, top: str) -> Saved:
        return self.with_views(below(self.tree, top))

    def with_views(self, part: Tree) -> Saved:
        return Saved(part, {thing.view: self.views[thing.view] for thing in part.values()})

    def note(self, view: int, **properties: object) -> None:
        self.views[view] = self.views[view]._replace(**properties)

    def is_view(self, path: str) -> bool:
        above = self.tree.get(parent(path))
        return above is None or above.view != self.tree[path].view

    def new_view(self, **properties: object) -> int:
        number = next(self._numbers)
        self.views[number] = View(number)._replace(**properties)
        return number

    def new(self, above: Thing, uid: int, mode: int, data: bytes = b"", umask: int = 0) -> Thing:
        attributes = ("mode", rights_of(above).of_child(mode, umask)), ("uid", uid)
        return Thing(above.view, next(self._numbers), stat.S_IFMT(mode), data, attributes, 0)

    def made(
        self, path: str, uid: int, mode: int, data: bytes = b"", *, parents: int = 0, umask: int = 0
    ) -> Tree:
        """Create an inode, and its missing ancestors with the mode `parents`."""
        tree, above = self.tree, parent(path)
        if above not in tree:
            tree = self.made(above, uid, stat.S_IFDIR | parents, parents=parents, umask=umask)
        return put(tree, path, {"": self.new(tree[above], uid, mode, data, umask)})

    def changed(self, new: Thing) -> Tree:
        """Change an inode under all its names."""
        return {path: new if old[:2] == new[:2] else old for path, old in self.tree.items()}

    def copy(self, saved: Saved) -> Tree:
        """Return a directory in new views, which inherit the mark "incomplete"."""
        top, numbers = saved.tree[""].view, {}
        for number, view in saved.views.items():
            line = {} if number == top else {"line": view.line}
            numbers[number] = self.new_view(is_incomplete=view.is_incomplete, **line)
        return {path: one._replace(view=numbers[one.view]) for path, one in saved.tree.items()}

    def moved(self, part: Tree, view: int, place: str, uid: int) -> Tree:
        """Return a part as it arrives at a path, if its parent was in `view`."""
        top, there = part[""], self.tree[parent(place)].view
        if view == there:
            return part
        if top.is_dir:
            return self.copy(self.with_views(part))
        top = top._replace(view=there, inode=next(self._numbers))
        return {"": having(top, uid=uid) if uid else top}

    def replaced(self, top: str, part: Tree, since: Saved | None = None) -> Tree:
        """Replace a directory by a copy. Its imports remain, unless refreshed after `since`."""
        old = self.save(top)
        if self.is_view(top):
            view = old.views[old.tree[""].view]
            self.note(part[""].view, line=view.line, imported=view.imported)
        before = old.lines()
        for line, number in self.with_views(part).lines().items():
            imported = old.views[before[line]].imported if line in before else None
            if since is None or since.views[since.lines()[line]].imported is imported:
                self.note(number, imported=imported)
        return put(self.tree, top, part)

    def merged(self, top: str, source: Saved, result: Tree, marked: set[int]) -> Tree:
        """Take over a result that the oracle has judged, and find the origins of its new views.

        Several views can have one root inode. If only some are incomplete, `marked` decides.
        """
        old, numbers = self.save(top), {}
        is_replaced = result[""].view != old.tree[""].view
        if is_replaced:
            numbers[result[""].view] = self.new_view(**old.views[old.tree[""].view]._asdict())
        for view, inode in sorted(result[path][:2] for path in views(result)):
            if view not in old.views:
                origins = [
                    side.views[thing.view]
                    for side in ((old, source) if is_replaced else (source,))
                    for thing in side.tree.values()
                    if thing.inode == inode
                ]
                marks, lines = {one.is_incomplete for one in origins}, {one.line for one in origins}
                is_incomplete = marks.pop() if len(marks) == 1 else view in marked
                line = {"line": lines.pop()} if is_replaced and len(lines) == 1 else {}
                numbers[view] = self.new_view(is_incomplete=is_incomplete, **line)
        kept = {thing[:2] for thing in old.tree.values()}
        part = {
            path: one
            if one[:2] in kept
            else one._replace(view=numbers.get(one.view, one.view), inode=-one.inode)
            for path, one in result.items()
        }
        return self.replaced(top, part) if is_replaced else put(self.tree, top, part)
