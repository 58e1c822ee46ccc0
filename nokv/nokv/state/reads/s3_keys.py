"""Decide with a few reads whether S3 shows a directory, which saves the gateway a search."""

from __future__ import annotations

from nokv.state.context import enter, load_usage, need_inode, view_of
from nokv.state.store import keys
from nokv.state.store.branches import page_at
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source, shard_of
from nokv.state.store.records import body_of, decode_dentry
from nokv.state.tree.permissions import R, X, may
from nokv.types.limits import SYMLINK_TARGET_BYTES_MAX
from nokv.types.s3 import HIDDEN, PROPERTIES
from nokv.types.values import Caller, FileType

LEVELS_MAX = 6
NAMES_MAX = 4
"""Of each level."""


def has_keys(
    source: Source, caller: Caller, view: int, ino: int, levels: int = LEVELS_MAX
) -> bool | None:
    """Return whether a key lies at or below a directory, or None. A closed one counts as filled."""
    if not levels or (view and view_of(source, view).shard):
        return None
    source.enter(view)
    inode = need_inode(source, view, ino)
    if inode.xattr_bytes and source.get(Family.XATTR, keys.xattr(view, ino, PROPERTIES)):
        return True
    if not inode.children:
        return source.get(Family.XATTR, keys.xattr(view, ino, HIDDEN)) is None
    usage = load_usage(source, view, ino)  # it includes the targets of dangling links
    if usage.size_bytes > usage.entries * SYMLINK_TARGET_BYTES_MAX or not may(inode, caller, R | X):
        return True
    prefix = keys.inode(view, ino)
    rows, _ = page_at(shard_of(source), Family.DENTRY, prefix, b"", NAMES_MAX, source.at_version)
    entries = [decode_dentry(body_of(value)) for key, value in rows if key[len(prefix) :].isascii()]
    if any(one.file_type == FileType.REGULAR for one in entries):
        return True
    below = next((one for one in entries if one.file_type == FileType.DIRECTORY), None)
    found = None if below is None else has_keys(source, caller, *enter(view, below), levels - 1)
    return found if found or inode.children == 1 else None
