"""Opens, writes and closes files in the overlay, and adds their changes to the journal."""

from __future__ import annotations

import errno
import os
import struct
import time
from functools import partial
from stat import S_IFREG
from typing import Final

from nokv.objects.interface import Data
from nokv.types.values import ACCESS_LIST
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.live.open_create import ACCESS
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import UNCHANGED, Changes, Entry, Opened, Who, os_error
from nokv_fuse.writeback.fallbacks import MustWait, NeedsCluster, NotDelegated
from nokv_fuse.writeback.overlay import TYPE, Inode, Overlay, change, need
from nokv_fuse.writeback.reads import OverlayReads

COPIED_BYTES: Final = 1 << 20
"""Up to this size, reading and writing a file is faster than a command that copies it."""

_MODE_ACL: Final = struct.Struct("<IHH4xHH4xHH4x")
"""An ACL that only repeats the mode, as `cp -p` sets it: see acl(5)."""


class OverlayFiles(OverlayReads):
    """The operations that change one inode, and those on handles."""

    def open(self, who: Who, node: int, flags: int) -> Opened:
        """Open a file. The caller then reads its map, if the handle needs that."""
        truncates = flags & os.O_TRUNC
        found = self.delegated(node) if truncates else self.nodes.get(node)
        overlay = self.journal.changeable() if truncates else self.overlay(found)
        inode = self.inode(overlay, found)
        self.journal.need_named(found)
        attr = inode.attr
        is_unseen = node not in self.table.files and attr.generation > found.holes[0]
        if attr.flags or not attr.nlink or is_unseen:  # the kernel may have an old size
            raise NeedsCluster
        need(self.caller(who, found), inode, ACCESS[flags & os.O_ACCMODE])
        self.check_path(overlay, found)
        if not self.cache.kernel_has(found, attr, time.monotonic_ns()):
            self.live.kernel.forget_attributes(node)
        if truncates:
            self.table.check_not_running(node, flags)
            self._truncate(overlay, found, inode, 0, clear_set_id=who.uid != 0)
        writes = flags & os.O_ACCMODE != os.O_RDONLY
        opened = self.table.open(
            self.file(found, inode.attr, inode.hole_bytes), flags, writes=writes, uid=who.uid
        )
        if truncates:
            self.journal.note_change(who.uid)
        self.live.lookups.call_ended(who.pid)
        return opened

    # ------------------------------------------------------------ contents

    def write(
        self, handle: int, offset: int, data: Data, *, append: bool, clear_set_id: bool
    ) -> int:
        """Write bytes and return their number."""
        opened, file = self.table.use(handle, writes=True)
        node, contents, journal = file.node, file.contents, self.journal
        if node.view != journal.view or contents.unnamed or not data:
            raise NotDelegated
        _need_locks(file)
        opened.check_write()
        overlay = journal.changeable(len(data))
        inode = self.inode(overlay, node)
        self._need_bound(opened, file)
        size = inode.attr.size
        end = (size if append else offset) + len(data)
        self._written(overlay, inode, max(size, end), clear_set_id=clear_set_id)
        ranges = len(contents.dirty.ranges) if contents.dirty else 1
        journal.attach(inode, file, len(data))
        file.keep(offset, data, append=append, clear_set_id=False)
        assert contents.dirty is not None
        journal.batch.write(inode, contents, len(data), max(0, len(contents.dirty.ranges) - ranges))
        self.cache.outdated(node)
        journal.note_change(opened.uid)
        return len(data)

    def _need_bound(self, opened: Handle, file: File) -> None:
        """Raise MustWait before a handle's first change of a `*-wal`."""
        if file.node.is_named(b"-wal") and opened.number not in file.locks.users:
            raise MustWait(partial(self.table.reclaims.bind_log, opened, file))

    def _written(self, overlay: Overlay, inode: Inode, size: int, *, clear_set_id: bool) -> None:
        mode = inode.attr.mode
        overlay.write(inode, size, self.clock.now_ns(), clear_set_id=clear_set_id)
        if inode.attr.mode != mode:
            self.journal.batch.change(inode)

    def _truncate(
        self, overlay: Overlay, node: Node, inode: Inode, size: int, *, clear_set_id: bool
    ) -> None:
        if (opened := self.table.files.get(node.id)) is not None:
            _need_locks(opened)
        before = inode.attr
        self._written(overlay, inode, size, clear_set_id=clear_set_id)
        file = self.file(node, before, inode.hole_bytes)
        self.journal.attach(inode, file)
        file.cut(size, clear_set_id=False)
        self.journal.batch.write(inode, file.contents, 0, 0)
        self.cache.outdated(node)

    def fallocate(self, handle: int, mode: int, offset: int, length: int) -> None:
        """Leave holes and checks for room to the cluster."""
        del mode, offset, length
        self._named(self.table.get(handle)[0].node)
        raise NeedsCluster

    def copy_file_range(
        self, source: int, offset: int, target: int, target_offset: int, length: int
    ) -> int:
        """Make the kernel copy a small file by reading and writing."""
        del offset, target_offset, length
        self._named(self.table.get(target)[0].node)
        if self.journal.is_held and self.table.get(source)[1].contents.size <= COPIED_BYTES:
            raise os_error(errno.EOPNOTSUPP)
        raise NeedsCluster

    # ------------------------------------------------------------ attributes

    def setattr(self, who: Who, node: int, changes: Changes, handle: int | None) -> Entry:
        """Set attributes."""
        if changes == UNCHANGED:
            return self.getattr(who, node, handle)
        found, size = self._named(node), changes.size
        if handle is not None:
            opened, file = self.table.use(handle, writes=size is not None)
            if size is not None:
                self._need_bound(opened, file)
        overlay = self.journal.changeable()
        inode, caller = self.reached(overlay, found), self.caller(who, found, changes.gid)
        overlay.check_changes(caller, inode, changes)
        if size is not None:
            if inode.attr.mode & TYPE != S_IFREG:
                raise NeedsCluster
            if handle is None:
                need(caller, inode, os.W_OK)
            self._truncate(overlay, found, inode, size, clear_set_id=who.uid != 0)
        if changes._replace(size=None) != UNCHANGED:
            change(inode, changes, self.clock.now_ns())
            self.journal.batch.change(inode)
            self.cache.outdated(found)
        self.journal.note_change(who.uid)
        return self.entry(found, inode)

    def setxattr(self, who: Who, node: int, name: bytes, value: bytes, flags: int) -> None:
        """Set an ACL that is only a mode, and leave all others to the cluster."""
        found = self._named(node)
        if name != ACCESS_LIST or len(value) != _MODE_ACL.size or flags:
            raise NeedsCluster
        version, *entries = _MODE_ACL.unpack(value)
        user, group, others = entries[1::2]
        if (version, *entries[::2]) != (2, 1, 4, 0x20) or max(user, group, others) > 7:
            raise NeedsCluster
        mode = self.journal.changeable().inode(found.inode).attr.mode
        self.setattr(who, node, Changes(mode & 0o7000 | user << 6 | group << 3 | others), None)

    def removexattr(self, who: Who, node: int, name: bytes) -> None:
        """Fall back to the cluster, because the overlay has no extended attributes."""
        del who, name
        self._named(node)
        raise NeedsCluster

    def set_flags(self, who: Who, node: int, flags: int) -> None:
        """Fall back to the cluster, which checks who may set flags."""
        del who, flags
        self._named(node)
        raise NeedsCluster

    def _named(self, number: int) -> Node:
        """Return a node of the view. Raises NotDelegated also for a file without a name."""
        file = self.table.files.get(number)
        if file is not None and file.contents.unnamed and not file.is_retired:
            raise NotDelegated
        return self.delegated(number)

    # ------------------------------------------------------------ closing

    def flush_at_once(self, handle: int) -> bool:
        """Return True if closing has nothing to do."""
        opened, file = self.table.get(handle)
        if file.node.view != self.journal.view or file.was_locked or file.contents.unnamed:
            raise NotDelegated
        self.journal.check()
        if not self.journal.is_held or opened.lost is not None or file in self.table.shared.dirty:
            raise NotDelegated
        return True

    def release_at_once(self, handle: int) -> bool:
        """Close a file that the journal keeps open."""
        file = self.table.get(handle)[1]
        if not file.is_journaled or file.was_locked:
            raise NotDelegated
        self.table.remove(self.table.handles.pop(handle), file)
        return True


def _need_locks(file: File) -> None:
    """Raise MustWait while the locks of a file wait for their reclaim."""
    if file.has_lapsed:
        raise MustWait(file.keep_locks)
