"""Creates, removes and renames names in the overlay, and adds these changes to the journal."""

from __future__ import annotations

import os
import time
from functools import partial
from stat import S_IFDIR, S_IFLNK, S_IFREG, S_ISREG

from msgspec.structs import replace

from nokv.errors import AlreadyExists
from nokv.types.commands import Link, Rename, Rmdir, Unlink
from nokv.types.values import Attr
from nokv_fuse.files.contents import PERMISSIONS
from nokv_fuse.files.file import File
from nokv_fuse.metadata.nodes import Name, Node
from nokv_fuse.values import Entry, Opened, Who
from nokv_fuse.writeback.context import OverlayContext
from nokv_fuse.writeback.fallbacks import MustWait, NeedsCluster
from nokv_fuse.writeback.overlay import Inode


class OverlayNames(OverlayContext):
    """The operations that change directories."""

    def create(
        self, who: Who, parent: int, name: bytes, mode: int, umask: int, flags: int
    ) -> tuple[Entry, Opened]:
        """Create a file and open it."""
        try:
            inode = self._make(who, parent, name, S_IFREG | mode & PERMISSIONS & ~umask)
        except AlreadyExists:
            if flags & os.O_EXCL:
                raise
            raise NeedsCluster from None
        entry = self.named(inode, parent, name)
        file = self.table.add(self.nodes.get(entry.node), inode.attr)
        return entry, self.table.open(file, flags, writes=True, uid=who.uid)

    def mkdir(self, who: Who, parent: int, name: bytes, mode: int, umask: int) -> Entry:
        """Create a directory."""
        inode = self._make(who, parent, name, S_IFDIR | mode & PERMISSIONS & ~umask)
        return self.named(inode, parent, name)

    def symlink(self, who: Who, parent: int, name: bytes, target: bytes) -> Entry:
        """Create a symbolic link."""
        inode = self._make(who, parent, name, S_IFLNK | 0o777, target)
        return self.named(inode, parent, name)

    def mknod(self, who: Who, parent: int, name: bytes, mode: int, rdev: int, umask: int) -> Entry:
        """Leave a special file to the cluster."""
        del who, name, mode, rdev, umask
        self.delegated(parent)
        raise NeedsCluster

    def _make(self, who: Who, parent: int, name: bytes, mode: int, target: bytes = b"") -> Inode:
        journal = self.journal
        node, overlay, now = self.delegated(parent), journal.changeable(), self.clock.now_ns()
        directory, nlink = self.reached(overlay, node), 2 if mode & ~PERMISSIONS == S_IFDIR else 1
        new = Attr(
            *(node.view, journal.next_inode, mode, who.uid, who.gid, nlink, len(target)),
            *(now, now, now, 0, 0),
            parent=node.inode,
        )
        inode = overlay.make(self.caller(who, node), directory, name, new, target)
        journal.next_inode += 1
        journal.batch.make(node.at, name, inode)
        self._added(who, node, name)
        return inode

    def link(self, who: Who, node: int, parent: int, name: bytes) -> Entry:
        """Give a file another name."""
        source = self.nodes.get(node)
        above = self.delegated(parent)
        if source.view != above.view:
            raise NeedsCluster
        overlay, now = self.journal.changeable(), self.clock.now_ns()
        inode = self.reached(overlay, source)
        overlay.link(self.caller(who, above), inode, self.reached(overlay, above), name, now)
        self.journal.batch.name(now, Link(source.at, above.at, name), inode)
        self.cache.outdated(source)
        self._added(who, above, name)
        return self.named(inode, parent, name)

    def unlink(self, who: Who, parent: int, name: bytes) -> None:
        """Remove a name of a file."""
        self._remove(who, parent, name, Unlink)

    def rmdir(self, who: Who, parent: int, name: bytes) -> None:
        """Remove an empty directory."""
        self._remove(who, parent, name, Rmdir)

    def _remove(self, who: Who, parent: int, name: bytes, op: type[Unlink | Rmdir]) -> None:
        journal = self.journal
        node, overlay, now = self.delegated(parent), journal.changeable(), self.clock.now_ns()
        directory = self.reached(overlay, node)
        inode = overlay.removable(self.caller(who, node), directory, name)
        if inode.is_directory != (op is Rmdir):
            raise NeedsCluster
        removed = self._keep_readable(inode, (parent, name))
        overlay.remove(directory, name, inode, now)
        journal.batch.name(now, op(node.at, name), inode)
        self.nodes.drop(parent, name)
        self._removed(removed, inode, (parent, name))
        self.cache.outdated(node)
        journal.note_change(who.uid)

    def rename(
        self, who: Who, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int
    ) -> None:
        """Move a name, as renameat2(2) does. An exchange needs the cluster."""
        journal = self.journal
        source, target = self.delegated(parent), self.nodes.get(new_parent)
        if target.view != source.view:
            raise NeedsCluster
        overlay, now = journal.changeable(), self.clock.now_ns()
        old, new = (self.reached(overlay, source), name), (self.reached(overlay, target), new_name)
        inode, replaced = overlay.movable(self.caller(who, source), old, new, flags)
        moved = self.need_current(inode)
        if moved is not None and self.table.is_incomplete(moved):
            raise NeedsCluster
        op = Rename(source.at, name, target.at, new_name)
        if replaced is None:
            overlay.move(old, new, inode, now)
            journal.batch.name(now, op, inode)
        else:
            removed = self._keep_readable(replaced, (new_parent, new_name))
            overlay.remove(*new, replaced, now)
            overlay.move(old, new, inode, now)
            journal.batch.name(now, op, inode, replaced)
            self._removed(removed, replaced, (new_parent, new_name))
        places = (parent, name), (new_parent, new_name)
        self.nodes.move(*places, exchange=False, now_ns=time.monotonic_ns())
        for one in filter(None, (source, moved)):
            self.cache.outdated(one)
        if inode.is_directory:
            journal.moved_directory()
        self._added(who, target, new_name)

    def _added(self, who: Who, directory: Node, name: bytes) -> None:
        self.cache.making(directory, name)
        self.cache.outdated(directory)
        self.journal.note_change(who.uid)

    def _keep_readable(self, inode: Inode, place: Name) -> Node | None:
        """Return the node of an inode that may lose its last name, once its map is in memory."""
        node = self.need_current(inode)
        if node and self.live.removals.is_contended(place) and S_ISREG(inode.attr.mode):
            if inode.attr.acls or not inode.has_no_xattrs:
                raise NeedsCluster
            kept = self.file(node, inode.attr, inode.hole_bytes)
            self.live.removals.prepare(place, kept)
            kept.xattrs = {}
        file = node and self.table.files.get(node.id)
        if file and _is_used(file) and inode.attr.nlink == 1 and not file.is_current():
            raise MustWait(partial(_read_map, file))
        return node

    def _removed(self, node: Node | None, inode: Inode, place: Name) -> None:
        """Keep an inode usable for its open handles after it has lost a name."""
        if node is None:
            return
        self.cache.outdated(node)
        attr = inode.attr
        node.former = place if attr.nlink else None
        if inode.is_directory:
            self.cache.removed(node, attr, time.monotonic_ns())
        elif not attr.nlink:
            for name in node.names:  # the kernel may have forgotten their directories
                self.nodes.drop(*name)
            if (file := self.table.files.get(node.id)) is not None and _is_used(file):
                file.lose_name()
                names = ("mode", "uid", "gid", "atime_ns", "mtime_ns", "ctime_ns")
                shown = {name: getattr(attr, name) for name in names}
                file.contents.attr = replace(file.contents.attr, **shown)
            self.journal.detach(inode)
        self.live.removals.retain(place, is_last=not attr.nlink)


def _is_used(file: File) -> bool:
    """Return whether a file has other handles than that of the journal."""
    return len(file.handles) > file.is_journaled


async def _read_map(file: File) -> None:
    generation = file.contents.attr.generation
    await file.keep_readable()
    if not file.is_current() and generation == file.contents.attr.generation:
        raise NeedsCluster
