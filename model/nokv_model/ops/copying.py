"""Copies of files and ranges, which share the content of the source."""

from __future__ import annotations

from nokv.errors import (
    AlreadyExists,
    CopyTooLarge,
    InvalidArgument,
)
from nokv.types.copies import Copied, Copy, CopyMode, CopyRange
from nokv.types.events import EventKind
from nokv.types.formats import COPIED_FORMAT, S3_FORMAT, SNAPSHOT_ACCESS_FORMAT
from nokv.types.limits import (
    CHUNK_BYTES,
    COPY_CHUNKS_MAX,
    COPY_HOLDS_MAX,
    COPY_INLINE_BYTES_MAX,
)
from nokv.types.results import Published
from nokv.types.s3 import PROPERTIES
from nokv.types.values import At, FileType
from nokv_model.core import access, moment_access, snapshot_access
from nokv_model.core.access import FROZEN, R, Resolver, X
from nokv_model.core.body import Content, cut, merge, window
from nokv_model.core.snapshot_access import resolver_for
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode
from nokv_model.ops.attributes import check_names


def copy(step: Step, op: Copy) -> Published:
    """Give a name the content of another file, from now or from a pinned version."""
    source = _source(step, op.source, op.at_version)
    size, content, sha256 = source.size, source.content, source.sha256
    parent = step.resolver.parent(op.parent)
    access.require(step.caller, parent, X)
    if op.name in parent.entries:
        if op.copy_mode == CopyMode.CREATE:
            message = "the name is taken"
            raise AlreadyExists(message)
        inode = step.forest.inodes[parent.entries[op.name]]
        access.require_writable_file(step.caller, inode, FROZEN)
        if step.state.format >= COPIED_FORMAT:
            inode.copied = step.version
        if not access.is_root(step.caller):
            step.clear_privileges(inode)
    else:
        access.require_writable_parent(step.caller, parent, step.state.format)
        inode = step.make(FileType.REGULAR << 12 | op.mode, parent)
        step.attach(parent, op.name, inode)
    _require_few(content)
    if inode.size != size:
        step.resized(inode)
    fresh = tuple(run._replace(born=0) for run in content)
    step.set_content(inode, fresh, body=step.new_body() if content else 0)
    inode.size, inode.sha256, inode.generation = size, sha256, step.version
    inode.imported, inode.etag = source.imported, source.etag
    _label(step, source, inode)
    step.touch(inode, modified=True)
    step.event(EventKind.PUBLISH, inode, (parent, op.name))
    return Published(inode.number, step.version, size, 0, step.forest.attr(inode))


def copy_range(step: Step, op: CopyRange) -> Copied:
    """copy_file_range(2)."""
    source = _source(step, op.source, op.at_version)
    inode = step.resolver.resolve(op.target)
    access.require_writable_file(step.caller, inode, FROZEN)
    start, to = op.source_offset, op.target_offset
    if source is inode and abs(start - to) < op.length:
        message = "ranges of one file that overlap"
        raise InvalidArgument(message)
    copied = max(0, min(op.length, source.size - start))
    if not copied:
        return Copied(inode.number, inode.generation, inode.size, 0, step.forest.attr(inode))
    moved = _moved(window(source.content, start, start + copied), to - start)
    content = merge(cut(inode.content, to, to + copied), moved)
    body = inode.body or step.new_body()
    step.set_content(inode, content, body=body)
    size = max(inode.size, to + copied)
    if size != inode.size:
        step.resized(inode)
    inode.size, inode.sha256, inode.generation = size, b"", step.version
    inode.imported, inode.etag = None, ""
    if copied == source.size == size:
        _label(step, source, inode)
    step.touch(inode, modified=True)
    if not access.is_root(step.caller):
        step.clear_privileges(inode)
    step.event_of(EventKind.PUBLISH, inode)
    return Copied(inode.number, step.version, size, copied, step.forest.attr(inode))


def _label(step: Step, source: Inode, inode: Inode) -> None:
    """Give a whole copy the ETag and the S3 metadata of its source."""
    if source.etag and step.state.format >= S3_FORMAT:
        inode.etag = source.etag
        if PROPERTIES in source.xattrs:
            inode.xattrs[PROPERTIES] = source.xattrs[PROPERTIES]
            check_names(inode)
        else:
            inode.xattrs.pop(PROPERTIES, None)


def _source(step: Step, at: At, version: int) -> Inode:
    """Return the regular file to copy from."""
    resolver = step.source_resolver(at)
    if version:
        forest = snapshot_access.forest_at(step.state, step.cluster_ns, at.view, version)
        resolver = Resolver(forest, step.caller)
        if step.state.format >= SNAPSHOT_ACCESS_FORMAT:
            resolver = resolver_for(step.state, step.caller, forest, version)
    inode = resolver.resolve(at)
    access.require_regular(inode)
    access.require(step.caller, inode, R)
    moment_access.require(step.state, step.caller, version, inode, R)
    moment_access.require_content(inode)
    return inode


def _require_few(content: Content) -> None:
    """Raise CopyTooLarge if the content is too much for one command."""
    chunks = {run.offset // CHUNK_BYTES for run in content}
    holds = {(run.offset // CHUNK_BYTES, run.object) for run in content if run.object is not None}
    inline = sum(len(run.recorded) for run in content)
    few = len(chunks) <= COPY_CHUNKS_MAX and len(holds) <= COPY_HOLDS_MAX
    if not few or inline > COPY_INLINE_BYTES_MAX:
        message = "a body that one command can't take"
        raise CopyTooLarge(message)


def _moved(content: Content, by: int) -> Content:
    """Return the content moved by an offset, and split at chunk borders."""
    moved = []
    for run in content:
        start, end = run.offset + by, run.end + by
        run = run._replace(offset=start, born=0)  # noqa: PLW2901
        border = (start // CHUNK_BYTES + 1) * CHUNK_BYTES
        if border < end:
            moved += [run.part(start, border), run.part(border, end)]
        else:
            moved.append(run)
    return tuple(moved)
