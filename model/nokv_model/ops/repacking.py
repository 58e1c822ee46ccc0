"""Moves to a new pack, which change where bytes lie and nothing else."""

from __future__ import annotations

from nokv.errors import GenerationMismatch, NokvError
from nokv.types.inline import MoveClosed, MoveInline
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import Done
from nokv.types.space import Repack, joined
from nokv.types.values import At, InodeFlag
from nokv_model.core import access
from nokv_model.core.body import ObjectName, Run, merge
from nokv_model.core.step import Step
from nokv_model.core.tree import Inode


def repack(step: Step, op: Repack) -> Done:
    """Move the runs of some chunks that lie in the ranges of an object to a copy of the ranges."""
    assert step.session is not None
    step.session.check_upload(op.upload)
    old, new = ObjectName(*op.old, 0, 0, 0), ObjectName(step.session_number, op.upload, 0, 0, 0)
    length = 0
    for start, end in op.ranges:
        for inode in step.forest.inodes.values():
            content = tuple(
                run._replace(object=new, object_offset=run.object_offset - start + length, born=0)
                if run.object == old
                and start <= run.object_offset <= end - run.length
                and (*inode.key, inode.body, run.offset // CHUNK_BYTES) in op.chunks
                else run
                for run in inode.content
            )
            if content != inode.content:
                step.set_content(inode, content, body=inode.body)
                step.session.consumed.add(op.upload)
        length += end - start
    return _use_up(step, op, new, length)


def move_inline(step: Step, op: MoveInline) -> Done:
    """Move the inline bytes of some ranges to a pack, unless they were written after the read."""
    assert step.session is not None
    step.session.check_upload(op.upload)
    new, length = ObjectName(step.session_number, op.upload, 0, 0, 0), 0
    for (view, ino, body, index), start, end in op.ranges:
        whole = Run(index * CHUNK_BYTES + start, end - start, new, length, b"")
        length += end - start
        inode = step.forest.inodes.get((view, ino))
        if inode is not None and inode.body == body and _move(step, inode, whole, op.read):
            step.session.consumed.add(op.upload)
    return _use_up(step, op, new, length)


def move_closed(step: Step, op: MoveClosed) -> Done:
    """Do the same for the beginnings of the files that the caller may compact."""
    assert step.session is not None
    step.session.check_upload(op.upload)
    new, length = ObjectName(step.session_number, op.upload, 0, 0, 0), 0
    for ino, body, read, size in op.files:
        whole = Run(0, size, new, length, b"")
        length += size
        try:
            inode = step.resolver.resolve(At(op.view, ino))
            access.require_writable_file(step.caller, inode, InodeFlag.IMMUTABLE)
            access.require(step.caller, inode, access.R)
        except NokvError:
            continue
        if inode.body == body and _move(step, inode, whole, read):
            step.session.consumed.add(op.upload)
    return _use_up(step, op, new, length)


def _move(step: Step, inode: Inode, whole: Run, read: int) -> bool:
    if read < (step.state.views[inode.view].created if inode.view else 0):
        return False
    known = ((run.offset, run.end) for run in inode.content if run.data and run.born <= read)
    common = [(max(low, whole.offset), min(high, whole.end)) for low, high in joined(known)]
    if runs := tuple(whole.part(low, high) for low, high in common if low < high):
        step.set_content(inode, merge(inode.content, runs), body=inode.body)
    return bool(runs)


def _use_up(step: Step, op: Repack | MoveInline | MoveClosed, new: ObjectName, length: int) -> Done:
    assert step.session is not None
    if op.upload not in step.session.consumed:
        message = "a pack that would hold nothing"
        raise GenerationMismatch(message)
    step.state.objects[new] = (length, op.sums)
    return Done()
