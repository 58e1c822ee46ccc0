"""Open, write and close files of the image, set attributes, and log these changes."""

from __future__ import annotations

import errno
import os
import struct
import time
from functools import partial
from stat import S_IFREG
from typing import Final

from nokv.types.values import ACCESS_LIST, Attr
from nokv_fuse.files.file import File
from nokv_fuse.files.locking import Locking
from nokv_fuse.fs.logged.shown import Shown
from nokv_fuse.fs.opening import ACCESS
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import UNCHANGED, Changes, Entry, Opened, Who, os_error
from nokv_fuse.writeback.detours import Hard, Later, Outside
from nokv_fuse.writeback.image import TYPE, Image, Inode, change, need

COPIED_BYTES: Final = 1 << 20
"""Up to this size, reading and writing a file is faster than a command that copies it."""

_MODE_LIST: Final = struct.Struct("<IHH4xHH4xHH4x")
"""An access list that only repeats the mode, as `cp -p` sets it: see acl(5)."""


class LoggedFiles:
    """The operations that change one inode, and those on handles."""

    def __init__(self, shown: Shown, locking: Locking) -> None:
        self._shown = shown
        self._journal = shown.journal
        self._table = shown.table
        self._cache = shown.cache
        self._locking = locking

    def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file. The caller then reads its map, if the handle needs that."""
        shown, truncates = self._shown, flags & os.O_TRUNC
        found = shown.covered(node) if truncates else shown.nodes.get(node)
        image = self._journal.changeable() if truncates else shown.image(found)
        inode = shown.inode(image, found)
        attr = inode.attr
        is_unseen = node not in self._table.files and attr.generation > found.holes[0]
        if attr.flags or not attr.nlink or is_unseen:  # the kernel may have an old size
            raise Hard
        need(shown.caller(who, found), inode, ACCESS[flags & os.O_ACCMODE])
        shown.check_path(image, found)
        if not self._cache.kernel_has(found, attr, time.monotonic_ns()):
            self._table.shared.kernel.forget_attributes(node)
        if truncates:
            self._truncate(image, found, inode, 0, clear_set_id=who.uid != 0)
        writes = flags & os.O_ACCMODE != os.O_RDONLY
        opened = self._table.open(
            self._file(found, inode.attr, inode.hole_bytes), flags, writes=writes
        )
        if truncates:
            self._journal.logged()
        return opened

    def _file(self, node: Node, attr: Attr, hole_bytes: int) -> File:
        """Return the open file of a node. The caller gives it a handle next."""
        if (file := self._table.files.get(node.id)) is None:
            file = self._table.add(node, attr)
            file.contents.count((attr.generation, hole_bytes))
        return file

    # ------------------------------------------------------------ contents

    def write(
        self, handle: int, offset: int, data: bytes, *, append: bool, clear_set_id: bool
    ) -> int:
        """Write bytes and return their number."""
        opened, file = self._table.use(handle, writes=True)
        node, contents, journal = file.node, file.contents, self._journal
        if node.view != journal.view or contents.unnamed or not data:
            raise Outside
        opened.check_write()
        image = journal.changeable(len(data))
        inode = self._shown.inode(image, node)
        if node.is_named(b"-wal") and handle not in file.locks.users:
            raise Later(partial(self._locking.bind, opened, file))
        size = inode.attr.size
        end = (size if append else offset) + len(data)
        self._written(image, inode, max(size, end), clear_set_id=clear_set_id)
        ranges = len(contents.dirty.ranges) if contents.dirty else 1
        journal.attach(inode, file, len(data))
        file.keep(offset, data, append=append, clear_set_id=False)
        assert contents.dirty is not None
        journal.batch.write(inode, contents, len(data), max(0, len(contents.dirty.ranges) - ranges))
        self._cache.outdated(node)
        journal.logged()
        return len(data)

    def write_at_once(self, handle: int, offset: int, data: bytes, *, clear_set_id: bool) -> bool:
        """Write bytes at a position."""
        return bool(self.write(handle, offset, data, append=False, clear_set_id=clear_set_id))

    def _written(self, image: Image, inode: Inode, size: int, *, clear_set_id: bool) -> None:
        mode = inode.attr.mode
        image.write(inode, size, self._shown.now_ns(), clear_set_id=clear_set_id)
        if inode.attr.mode != mode:
            self._journal.batch.change(inode)

    def _truncate(
        self, image: Image, node: Node, inode: Inode, size: int, *, clear_set_id: bool
    ) -> None:
        before = inode.attr
        self._written(image, inode, size, clear_set_id=clear_set_id)
        file = self._file(node, before, inode.hole_bytes)
        self._journal.attach(inode, file)
        file.cut(size, clear_set_id=False)
        self._journal.batch.write(inode, file.contents, 0, 0)
        self._cache.outdated(node)

    def fallocate(self, handle: int, mode: int, offset: int, length: int) -> None:
        """Leave holes and checks for room to the cluster."""
        del mode, offset, length
        self._named(self._table.get(handle)[0].node)
        raise Hard

    def copy_file_range(
        self, source: int, offset: int, target: int, target_offset: int, length: int
    ) -> int:
        """Make the kernel copy a small file by reading and writing."""
        del offset, target_offset, length
        self._named(self._table.get(target)[0].node)
        if self._journal.is_held and self._table.get(source)[1].contents.size <= COPIED_BYTES:
            raise os_error(errno.EOPNOTSUPP)
        raise Hard

    # ------------------------------------------------------------ attributes

    def setattr(self, who: Who, node: int, changes: Changes, handle: int | None) -> Entry:
        """Set attributes."""
        shown = self._shown
        if changes == UNCHANGED:
            return shown.getattr(who, node, handle)
        found, size = self._named(node), changes.size
        if handle is not None:
            self._table.use(handle, writes=size is not None)
        image = self._journal.changeable()
        inode, caller = shown.inode(image, found), shown.caller(who, found, changes.gid)
        image.check_changes(caller, inode, changes)
        if size is not None:
            if inode.attr.mode & TYPE != S_IFREG:
                raise Hard
            if handle is None:
                need(caller, inode, os.W_OK)
            self._truncate(image, found, inode, size, clear_set_id=who.uid != 0)
        if changes._replace(size=None) != UNCHANGED:
            change(inode, changes, shown.now_ns())
            self._journal.batch.change(inode)
            self._cache.outdated(found)
        self._journal.logged()
        return shown.entry(found, inode)

    def setxattr(self, who: Who, node: int, name: bytes, value: bytes, flags: int) -> None:
        """Set an access list that is only a mode, and leave all others to the cluster."""
        found = self._named(node)
        if name != ACCESS_LIST or len(value) != _MODE_LIST.size or flags:
            raise Hard
        version, *entries = _MODE_LIST.unpack(value)
        user, group, others = entries[1::2]
        if (version, *entries[::2]) != (2, 1, 4, 0x20) or max(user, group, others) > 7:
            raise Hard
        mode = self._journal.changeable().inode(found.inode).attr.mode
        self.setattr(who, node, Changes(mode & 0o7000 | user << 6 | group << 3 | others), None)

    def removexattr(self, who: Who, node: int, name: bytes) -> None:
        """Leave it to the cluster."""
        del who, name
        self._named(node)
        raise Hard

    def set_flags(self, who: Who, node: int, flags: int) -> None:
        """Leave it to the cluster."""
        del who, flags
        self._named(node)
        raise Hard

    def _named(self, number: int) -> Node:
        """Return a node of the view. Raises Outside also for a file that only this mount has."""
        file = self._table.files.get(number)
        if file is not None and file.contents.unnamed and not file.is_retired:
            raise Outside
        return self._shown.covered(number)

    # ------------------------------------------------------------ closing

    def flush(self, handle: int, lock_owner: int) -> None:
        """Close a descriptor. Only fsync(2) and locks wait for the commit."""
        del lock_owner
        self.is_idle(handle)

    def is_idle(self, handle: int) -> bool:
        """Return True if closing has nothing to do."""
        opened, file = self._table.get(handle)
        if file.node.view != self._journal.view or file.was_locked or file.contents.unnamed:
            raise Outside
        self._journal.check()
        if not self._journal.is_held or opened.lost is not None or file in self._table.shared.dirty:
            raise Outside
        return True

    def release(self, handle: int, lock_owner: int) -> None:
        """Close a file after its last descriptor."""
        del lock_owner
        self.release_at_once(handle)

    def release_at_once(self, handle: int) -> bool:
        """Close a file that the journal keeps open."""
        file = self._table.get(handle)[1]
        if not file.is_journaled or file.was_locked:
            raise Outside
        self._table.remove(self._table.handles.pop(handle), file)
        return True
