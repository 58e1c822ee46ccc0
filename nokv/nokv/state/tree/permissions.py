"""Check permissions: POSIX mode bits and ACLs, the sticky bit, inode flags.

These are pure functions of the records and the caller. uid 0 passes every check except those of
inode flags.
"""

from __future__ import annotations

from nokv.errors import Immutable, NotPermitted, PermissionDenied
from nokv.state.context import Context, is_directory
from nokv.state.store.records import Inode
from nokv.state.tree.acl import allows
from nokv.types.formats import LINUX_RIGHTS_FORMAT
from nokv.types.values import Caller, FileType, InodeFlag

R, W, X = 4, 2, 1

SET_UID = 0o4000
SET_GID = 0o2000
STICKY = 0o1000
GROUP_X = 0o010
PERMISSIONS = 0o7777

_DIRECTORY = int(FileType.DIRECTORY)
_IMMUTABLE = int(InodeFlag.IMMUTABLE)
_FROZEN = int(InodeFlag.IMMUTABLE | InodeFlag.APPEND)


class Owner(Caller, frozen=True):
    """A caller with all permissions on the caller's own inodes, which chmod could grant anyway."""


def as_owner(caller: Caller) -> Owner:
    """Return the caller for a merge, which must also copy read-only files and directories."""
    return Owner(caller.uid, caller.gid, caller.groups, caller.principal, caller.grant)


def in_group(caller: Caller, gid: int) -> bool:
    """Whether the group is the caller's own or a supplementary one."""
    return gid == caller.gid or gid in caller.groups


def owns(inode: Inode, caller: Caller) -> bool:
    """Whether the caller is the owner, or root."""
    return caller.uid in (0, inode.uid)


def may(inode: Inode, caller: Caller, mask: int) -> bool:
    """Whether the caller has all permissions in `mask` (R | W | X), by mode bits or ACL."""
    uid = caller.uid
    if uid == 0:
        return True
    mode = inode.mode
    if uid == inode.uid:
        mode = mask if type(caller) is Owner else mode >> 6
    elif inode.acls is not None and inode.acls.access:
        return allows(inode.acls.access, inode.gid, caller, mask)
    elif in_group(caller, inode.gid):
        mode >>= 3
    return mode & mask == mask


def permissions(inode: Inode, caller: Caller) -> int:
    """Return which of R, W and X the caller has."""
    if caller.uid == 0:
        return R | W | X
    return sum(one for one in (R, W, X) if may(inode, caller, one))


def need(inode: Inode, caller: Caller, mask: int, what: str = "") -> None:
    """Raise PermissionDenied unless the caller has all permissions in `mask`.

    `what` names the inode in the message; empty: by its type.
    """
    if caller.uid and not may(inode, caller, mask):
        wanted = "".join(letter for letter, bit in zip("rwx", (R, W, X), strict=True) if mask & bit)
        message = "permission denied: uid {0} lacks '{1}' for {3} (mode {2:04o}, owner {4}:{5})"
        what = what or ("the directory" if is_directory(inode) else "the file")
        mode = inode.mode & PERMISSIONS
        raise PermissionDenied(message, caller.uid, wanted, mode, what, inode.uid, inode.gid)


def need_owner(inode: Inode, caller: Caller) -> None:
    """Raise NotPermitted unless the caller is the owner or root."""
    if not owns(inode, caller):
        message = "only the owner (uid {1}) or root may do this, not uid {0}"
        raise NotPermitted(message, caller.uid, inode.uid)


def need_root(caller: Caller, what: str) -> None:
    """Raise NotPermitted unless the caller is root."""
    if caller.uid:
        message = "{} is only allowed for root"
        raise NotPermitted(message, what)


def to_change(caller: Caller, state_format: int) -> int:
    """Return the permissions to change a directory, which one entry of an ACL must give."""
    return W if caller.grant is None and state_format < LINUX_RIGHTS_FORMAT else W | X


def may_create(parent: Inode, caller: Caller, state_format: int) -> None:
    """Raise unless the caller may create an unused name in `parent`.

    Check the search permission (x) first. Raises PermissionDenied (no w) or Immutable.
    """
    need(parent, caller, to_change(caller, state_format), "the parent directory")
    if parent.flags & _IMMUTABLE:
        message = "the directory is immutable"
        raise Immutable(message)


def may_delete(parent: Inode, entry: Inode, caller: Caller, state_format: int) -> None:
    """Raise unless the caller may remove an entry of `parent`.

    Check the search permission (x) first. Raises PermissionDenied (no w), NotPermitted (sticky) or
    Immutable.
    """
    need(parent, caller, to_change(caller, state_format), "the parent directory")
    if parent.mode & STICKY and not (owns(parent, caller) or owns(entry, caller)):
        message = "uid {} owns neither the entry nor the directory, which is sticky"
        raise NotPermitted(message, caller.uid)
    need_mutable(parent, "the directory")
    need_mutable(entry, "the entry")


def need_mutable(inode: Inode, what: str) -> None:
    """Raise Immutable if the inode is immutable or append-only."""
    if inode.flags & _FROZEN:
        message = f"{what} is immutable or append-only"
        raise Immutable(message)


def clear_privileges(ctx: Context, inode: Inode) -> int:
    """Return a file's mode after a write or chown, which is without set-uid.

    Set-gid remains only if the group may not execute the file, and the caller could set the bit.
    """
    is_stranger = ctx.caller.uid and not in_group(ctx.caller, inode.gid)
    if inode.mode & GROUP_X or (is_stranger and ctx.counters.format >= LINUX_RIGHTS_FORMAT):
        return inode.mode & ~(SET_UID | SET_GID)
    return inode.mode & ~SET_UID


def inherit(parent: Inode, caller: Caller, mode: int) -> tuple[int, int]:
    """Return the mode and gid of a new inode in `parent`. `mode` includes the type bits."""
    directory = mode >> 12 == _DIRECTORY
    gid = caller.gid
    if parent.mode & SET_GID:
        gid = parent.gid
        if directory:
            mode |= SET_GID
    privileged = mode & (SET_GID | GROUP_X) == SET_GID | GROUP_X
    if privileged and not directory and caller.uid and not in_group(caller, gid):
        mode &= ~SET_GID
    return mode, gid
