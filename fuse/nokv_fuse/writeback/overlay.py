"""The overlay: the known part of a delegated view, with the changes that are not committed yet.

These are step functions without clock, loop or requests. A change raises before it modifies
anything: NotLoaded if something has to be read first, and NeedsCluster unless the cluster is
certain to accept it. The overlay has every changed inode and name, so the cluster's answer is
correct for all others.
"""

from __future__ import annotations

import os
from enum import Enum, auto
from stat import S_IFDIR, S_IFLNK, S_IFREG, S_ISGID, S_ISVTX
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.errors import AlreadyExists, NotEmpty
from nokv.types.commands import TIME_NOW, RenameFlag
from nokv.types.limits import CHUNK_BYTES, LINK_MAX, NAME_BYTES_MAX, TRUNCATE_CHUNKS_MAX
from nokv.types.values import DEFAULT_LIST, At, Attr, Caller
from nokv_fuse.files.contents import PERMISSIONS, without_set_id
from nokv_fuse.values import ACL_BITS, UNCHANGED, Changes, access_of
from nokv_fuse.writeback.fallbacks import Fallback, NeedsCluster

DEPTH_MAX: Final = 256
"""The cluster refuses changes from a greater depth on, which a rename can reach at once."""

SIZE_MAX: Final = TRUNCATE_CHUNKS_MAX * CHUNK_BYTES
"""The cluster may refuse to truncate a larger file."""

TYPE: Final = 0o170000
_CHANGE: Final = os.W_OK | os.X_OK
_INHERITS: Final = ACL_BITS[DEFAULT_LIST]
_NOREPLACE: Final = int(RenameFlag.NOREPLACE)


class QuotaBudget(Struct, eq=False):
    """The entries and bytes that may be added below a quota without asking the cluster."""

    entries: int
    n_bytes: int


class Inode(Struct, eq=False, gc=False):
    """An inode as programs see it. `version` and `generation` are those of the last commit."""

    attr: Attr
    hole_bytes: int = 0
    names: dict[bytes, Inode | None] = {}
    """Of a directory; None: absent."""
    is_whole: bool = False
    """Whether `names` has all names."""
    misses: int = 0
    """Names that were read one by one."""
    budgets: tuple[QuotaBudget, ...] | None = None
    """The quota of a directory, and for the root also those above it. None: unknown."""
    target: bytes = b""
    """Of a symbolic link; empty: unknown."""
    has_no_xattrs: bool = False
    """Whether it is known to have no extended attributes."""
    has_lost_name: bool = False
    """Whether it was unlinked. If so, `attr.parent` may not contain it any more."""

    @property
    def at(self) -> At:
        """The address by number."""
        return At(self.attr.view, self.attr.inode)

    @property
    def is_directory(self) -> bool:
        """Whether the inode is a directory."""
        return self.attr.mode & TYPE == S_IFDIR


class Part(Enum):
    """The parts of an inode that are loaded separately."""

    ATTRIBUTES = auto()
    NAME = auto()
    NAMES = auto()
    QUOTAS = auto()
    TARGET = auto()


class NotLoaded(Fallback):
    """A part of an inode has to be read from the cluster."""

    def __init__(self, part: Part, number: int, name: bytes = b"") -> None:
        self.part, self.number, self.name = part, number, name


