"""Build a staged tree out of sight with many commands, then make it visible with one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    AlreadyExists,
    CrossesView,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    Stale,
    WindowFull,
)
from nokv.state.arguments import check_at, check_name
from nokv.state.context import (
    DIRECTORY,
    REGULAR,
    S_IFMT,
    Context,
    ancestors_of,
    enter,
    is_alive,
    is_directory,
    load_attr,
    load_dentry,
    need_inode,
    root_of,
)
from nokv.state.ops.attributes.set_quota import room_below, set_limits
from nokv.state.ops.names.replace_directory import Before, put_away, take_over, take_quota
from nokv.state.ops.session import need_session
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Dentry, Inode, Session, Usage
from nokv.state.tree import permissions
from nokv.state.tree.acl import inherited, passed_on
from nokv.state.tree.inodes import touch_directory
from nokv.state.tree.logs import add_record
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.views.lifecycle import detach_tree, need_here
from nokv.types.commands import StageBegin, StageDrop, StageMode, StageSwap
from nokv.types.copies import NO_LIMIT
from nokv.types.events import EventKind
from nokv.types.formats import (
    NET_QUOTA_FORMAT,
    SAME_DIRECTORY_FORMAT,
    STAGE_INHERITS_FORMAT,
)
from nokv.types.limits import STAGES_MAX, UINT63_MAX
from nokv.types.logs import RecordKind
from nokv.types.results import Done, Made, Published
from nokv.types.trash import Replaced


def check_begin(op: StageBegin) -> None:
    """Raise the typed error of a type that cannot be staged, or of an invalid address."""
    if op.mode & S_IFMT not in (DIRECTORY, REGULAR) or op.mode & ~(S_IFMT | 0o7777):
        message = f"mode {op.mode:o} is no directory's or regular file's"
        raise InvalidArgument(message)
    if op.parent is not None:
        check_at(op.parent)
        check_name(op.name)


def check_swap(op: StageSwap) -> None:
    """Raise the typed error of an invalid address, name or mode."""
    check_at(op.parent)
    check_name(op.name)
    if op.stage_mode not in (StageMode.CREATE, StageMode.REPLACE):
        message = f"stage mode {op.stage_mode}"
        raise InvalidArgument(message)


def stage_begin(ctx: Context, op: StageBegin) -> Made:
    """Create the hidden root of a staged tree. Only statfs counts it."""
    root_of(ctx.txn, op.view)
    need_here(ctx, op.view)
    session = need_session(ctx)
    stages = tuple(stage for stage in session.stages if _lives(ctx, stage[0]))
    if len(stages) >= STAGES_MAX:
        message = f"the session has {STAGES_MAX} staged trees"
        raise WindowFull(message, hint="swap or drop one of them")
    now = ctx.wall_ns
    ino = ctx.new_inode()
    inode = Inode(
        op.mode,
        ctx.caller.uid,
        ctx.caller.gid,
        2 if op.mode & S_IFMT == DIRECTORY else 0,
        0,
        now,
        now,
        now,
        0,
        stage=ctx.session_id,
    )
    ctx.store_inode(op.view, ino, inode)
    if op.parent is not None:
        parent = resolve_parent(ctx.txn, ctx.caller, ctx.session_id, op.parent)
        target = _target(ctx, parent, op.name)
        if ctx.counters.format >= STAGE_INHERITS_FORMAT and is_directory(inode):
            ctx.store_inode(op.view, ino, _placed(ctx, inode, parent, target))
        entries, size_bytes = _room(ctx, parent, target)
        if is_directory(inode) and (entries or size_bytes):
            set_limits(ctx, op.view, ino, entries, size_bytes)
    ctx.counters.files += 1
    ctx.session = replace(session, stages=(*stages, (op.view, ino)))
    attr = load_attr(ctx.txn, op.view, ino)
    assert attr is not None
    return Made(attr)


def _lives(ctx: Context, view: int) -> bool:
    """Whether a view is alive. Its staged trees end with it."""
    return is_alive(ctx.txn, view)


def _target(ctx: Context, parent: Found, name: bytes) -> tuple[Inode, Usage] | None:
    """Return the inode that a name leads to, with its usage, or None."""
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, name)
    if dentry is None:
        return None
    view, ino = enter(parent.view, dentry)
    inode = need_inode(ctx.txn, view, ino)
    return inode, ctx.usage(view, ino) if is_directory(inode) else Usage(0, inode.size)


def _placed(ctx: Context, root: Inode, parent: Found, target: tuple[Inode, Usage] | None) -> Inode:
    """Return the staged root with the attributes that entries inherit at its destination.

    These are the group, with the set-gid bit, and the default ACL.
    """
    if target is None or not is_directory(target[0]):
        mode, gid = permissions.inherit(parent.inode, ctx.caller, root.mode)
        return replace(root, mode=mode, gid=gid, acls=passed_on(parent.inode))
    was = target[0]
    gid = was.gid if was.mode & permissions.SET_GID else root.gid
    mode = root.mode | was.mode & permissions.SET_GID
    return replace(root, mode=mode, gid=gid, acls=passed_on(was))


def _room(ctx: Context, parent: Found, target: tuple[Inode, Usage] | None) -> tuple[int, int]:
    """Return the (entries, bytes) that fit at the destination of a staged root; 0 means no limit.

    They become the quota of the staged tree, which then rejects excess data early instead of after
    the whole upload. The swap checks the quotas again.
    """
    freed = Usage(0, 0) if target is None else Usage(1 + target[1].entries, target[1].size_bytes)
    # If a directory above exceeds its limit, format 1 rejects even a replacement that is smaller.
    least = 0 if ctx.counters.format >= NET_QUOTA_FORMAT else -UINT63_MAX
    entries, size_bytes = room_below(ctx, parent.view, parent.ino, freed, least)
    entries = max(entries - 1, 1) if entries else 0
    if target is not None and ctx.counters.format >= STAGE_INHERITS_FORMAT:
        entries = _smaller(entries, target[1].entries_max, target[1].entries)
        size_bytes = _smaller(size_bytes, target[1].size_bytes_max, target[1].size_bytes)
    return entries, size_bytes


def _smaller(room: int, limit: int, used: int) -> int:
    """Return the room under a directory's own quota too, which rejects only growth; 0: no limit."""
    return min(room or UINT63_MAX, max(limit, used)) if limit else room


