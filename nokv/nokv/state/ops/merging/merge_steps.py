"""Apply the steps of a merge: ordinary operations, and those that copy from the source."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace

from nokv.errors import (
    CopyTooLarge,
    CrossesView,
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    TooLarge,
    VersionNotPinned,
)
from nokv.state import arguments
from nokv.state.arguments import check_at, check_name
from nokv.state.bodies.deletion_queue import drop_body
from nokv.state.context import (
    Context,
    ancestors_of,
    is_directory,
    is_regular,
    load_dentry,
    need_inode,
    view_of,
)
from nokv.state.ops.attributes import set_attr
from nokv.state.ops.contents import copy
from nokv.state.ops.contents.publish import place_of
from nokv.state.ops.merging.merge_rights import Update
from nokv.state.ops.names import create, remove, rename
from nokv.state.ops.views.snapshot_clone import add_clone, need_reachable
from nokv.state.scopes.running import check_command
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable_at
from nokv.state.store.records import Dentry, Snapshot, body_of, decode_chunk
from nokv.state.tree.directories import searchable
from nokv.state.tree.inodes import announce, move_name, touch_directory, xattrs_of
from nokv.state.tree.merge_sides import open_snapshot, open_target
from nokv.state.tree.permissions import (
    R,
    X,
    as_owner,
    clear_privileges,
    may_create,
    may_delete,
    need,
    need_owner,
)
from nokv.state.tree.resolve import Found, resolve, resolve_parent
from nokv.state.tree.snapshot_access import visit
from nokv.state.views import inode_numbers
from nokv.state.views.lifecycle import Shown, shown_by
from nokv.types.commands import Merge, MergeStep, MergeSteps
from nokv.types.events import EventKind
from nokv.types.formats import SAFE_MERGE_FORMAT
from nokv.types.limits import CHUNK_BYTES, COPY_INLINE_BYTES_MAX, MERGE_HOLDS_MAX, MERGE_STEPS_MAX
from nokv.types.merges import Bring, BringStaged, Refill
from nokv.types.owners import SET_ID, NewOwner
from nokv.types.results import Done
from nokv.types.values import At, Caller, StoredChunk

_CAPABILITIES = b"security.capability"
_ORDINARY = {**create.HANDLERS, **remove.HANDLERS, **rename.HANDLERS, **set_attr.HANDLERS}


def check_steps(steps: tuple[MergeStep, ...]) -> None:
    """Raise TooLarge for too many steps, or the typed error of an invalid argument."""
    if len(steps) > MERGE_STEPS_MAX:
        message = f"a merge of {len(steps)} steps; the limit is {MERGE_STEPS_MAX}"
        raise TooLarge(message)
    for step in steps:
        if isinstance(step, Bring | BringStaged):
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
    run_steps(ctx, source, op, ctx.version)
    return Done()


def run_steps(
    ctx: Context, source: Snapshot, op: Merge | MergeSteps, first: int, update: Update | None = None
) -> None:
    """Apply steps with the versions from `first` on, as the owner of the caller's inodes."""
    txn, copier = ctx.txn, _Copier(ctx, source, _new_owner(ctx, op), keeps_numbers=not op.dry_run)
    owner, root = as_owner(ctx.caller), replace(ctx.caller, uid=0)
    copying: dict[type, Callable[[Context, Any], object]] = {
        Bring: copier.bring,
        BringStaged: copier.bring_staged,
        Refill: copier.refill,
    }
    with _acting_as(ctx, owner):
        for number, step in enumerate(op.steps):
            txn.version = first + number
            try:
                check_command(ctx, step)
                copier.writer = root if update is not None and update.repeats(step) else owner
                if type(step) in copying:
                    copying[type(step)](ctx, step)
                else:
                    with _acting_as(ctx, copier.writer):
                        _ORDINARY[type(step)](ctx, step)
            except NokvError as error:
                error.operation = number
                raise
            if not isinstance(step, Bring | Refill):  # these leave all paths as they are
                txn.walks.clear()
                ctx.forget_places()
        if update is not None:
            update.need_whole()
    # A file with several names must not remain partly staged.
    if any(need_inode(txn, *stage).children for stage in copier.stages):
        message = "a merge must take all entries of a staged root"
        raise InvalidArgument(message)


def _new_owner(ctx: Context, op: Merge | MergeSteps) -> NewOwner | None:
    """Return the owner of the target of a merge with `chown`, who must be the caller."""
    name = op.chown_to if isinstance(op, MergeSteps) else op.seen if op.chown else ""
    if not name:
        return None
    seen = open_target(ctx.txn, ctx.caller, name, ctx.cluster_ns)
    top = need_inode(ctx.txn, seen.view, seen.inode)
    need_owner(top, ctx.caller)
    return NewOwner(ctx.caller, top.mode, top.uid, top.gid)


@contextmanager
def _acting_as(ctx: Context, caller: Caller) -> Iterator[None]:
    before, ctx.caller = ctx.caller, caller
    try:
        yield
    finally:
        ctx.caller = before


