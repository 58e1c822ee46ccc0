"""Decide whether a file has the attributes that it had earlier."""

from __future__ import annotations

import stat

from msgspec.structs import replace

from nokv.client.paths import encode_name
from nokv.client.reads import ReadHandle
from nokv.client.trees.attributes import attribute_ops
from nokv.types.commands import SetAttr
from nokv.types.values import At, Attr, Caller


def for_group(was: Attr, gid: int, caller: Caller) -> Attr:
    """Return what to restore. If `gid` replaces the old group, it gets no more than others."""
    if not caller.uid or was.gid in (gid, caller.gid, *caller.groups):
        return was
    return replace(was, mode=was.mode & ~(stat.S_IRWXG & ~(was.mode << 3)))


def has_same_rights(was: Attr, now: Attr, caller: Caller) -> bool:
    """Return whether owner and mode are as they were, or as near as the caller can restore them."""
    if (was.mode, was.uid, was.gid) == (now.mode, now.uid, now.gid):
        return True
    best = attribute_ops(for_group(was, now.gid, caller), {}, At(), caller)[-1]
    assert isinstance(best, SetAttr)
    return (
        now.uid == (caller.uid or was.uid)
        and best.gid in {None, now.gid}
        and best.mode in {None, stat.S_IMODE(now.mode)}
    )


async def xattrs_of(shown: ReadHandle, path: str, attr: Attr) -> dict[bytes, bytes]:
    """Return the extended attributes of a name, with its ACLs."""
    names = [] if stat.S_ISLNK(attr.mode) else await shown.listxattr(path)
    return {encode_name(name): await shown.getxattr(path, name) for name in names}
