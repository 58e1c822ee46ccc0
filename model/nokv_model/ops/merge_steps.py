"""The steps that only merges have: they copy inodes and contents from a snapshot."""

from __future__ import annotations

import stat
from dataclasses import replace

from nokv.errors import (
    AlreadyExists,
    CopyTooLarge,
    CrossesView,
    NotADirectory,
    NotFound,
    NotSupported,
)
from nokv.types.events import EventKind
from nokv.types.formats import COPIED_FORMAT, SAFE_MERGE_FORMAT
from nokv.types.limits import CHUNK_BYTES, COPY_INLINE_BYTES_MAX, MERGE_HOLDS_MAX
from nokv.types.merges import Bring, BringStaged, Refill
from nokv.types.values import At, Caller, InodeFlag
from nokv_model.core import access
from nokv_model.core.access import FROZEN, R, Resolver, X
from nokv_model.core.body import EMPTY
from nokv_model.core.snapshot_access import confined_to, forest_at
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops import views


def bring(step: Step, op: Bring) -> None:
    """Copy one inode of the source under a free name."""
    assert step.merging is not None
    resolver = _in_source(step, op.source)
    directory = resolver.parent(op.source)
    access.require(step.caller, directory, R | X)
    if op.source_name not in directory.entries:
        message = "no such name"
        raise NotFound(message)
    source = resolver.forest.inode(directory.entries[op.source_name])
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if op.name in parent.entries:
        message = "the name is taken"
        raise AlreadyExists(message)
    is_staged = step.state.format >= SAFE_MERGE_FORMAT and step.forest.owner_session(parent)
    is_alike = len({(one.mode, one.uid, one.gid) for one in (parent, directory)}) == 1
    is_copy = step.merging.brought.get(parent.key) == directory.key or (is_staged and is_alike)
    if not is_copy or op.name != op.source_name:
        access.require_changeable(step.merging.writer, parent, step.state.format)
    access.require_flags_clear(parent, InodeFlag.IMMUTABLE)
    if not is_staged or source.view != directory.view:
        access.require_unstaged(step.forest, parent)
    if source.view != directory.view:
        if step.merging.chown_to:
            message = "the owners in a view cannot change"
            raise NotSupported(message)
        access.require(step.caller, source, R | X)
        version = step.merging.source.version
        views.graft_copy(step, resolver.forest, source, version, parent, op.name)
        return
    inode = replace(
        source.copy(),
        view=parent.view,
        number=_number(step, parent.view, source.number),
        ctime_ns=step.wall_ns,
        version=step.version,
        flags=0,
        body=0,
        content=EMPTY,
        entries={},
        names=set(),
        quota=(0, 0),
        identity=None,
        first=0,
        maker=0,
        log=(),
    )
    if step.merging.chown_to:
        _chown(step.caller, inode, step.merging.chown_to)
    step.forest.inodes[inode.key] = inode
    step.merging.brought[inode.key] = source.key
    if inode.is_regular:
        _fill(step, source, inode)
    if op.is_rewritten:
        inode.mtime_ns = step.wall_ns
    step.attach(parent, op.name, inode)
    kind = EventKind.PUBLISH if inode.is_regular else EventKind.CREATE
    step.event(kind, inode, (parent, op.name))


def _chown(caller: Caller, inode: Inode, target: Inode) -> None:
    """Take the privileges of a new inode, and give it to the target's owner if that can read it."""
    reader = Caller(target.uid, target.gid or -1) if access.is_root(caller) else caller
    is_device = stat.S_IFMT(inode.mode) in {stat.S_IFCHR, stat.S_IFBLK}
    is_readable = access.allowed(reader, inode, R | X if inode.is_directory else R)
    if access.owns(reader, inode) or (is_readable and not is_device):
        inode.uid, inode.gid = target.uid, target.gid
    inode.mode &= ~0o4000 if inode.is_directory and target.mode & 0o2000 else ~0o6000
    inode.xattrs.pop(b"security.capability", None)


