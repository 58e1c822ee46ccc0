"""The trash of a view: a hidden directory, stored like a staged tree that belongs to nobody."""

from __future__ import annotations

from nokv.errors import CrossesView, NotFound, NotPermitted, Stale
from nokv.types.events import EventKind
from nokv.types.formats import LASTING_TRASH_FORMAT
from nokv.types.limits import DEPTH_MAX, PAGE_MAX
from nokv.types.results import Done, Made, Published, Reaped
from nokv.types.trash import (
    EmptyTrash,
    ExpireTrash,
    KeepTrash,
    ListTrash,
    RestoreTrash,
    Trash,
    Trashed,
    TrashPage,
    TrashRow,
)
from nokv.types.values import At, Caller, FileType
from nokv_model.core import access
from nokv_model.core.snapshot_access import may_reach
from nokv_model.core.state import Discarded, State
from nokv_model.core.step import Step
from nokv_model.core.tree import NOBODY, ROOT, Forest, Inode, file_type
from nokv_model.ops.replace_directory import inherit_identity, remove_or_trash
from nokv_model.ops.runs import retire_start_of, revive_start
from nokv_model.ops.views import require_room

PRIVATE = FileType.DIRECTORY << 12 | 0o700

# ---------------------------------------------------------------- in and out


def trash(step: Step, op: Trash) -> Trashed:
    """Move an entry into the trash of its view."""
    parent = step.resolver.parent(op.parent)
    inode = access.require_deletable(
        step.forest, step.caller, parent, op.name, step.state.format, by_maker=True
    )
    access.require_unstaged(step.forest, parent)
    if inode.entries and step.caller.uid not in {0, inode.uid, inode.maker}:
        message = "the directory is another's, and has entries"
        raise NotPermitted(message)
    step.require_no_flags_below(inode)
    step.require_few_views(inode)
    step.event(EventKind.REMOVE, inode, (parent, op.name))
    if inode.view != parent.view:
        retire_start_of(step, inode.view)
    discard(step, parent, op.name)
    return Trashed(parent.view, step.version)


def discard(step: Step, parent: Inode, name: bytes) -> None:
    """Move an entry into the trash, without any checks."""
    path = shown_path(step.forest, parent, name)
    inode = step.detach(parent, name)
    hidden = _hidden(step, parent.view)
    step.forest.attach(hidden, name_of(step.version), inode)
    step.touch(inode)
    step.state.trash[parent.view, step.version] = Discarded(
        path, parent.key, name, step.caller.uid, step.wall_ns, step.cluster_ns
    )


def name_of(trash: int) -> bytes:
    """Return the name of a trash entry in the hidden directory.

    A view in the trash is listed under this name.
    """
    return b"%016x" % trash


def _hidden(step: Step, view: int) -> Inode:
    """Return the hidden directory of a view. Create it if it does not exist."""
    hidden = step.forest.hidden(view)
    if hidden is None:
        now = step.wall_ns
        hidden = Inode(view, step.state.next_inode, PRIVATE, 0, 0, now, now, now, step.version)
        step.state.next_inode += 1
        step.forest.inodes[hidden.key] = hidden
        step.forest.staged[hidden.key] = NOBODY
    return hidden


def restore(step: Step, op: RestoreTrash) -> Made | Published:
    """Restore an entry under a name, which must be free unless the two are exchanged."""
    if (op.view, op.trash) not in step.state.trash:
        message = "no such entry"
        raise NotFound(message)
    entry = step.state.trash[op.view, op.trash]
    inode = shown(step.state, op.view, op.trash)
    _require_own(step.caller, entry, inode)
    name = op.name or entry.name
    parent = _target(step, op.parent, entry)
    if not op.exchange:
        access.require_makeable(step.caller, parent, name, step.state.format)
    if parent.view != op.view:
        message = "the entry is in the trash of another view"
        raise CrossesView(message)
    access.require_unstaged(step.forest, parent)
    taken = len(step.forest.views_below(inode)) if inode.is_directory else 1
    there, replaced = None, None
    if op.exchange:
        access.require(step.caller, parent, access.X)
        if name in parent.entries:
            there = step.forest.inodes[parent.entries[name]]
            replaced = remove_or_trash(step, parent, name, to_trash=True)
        else:
            access.require_writable_parent(step.caller, parent, step.state.format)
    require_room(step, parent, taken - int(inode.view == op.view))
    _take(step, op.view, op.trash)
    step.attach(parent, name, inode)
    if inode.view != op.view and parent.key == entry.directory:
        revive_start(step, inode.view)
    if there is not None and there.is_directory and inode.is_directory:
        inherit_identity(step, there, inode)
    step.touch(inode)
    step.event(EventKind.MOVE_IN, inode, (parent, name))
    attr = step.forest.attr(inode)
    if not op.exchange:
        return Made(attr)
    return Published(inode.number, step.version, inode.size, 0, attr, replaced)


