"""Find a directory that names an inode, and the tree that it belongs to.

Backlinks count names by directory and do not store them. When a file gets a second name through its
handle, the first name is unknown, and nothing needs more than the directories.

One name of a file can be in a removed tree that is not reaped yet. The file remains reachable
through its other names.
"""

from __future__ import annotations

from collections.abc import Iterator

from nokv.errors import NameTooLong
from nokv.state.context import ancestors_of, is_directory, names_inside
from nokv.state.store.pinned import Source
from nokv.state.store.records import Inode


def home(source: Source, view: int, ino: int, inode: Inode, root: int) -> tuple[int, int]:
    """Return (a directory that names the inode, the root of that directory's tree).

    Prefers a directory below `root`. If the inode is `root`, it is also its own directory, because
    the record of a clone's root has the parent from the origin. Raises NameTooLong if all names
    below `root` are too deep.
    """
    if ino == root:
        return ino, root
    if not inode.parent:
        return ino, ino
    if inode.nlink <= 1 or is_directory(inode):
        return inode.parent, ancestors_of(source, view, inode.parent)[-1]
    first: tuple[int, int] | None = None
    too_deep: NameTooLong | None = None
    for directory in _directories(source, view, ino, inode):
        try:
            top = ancestors_of(source, view, directory)[-1]
        except NameTooLong as error:
            too_deep = error
            continue
        if top == root:
            return directory, root
        first = first or (directory, top)
    if too_deep is not None:
        raise too_deep
    assert first is not None, f"no directory names inode {view}:{ino}"
    return first


def _directories(source: Source, view: int, ino: int, inode: Inode) -> Iterator[int]:
    """Yield the directories that name a file. The first is its parent, which is usually enough."""
    yield inode.parent
    yield from (directory for directory, _ in names_inside(source, view, ino))
