"""Remove from a token's replies what the modes or a read scope deny it."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.state.context import is_alive, load_attr, need_inode
from nokv.state.store.pinned import Source
from nokv.state.tree.permissions import R, W, X, in_group, may
from nokv.state.tree.token_cover import Cover
from nokv.types.merges import Node, NodesReply
from nokv.types.reads import AttrReply, DirEntry, DirPage, EventsReply, SeenInode
from nokv.types.results import Made
from nokv.types.values import Attr, Caller


def shown[T](present: Source, caller: Caller, cover: Cover, reply: T) -> T:
    """Return a reply without the hashes of unreadable files, and without w in read scopes.

    A short secret can be found from its hash.
    """
    found: object = reply
    if isinstance(reply, AttrReply):
        found = _seen(present, caller, cover, reply)
    elif isinstance(reply, NodesReply):
        found = replace(reply, nodes=tuple(_hashed(caller, one) for one in reply.nodes))
    elif isinstance(reply, EventsReply) and reply.root is not None:
        root, *inodes = (_seen(present, caller, cover, one) for one in (reply.root, *reply.inodes))
        found = replace(reply, root=root, inodes=tuple(inodes))
    elif isinstance(reply, DirPage):
        entries = tuple(_seen(present, caller, cover, one) for one in reply.entries)
        access = reply.access if cover.may_write(reply.directory.view) else reply.access & ~W
        found = replace(reply, entries=entries, access=access)
    return found  # type: ignore[return-value]


def shown_result[T](caller: Caller, value: T) -> T:
    """Return the result of a command without the hash of an unreadable file."""
    found: object = Made(_hashed(caller, value.attr)) if isinstance(value, Made) else value
    return found  # type: ignore[return-value]


def _seen[S: (AttrReply, DirEntry, SeenInode)](
    present: Source, caller: Caller, cover: Cover, one: S
) -> S:
    if one.attr is None:
        return one
    access = (
        one.access & (R | X) if one.access and not cover.may_write(one.attr.view) else one.access
    )
    is_readable = access & R or (one.attr.acls and _acl_lets_read(present, caller, one.attr))
    attr = one.attr if is_readable else _hashed(caller, one.attr)
    return (
        one if (attr, access) == (one.attr, one.access) else replace(one, attr=attr, access=access)
    )


def _acl_lets_read(present: Source, caller: Caller, attr: Attr) -> bool:
    """Return whether a hashed file is current and readable. Mounts need `Attr.is_whole`."""
    if not attr.is_whole or attr.uid == caller.uid or not is_alive(present, attr.view):
        return False
    now = load_attr(present, attr.view, attr.inode)
    is_current = now is not None and now.version == attr.version
    return is_current and may(need_inode(present, attr.view, attr.inode), caller, R)


def _hashed[H: (Attr, Node)](caller: Caller, one: H) -> H:
    """Return attributes with the hash only if the mode alone lets the caller read the file."""
    if one.uid == caller.uid:
        return one
    has_list = bool(one.acls if isinstance(one, Attr) else one.acls[0])
    bits = one.mode >> 3 if in_group(caller, one.gid) else one.mode
    if bits & R and not has_list:
        return one
    if isinstance(one, Node):
        return replace(one, sha256=b"", imported=b"")
    return replace(one, sha256=b"", etag="")
