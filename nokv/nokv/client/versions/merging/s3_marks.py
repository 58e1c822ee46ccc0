"""Merge the attributes of the S3 gateway. Only metadata that users have set can conflict."""

from __future__ import annotations

import stat
from contextlib import suppress
from typing import Final

import msgspec

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.identity import MergeFile
from nokv.client.versions.merging.resolution import Conflicts
from nokv.client.versions.merging.results import CHANGED_TWICE, ONE_NAME
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import SOURCE
from nokv.types.acls import acl_allows
from nokv.types.s3 import HIDDEN, PROPERTIES, Label
from nokv.types.values import Caller

_AUTOMATIC: Final = ("x-amz-meta-mtime", "x-amz-meta-s3cmd-attrs", "x-amz-meta-mc-attrs")
_NO_TYPE: Final = ("binary/octet-stream", "application/octet-stream", "application/x-directory")
"""Headers and content types that clients add unasked."""


def mark_of(item: Item | None, name: bytes = PROPERTIES) -> bytes | None:
    """Return the digest of an attribute, or None."""
    return None if item is None else dict(item.node.xattrs).get(name)


def merge_marks(file: MergeFile, contents: Contents, conflicts: Conflicts, caller: Caller) -> None:
    """Set `file.marks`, after its contents are decided. Raises Missing."""
    base, source, target = file.items
    if source is None or target is None or file.is_brought or file.has_conflict:
        return
    before, theirs, ours = map(mark_of, file.items)
    is_taken = file.is_refilled  # metadata belongs to the contents
    if not is_taken and theirs not in (before, ours) and contents.are_equal(source, target):
        old, new, own = (_headers(contents, one) for one in file.items)
        if new in (old, own):
            is_taken = source.is_directory and before == ours and _may_mark(target, caller)
        elif own == old or not own:
            is_taken = True
        elif new:
            is_taken = conflicts.resolve(CHANGED_TWICE if base else ONE_NAME, file) == SOURCE
        if is_taken and not source.is_directory:  # the ETag must follow
            file.is_brought = base is None or base.key != source.key
            file.is_refilled = not file.is_brought
    if is_taken and theirs != ours and not file.is_brought:
        file.marks += ((PROPERTIES, theirs),)
    before, theirs, ours = (mark_of(one, HIDDEN) for one in file.items)
    if theirs and not (before or ours) and _may_mark(target, caller):
        file.marks += ((HIDDEN, theirs),)


def _headers(contents: Contents, item: Item | None) -> dict[str, str]:
    if item is not None and mark_of(item):
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            found = msgspec.json.decode(
                contents.readable_xattr(item, PROPERTIES), type=Label
            ).headers
            return {
                k: v for k, v in found.items() if k not in _AUTOMATIC and not v.startswith(_NO_TYPE)
            }
    return {}


def _may_mark(directory: Item, caller: Caller) -> bool:
    """Return whether the caller may copy an attribute. A mark must not make a merge fail."""
    node = directory.node
    if node.flags or caller.uid in (0, node.uid):
        return not node.flags
    if node.mode & stat.S_ISVTX:
        return False
    if node.acls[0]:
        return acl_allows(node.acls[0], node.gid, caller, 0o6)
    return (node.mode >> 3 if node.gid in (caller.gid, *caller.groups) else node.mode) & 0o6 == 0o6