def bring_staged(step: Step, op: BringStaged) -> None:
    """Move a directory from a staged root into the tree of its view."""
    assert step.merging is not None
    forest, stage = step.forest, step.resolver.parent(op.source)
    access.require(step.caller, stage, X)
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if stage.key not in forest.staged or stage.view != parent.view or forest.owner_session(parent):
        message = "not from a staged root into its view"
        raise CrossesView(message)
    if op.source_name not in stage.entries:
        message = "no such name"
        raise NotFound(message)
    inode = forest.inodes[stage.entries[op.source_name]]
    if not inode.is_directory:
        message = "it is not a directory"
        raise NotADirectory(message)
    if op.name not in parent.entries:
        access.require_deletable_entry(step.caller, stage, inode, step.state.format)
    access.require_makeable(step.merging.writer, parent, op.name, step.state.format)
    step.attach(parent, op.name, step.detach(stage, op.source_name))
    step.touch(inode)
    step.merging.stages.append(stage)
    step.event(EventKind.MOVE_IN, inode, (parent, op.name))


def _number(step: Step, view: int, number: int) -> int:
    """Return the same number if the view can use it, or else a new one."""
    state = step.state
    then = ((view, step.version), *state.views[view].origins)
    was_used = any(state.appeared.get((one, number), at + 1) <= at for one, at in then)
    is_refused = was_used and step.version in step.choices.renumbered
    if state.format >= SAFE_MERGE_FORMAT:
        assert step.merging is not None
        # Copies forget what they have inherited, so other new numbers are an open choice.
        is_open = step.merging.dry_run or step.version in step.choices.renumbered
        is_refused = is_open or (view, number) in state.appeared
    if (view, number) in step.forest.inodes or is_refused:
        number, state.next_inode = state.next_inode, state.next_inode + 1
    return number


def refill(step: Step, op: Refill) -> None:
    """Give a file the contents of another one."""
    assert step.merging is not None
    resolver = step.resolver if op.is_staged else _in_source(step, op.source)
    source = resolver.resolve(op.source).copy()
    access.require_regular(source)
    access.require(step.merging.writer, source, R)
    inode = step.resolver.resolve(op.target)
    access.require_writable_file(step.merging.writer, inode, FROZEN)
    if inode.size != source.size:
        step.resized(inode)
    _fill(step, source, inode)
    if step.state.format >= COPIED_FORMAT and not (op.is_staged and op.source == op.target):
        inode.copied = step.version
    step.touch(inode, modified=True)
    is_alike = (source.mode, source.uid, source.gid) == (inode.mode, inode.uid, inode.gid)
    if not access.is_root(step.caller) and not is_alike:
        step.clear_privileges(inode)
    if step.merging.chown_to and not (op.is_staged and op.source == op.target):
        inode.mode &= ~0o6000
    step.event_of(EventKind.PUBLISH, inode)


def _in_source(step: Step, at: At) -> Resolver:
    """Return a resolver for an address in the source's snapshot."""
    assert step.merging is not None
    snapshot = step.merging.source
    forest = forest_at(step.state, step.cluster_ns, at.view, snapshot.version)
    return confined_to(snapshot, forest, step.caller)


def _fill(step: Step, source: Inode, inode: Inode) -> None:
    """Give a file a new generation; raise CopyTooLarge if the command has copied too much."""
    merging, content = step.merging, source.content
    assert merging is not None
    chunks = {run.offset // CHUNK_BYTES for run in content}
    holds = {(run.offset // CHUNK_BYTES, run.object) for run in content if run.object is not None}
    merging.holds += len(chunks) + len(holds)
    merging.inline_bytes += sum(len(run.recorded) for run in content)
    if merging.holds > MERGE_HOLDS_MAX or merging.inline_bytes > COPY_INLINE_BYTES_MAX:
        message = "bodies that one command can't take"
        raise CopyTooLarge(message)
    fresh = tuple(run._replace(born=0) for run in content)
    step.set_content(inode, fresh, body=step.new_body() if content else 0)
    inode.size, inode.sha256, inode.generation = source.size, source.sha256, step.version
    inode.imported, inode.etag = source.imported, source.etag
