"""Apply the steps of a merge: ordinary operations, and two that copy from the source's snapshot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from nokv.errors import CopyTooLarge, NokvError, NotFound, TooLarge, VersionNotPinned
from nokv.state import arguments
from nokv.state.arguments import check_at, check_name
from nokv.state.bodies.drops import drop_body
from nokv.state.context import Context, is_directory, is_regular, load_dentry, need_inode, view_of
from nokv.state.ops import copy, create, remove, rename, set_attr
from nokv.state.ops.publish import place_of
from nokv.state.ops.snapshot_clone import add_clone, need_reachable
from nokv.state.scopes.running import check_command
from nokv.state.store import keys
from nokv.state.store.branches import own_at
from nokv.state.store.families import Family
from nokv.state.store.naming import told_at
from nokv.state.store.pinned import Source
from nokv.state.store.records import Dentry, Snapshot, body_of, decode_chunk
from nokv.state.tree.access import R, X, as_owner, clear_privileges, may_create, need
from nokv.state.tree.directories import searchable
from nokv.state.tree.inodes import xattrs_of
from nokv.state.tree.merge_sides import open_snapshot
from nokv.state.tree.resolve import Found, resolve, resolve_parent
from nokv.state.tree.visiting import visit
from nokv.state.views.lifecycle import Shown
from nokv.types.commands import MergeStep, MergeSteps
from nokv.types.events import EventKind
from nokv.types.limits import CHUNK_BYTES, COPY_INLINE_BYTES_MAX, MERGE_HOLDS_MAX, MERGE_STEPS_MAX
from nokv.types.merges import Bring, Refill
from nokv.types.results import Done
from nokv.types.values import At, StoredChunk

_ORDINARY = {**create.HANDLERS, **remove.HANDLERS, **rename.HANDLERS, **set_attr.HANDLERS}


def check_steps(steps: tuple[MergeStep, ...]) -> None:
    """Raise TooLarge for too many steps, or the typed error of an invalid argument."""
    if len(steps) > MERGE_STEPS_MAX:
        message = f"a merge of {len(steps)} steps; the limit is {MERGE_STEPS_MAX}"
        raise TooLarge(message)
    for step in steps:
        if isinstance(step, Bring):
            check_at(step.source)
            check_name(step.source_name)
            check_at(step.parent)
            check_name(step.name)
        elif isinstance(step, Refill):
            check_at(step.source)
            check_at(step.target)
        else:
            arguments.CHECKS[type(step)](step)


def merge_steps(ctx: Context, op: MergeSteps) -> Done:
    """Apply steps without the checks and records of a merge."""
    ctx.counters.version += max(len(op.steps) - 1, 0)
    source = open_snapshot(ctx.txn, ctx.caller, op.source, ctx.cluster_ns)
    run_steps(ctx, source, op.steps, ctx.version)
    return Done()


def run_steps(ctx: Context, source: Snapshot, steps: tuple[MergeStep, ...], first: int) -> None:
    """Apply steps with the versions from `first` on, as the owner of the caller's inodes."""
    txn, caller, copier = ctx.txn, ctx.caller, _Copier(ctx, source)
    handlers: dict[type, Callable[[Context, Any], object]] = {
        **_ORDINARY,
        Bring: copier.bring,
        Refill: copier.refill,
    }
    ctx.caller = as_owner(caller)
    for number, step in enumerate(steps):
        txn.version = first + number
        try:
            check_command(ctx, step)
            handlers[type(step)](ctx, step)
        except NokvError as error:
            error.operation = number
            raise
        if not isinstance(step, Bring | Refill):  # these leave all paths as they are
            txn.walks.clear()
            ctx.forget_places()
    ctx.caller = caller


