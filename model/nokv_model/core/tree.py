"""The namespace as plain objects: inodes, names, and everything that a walk over them can compute.

Link counts, children, usage and statfs are walks and never stored, so they can't drift. A pin is a
copy of a view, a clone is a copy of a tree under another view's number, and a failed `Atomic`
restores a copy of everything.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from nokv.errors import VersionNotPinned
from nokv.types.limits import DEPTH_MAX
from nokv.types.logs import FullRecord
from nokv.types.sources import ForeignObject
from nokv.types.values import ROOT_INODE, ROOT_VIEW, Attr, FileType
from nokv_model.core.acls import Acl
from nokv_model.core.body import EMPTY, Content

Key = tuple[int, int]
"""(view, inode number)."""

ROOT: Key = (ROOT_VIEW, ROOT_INODE)
RESERVED = b".nokv"
"""The name in the root directory that belongs to the cluster."""

NOBODY = -1
"""Owner of the trash, among the sessions that own staged trees."""


def file_type(mode: int) -> int:
    """Return the `FileType` in the type bits of `mode`."""
    return mode >> 12


@dataclass
class Inode:
    """An inode. Directories have `entries`, symbolic links a `target`, regular files `content`."""

    view: int
    number: int
    mode: int
    uid: int
    gid: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    version: int
    size: int = 0
    generation: int = 0
    body: int = 0
    content: Content = EMPTY
    rdev: int = 0
    flags: int = 0
    sha256: bytes = b""
    imported: ForeignObject | None = None
    """The object that has exactly the file's bytes."""
    etag: str = ""
    copied: int | None = None
    """The generation with which a copy last replaced another one."""
    is_given_up: bool = False
    """In a moment: the file is listed, but has lost its content."""
    target: bytes = b""
    entries: dict[bytes, Key] = field(default_factory=dict)
    """Name -> inode. If that is in another view, it is that view's root, and the entry a graft."""
    names: set[tuple[Key, bytes]] = field(default_factory=set)
    """(directory, name) of every name; empty for the root of view 0 and for staged roots."""
    xattrs: dict[bytes, bytes] = field(default_factory=dict)
    quota: tuple[int, int] = (0, 0)
    """Of a directory: limits for the entries and bytes below it; 0: no limit."""
    access_acl: Acl | None = None
    """None if the mode bits express the same."""
    default_acl: Acl | None = None
    identity: Key | None = None
    """Of a directory that took over the identity of the one it replaced."""
    first: int = 0
    """Of such a directory and its copies: the number of its first inode."""
    shard: int = 0
    """Of the root of a view: the shard that has its contents, if that is another one."""
    maker: int = 0
    """Of the root of a clone of another user's directory: the user who made the clone."""
    log: tuple[FullRecord, ...] = ()
    """Of a directory: every record that it ever had, oldest first."""

    @property
    def key(self) -> Key:
        """Return (view, inode number)."""
        return self.view, self.number

    @property
    def is_directory(self) -> bool:
        """Return whether it may have entries."""
        return file_type(self.mode) == FileType.DIRECTORY

    @property
    def is_regular(self) -> bool:
        """Return whether it may have a body."""
        return file_type(self.mode) == FileType.REGULAR

    @property
    def is_symlink(self) -> bool:
        """Return whether it has a target."""
        return file_type(self.mode) == FileType.SYMLINK

    @property
    def counted_bytes(self) -> int:
        """Return the bytes that usage and statfs count for it."""
        return self.size if self.is_regular or self.is_symlink else 0

    def copy(self) -> Inode:
        """Return an independent copy; the immutable content is shared."""
        copied = object.__new__(Inode)  # every command copies all inodes: `replace` is too slow
        vars(copied).update(
            vars(self),
            entries=dict(self.entries),
            names=set(self.names),
            xattrs=dict(self.xattrs),
        )
        return copied


