"""The record families of the state machine: one B-tree each (state/FORMAT.md)."""

from __future__ import annotations

from enum import IntEnum


class Family(IntEnum):
    """One ordered map of the store. The number is part of the on-disk format: append only."""

    META = 0
    """Single rows by name (counters, clocks, format, volume), and several queues and indexes."""
    INODE = 1
    """(view, inode) -> Inode."""
    DENTRY = 2
    """(view, directory inode, name) -> Dentry."""
    XATTR = 3
    """(view, inode, name) -> value."""
    CHUNK = 4
    """(view, inode, body, chunk) -> Chunk: extents and the objects they lie in."""
    VIEW = 5
    """(view) -> View."""
    PIN = 6
    """(view, version, pin id) -> Pin."""
    SESSION = 7
    """(session, tag, ...) -> session record, result rows, consumed uploads."""
    LOCK = 8
    """(view, inode, kind) -> the locks of an inode, and indexes of them by session."""
    HISTORY = 9
    """(view, family, key, 0x00, death) -> the record as it was."""
    RECLAIM = 10
    """(view, newest pin at death, birth, family, key, 0x00, death) -> empty."""
    DROP = 11
    """(queue number) -> Drop: a body, chunk record or view whose holds ended."""
    REF = 12
    """(object, view, inode, body, chunk, born) -> empty: one hold of a shared object."""
    TOUCHED = 13
    """(view, newest pin, family, key) -> empty: an inode's record that changed after that pin."""
    USAGE = 14
    """(view, directory inode) -> Usage of the tree below it."""
    EVENT = 15
    """(last version of the entry) -> the typed events of one entry."""
    FIELDS = 16
    """Indexed values (reserved)."""
    BACKLINK = 17
    """(view, inode, directory) -> number of names there, for files with several names."""


REPLICATED = tuple(Family)
"""All families enter the digest."""

KINDS = {
    **dict.fromkeys((Family.HISTORY, Family.RECLAIM, Family.TOUCHED), "history"),
    Family.EVENT: "events",
    Family.SESSION: "results",
}
"""The kinds of rows in metrics. The other families are "current"."""
