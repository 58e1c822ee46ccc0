"""Make an object from ranges of other files on its shard, without moving their bytes."""

from __future__ import annotations

import stat
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client.inner import checked, expect, propose_uploads, staged
from nokv.errors import CopyTooLarge
from nokv.gateway.namespace.changes import Target
from nokv.gateway.namespace.objects import Properties
from nokv.types.commands import (
    Atomic,
    GenerationIs,
    InnerOp,
    Predicate,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.copies import Copied, Copy, CopyMode, CopyRange
from nokv.types.limits import PREDICATES_MAX
from nokv.types.results import AtomicDone
from nokv.types.values import At, Attr

BATCH_BYTES: Final = 256 * 1024 * 1024
"""Bytes that one command copies, so that it does not hold up its shard."""


class Range(NamedTuple):
    """Bytes of one generation of a file."""

    at: At
    attr: Attr
    start: int
    end: int
    version: int = 0
    """That of the file's snapshot, or 0."""

    @property
    def unchanged(self) -> tuple[Predicate, ...]:
        """The predicates that hold while the file has this generation."""
        return () if self.version else (GenerationIs(self.at, self.attr.generation),)


async def copy(target: Target, source: Range, properties: Properties) -> int:
    """Write one range to a planned key. Returns and raises like `join`."""
    old = target.replaced  # the command removes it first, so it must not lead to the source
    is_itself = old and (old.inode == source.attr.inode or stat.S_ISLNK(old.mode))
    if source.end - source.start == source.attr.size and not is_itself:
        with suppress(CopyTooLarge):
            return await target.commit(
                lambda at, name, mode: Copy(
                    source.at, at, name, CopyMode.CREATE, mode, source.version
                ),
                properties,
                needs=source.unchanged,
            )
    return await join(target, [source], properties, needs=source.unchanged)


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
    waiting, size = deque[tuple[Range, int]](), 0
    for one in ranges:
        for start in range(one.start, one.end, BATCH_BYTES):
            end = min(one.end, start + BATCH_BYTES)
            waiting.append((one._replace(start=start, end=end), size))
            size += end - start
    async with staged(core, session, begin, deadline_s) as stage:
        root = stage.root
        while waiting:
            batch, room = list[tuple[Range, int]](), BATCH_BYTES
            while waiting and room > 0 and len(batch) < PREDICATES_MAX:
                batch.append(waiting.popleft())
                room -= batch[-1][0].end - batch[-1][0].start
            ops = tuple(
                CopyRange(one.at, root, one.start, offset, one.end - one.start, one.version)
                for one, offset in batch
            )
            when = tuple(predicate for one, _ in batch for predicate in one.unchanged)
            result = checked(
                await propose_uploads(core, session, Atomic(ops), [], when, deadline_s)
            )
            values = expect(result.value, AtomicDone).values
            for (one, offset), value in zip(batch, values, strict=True):
                done = expect(value, Copied).copied_bytes
                assert done > 0, "nothing was copied of a range inside the file"
                if one.start + done < one.end:
                    waiting.append((one._replace(start=one.start + done), offset + done))
        return await target.commit(
            lambda at, name, _: StageSwap(root.view, root.inode, at, name, StageMode.CREATE),
            properties,
            stage,
            after,
            needs,
        )