class Overlay:
    """The known inodes of the view below `root`."""

    def __init__(self, root: At) -> None:
        self.root: Final = root
        self.inodes: Final[dict[int, Inode]] = {}
        """Also removed ones, which a read might bring back."""
        self.size = 0
        """Inodes and names that were added."""
        self.has_quotas = False

    # ------------------------------------------------------------ replies of the cluster

    def learn(self, attr: Attr, hole_bytes: int) -> Inode:
        """Return the inode of a reply. One that is known already may be newer."""
        if attr.view != self.root.view:
            return Inode(attr)
        if (inode := self.inodes.get(attr.inode)) is None:
            inode = self.inodes[attr.inode] = Inode(attr, hole_bytes)
            self.size += 1
        return inode

    def learn_name(self, directory: Inode, name: bytes, inode: Inode | None) -> None:
        """Cache the inode of a name, unless the overlay has the name already."""
        if not directory.is_whole and name not in directory.names:
            directory.names[name] = inode
            self.size += 1

    # ------------------------------------------------------------ reads

    def inode(self, number: int) -> Inode:
        """Return an inode of the view."""
        if (inode := self.inodes.get(number)) is None:
            raise NotLoaded(Part.ATTRIBUTES, number)
        return inode

    def find(self, directory: Inode, name: bytes) -> Inode | None:
        """Return the inode of a name, which may be the root of another view."""
        found = directory.names.get(name)
        if found is None:
            if len(name) > NAME_BYTES_MAX:
                raise NeedsCluster
            if not directory.is_whole and name not in directory.names:
                raise NotLoaded(Part.NAME, directory.attr.inode, name)
        return found

    def above(self, directory: Inode) -> list[Inode]:
        """Return a directory and its ancestors in the view."""
        found, root = [directory], self.root.inode
        while directory.attr.inode != root:
            if len(found) > DEPTH_MAX:
                raise NeedsCluster
            found.append(directory := self.inode(directory.attr.parent))
        return found

    def _budgets(self, directory: Inode) -> tuple[QuotaBudget, ...]:
        """Return all quotas that count in a directory."""
        budgets: tuple[QuotaBudget, ...] = ()
        for one in self.above(directory):
            if one.budgets is None:
                raise NotLoaded(Part.QUOTAS, directory.attr.inode)
            budgets += one.budgets
        return budgets

    def _charge(self, directory: Inode, entries: int, n_bytes: int) -> None:
        """Subtract from the budgets of all quotas. This is the last check of a change."""
        if budgets := self._budgets(directory):
            if any(budget.entries < entries or budget.n_bytes < n_bytes for budget in budgets):
                raise NeedsCluster
            for budget in budgets:
                budget.entries -= entries
                budget.n_bytes -= n_bytes

    # ------------------------------------------------------------ names

    def make(
        self, caller: Caller, directory: Inode, name: bytes, new: Attr, target: bytes = b""
    ) -> Inode:
        """Add a file, directory or symbolic link. `new` has its attributes before inheritance."""
        self._need_free(caller, directory, name)
        parent, is_directory = directory.attr, new.mode & TYPE == S_IFDIR
        if parent.acls & _INHERITS or (new.mode & S_ISGID and caller.uid):
            raise NeedsCluster
        self._charge(directory, 1, len(target))
        if parent.mode & S_ISGID:
            inherited = S_ISGID if is_directory else 0
            new = replace(new, gid=parent.gid, mode=new.mode | inherited)
        inode = Inode(new, 0, {}, is_directory, 0, (), target, has_no_xattrs=True)
        self.inodes[new.inode] = inode
        self._add(directory, name, inode, new.ctime_ns)
        self.size += 1
        return inode

    def link(self, caller: Caller, inode: Inode, directory: Inode, name: bytes, now: int) -> None:
        """Give a file another name."""
        self._need_free(caller, directory, name)
        attr = inode.attr
        if attr.flags or inode.is_directory or not 0 < attr.nlink < LINK_MAX:
            raise NeedsCluster
        self._charge(directory, 1, attr.size)
        inode.attr = replace(attr, nlink=attr.nlink + 1, ctime_ns=now)
        self._add(directory, name, inode, now)

    def removable(self, caller: Caller, directory: Inode, name: bytes) -> Inode:
        """Return the inode of a name that the caller may remove or move."""
        _need_changeable(caller, directory)
        inode, parent = self.find(directory, name), directory.attr
        if inode is None or inode.attr.flags or inode.attr.view != parent.view:
            raise NeedsCluster
        if parent.mode & S_ISVTX and caller.uid not in (0, parent.uid, inode.attr.uid):
            raise NeedsCluster
        self.above(directory)
        return inode

    def remove(self, directory: Inode, name: bytes, inode: Inode, now: int) -> None:
        """Remove a name that `removable` has returned."""
        attr = inode.attr
        if attr.children:
            raise NotEmpty
        self._take(directory, name, inode, now)
        inode.attr = replace(attr, nlink=0 if inode.is_directory else attr.nlink - 1, ctime_ns=now)
        inode.is_whole = inode.has_lost_name = True

    def movable(
        self, caller: Caller, old: tuple[Inode, bytes], new: tuple[Inode, bytes], flags: int
    ) -> tuple[Inode, Inode | None]:
        """Return the inode that a rename would move, and the one that it would replace."""
        inode, source, target = self.removable(caller, *old), old[0], new[0]
        _need_changeable(caller, target)
        if flags & ~_NOREPLACE:
            raise NeedsCluster
        replaced = self.find(*new) and self.removable(caller, *new)
        if replaced is not None:
            if flags:
                raise AlreadyExists
            if replaced is inode or replaced.is_directory != inode.is_directory:
                raise NeedsCluster
        if source is not target:
            if self._budgets(source) != self._budgets(target) or inode in self.above(target):
                raise NeedsCluster
            if inode.is_directory:
                need(caller, inode, os.W_OK)
        if replaced is not None and replaced.attr.children:
            raise NotEmpty
        return inode, replaced

    def move(
        self, old: tuple[Inode, bytes], new: tuple[Inode, bytes], inode: Inode, now: int
    ) -> None:
        """Move what `movable` has returned to a free name."""
        self._take(*old, inode, now)
        self._add(*new, inode, now)
        inode.attr = replace(inode.attr, parent=new[0].attr.inode, ctime_ns=now)

    def _need_free(self, caller: Caller, directory: Inode, name: bytes) -> None:
        _need_changeable(caller, directory)
        if self.find(directory, name) is not None:
            raise AlreadyExists

    def _add(self, directory: Inode, name: bytes, inode: Inode, now: int) -> None:
        directory.names[name] = inode
        self.size += 1
        _count(directory, 1, inode, now)

    def _take(self, directory: Inode, name: bytes, inode: Inode, now: int) -> None:
        if directory.is_whole:
            del directory.names[name]
        else:
            directory.names[name] = None
        _count(directory, -1, inode, now)

    # ------------------------------------------------------------ contents and attributes

    def write(self, inode: Inode, size: int, now: int, *, clear_set_id: bool) -> None:
        """Note new contents of a file."""
        attr = inode.attr
        if attr.flags or not attr.nlink or attr.mode & TYPE != S_IFREG:
            raise NeedsCluster
        if size > SIZE_MAX or attr.size > SIZE_MAX:
            raise NeedsCluster
        if size > attr.size and (attr.nlink > 1 or inode.has_lost_name):
            raise NeedsCluster  # the quotas above its other names are unknown
        self._charge(self.inode(attr.parent), 0, max(0, size - attr.size))
        mode = without_set_id(attr.mode) if clear_set_id else attr.mode
        inode.attr = replace(attr, mode=mode, size=size, mtime_ns=now, ctime_ns=now)

    def check_changes(self, caller: Caller, inode: Inode, changes: Changes) -> None:
        """Raise NeedsCluster unless the caller may set these attributes, apart from the size."""
        attr = inode.attr
        if attr.flags or not attr.nlink:
            raise NeedsCluster
        if changes.mode is not None and (attr.acls or attr.mode & TYPE == S_IFLNK):
            raise NeedsCluster
        if caller.uid and changes._replace(size=None) != UNCHANGED:
            if caller.uid != attr.uid or changes.uid not in (None, attr.uid):
                raise NeedsCluster
            gid = attr.gid if changes.gid is None else changes.gid
            needs_group = changes.gid is not None or (changes.mode or 0) & S_ISGID
            if needs_group and gid != caller.gid and gid not in caller.groups:
                raise NeedsCluster
        self.above(inode if inode.is_directory else self.inode(attr.parent))