def _own_stage(ctx: Context, session: Session, view: int, stage: int) -> Inode | None:
    """Return a staged root of the session, or None if its view is gone. Raises Stale."""
    if (view, stage) not in session.stages:
        message = f"{view}:{stage} is no staged tree of this session"
        raise Stale(message)
    if not is_alive(ctx.txn, view):
        return None
    inode = need_inode(ctx.txn, view, stage)
    assert inode.stage == ctx.session_id, "a session's list and the inode disagree"
    return inode


def _without(session: Session, view: int, stage: int) -> Session:
    return replace(session, stages=tuple(s for s in session.stages if s != (view, stage)))


def stage_drop(ctx: Context, op: StageDrop) -> Done:
    """Delete a staged tree."""
    session = need_session(ctx)
    inode = _own_stage(ctx, session, op.view, op.stage)
    if inode is not None:
        detach_tree(ctx, op.view, op.stage, inode)
    ctx.session = _without(need_session(ctx), op.view, op.stage)  # locks may have ended
    return Done()


def stage_swap(ctx: Context, op: StageSwap) -> Published:
    """Make a staged tree visible under a name, and remove what the name led to before."""
    session = need_session(ctx)
    staged = _own_stage(ctx, session, op.view, op.stage)
    root = root_of(ctx.txn, op.view)
    assert staged is not None, "a staged tree of a living view"
    parent = resolve_parent(ctx.txn, ctx.caller, ctx.session_id, op.parent)
    if parent.view != op.view or ancestors_of(ctx.txn, op.view, parent.ino)[-1] != root:
        message = "a staged tree enters its own view's tree, not another staged one"
        raise CrossesView(message)
    permissions.need(parent.inode, ctx.caller, permissions.X)
    dentry = load_dentry(ctx.txn, parent.view, parent.ino, op.name)
    freed = Usage(0, 0)
    same: Before | None = None
    """The directory whose identity the staged one takes over."""
    replaced: Replaced | None = None
    if dentry is not None:
        if op.stage_mode == StageMode.CREATE:
            raise AlreadyExists("{}: file exists", printable_at(op.parent, op.name))
        old = _replace_target(ctx, op, staged, parent, dentry)
        freed = old.freed
        if ctx.counters.format >= SAME_DIRECTORY_FORMAT:
            replaced = old.reply
            same = old if is_directory(staged) else None
    else:
        permissions.may_create(parent.inode, ctx.caller, ctx.counters.format)
    directory = is_directory(staged)
    before = need_inode(ctx.txn, parent.view, parent.ino)
    touch_directory(ctx, parent.view, parent.ino, before, children=1, nlink=1 if directory else 0)
    mode, acls = staged.mode, staged.acls
    if acls is None or (ctx.counters.format >= STAGE_INHERITS_FORMAT and acls == passed_on(before)):
        mode, acls = inherited(before, mode, 0)
    after = replace(
        staged,
        mode=mode,
        acls=acls,
        parent=parent.ino,
        name=op.name,
        stage=0,
        nlink=staged.nlink if directory else 1,
        generation=staged.generation if directory else ctx.version,
        ctime_ns=ctx.wall_ns,
    )
    if same is not None:
        after = take_over(ctx, same, op.view, op.stage, after)
    ctx.store_inode(op.view, op.stage, after)
    ctx.put_dentry(op.view, parent.ino, op.name, Dentry(staged.mode >> 12, op.stage))
    inside = ctx.usage(op.view, op.stage)
    if same is not None:
        take_quota(ctx, same, op.view, op.stage)
    elif inside.entries_max or inside.size_bytes_max:
        set_limits(ctx, op.view, op.stage, NO_LIMIT, NO_LIMIT)
    ctx.add_usage(  # one update, so that quotas see the total change
        op.view,
        parent.ino,
        inside.entries + 1 - freed.entries,
        inside.size_bytes + after.size - freed.size_bytes,
        -freed.grafts,
    )
    ctx.session = _without(need_session(ctx), op.view, op.stage)  # locks may have ended
    ctx.emit(
        EventKind.MOVE_IN if directory else EventKind.PUBLISH,
        op.view,
        parent.ino,
        op.name,
        op.stage,
        size=after.size,
        generation=ctx.version,
        replaces=None if same is None else same.event,
    )
    if directory:
        add_record(ctx, op.view, op.stage, RecordKind.PUBLISH)
    attr = load_attr(ctx.txn, op.view, op.stage)
    return Published(op.stage, ctx.version, after.size, 0, attr, replaced)


def _replace_target(
    ctx: Context, op: StageSwap, staged: Inode, parent: Found, dentry: Dentry
) -> Before:
    """Remove what the name leads to, if a staged tree or file of this type may replace it."""
    view, ino = enter(parent.view, dentry)
    target = need_inode(ctx.txn, view, ino)
    permissions.may_delete(parent.inode, target, ctx.caller, ctx.counters.format)
    if is_directory(staged) and not is_directory(target):
        raise NotADirectory("{} is not a directory", printable_at(op.parent, op.name))
    if not is_directory(staged) and is_directory(target):
        raise IsADirectory("{} is a directory", printable_at(op.parent, op.name))
    return put_away(ctx, parent, op.parent, op.name, dentry, to_trash=op.trash)


CHECKS: dict[type, Callable[[Any], None]] = {StageBegin: check_begin, StageSwap: check_swap}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    StageBegin: stage_begin,
    StageDrop: stage_drop,
    StageSwap: stage_swap,
}
