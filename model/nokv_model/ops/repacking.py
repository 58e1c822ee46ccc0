"""The rewrite of a pack, which changes where bytes lie and nothing else."""

from __future__ import annotations

from nokv.errors import GenerationMismatch
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import Done
from nokv.types.space import Repack
from nokv_model.core.body import ObjectName
from nokv_model.core.step import Step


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
    if op.upload not in step.session.consumed:
        message = "a pack that would hold nothing"
        raise GenerationMismatch(message)
    step.state.objects[new] = (length, op.sums)
    return Done()
