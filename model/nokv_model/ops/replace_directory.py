"""Replacing an entry, from state format 2 on: a replaced directory keeps its identity."""

from __future__ import annotations

from nokv.errors import NotPermitted
from nokv.types.trash import Replaced
from nokv_model.core import access
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode, file_type


def remove_or_trash(step: Step, parent: Inode, name: bytes, *, to_trash: bool) -> Replaced:
    """Remove an entry, into the trash or permanently."""
    from nokv_model.ops.trash import discard

    inode = access.require_deletable(step.forest, step.caller, parent, name, step.state.format)
    if inode.is_directory and not access.owns(step.caller, inode):
        message = "the directory is another's"
        raise NotPermitted(message)
    step.require_no_flags_below(inode)
    step.require_few_views(inode)
    entries, size = step.forest.usage(inode) if inode.is_directory else (0, inode.counted_bytes)
    keep_ns = step.state.keep_ns if to_trash else 0
    if keep_ns:
        discard(step, parent, name)
    else:
        step.remove(parent, name)
    trash = step.version if keep_ns else 0
    return Replaced(file_type(inode.mode), entries, size, parent.view, trash, keep_ns)


def inherit_identity(step: Step, old: Inode, new: Inode) -> None:
    """Give a new directory the identity and attributes of the one that it replaces."""
    step.continued[new.key] = old.key
    new.identity = step.state.identity(old)
    new.first = old.first or old.number
    step.state.follow(old.key, new.key)
    if old.key == step.state.root_of(old.view):
        step.successors.append((old.view, new.key))
    new.log, old.log = old.log, ()
    new.mode, new.uid, new.gid, new.flags = old.mode, old.uid, old.gid, old.flags
    new.access_acl, new.default_acl = old.access_acl, old.default_acl
    new.xattrs, new.quota = dict(old.xattrs), old.quota
