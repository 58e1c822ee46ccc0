"""Set, remove and read access control lists, which are stored in the inode."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import NoAttribute, NotSupported, PermissionDenied, ResultTooLarge
from nokv.state.context import S_IFMT, Context, is_directory, is_symlink
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode
from nokv.state.tree import acl
from nokv.state.tree.permissions import SET_GID, in_group, need_mutable, need_owner
from nokv.state.tree.resolve import Found, resolve
from nokv.types.commands import RemoveXattr, SetXattr
from nokv.types.limits import XATTR_LIST_BYTES_MAX

_PERMISSIONS = 0o777


def changed(ctx: Context, op: SetXattr | RemoveXattr) -> tuple[Found, Inode] | None:
    """Return the inode with an access control list set or removed. The caller writes it.

    Returns None for removing the default ACL of a file, which cannot have one.

    As on Linux, the flags of setxattr(2) have no effect, and a missing list may be removed.
    Removing the access ACL keeps the mode bits.
    """
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.target)
    inode = found.inode
    need_mutable(inode, "the inode")
    if is_symlink(inode):
        message = "a symbolic link has no access control list"
        raise NotSupported(message)
    entries = acl.parse(op.value) if isinstance(op, SetXattr) else ()
    access = inode.acls.access if inode.acls is not None else b""
    default = inode.acls.default if inode.acls is not None else b""
    mode = inode.mode
    if op.name == acl.DEFAULT:
        if not is_directory(inode):
            if not entries:
                return None
            message = "only a directory has a default access control list"
            raise PermissionDenied(message)
        default = acl.encode(entries) if entries else b""
    need_owner(inode, ctx.caller)
    if op.name == acl.ACCESS:
        access = b""
        if entries:
            bits, is_minimal = acl.mode_of(entries)
            access = b"" if is_minimal else acl.encode(entries)
            mode = mode & ~_PERMISSIONS | bits
            if ctx.caller.uid and not in_group(ctx.caller, inode.gid):
                mode &= ~SET_GID
    assert mode & S_IFMT == inode.mode & S_IFMT, "a list changes permission bits only"
    after = replace(inode, mode=mode, acls=acl.lists(access, default), ctime_ns=ctx.wall_ns)
    if after.xattr_bytes + acl.names_bytes(after) > XATTR_LIST_BYTES_MAX:
        message = f"names of attributes over {XATTR_LIST_BYTES_MAX} bytes"
        raise ResultTooLarge(message)
    return found, after


def shown(inode: Inode, name: bytes) -> bytes:
    """Return a list as the value of its attribute. Raises NoAttribute or NotSupported."""
    if is_symlink(inode):
        message = "a symbolic link has no access control list"
        raise NotSupported(message)
    value = b""
    if inode.acls is not None:
        value = inode.acls.access if name == acl.ACCESS else inode.acls.default
    if not value:
        message = f"no attribute {printable(name)}"
        raise NoAttribute(message)
    return value
