"""Publishing in all its modes, and staged trees."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    GenerationMismatch,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotFound,
    NotPermitted,
    Stale,
    WindowFull,
)
from nokv.types.commands import (
    TIME_NOW,
    ClearRange,
    Pack,
    Publish,
    PublishMode,
    PublishPacked,
    StageBegin,
    StageDrop,
    StageMode,
    StageSwap,
)
from nokv.types.events import EventKind
from nokv.types.formats import (
    EMPTY_APPEND_FORMAT,
    PUBLISH_FORMAT,
    SAME_DIRECTORY_FORMAT,
    STAGE_INHERITS_FORMAT,
)
from nokv.types.limits import CHUNK_BYTES
from nokv.types.logs import RecordKind
from nokv.types.results import Done, Made, Published
from nokv.types.sources import ForeignObject
from nokv.types.values import FileType, InodeFlag
from nokv_model.core import access
from nokv_model.core.access import FROZEN, R, X
from nokv_model.core.body import (
    WHOLE,
    Content,
    ObjectName,
    clear,
    content_after,
    fullest,
    packed,
    require_room,
    restore,
    runs_of,
)
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops import logs
from nokv_model.ops.replace_directory import inherit_identity, remove_or_trash

STAGES_MAX = 64


# ---------------------------------------------------------------- publish


def publish(step: Step, op: Publish) -> Published:
    """Publish a body as a new generation of a file."""
    assert step.session is not None
    if op.upload:
        step.session.check_upload(op.upload)
    return _compact(step, op) if op.body else _publish(step, op)


def pack(step: Step, op: Pack) -> Done:
    """Declare an object for the files that the command publishes from it."""
    assert step.session is not None
    step.session.check_upload(op.upload)
    step.packs[op.upload] = op
    return Done()


def publish_packed(step: Step, op: PublishPacked) -> Published:
    """Publish a part of a pack as a file. The first of them takes the upload."""
    assert step.session is not None
    if op.upload not in step.packs or op.offset + op.size > step.packs[op.upload].length:
        message = "bytes outside of a pack"
        raise InvalidArgument(message)
    if op.upload not in step.opened:
        step.session.check_upload(op.upload)
        step.opened.add(op.upload)
    return _publish(step, packed(op, step.packs[op.upload]))


def publish_foreign(
    step: Step, op: Publish, parent: Inode, found: ForeignObject, content: Content
) -> None:
    """Create or replace a file of `parent` with a whole foreign object."""
    _, inode, created = _named_target(step, op, parent)
    if inode.size != op.size:
        step.resized(inode)
    step.set_content(inode, content, body=step.new_body() if content else 0)
    inode.size, inode.sha256, inode.imported, inode.etag = op.size, b"", found, ""
    inode.generation, inode.mtime_ns = step.version, op.mtime_ns
    step.touch(inode)
    if not created and not access.is_root(step.caller):
        step.clear_privileges(inode)
    step.event(EventKind.PUBLISH, inode, (parent, op.name))


def _publish(step: Step, op: Publish) -> Published:
    parent, inode, created = _target(step, op)
    old_size, before = inode.size, inode.generation
    is_empty_append = op.publish_mode == PublishMode.APPEND and not op.size
    if is_empty_append and step.state.format >= EMPTY_APPEND_FORMAT:
        attr = step.forest.attr(inode)
        return Published(inode.number, before, old_size, old_size, attr, before=before)
    inode.size, content = content_after(op, step.session_number, inode.size, inode.content)
    if op.publish_mode in WHOLE:
        body = step.new_body() if op.chunks else 0
        inode.sha256 = op.sha256
    else:
        body = inode.body or (step.new_body() if op.chunks else 0)
        inode.sha256 = b""
    inode.imported, inode.etag = None, ""
    if inode.size != old_size:
        step.resized(inode)
    step.set_content(inode, content, body=body)
    inode.generation = step.version
    if not created:
        step.touch(inode, at_ns=op.ctime_ns)
    inode.mtime_ns = step.wall_ns if op.mtime_ns == TIME_NOW else op.mtime_ns
    if not created and (op.clear_set_id or not access.is_root(step.caller)):
        step.clear_privileges(inode)
    _use_up(step, op)
    offset = old_size if op.publish_mode == PublishMode.APPEND else 0
    base = 0 if op.publish_mode in WHOLE else offset
    runs = runs_of(op, 0, base)
    first = min((run.offset for run in runs), default=base + op.size)
    kept_bytes = 0 if op.publish_mode in WHOLE else min(old_size, first)
    if parent is not None:
        step.event(EventKind.PUBLISH, inode, (parent, op.name), kept_bytes=kept_bytes)
    else:
        step.event_of(EventKind.PUBLISH, inode, kept_bytes)
    written = {run.offset // CHUNK_BYTES for run in runs}
    return _published(step, inode, before, written, offset)


def _published(
    step: Step, inode: Inode, before: int, written: set[int], offset: int = 0
) -> Published:
    attr = step.forest.attr(inode)
    if step.state.format < PUBLISH_FORMAT:
        return Published(inode.number, inode.generation, inode.size, offset, attr)
    extents, inline_bytes = fullest(inode.content, written)
    return Published(
        inode.number,
        inode.generation,
        inode.size,
        offset,
        attr,
        before=before,
        extents=extents,
        inline_bytes=inline_bytes,
    )


def _use_up(step: Step, op: Publish) -> None:
    """Consume the upload, whose objects exist from now on."""
    assert step.session is not None
    if op.upload:
        step.session.consumed.add(op.upload)
    for chunk in op.chunks:
        for part in chunk.parts:
            name = ObjectName(step.session_number, op.upload, part.chunk, part.block, part.piece)
            step.state.objects[name] = (part.length, part.sums)


def _compact(step: Step, op: Publish) -> Published:
    """Store bytes that a client read in new places. Nobody notices."""
    inode = step.resolver.resolve(op.parent)
    access.require_writable_file(step.caller, inode, InodeFlag.IMMUTABLE)
    access.require(step.caller, inode, R)
    if inode.body != op.body:
        message = f"body {inode.body}, not {op.body}"
        raise GenerationMismatch(message)
    if inode.view and op.if_generation < step.state.views[inode.view].created:
        message = "read before there was the view"
        raise GenerationMismatch(message)
    content = inode.content
    for chunk in op.chunks:
        runs = runs_of(replace(op, chunks=(chunk,)), step.session_number, 0)
        content = restore(content, runs, op.if_generation)
    step.set_content(inode, content, body=inode.body)
    _use_up(step, op)
    return _published(step, inode, inode.generation, {chunk.index for chunk in op.chunks})


def clear_range(step: Step, op: ClearRange) -> Published:
    """fallocate(2) with PUNCH_HOLE."""
    inode = step.resolver.resolve(op.target)
    access.require_writable_file(step.caller, inode, FROZEN)
    before, end = inode.generation, op.offset + op.length
    hit = {r.offset // CHUNK_BYTES for r in inode.content if op.offset < r.end and r.offset < end}
    content = clear(inode.content, op.offset, end)
    require_room(content, hit)
    step.set_content(inode, content, body=inode.body)
    inode.generation, inode.sha256, inode.imported, inode.etag = step.version, b"", None, ""
    step.touch(inode, modified=True)
    if op.clear_set_id or not access.is_root(step.caller):
        step.clear_privileges(inode)
    step.event_of(EventKind.PUBLISH, inode)
    return _published(step, inode, before, hit)


def _target(step: Step, op: Publish) -> tuple[Inode | None, Inode, bool]:
    """Return (parent, file, whether this command created it).

    The parent is None if the file is given by a handle.
    """
    if not op.name:
        inode = step.resolver.resolve(op.parent)
        _require_publishable(step, op, inode)
        return None, inode, False
    return _named_target(step, op, step.resolver.parent(op.parent))


def _named_target(step: Step, op: Publish, parent: Inode) -> tuple[Inode, Inode, bool]:
    access.require(step.caller, parent, X)
    if op.name in parent.entries:
        inode = step.forest.inodes[parent.entries[op.name]]
        if op.publish_mode == PublishMode.CREATE:
            message = "the name is taken"
            raise AlreadyExists(message)
        _require_publishable(step, op, inode)
        return parent, inode, False
    if op.publish_mode in {PublishMode.PATCH, PublishMode.APPEND, PublishMode.FOLD}:
        message = "no such file"
        raise NotFound(message)
    if op.publish_mode == PublishMode.REPLACE_GENERATION and op.if_generation:
        message = "no such file, and so no such generation"
        raise GenerationMismatch(message)
    access.require_writable_parent(step.caller, parent, step.state.format)
    inode = step.make(FileType.REGULAR << 12 | op.mode, parent, umask=op.umask)
    step.attach(parent, op.name, inode)
    return parent, inode, True


def _require_publishable(step: Step, op: Publish, inode: Inode) -> None:
    appends = op.publish_mode in {PublishMode.APPEND, PublishMode.FOLD}
    access.require_writable_file(step.caller, inode, InodeFlag.IMMUTABLE if appends else FROZEN)
    conditional = op.publish_mode in {PublishMode.REPLACE_GENERATION, PublishMode.FOLD}
    if conditional and op.if_generation != inode.generation:
        message = f"generation {inode.generation}, not {op.if_generation}"
        raise GenerationMismatch(message)
    if op.publish_mode == PublishMode.FOLD:
        access.require(step.caller, inode, R)
        if op.size > inode.size:
            message = "a compaction does not let the file grow"
            raise InvalidArgument(message)


# ---------------------------------------------------------------- staging


def stage_begin(step: Step, op: StageBegin) -> Made:
    """Create a hidden root that belongs to the session."""
    if op.view not in step.state.views or step.state.views[op.view].dead:
        message = f"no view {op.view}"
        raise Stale(message)
    if step.forest.inodes[step.state.root_of(op.view)].shard:
        message = "another shard has the view's contents"
        raise CrossesShard(message)
    if list(step.forest.staged.values()).count(step.session_number) >= STAGES_MAX:
        message = "too many staged trees"
        raise WindowFull(message)
    if op.parent is not None:
        step.resolver.parent(op.parent)
    inode = step.make(op.mode, None, op.view)
    step.forest.staged[inode.key] = step.session_number
    return Made(step.forest.attr(inode))


def _staged_root(step: Step, view: int, number: int) -> Inode:
    if step.forest.staged.get((view, number)) != step.session_number:
        message = f"inode {number} is not a staged root of the session"
        raise Stale(message)
    return step.forest.inodes[view, number]


def stage_drop(step: Step, op: StageDrop) -> Done:
    """Remove a staged tree."""
    step.drop(_staged_root(step, op.view, op.stage))
    return Done()


def stage_swap(step: Step, op: StageSwap) -> Published:
    """Publish a staged tree or file under a name."""
    root = _staged_root(step, op.view, op.stage)
    parent = step.resolver.parent(op.parent)
    if step.forest.owner_session(parent) or parent.view != root.view:
        message = "a staged tree enters its view's own tree only"
        raise CrossesView(message)
    access.require(step.caller, parent, X)
    continues, replaced = step.state.format >= SAME_DIRECTORY_FORMAT, None
    target: Inode | None = None
    if op.name in parent.entries:
        _require_replaceable(step, op, root, parent)
        target = step.forest.inodes[parent.entries[op.name]]
        replaced = remove_or_trash(step, parent, op.name, to_trash=op.trash)
    else:
        access.require_writable_parent(step.caller, parent, step.state.format)
    del step.forest.staged[root.key]
    root.quota = (0, 0)
    if continues and target is not None and root.is_directory:
        inherit_identity(step, target, root)
    elif root.access_acl is None and root.default_acl in (
        (None, parent.default_acl) if step.state.format >= STAGE_INHERITS_FORMAT else (None,)
    ):
        step.inherit_lists(root, parent)
    step.attach(parent, op.name, root)
    step.touch(root)
    if root.is_regular:
        root.generation = step.version
    else:
        logs.add(step, root, RecordKind.PUBLISH)
    kind = EventKind.MOVE_IN if root.is_directory else EventKind.PUBLISH
    step.event(kind, root, (parent, op.name), generation=step.version)
    attr = step.forest.attr(root)
    return Published(root.number, step.version, root.size, 0, attr, replaced if continues else None)


def _require_replaceable(step: Step, op: StageSwap, root: Inode, parent: Inode) -> None:
    if op.stage_mode == StageMode.CREATE:
        message = "the name is taken"
        raise AlreadyExists(message)
    target = access.require_deletable(step.forest, step.caller, parent, op.name, step.state.format)
    if root.is_directory and not target.is_directory:
        message = "a staged directory replaces only a directory"
        raise NotADirectory(message)
    if target.is_directory and not root.is_directory:
        message = "a staged file does not replace a directory"
        raise IsADirectory(message)
    if target.is_directory and not access.owns(step.caller, target):
        message = "the directory to be replaced is another's"
        raise NotPermitted(message)