class _Copier:
    """The steps that copy from a snapshot, within the limits of one command."""

    def __init__(self, ctx: Context, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._source = visit(ctx.txn, ctx.caller, snapshot.view, snapshot.version)
        self._holds = self._inline_bytes = 0
        self._directories: dict[At, Found] = {}
        self._brought: dict[tuple[int, int], tuple[int, int]] = {}
        """(view, inode) of each new directory -> those in the source."""

    def bring(self, ctx: Context, op: Bring) -> None:
        """Create an inode, or a clone of a view, as the source has it."""
        there = self._directories.get(op.source)
        if there is None:
            there = resolve_parent(self._source, ctx.caller, 0, op.source)
            need(there.inode, ctx.caller, R | X)
            self._directories[op.source] = there
        dentry = load_dentry(self._source, there.view, there.ino, op.source_name)
        if dentry is None:
            raise NotFound("{}: no such file or directory", told_at(op.source, op.source_name))
        parent = searchable(ctx, op.parent)
        create.need_free(ctx, parent, op.parent, op.name)
        origin = self._brought.get((parent.view, parent.ino))
        if parent.inode.flags or (origin, op.name) != ((there.view, there.ino), op.source_name):
            may_create(parent.inode, ctx.caller)
        need_reachable(ctx, parent)
        if dentry.view is None:
            inode = need_inode(self._source, there.view, dentry.inode)
            self._make(ctx, Found(there.view, dentry.inode, inode, 0), parent, op)
        else:
            shown = self._shown(dentry.view)
            root = need_inode(self._source, shown.view, shown.ino)
            need(root, ctx.caller, R | X)
            counted = need_inode(ctx.txn, parent.view, parent.ino)
            add_clone(ctx, shown, root, Found(parent.view, parent.ino, counted, 0), op.name)

    def _shown(self, view: int) -> Shown:
        """Return a view of the snapshot with those below it. Raises VersionNotPinned."""
        if all(one.view != view for one in self._snapshot.nested):  # a backup may pin it as well
            message = f"view {view} is not below the directory of the snapshot"
            raise VersionNotPinned(message)
        views, nested = {view}, []
        for one in self._snapshot.nested:
            if one.in_view in views:
                views.add(one.view)
                nested.append(one)
        return Shown(view, view_of(self._source, view).root, self._snapshot.version, tuple(nested))

    def _make(self, ctx: Context, found: Found, parent: Found, op: Bring) -> None:
        view, old, name = parent.view, found.inode, op.name
        ino = found.ino if _is_unused(ctx, view, found.ino) else ctx.new_inode()
        nlink = 2 if is_directory(old) else 1
        inode = replace(
            old,
            nlink=nlink,
            ctime_ns=ctx.wall_ns,
            parent=parent.ino,
            name=name,
            children=0,
            flags=0,
            replacement=None,
        )
        if is_regular(old):
            rows = self._chunks(self._source, found)
            inode = copy.write_whole(ctx, old, rows, view, ino, inode)
        elif is_directory(old):
            self._brought[view, ino] = found.view, found.ino
        inode = replace(inode, mtime_ns=ctx.wall_ns if op.is_rewritten else old.mtime_ns)
        ctx.store_inode(view, ino, inode)
        for key, value in xattrs_of(self._source, found.view, found.ino) if old.xattr_bytes else ():
            self._count(0, len(value))
            ctx.txn.put(Family.XATTR, keys.xattr(view, ino, key), value)
        ctx.put_dentry(view, parent.ino, name, Dentry(old.mode >> 12, ino))
        create.count_entries(ctx, view, parent.ino, 1, inode.size, nlink - 1)
        kind = EventKind.PUBLISH if is_regular(old) else EventKind.CREATE
        ctx.emit(kind, view, parent.ino, name, ino, size=inode.size, generation=inode.generation)

    def refill(self, ctx: Context, op: Refill) -> None:
        """Give a file the contents of another one."""
        source: Source = ctx.txn if op.is_staged else self._source
        found = resolve(source, ctx.caller, ctx.session_id if op.is_staged else 0, op.source)
        copy.need_regular(found.inode, op.source)
        need(found.inode, ctx.caller, R)
        target = resolve(ctx.txn, ctx.caller, ctx.session_id, op.target)
        view, ino, before, new = target.view, target.ino, target.inode, found.inode
        copy.may_write(ctx, before, op.target)
        rows = self._chunks(source, found)
        drop_body(ctx, view, ino, before)
        after = copy.write_whole(ctx, new, rows, view, ino, before)
        if ctx.caller.uid and (new.mode, new.uid, new.gid) != (after.mode, after.uid, after.gid):
            after = replace(after, mode=clear_privileges(after.mode))
        ctx.store_inode(view, ino, after)
        copy.account(ctx, view, ino, before, after)
        copy.announce(ctx, view, *place_of(ctx, target), ino, after)

    def _chunks(self, source: Source, found: Found) -> list[tuple[bytes, StoredChunk]]:
        """Return the chunk records of a file. Raises CopyTooLarge."""
        rows = []
        start, end = keys.body_range(found.view, found.ino, found.inode.body)
        if found.inode.size > CHUNK_BYTES:
            stored = source.scan(Family.CHUNK, start, end)
        else:  # a lookup is much cheaper than a scan
            only = source.get(Family.CHUNK, start)
            stored = iter([(start, only)] if only else [])
        for key, value in stored:
            chunk = decode_chunk(body_of(value))
            self._count(1 + len(chunk.objects), sum(len(one.data) for one in chunk.extents))
            rows.append((key, chunk))
        return rows

    def _count(self, holds: int, inline_bytes: int) -> None:
        self._holds += holds
        self._inline_bytes += inline_bytes
        if self._holds > MERGE_HOLDS_MAX or self._inline_bytes > COPY_INLINE_BYTES_MAX:
            message = "a merge of over {} objects and chunks, or {} bytes in the metadata"
            hint = "merge less at a time"
            raise CopyTooLarge(message, MERGE_HOLDS_MAX, COPY_INLINE_BYTES_MAX, hint=hint)


def _is_unused(ctx: Context, view: int, ino: int) -> bool:
    """Whether the copy of an inode can have its number in a view.

    A whiteout counts as a use: the inherited entries and attributes of its inode would reappear.
    So does a removed inode that is still pinned. A program that has kept it open would write to the
    new file. And reaping leaves no TOUCHED rows, so a diff would miss entries that did not return.
    """
    number: int | None = view
    version = ctx.version
    while number is not None:
        key = keys.inode(number, ino)
        if own_at(ctx.txn, Family.INODE, key, version) is not None:
            return False
        start, end = (keys.history(Family.INODE, key, death) for death in (0, version + 1))
        if next(ctx.txn.own_scan(Family.HISTORY, start, end), None) is not None:
            return False
        record = view_of(ctx.txn, number)
        number, version = record.origin, record.origin_version
    return True


CHECKS: dict[type, Callable[[Any], None]] = {MergeSteps: lambda op: check_steps(op.steps)}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {MergeSteps: merge_steps}
