"""Give a new file the rights and attributes of the one that it replaces, or narrower rights."""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import reduce
from operator import and_, or_
from typing import Final

from nokv.client.inner import Components
from nokv.errors import PermissionDenied
from nokv.gateway.namespace.buckets import Bucket
from nokv.types.acls import ACL_GROUP, ACL_GROUP_OBJ, ACL_MASK, ACL_USER
from nokv.types.commands import InnerOp, SetAttr, SetXattr
from nokv.types.s3 import MARKS
from nokv.types.values import ACCESS_LIST, Attr, Caller

_ENTRY: Final = struct.Struct("<HHI")
_VERSION: Final = struct.pack("<I", 2)
_OWNER, _GROUP, _MASK, _OTHERS = ((tag, 2**32 - 1) for tag in (1, ACL_GROUP_OBJ, ACL_MASK, 0x20))


async def inherited(bucket: Bucket, names: Components, old: Attr) -> list[InnerOp]:
    """Return the operations for the token's new file at a path that now leads to `old`."""
    at, caller, ops = bucket.at(names), bucket.core.caller, list[InnerOp]()
    found = await bucket.xattr_names(names)
    with suppress(PermissionDenied):
        for name in sorted({*found} - {*MARKS, ACCESS_LIST}):
            ops.append(SetXattr(at, name, await bucket.xattr(names, name)))
    if old.gid in (caller.gid, *caller.groups):
        ops.append(SetAttr(at, gid=old.gid))
    acl = await bucket.xattr(names, ACCESS_LIST) if ACCESS_LIST in found else b""
    return [*ops, SetXattr(at, ACCESS_LIST, _list_for(caller, old, acl))]


def _list_for(caller: Caller, old: Attr, acl: bytes) -> bytes:
    """Return an ACL that names the old owner and group, if they would otherwise lose access."""
    bits = {_OWNER: old.mode >> 6 & 7, _GROUP: old.mode >> 3 & 7, _OTHERS: old.mode & 7}
    mask = bits[_GROUP]
    for tag, allowed, number in _ENTRY.iter_unpack(acl[4:]):
        if tag in (ACL_USER, ACL_GROUP, ACL_GROUP_OBJ):
            bits[tag, number] = allowed & mask
    is_member = old.gid in (caller.gid, *caller.groups)
    if acl and is_member and caller.uid == old.uid:
        return acl
    if not is_member and (acl or bits[_GROUP] != bits[_OTHERS]):
        bits[ACL_GROUP, old.gid] = max(bits[_GROUP], bits.get((ACL_GROUP, old.gid), 0))
        # A member of the new group may also be in any other group, or in none.
        bits[_GROUP] = reduce(and_, (one for (tag, _), one in bits.items() if tag >= ACL_GROUP))
    if caller.uid != old.uid:
        if old.uid and (acl or not bits[_GROUP] & bits[_OTHERS] & 4):
            bits[ACL_USER, old.uid] = bits[_OWNER]
        bits[_OWNER] |= 6
    if len(bits) > 3:
        bits[_MASK] = reduce(
            or_, (one for key, one in bits.items() if key not in (_OWNER, _OTHERS))
        )
    return _VERSION + b"".join(_ENTRY.pack(tag, bits[tag, n], n) for tag, n in sorted(bits))
