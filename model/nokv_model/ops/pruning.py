"""Directories that have lost their last S3 key."""

from __future__ import annotations

from nokv.errors import NotEmpty, NotPermitted
from nokv.types.events import EventKind
from nokv.types.results import Done
from nokv.types.s3 import HIDDEN, IMPLICIT, MARKS, PROPERTIES, Prune, Removal, first_rights
from nokv_model.core import access, acls
from nokv_model.core.step import Step
from nokv_model.core.tree import ROOT, Inode
from nokv_model.ops.attributes import check_names
from nokv_model.ops.schedules import has_schedule


def prune(step: Step, op: Prune) -> Done:
    """Remove or hide a directory without a key."""
    inode = access.Resolver(step.forest, step.caller).parent(op.target)
    xattrs = dict(inode.xattrs)
    if op.deletes_marker:
        xattrs.pop(PROPERTIES, None)
    parent, is_required = None, op.removal == Removal.REQUIRED
    if not inode.entries and PROPERTIES not in xattrs:
        parent = _removable_from(step, inode)
        xattrs.setdefault(HIDDEN, b"")
    elif is_required:
        raise NotEmpty("the directory has a key")
    may_end = parent and op.removal != Removal.NEVER and not _is_protected(step, inode)
    if parent and may_end and (is_required or _is_unused(step, inode, parent)):
        [(_, name)] = inode.names
        step.remove(parent, name)
        step.event(EventKind.REMOVE, inode, (parent, name))
    elif is_required:
        raise NotPermitted("the directory must remain")
    elif xattrs != inode.xattrs:
        if parent is None:
            access.require(step.caller, inode, access.W)
            access.require_flags_clear(inode, access.FROZEN)
        inode.xattrs = xattrs
        check_names(inode)
        step.touch(inode)
        step.event_of(EventKind.XATTR, inode)
    return Done()


def _removable_from(step: Step, inode: Inode) -> Inode | None:
    key = step.forest.parent(inode)
    if key is None or key[0] != inode.view or (step.forest.shard and key == ROOT):
        return None
    parent = step.forest.inodes[key]
    try:
        access.require_deletable_entry(step.caller, parent, inode, step.state.format)
    except PermissionError:
        return None
    return parent


def _is_protected(step: Step, inode: Inode) -> bool:
    is_cloned = any(
        one.identity == step.state.identity(inode) or one.path == step.forest.path(inode)
        for one in step.state.origins.values()
        if one.first == (inode.first or inode.number)
    )
    return is_cloned or any(inode.quota) or has_schedule(step.state, inode)


def _is_unused(step: Step, inode: Inode, parent: Inode) -> bool:
    state, default = step.state, parent.default_acl
    above = {step.forest.inodes[key].first or key[1] for key in step.forest.all_ancestors(inode)}
    return not (
        inode.xattrs.get(IMPLICIT) != first_rights(inode.uid, inode.gid, inode.mode)
        or inode.xattrs.keys() - MARKS
        or inode.default_acl != default
        or inode.access_acl != (None if default is None or acls.is_minimal(default) else default)
        or inode.log
        or inode.key in state.delegations
        or any(one.place == inode.key for one in state.snapshots.values())
        or any(place[:2] == inode.key and one.count() for place, one in state.locks.items())
        or any(
            one.first in above and (one.moved or inode.number < state.views[view].first_inode)
            for view, one in state.origins.items()
        )
    )
