"""Give a new file the rights of the one that it replaces, or narrower rights."""

from __future__ import annotations

import stat
import struct
from contextlib import suppress
from functools import reduce
from operator import and_, or_
from typing import Final

from msgspec.structs import replace

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.errors import NoAttribute, NotFound
from nokv.types.acls import ACL_GROUP, ACL_GROUP_OBJ, ACL_MASK, ACL_USER
from nokv.types.commands import InnerOp, SetAttr, SetXattr
from nokv.types.reads import AttrReply, BytesReply, GetAttr, GetXattr
from nokv.types.values import ACCESS_LIST, At, Attr, Caller

_ENTRY: Final = struct.Struct("<HHI")
_VERSION: Final = struct.pack("<I", 2)
_OWNER, _GROUP, _MASK, _OTHERS = ((tag, 2**32 - 1) for tag in (1, ACL_GROUP_OBJ, ACL_MASK, 0x20))


async def keep_rights(core: Core, options: Options, parent: At, name: bytes) -> list[InnerOp]:
    """Return the operations that follow a swap of the caller's staged file over this name."""
    at, acl = replace(parent, path=(*parent.path, name), follow=False), b""
    try:
        old = (await query(core, options, GetAttr(at), AttrReply)).attr
        if not stat.S_ISREG(old.mode):
            return []
        with suppress(NoAttribute):
            acl = (await query(core, options, GetXattr(at, ACCESS_LIST), BytesReply)).data
    except NotFound:
        return []
    return rights_ops(at, options.caller or core.caller, old, acl)


def rights_ops(at: At, caller: Caller, old: Attr, acl: bytes) -> list[InnerOp]:
    """Return the same operations if the old file and its ACL are known."""
    ops: list[InnerOp] = []
    if not caller.uid:
        ops, caller = [SetAttr(at, uid=old.uid, gid=old.gid)], Caller(old.uid, old.gid)
    elif old.gid in (caller.gid, *caller.groups):
        ops = [SetAttr(at, gid=old.gid)]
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