@dataclass
class Forest:
    """All inodes of some views that can be reached from a root or a staged root.

    The current forest has every live view. The forest of a version has the views that are pinned
    there, and refuses to enter any other.
    """

    inodes: dict[Key, Inode] = field(default_factory=dict)
    staged: dict[Key, int] = field(default_factory=dict)
    """Staged root -> the session that owns it; the root of a view's trash -> NOBODY."""
    pinned: frozenset[int] | None = None
    """The views that are pinned at the version of this forest; None for the current one."""
    shard: int = 0
    """The shard that it is in."""

    def copy(self) -> Forest:
        """Return an independent copy."""
        inodes = {key: inode.copy() for key, inode in self.inodes.items()}
        return Forest(inodes, dict(self.staged), self.pinned, self.shard)

    def of_view(self, view: int) -> Forest:
        """Return a copy of one view, as a pin keeps it."""
        inodes = {key: inode.copy() for key, inode in self.inodes.items() if key[0] == view}
        staged = {key: owner for key, owner in self.staged.items() if key[0] == view}
        return Forest(inodes, staged, frozenset({view}))

    def inode(self, key: Key) -> Inode:
        """Return the inode of a key; raise VersionNotPinned if its view is not pinned."""
        if self.pinned is not None and key[0] not in self.pinned:
            message = f"view {key[0]} is not pinned at that version"
            raise VersionNotPinned(message)
        return self.inodes[key]

    # ------------------------------------------------------------------ walking

    def children(self, inode: Inode) -> Iterator[Inode]:
        """Yield the inode of every entry of a directory, once per name."""
        for name in sorted(inode.entries):
            yield self.inode(inode.entries[name])

    def is_subdirectory(self, inode: Inode, name: bytes) -> bool:
        """Return whether an entry is a directory, as every graft is."""
        key = inode.entries[name]
        return key[0] != inode.view or self.inodes[key].is_directory

    def nlink(self, inode: Inode) -> int:
        """Return the names of a file, or 2 plus the subdirectories of a directory."""
        if inode.is_directory:
            return 2 + sum(self.is_subdirectory(inode, name) for name in inode.entries)
        return len(inode.names)

    def parent(self, inode: Inode) -> Key | None:
        """Return a directory that contains the inode, or None.

        One outside the trash, and not too deep, is preferred.
        """
        if len(inode.names) > 1:
            directories = sorted(directory for directory, _ in inode.names)
            return min(directories, key=lambda key: self._hardly_reached(self.inodes[key]))
        return next((directory for directory, _ in inode.names), None)

    def _hardly_reached(self, directory: Inode) -> tuple[bool, bool]:
        """Return whether a directory is in a trash, and whether it is too deep."""
        return self.owner_session(directory) == NOBODY, self.is_too_deep(directory)

    def is_too_deep(self, directory: Inode) -> bool:
        """Return whether it is more than DEPTH_MAX directories below the root of its tree."""
        return len(self.ancestors(directory)) > DEPTH_MAX + 1

    def hidden(self, view: int) -> Inode | None:
        """Return the root of a view's trash, or None if the trash is empty."""
        for key, owner in self.staged.items():
            if key[0] == view and owner == NOBODY:
                return self.inodes[key]
        return None

    def top(self, inode: Inode) -> Inode:
        """Return the root of the inode's tree: its view's root, or a staged one."""
        parent = self.parent(inode)
        while parent is not None and parent[0] == inode.view:
            inode = self.inodes[parent]
            parent = self.parent(inode)
        return inode

    def ancestors(self, directory: Inode) -> tuple[int, ...]:
        """Return the directory and its ancestors, up to its view's root or a staged root."""
        chain = [directory.number]
        parent = self.parent(directory)
        while parent is not None and parent[0] == directory.view:
            chain.append(parent[1])
            directory = self.inodes[parent]
            parent = self.parent(directory)
        return tuple(chain)

    def all_ancestors(self, directory: Inode) -> list[Key]:
        """Return the keys of the directory and of all its ancestors, through grafts."""
        found = [directory.key]
        while (parent := self.parent(self.inodes[found[-1]])) is not None:
            found.append(parent)
        return found

    def path(self, directory: Inode | None) -> bytes:
        """Return a directory's path in its shard; `...` replaces an unknown or long beginning."""
        above = self.all_ancestors(directory) if directory else []
        names = [name for key in reversed(above) for _, name in self.inodes[key].names]
        if above[-1:] == [ROOT] and len(names) < DEPTH_MAX:
            return b"/" + b"/".join(names)
        return b"/".join([b"...", *names[-DEPTH_MAX:]])

    def event_ancestors(self, directory: Inode) -> tuple[int, ...]:
        """Return the directory and all its ancestors as events report them.

        `~v` marks the place where view v begins.
        """
        chain = [directory.number]
        parent = self.parent(directory)
        while parent is not None:
            if parent[0] != directory.view:
                chain.append(~parent[0])
            directory = self.inodes[parent]
            chain.append(directory.number)
            parent = self.parent(directory)
        return tuple(chain)

    def owner_session(self, inode: Inode) -> int:
        """Return the session that staged the inode's tree.

        That is NOBODY in a trash, and 0 in a view's own tree.
        """
        return self.staged.get(self.top(inode).key, 0)

    def is_kept_by_pins(self, inode: Inode) -> bool:
        """Return whether pins must keep the inode. A copy may forget its past trash."""
        return not inode.view or self.owner_session(inode) != NOBODY

    def is_shown(self, inode: Inode) -> bool:
        """Return whether the inode can be reached from the root of view 0."""
        parent: Key | None = inode.key
        while parent is not None:
            inode = self.top(self.inodes[parent])
            parent = self.parent(inode)
        return inode.key == ROOT

    def tree_of(self, directory: Inode) -> int:
        """Return the entry of shard 0 that leads to a directory; 0 if none does."""
        names = [name for above, name in directory.names if self.shard and above == ROOT]
        return next((int(name) for name in names if name.isdigit()), 0)

    def below(self, directory: Inode, other: Inode) -> bool:
        """Return whether `other` is the directory itself, or is below it in the same view."""
        return directory.view == other.view and directory.number in self.ancestors(other)

    def walk(self, inode: Inode) -> Iterator[Inode]:
        """Yield an inode and everything below it, through grafts, once per name."""
        yield inode
        for child in self.children(inode):
            yield from self.walk(child)

    def views_below(self, directory: Inode) -> list[int]:
        """Return the directory's own view and those grafted below it, including nested ones.

        Nested views come after those that contain them; within one view, grafts are ordered by
        directory and name.
        """
        tops = [directory]
        for top in tops:  # the loop extends it
            inside = [inode for inode in self.walk(top) if inode.view == top.view]
            grafts = sorted(
                (inode.number, name, key)
                for inode in inside
                for name, key in inode.entries.items()
                if key[0] != top.view
            )
            tops += [self.inode(key) for _, _, key in grafts]
        return [top.view for top in tops]

    # ------------------------------------------------------------------ changing

    def attach(self, directory: Inode, name: bytes, inode: Inode) -> None:
        """Add a name for the inode, which must be free."""
        assert directory.is_directory
        assert name not in directory.entries
        directory.entries[name] = inode.key
        inode.names.add((directory.key, name))

    def detach(self, directory: Inode, name: bytes) -> Inode:
        """Remove a name and return its inode, which the caller keeps or drops."""
        inode = self.inodes[directory.entries.pop(name)]
        inode.names.remove((directory.key, name))
        return inode

    def drop(self, inode: Inode) -> tuple[list[Inode], set[int]]:
        """Remove an inode without names, and everything below it, through grafts.

        Return the removed inodes, and the numbers of files that lost a name but have others.
        """
        assert not inode.names
        gone, loosened = [inode], set()
        del self.inodes[inode.key]
        self.staged.pop(inode.key, None)
        for name in list(inode.entries):
            child = self.detach(inode, name)
            if child.names:
                loosened.add(child.number)
            else:
                below = self.drop(child)
                gone += below[0]
                loosened |= below[1]
        return gone, loosened

    def clone(self, source: Inode, numbers: dict[int, int]) -> Forest:
        """Return a copy of a directory and everything below it.

        `numbers` maps each copied view to the number of its copy. The top has no name yet. Names
        outside the directory are not copied.
        """
        copied = Forest()
        for inode in self.walk(source):
            copy = replace(inode.copy(), view=numbers[inode.view], names=set(), identity=None)
            copy.log = ()
            copy.entries = {name: (numbers[v], n) for name, (v, n) in inode.entries.items()}
            copied.inodes[copy.key] = copy
        for copy in copied.inodes.values():
            for name, key in copy.entries.items():
                copied.inodes[key].names.add((copy.key, name))
        return copied

    # ------------------------------------------------------------------ counting

    def usage(self, directory: Inode) -> tuple[int, int]:
        """Return (entries, bytes) below a directory; a file counts once per name."""
        entries = size = 0
        for child in self.children(directory):
            below = self.usage(child) if child.is_directory else (0, 0)
            entries += 1 + below[0]
            size += child.counted_bytes + below[1]
        return entries, size

    def totals(self) -> tuple[int, int]:
        """Return (inodes, bytes) of everything, staged trees included; an inode counts once."""
        every = self.inodes.values()
        return len(self.inodes), sum(inode.counted_bytes for inode in every)

    def attr(self, inode: Inode) -> Attr:
        """Return the attributes of the inode, as in stat(2)."""
        parent = self.parent(inode)
        return Attr(
            view=inode.view,
            inode=inode.number,
            mode=inode.mode,
            uid=inode.uid,
            gid=inode.gid,
            nlink=self.nlink(inode),
            size=0 if inode.is_directory else inode.size,
            atime_ns=inode.atime_ns,
            mtime_ns=inode.mtime_ns,
            ctime_ns=inode.ctime_ns,
            version=inode.version,
            generation=inode.generation,
            rdev=inode.rdev,
            flags=inode.flags,
            children=len(inode.entries),
            body=inode.body,
            sha256=inode.sha256,
            parent=parent[1] if parent and parent[0] == inode.view else 0,
            acls=(inode.access_acl is not None) + 2 * (inode.default_acl is not None),
            is_copied=inode.copied == inode.generation,
            is_imported=bool(inode.imported),
            etag=inode.etag,
        )

    def check(self) -> None:
        """Assert that every view is a tree, and that all views together are one."""
        for key, inode in self.inodes.items():
            assert key == inode.key
            assert inode.names or key == ROOT or key in self.staged
            assert not inode.is_directory or len(inode.names) <= 1
            assert inode.is_directory or not inode.entries
            for directory, name in inode.names:
                assert self.inodes[directory].entries[name] == key
            for name, child in inode.entries.items():
                assert (key, name) in self.inodes[child].names
        if self.inodes:
            reached = {i.key for i in self.walk(self.inodes[ROOT])}
            for root in self.staged:
                reached |= {inode.key for inode in self.walk(self.inodes[root])}
            assert reached == set(self.inodes), "an inode that can't be reached"
