"""The owner and mode that a merge with `chown` gives to an inode.

The state machine applies this rule, and the client predicts it (docs/reference/rules.md: Merges).
"""

from __future__ import annotations

import stat
from typing import Final, NamedTuple

from nokv.types.acls import acl_allows
from nokv.types.values import Caller

SET_ID: Final = stat.S_ISUID | stat.S_ISGID


class NewOwner(NamedTuple):
    """The caller of a merge, and the attributes of its target directory."""

    caller: Caller
    mode: int
    uid: int
    gid: int

    def may_take(self, mode: int, uid: int, gid: int, acl: bytes) -> bool:
        """Return whether an inode passes to this owner, who must already be able to read it."""
        if self.uid in (0, uid):
            return True
        if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            return False
        # Root does not know the owner's groups. Group 0 is often left over from mkdir by root.
        reader = self.caller if self.caller.uid else Caller(self.uid, self.gid or -1)
        wanted = 0o5 if stat.S_ISDIR(mode) else 0o4
        if acl:
            return acl_allows(acl, gid, reader, wanted)
        return (mode >> 3 if gid in (reader.gid, *reader.groups) else mode) & wanted == wanted

    def lost_bits(self, mode: int) -> int:
        """Return the set-id bits to clear. Directories keep set-gid if the target has it."""
        return SET_ID & ~(self.mode & stat.S_ISGID) if stat.S_ISDIR(mode) else SET_ID

    def fields(self, mode: int, uid: int, gid: int, acl: bytes) -> dict[str, int]:
        """Return the mode, uid and gid with which an inode arrives."""
        if self.may_take(mode, uid, gid, acl):
            uid, gid = self.uid, self.gid
        return {"mode": mode & ~self.lost_bits(mode), "uid": uid, "gid": gid}