class _Copier:
    """The steps that copy from a snapshot, within the limits of one command."""

    def __init__(
        self, ctx: Context, snapshot: Snapshot, owner: NewOwner | None, *, keeps_numbers: bool
    ) -> None:
        self.writer = ctx.caller
        """Whose rights the running step changes the target with."""
        self.stages: dict[tuple[int, int], None] = {}
        """The staged roots from which directories were taken."""
        self._snapshot, self._keeps_numbers = snapshot, keeps_numbers
        self._source = visit(ctx.txn, ctx.caller, snapshot.view, snapshot.version)
        self._holds = self._inline_bytes = 0
        self._owner = owner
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
            raise NotFound("{}: no such file or directory", printable_at(op.source, op.source_name))
        parent = searchable(ctx, op.parent)
        create.need_free(ctx, parent, op.parent, op.name)
        origin = self._brought.get((parent.view, parent.ino))
        is_staged = ctx.counters.format >= SAFE_MERGE_FORMAT and _is_staged(ctx, parent)
        is_copy = origin == (there.view, there.ino) or (is_staged and _are_alike(parent, there))
        if parent.inode.flags or not is_copy or op.name != op.source_name:
            may_create(parent.inode, self.writer, ctx.counters.format)
        if not is_staged or dentry.view is not None:
            need_reachable(ctx, parent)
        if dentry.view is None:
            inode = need_inode(self._source, there.view, dentry.inode)
            self._make(ctx, Found(there.view, dentry.inode, inode, 0), parent, op)
        elif self._owner is not None:
            message = "a new workspace or clone arrives as a whole, so its owners cannot change"
            hint = "leave it out with --ignore, or merge without --chown"
            raise NotSupported(message, hint=hint)
        else:
            shown = self._shown(dentry.view)
            root = need_inode(self._source, shown.view, shown.ino)
            need(root, ctx.caller, R | X)
            counted = need_inode(ctx.txn, parent.view, parent.ino)
            add_clone(ctx, shown, root, Found(parent.view, parent.ino, counted, 0), op.name)

    def bring_staged(self, ctx: Context, op: BringStaged) -> None:
        """Move a directory from the root of a staged tree to a free name."""
        txn, stage = ctx.txn, searchable(ctx, op.source)
        parent, view = searchable(ctx, op.parent), stage.view
        if not stage.inode.stage or parent.view != view or _is_staged(ctx, parent):
            message = "a directory moves from a staged root into the tree of the same view"
            raise CrossesView(message)
        dentry = load_dentry(txn, view, stage.ino, op.source_name)
        if dentry is None:
            raise NotFound("{}: no such file or directory", printable_at(op.source, op.source_name))
        ino, inode = dentry.inode, need_inode(txn, view, dentry.inode)
        if not is_directory(inode):
            raise NotADirectory("{} is not a directory", printable_at(op.source, op.source_name))
        create.need_free(ctx, parent, op.parent, op.name)
        may_delete(stage.inode, inode, ctx.caller, ctx.counters.format)
        may_create(parent.inode, self.writer, ctx.counters.format)
        inside = ctx.usage(view, ino)
        ctx.delete_dentry(view, stage.ino, op.source_name)
        ctx.put_dentry(view, parent.ino, op.name, dentry)
        for one, sign in ((stage.ino, -1), (parent.ino, 1)):
            touch_directory(ctx, view, one, need_inode(txn, view, one), children=sign, nlink=sign)
            ctx.add_usage(view, one, sign * (inside.entries + 1), sign * inside.size_bytes)
        moved = move_name(ctx, view, ino, inode, stage.ino, parent.ino, op.name)
        ctx.store_inode(view, ino, replace(moved, ctime_ns=ctx.wall_ns))
        self.stages[view, stage.ino] = None
        announce(ctx, EventKind.MOVE_IN, parent, op.name, ino, inode)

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
        root = view_of(self._source, view).root
        return replace(shown_by(self._snapshot), view=view, ino=root, nested=tuple(nested))

    def _make(self, ctx: Context, found: Found, parent: Found, op: Bring) -> None:
        view, old, name = parent.view, found.inode, op.name
        is_kept = self._keeps_numbers and inode_numbers.take_number(
            ctx, found.view, view, found.ino
        )
        ino = found.ino if is_kept else ctx.new_inode()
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
        xattrs = dict(xattrs_of(self._source, found.view, found.ino)) if old.xattr_bytes else {}
        if self._owner is not None:
            acl = old.acls.access if old.acls else b""
            inode = replace(inode, **self._owner.fields(old.mode, old.uid, old.gid, acl))
            if xattrs.pop(_CAPABILITIES, None) is not None:  # as chown(2) does
                inode = replace(inode, xattr_bytes=old.xattr_bytes - len(_CAPABILITIES) - 1)
        ctx.store_inode(view, ino, inode)
        for key, value in xattrs.items():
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
        need(found.inode, self.writer, R)
        target = resolve(ctx.txn, ctx.caller, ctx.session_id, op.target)
        view, ino, before, new = target.view, target.ino, target.inode, found.inode
        with _acting_as(ctx, self.writer):
            copy.may_write(ctx, before, op.target)
        rows = self._chunks(source, found)
        drop_body(ctx, view, ino, before)
        after = copy.write_whole(ctx, new, rows, view, ino, before)
        if not (op.is_staged and op.source == op.target):
            after = copy.as_replaced(ctx, after)
        if ctx.caller.uid and (new.mode, new.uid, new.gid) != (after.mode, after.uid, after.gid):
            after = replace(after, mode=clear_privileges(ctx, after))
        if self._owner is not None and not (op.is_staged and op.source == op.target):
            after = replace(after, mode=after.mode & ~SET_ID)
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


def _is_staged(ctx: Context, directory: Found) -> bool:
    return (
        ancestors_of(ctx.txn, directory.view, directory.ino)[-1]
        != view_of(ctx.txn, directory.view).root
    )


def _are_alike(one: Found, other: Found) -> bool:
    a, b = one.inode, other.inode
    return (a.mode, a.uid, a.gid) == (b.mode, b.uid, b.gid)


CHECKS: dict[type, Callable[[Any], None]] = {MergeSteps: lambda op: check_steps(op.steps)}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {MergeSteps: merge_steps}
