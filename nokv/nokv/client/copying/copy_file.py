"""Copy a file, or a range of it, without transferring data.

A copy refers to the same objects as its source (docs/reference/rules.md: Copies).
"""

from __future__ import annotations

import stat
from contextlib import suppress
from typing import NamedTuple

from nokv.client.cluster.calls import change, query, reading_snapshots
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.copying.ranges import Origin, Range, join_ranges
from nokv.client.copying.s3_labels import label_ops
from nokv.client.entries import copied_mode, is_same
from nokv.client.files.kept_rights import keep_rights
from nokv.client.files.stage import staged
from nokv.client.files.umask import umask_in
from nokv.client.files.upload import FileInfo, propose_uploads
from nokv.client.paths import (
    AnyPath,
    Components,
    split_file,
)
from nokv.client.paths import at as address
from nokv.client.reads import ReadHandle
from nokv.client.versions.clones_workspaces import followed
from nokv.client.versions.history_view import past_of
from nokv.errors import (
    CopyTooLarge,
    GenerationMismatch,
    NotFound,
    SourceChanged,
)
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Predicate,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.copies import (
    Copied,
    Copy,
    CopyMode,
    CopyRange,
)
from nokv.types.limits import FILE_BYTES_MAX
from nokv.types.reads import (
    AttrReply,
    GetAttr,
)
from nokv.types.results import AtomicDone, Published, Result
from nokv.types.values import At, Attr
from nokv.wire.codec import checked, expect


async def mode_of_copy(core: Core, options: Options, attr: Attr, directory: Components) -> int:
    """Return the permission bits of a new copy of a file in a directory."""
    caller = options.caller or core.caller
    mode = copied_mode(attr.mode, (attr.uid, attr.gid), (caller.uid, caller.gid))
    return mode & ~await umask_in(core, options, directory)


async def copy_here(
    core: Core,
    options: Options,
    source: AnyPath,
    target: AnyPath,
    at: str | None,
    *,
    replace: bool,
    follow: bool,
) -> FileInfo:
    """Copy a file inside one shard. Raises CrossesShard for two."""
    parent, name = split_file(target)
    if follow and replace:
        with suppress(NotFound):
            parent, name = await followed(core, options, target)
    origin = await _origin(core, options, source, at)
    mode = CopyMode.REPLACE if replace else CopyMode.CREATE
    bits = await mode_of_copy(core, options, origin.attr, parent)
    op = Copy(origin.where, At(0, 1, parent), name, int(mode), bits, origin.version)
    async with reading_snapshots(core, options, (at or "", origin.version)):
        made = await on_shard(
            core,
            options,
            (op.source, op.parent),
            lambda one: AtomicCopy(one, options, origin, op).run(),
        )
    sha256 = made.attr.sha256.hex() if made.attr is not None else ""
    return FileInfo(made.generation, sha256, made.size, made.inode)


async def copy_range(
    core: Core,
    options: Options,
    source: AnyPath,
    target: AnyPath,
    source_offset: int,
    target_offset: int,
    length: int | None,
    at: str | None,
) -> int:
    """Copy a range between files; see `AsyncClient.copy_range`."""
    origin = await _origin(core, options, source, at)
    left = FILE_BYTES_MAX if length is None else length
    if at is None and abs(source_offset - target_offset) < left:
        there = await ReadHandle(core, options).stat(target)
        if is_same(there, origin.attr):
            left = min(left, there.size - source_offset)  # only that much can overlap
    copied = 0
    while left > copied:
        begin = source_offset + copied, target_offset + copied
        room = FILE_BYTES_MAX - max(begin)
        step = min(left - copied, max(room, 0))
        op = CopyRange(origin.where, address(target), *begin, step, origin.version)
        async with reading_snapshots(core, options, (at or "", origin.version)):
            done = expect((await change(core, options, op)).value, Copied).copied_bytes
        if not done:
            break
        copied += done
    return copied


# ---------------------------------------------------------------- one change


async def _origin(core: Core, options: Options, path: AnyPath, at: str | None) -> Origin:
    handle = ReadHandle(core, options) if at is None else past_of(core, options, at)
    where, version = await handle.locate(path)
    attr = await handle.stat(path)
    if version and core.router.sharded:  # the path may lead to another shard by now
        where = At(attr.view, attr.inode)
    return Origin(where, version, attr)


async def copy_unchanged(
    core: Core,
    options: Options,
    origin: Origin,
    parent: At,
    name: bytes,
    mode: int,
    after: tuple[InnerOp, ...] = (),
) -> Published:
    """Copy a file of any size to a free name, unless it gets another body meanwhile.

    `after` are operations to apply in the same atomic change.

    Raises:
        AlreadyExists: the name is taken.
        GenerationMismatch, SourceChanged: the file changed; nothing was copied.
    """
    op = Copy(origin.where, parent, name, CopyMode.CREATE, mode, origin.version)
    return await AtomicCopy(core, options, origin, op, (), after, origin.unchanged).run()


class AtomicCopy(NamedTuple):
    """A copy, together with the commands to apply in the same atomic change."""

    core: Core
    options: Options
    origin: Origin
    copy: Copy
    before: tuple[InnerOp, ...] = ()
    after: tuple[InnerOp, ...] = ()
    predicates: tuple[Predicate, ...] = ()

    async def run(self) -> Published:
        """Run everything as one change, and return the result of the copy."""
        return expect((await self.run_all()).values[len(self.before)], Published)

    async def run_all(self) -> AtomicDone:
        """Run everything as one change. A body too large for one command is staged first."""
        ops = (*self.before, self.copy, *self.after)
        deadline_s = self.options.deadline_s
        try:
            result = await self.core.propose(Atomic(ops), self.predicates, deadline_s)
        except CopyTooLarge:
            result = await self._staged()
        return expect(result.value, AtomicDone)

    async def _staged(self) -> Result:
        copy = self.copy
        parent = await query(self.core, self.options, GetAttr(copy.parent), AttrReply)
        view = parent.attr.view  # the stage must lie in the target's view
        session = await self.core.session(self.options.deadline_s)
        begin = StageBegin(view, stat.S_IFREG | copy.mode, copy.parent, copy.name)
        mode = StageMode.CREATE if copy.copy_mode == CopyMode.CREATE else StageMode.REPLACE
        deadline_s = self.options.deadline_s
        async with staged(self.core, session, begin, deadline_s) as stage:
            root = stage.root
            await self._fill(session, root)
            swap = StageSwap(root.view, root.inode, copy.parent, copy.name, int(mode))
            if labels := await label_ops(self.core, self.options, self.origin, root):
                op = Atomic(tuple(labels))
                checked(await propose_uploads(self.core, session, op, (), (), deadline_s))
            rights: list[InnerOp] = []
            if mode == StageMode.REPLACE:
                rights = await keep_rights(self.core, self.options, copy.parent, copy.name)
            op = Atomic((*self.before, swap, *rights, *self.after))
            return checked(
                await propose_uploads(self.core, session, op, [stage], self.predicates, deadline_s)
            )

    async def _fill(self, session: Session, stage: At) -> None:
        core, deadline_s = self.core, self.options.deadline_s
        try:
            await join_ranges(
                lambda op, when: propose_uploads(core, session, op, (), when, deadline_s),
                [Range(self.origin, 0, self.origin.attr.size)],
                stage,
            )
        except GenerationMismatch:
            message = "the file was replaced during the copy"
            raise SourceChanged(message, hint="copy it from a snapshot") from None