def change(inode: Inode, changes: Changes, now: int) -> None:
    """Set attributes that `Overlay.check_changes` has accepted, except the size."""
    attr = inode.attr
    mode, uid, gid, _, atime_ns, mtime_ns = changes
    if mode is not None:
        mode |= attr.mode & ~PERMISSIONS
    elif (uid is not None or gid is not None) and not inode.is_directory:
        mode = without_set_id(attr.mode)
    inode.attr = replace(
        attr,
        mode=attr.mode if mode is None else mode,
        uid=attr.uid if uid is None else uid,
        gid=attr.gid if gid is None else gid,
        atime_ns=attr.atime_ns if atime_ns is None else now if atime_ns == TIME_NOW else atime_ns,
        mtime_ns=attr.mtime_ns if mtime_ns is None else now if mtime_ns == TIME_NOW else mtime_ns,
        ctime_ns=now,
    )


def need(caller: Caller, inode: Inode, mask: int) -> None:
    """Raise NeedsCluster unless the mode gives a caller these permissions."""
    if caller.uid and (access_of(inode.attr, caller) or 0) & mask != mask:
        raise NeedsCluster


def _need_changeable(caller: Caller, directory: Inode) -> None:
    if directory.attr.flags or not directory.attr.nlink:
        raise NeedsCluster
    need(caller, directory, _CHANGE)


def _count(directory: Inode, more: int, inode: Inode, now: int) -> None:
    """Note that a directory has got or lost a name of an inode."""
    attr = directory.attr
    nlink = attr.nlink + more if inode.attr.mode & TYPE == S_IFDIR else attr.nlink
    directory.attr = replace(
        attr, nlink=nlink, children=attr.children + more, mtime_ns=now, ctime_ns=now
    )
