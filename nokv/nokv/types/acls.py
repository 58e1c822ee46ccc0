"""Check a stored access control list."""

from __future__ import annotations

import struct
from typing import Final

from nokv.types.values import Caller

ACL_USER: Final = 0x02
ACL_GROUP_OBJ: Final = 0x04
ACL_GROUP: Final = 0x08
ACL_MASK: Final = 0x10


def acl_allows(acl: bytes, gid: int, caller: Caller, wanted: int) -> bool:
    """Return whether an ACL grants these permissions to a caller who is not the owner: acl(5)."""
    entries, own = list(struct.iter_unpack("<HHI", acl[4:])), {caller.gid, *caller.groups}
    mask = next(bits for tag, bits, _ in entries if tag == ACL_MASK)
    as_user = [bits & mask for tag, bits, uid in entries if tag == ACL_USER and uid == caller.uid]
    as_member = [
        bits & mask
        for tag, bits, named in entries
        if (tag == ACL_GROUP_OBJ and gid in own) or (tag == ACL_GROUP and named in own)
    ]
    as_other = [entries[-1][1]]
    return any(not wanted & ~bits for bits in as_user or as_member or as_other)
