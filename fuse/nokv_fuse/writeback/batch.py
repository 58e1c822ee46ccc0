"""The changes that one command commits, as step functions without clock, loop or requests.

Changes of names keep their order. Contents and attributes are taken when the batch is sealed, so
the whole batch leads to the state of that one moment.
"""

from __future__ import annotations

from stat import S_IFDIR, S_IFLNK, S_IFREG
from typing import Final, NamedTuple

from nokv.types.commands import Create, InnerOp, Mkdir, NewInode, SetAttr, Step, Symlink
from nokv.types.values import At, Attr
from nokv_fuse.files.contents import PERMISSIONS, Contents, Unpublished
from nokv_fuse.writeback.overlay import TYPE, Inode

STEPS_MAX: Final = 256
BYTES_MAX: Final = 16 << 20
"""A batch is sealed at either limit, so that it does not delay the commands of others."""


class Body(NamedTuple):
    """Changed contents of a file, which become steps once their bytes are stored."""

    time_ns: int
    attr: Attr
    changes: Unpublished
    place: tuple[At, bytes] | None = None
    """Where the file is created."""


class _NewFile(NamedTuple):
    time_ns: int
    inode: Inode
    place: tuple[At, bytes]


class Batch:
    """Collects the changes that were applied to the overlay."""

    def __init__(self) -> None:
        self.weight = 0
        """The number of steps, plus that of separate ranges in files."""
        self.n_bytes = 0
        self.written: Final[dict[Inode, Contents]] = {}
        self.changed: Final[dict[Inode, None]] = {}
        """Inodes whose attributes are set by a last step."""
        self.uids: Final[set[int]] = set()
        """The users who have made the changes."""
        self._names: list[Step | _NewFile] = []
        self._new: dict[Inode, bool] = {}
        """New files, and whether their first step is the only one, and so has all attributes."""

    @property
    def uid(self) -> int:
        """The user whom its events name: root, unless one user has made all changes."""
        return min(self.uids) if len(self.uids) == 1 else 0

    @property
    def is_full(self) -> bool:
        """Whether it has to be sealed now."""
        return self.weight >= STEPS_MAX or self.n_bytes >= BYTES_MAX

    def make(self, directory: At, name: bytes, inode: Inode) -> None:
        """Note a new inode."""
        attr = inode.attr
        self.weight += 1
        if attr.mode & TYPE == S_IFREG:
            self._new[inode] = True
            self._names.append(_NewFile(attr.ctime_ns, inode, (directory, name)))
        elif attr.mode & TYPE == S_IFDIR:
            op = Mkdir(directory, name, attr.mode & PERMISSIONS)
            self._names.append(Step(attr.ctime_ns, op, new_inode(attr)))
        else:
            link = Symlink(directory, name, inode.target)
            self._names.append(Step(attr.ctime_ns, link, new_inode(attr)))

    def name(self, time_ns: int, op: InnerOp, *inodes: Inode) -> None:
        """Note an operation that adds, moves or removes names of these inodes."""
        self.weight += 1
        self._names.append(Step(time_ns, op))
        for inode in inodes:
            if inode in self._new:
                self._new[inode] = False
            if not inode.attr.nlink:
                self.written.pop(inode, None)
                self.changed.pop(inode, None)

    def write(self, inode: Inode, contents: Contents, n_bytes: int, more_ranges: int) -> None:
        """Note that the contents of a file have changed."""
        self.n_bytes += n_bytes
        self.weight += more_ranges
        if inode not in self.written:
            self.written[inode] = contents
            self.weight += inode not in self._new
        if inode in self._new:
            self.change(inode)

    def change(self, inode: Inode) -> None:
        """Note that attributes have changed."""
        if not self._new.get(inode) and inode not in self.changed:
            self.changed[inode] = None
            self.weight += 1

    def seal(self) -> list[Step | Body]:
        """Return the steps. Later changes belong to the next batch."""
        bodies = {inode: contents.seal() for inode, contents in self.written.items()}
        steps: list[Step | Body] = []
        for one in self._names:
            if isinstance(one, Step):
                steps.append(one)
                continue
            time_ns, inode, place = one
            attr = inode.attr
            if inode in bodies:
                steps.append(Body(time_ns, attr, bodies.pop(inode), place))
                continue
            steps.append(Step(time_ns, Create(*place, attr.mode & PERMISSIONS), new_inode(attr)))
            if attr.mtime_ns != time_ns and attr.nlink:
                self.changed[inode] = None
        steps += [Body(one.attr.ctime_ns, one.attr, changes) for one, changes in bodies.items()]
        return steps + [_attributes(inode.attr) for inode in self.changed]


def new_inode(attr: Attr) -> NewInode:
    """Return the number, owner and times that the mount has chosen for a new inode."""
    return NewInode(attr.inode, attr.uid, attr.gid, attr.atime_ns, attr.ctime_ns)


def _attributes(attr: Attr) -> Step:
    mode = None if attr.mode & TYPE == S_IFLNK else attr.mode & PERMISSIONS
    at = At(attr.view, attr.inode)
    op = SetAttr(at, mode, attr.uid, attr.gid, None, attr.atime_ns, attr.mtime_ns)
    return Step(attr.ctime_ns, op)
