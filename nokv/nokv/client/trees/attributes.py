"""Gives a copy the attributes of its source."""

from __future__ import annotations

import stat

from nokv.client.cluster.calls import change
from nokv.client.cluster.core import Core
from nokv.client.entries import copied_mode, file_type
from nokv.client.paths import AnyPath, encode_name
from nokv.client.paths import at as address
from nokv.client.trees.outcomes import Item
from nokv.client.trees.walk import Lister
from nokv.types.commands import (
    Atomic,
    InnerOp,
    RemoveXattr,
    SetAttr,
    SetXattr,
)
from nokv.types.values import ACCESS_LIST, At, Attr, Caller, FileType


async def attributes_of(
    shown: Lister, source: AnyPath, attr: Attr, place: At, caller: Caller
) -> list[InnerOp]:
    """Return the commands that give the inode at `place` the attributes of another one."""
    names = [] if file_type(attr) == FileType.SYMLINK else await shown.listxattr(source)
    xattrs = {encode_name(name): await shown.getxattr(source, name) for name in names}
    return attribute_ops(attr, xattrs, place, caller)


def attribute_ops(
    attr: Attr, xattrs: dict[bytes, bytes], place: At, caller: Caller
) -> list[InnerOp]:
    """Return the same commands for extended attributes that are known."""
    is_root = caller.uid == 0
    in_group = is_root or attr.gid in (caller.gid, *caller.groups)
    owner = attr.uid if is_root else None, attr.gid if in_group else None
    times = {"atime_ns": attr.atime_ns, "mtime_ns": attr.mtime_ns}
    if file_type(attr) == FileType.SYMLINK:
        return [SetAttr(place, uid=owner[0], gid=owner[1], **times)]
    after = attr.uid if is_root else caller.uid, attr.gid if in_group else caller.gid
    mode = copied_mode(attr.mode, (attr.uid, attr.gid), after)
    if in_group and file_type(attr) == FileType.DIRECTORY:  # here the bit lends no rights
        mode |= attr.mode & stat.S_ISGID
    ops: list[InnerOp] = [RemoveXattr(place, ACCESS_LIST)]  # inherited from the new parent
    if xattrs:  # setting them needs w, which the final mode or ACL may lack
        ops.append(SetAttr(place, mode=0o700))
    ops += [SetXattr(place, name, xattrs[name]) for name in sorted(xattrs, key=ACCESS_LIST.__eq__)]
    return [*ops, SetAttr(place, mode=mode, uid=owner[0], gid=owner[1], **times)]


async def copy_attributes(core: Core, shown: Lister, item: Item) -> None:
    """Give a copy the mode, times and extended attributes of its source; for root, the owner."""
    place = address(item.target, follow=item.is_named)
    ops = await attributes_of(shown, item.source, item.attr, place, core.caller)
    await change(core, core.options, Atomic(tuple(ops)))