def _target(step: Step, at: At | None, entry: Discarded) -> Inode:
    if at is not None:
        return step.resolver.parent(at)
    message = "the directory that contained it is gone"
    root = step.state.root_of(entry.directory[0])
    if step.state.format >= LASTING_TRASH_FORMAT and not may_reach(step.forest, Caller(), root):
        raise NotFound(message)
    try:
        return step.resolver.parent(At(*entry.directory))
    except Stale:
        raise NotFound(message) from None


def shown(state: State, view: int, trash: int) -> Inode:
    """Return the inode of an entry."""
    hidden = state.forest.hidden(view)
    assert hidden is not None, f"view {view} has no trash"
    return state.forest.inodes[hidden.entries[name_of(trash)]]


def _take(step: Step, view: int, trash: int) -> Inode:
    """Remove an entry from the trash, and the hidden directory if it is empty; return its inode."""
    hidden = step.forest.hidden(view)
    assert hidden is not None, f"view {view} has no trash"
    inode = step.forest.detach(hidden, name_of(trash))
    del step.state.trash[view, trash]
    if not hidden.entries:
        step.drop(hidden)
    return inode


def is_own(caller: Caller, entry: Discarded, inode: Inode) -> bool:
    """Return whether the caller may see an entry."""
    return access.owns(caller, inode) or caller.uid == entry.uid


def _require_own(caller: Caller, entry: Discarded, inode: Inode) -> None:
    if not is_own(caller, entry, inode):
        message = "the entry is another's"
        raise NotPermitted(message)


# ---------------------------------------------------------------- the end


def empty(step: Step, op: EmptyTrash) -> Reaped:
    """Delete entries permanently."""
    removed = 0
    for key in op.entries:
        if key in step.state.trash:
            _require_own(step.caller, step.state.trash[key], shown(step.state, *key))
            _end(step, *key)
            removed += 1
    return Reaped(removed, more=False)


def _end(step: Step, view: int, trash: int) -> None:
    inode = shown(step.state, view, trash)
    _take(step, view, trash)
    step.after_unlink(inode)


def keep(step: Step, op: KeepTrash) -> Done:
    """Set how long the trash keeps its entries."""
    if not access.is_root(step.caller):
        message = "only root sets how long the trash is kept"
        raise NotPermitted(message)
    step.state.keep_ns = op.keep_ns
    return Done()


def expire(step: Step, op: ExpireTrash) -> Reaped:
    """Delete entries whose retention is over, from the trash with the oldest one first."""
    over = step.cluster_ns - step.state.keep_ns
    removed = 0
    while due := [(one.cluster_ns, *key) for key, one in step.state.trash.items()]:
        since, view, _ = min(due)
        if since > over:
            break
        for cluster_ns, _, trash in sorted(entry for entry in due if entry[1] == view):
            if cluster_ns > over:
                break
            if removed == op.limit:
                return Reaped(removed, more=True)
            _end(step, view, trash)
            removed += 1
    return Reaped(removed, more=False)


# ---------------------------------------------------------------- what there is


def list_trash(state: State, cluster_ns: int, caller: Caller, read: ListTrash) -> TrashPage:
    """Return the next entries that the caller may see, by view and age."""
    after = max(0, read.after_view), max(0, read.after)
    limit = max(1, min(read.limit, PAGE_MAX))
    left = [key for key in sorted(state.trash) if key > after]
    page = left[:limit]
    rows = tuple(
        _row(state, *key) for key in page if is_own(caller, state.trash[key], shown(state, *key))
    )
    return TrashPage(rows, len(page) < len(left), *(page[-1] if page else after), cluster_ns)


def _row(state: State, view: int, trash: int) -> TrashRow:
    entry, inode = state.trash[view, trash], shown(state, view, trash)
    entries, size = state.forest.usage(inode) if inode.is_directory else (0, inode.counted_bytes)
    return TrashRow(
        view=view,
        trash=trash,
        path=entry.path,
        uid=entry.uid,
        file_type=file_type(inode.mode),
        inode_view=inode.view,
        inode=inode.number,
        entries=entries,
        size_bytes=size,
        trashed_wall_ns=entry.wall_ns,
        until_cluster_ns=entry.cluster_ns + state.keep_ns,
    )


def shown_path(forest: Forest, directory: Inode, name: bytes) -> bytes:
    """Return a name's path from the root of view 0.

    `...` replaces the beginning if the path is too deep, or does not start at that root.
    """
    names = [name]
    while directory.names and len(names) <= DEPTH_MAX:
        [(above, own)] = directory.names
        names.insert(0, own)
        directory = forest.inodes[above]
    known = directory.key == ROOT and len(names) <= DEPTH_MAX
    return b"/".join([b"" if known else b"...", *names])
