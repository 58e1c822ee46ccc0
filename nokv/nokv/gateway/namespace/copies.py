"""Make an object from ranges of other files on its shard, without moving their bytes."""

from __future__ import annotations

import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from nokv.client.inner import Range, join_ranges, propose_uploads, staged
from nokv.errors import CopyTooLarge
from nokv.gateway.namespace.changes import Target
from nokv.gateway.namespace.objects import Properties
from nokv.types.commands import (
    InnerOp,
    Predicate,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.values import At

BATCH_BYTES: Final = 256 * 1024 * 1024
"""Bytes that one command copies, so that it does not hold up its shard."""


async def copy(target: Target, source: Range, properties: Properties) -> int:
    """Write one range to a planned key. Returns and raises like `join`."""
    origin = source.origin
    old = target.replaced  # the command removes it first, so it must not lead to the source
    is_itself = old and (old.inode == origin.attr.inode or stat.S_ISLNK(old.mode))
    if source.length == origin.attr.size and not is_itself:
        if not origin.attr.sha256:
            target.use_new_inode()
        with suppress(CopyTooLarge):
            return await target.commit(
                lambda at, name, mode: Copy(
                    origin.where, at, name, CopyMode(target.keeps_inode), mode, origin.version
                ),
                properties,
                needs=origin.unchanged,
            )
    return await join(target, [source], properties, needs=origin.unchanged)


async def join(
    target: Target,
    ranges: Sequence[Range],
    properties: Properties,
    after: Sequence[InnerOp] = (),
    needs: tuple[Predicate, ...] = (),
) -> int:
    """Write ranges one after the other to a planned key, and return its mtime.

    `after` and `needs` are as for `Target.commit`. Raises PredicateFailed if a source changes.
    """
    core, deadline_s = target.core, target.bucket.options.deadline_s
    session = await core.session(deadline_s)
    begin = StageBegin(target.directory.view, stat.S_IFREG | target.mode)
    async with staged(core, session, begin, deadline_s) as stage:
        root = stage.root
        await join_ranges(
            lambda op, when: propose_uploads(core, session, op, (), when, deadline_s),
            ranges,
            root,
            BATCH_BYTES,
        )

        def make(at: At, name: bytes, _mode: int) -> InnerOp:
            return StageSwap(root.view, root.inode, at, name, StageMode.CREATE)

        target.use_new_inode()
        return await target.commit(make, properties, stage, after, needs)
