"""Run the steps of a plan.

One command moves a name to the trash, and gives it the earlier inode with all its rights. So after
an interruption, each name is either as before or restored.
"""

from __future__ import annotations

import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final

from nokv.client.cluster.calls import change
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.copying.copy_file import AtomicCopy
from nokv.client.copying.ranges import Origin
from nokv.client.paths import basename, child, encode_name
from nokv.client.readonly import SnapshotView
from nokv.client.reads import ReadHandle
from nokv.client.restoring.equality import for_group, xattrs_of
from nokv.client.restoring.listing import Kind, OnChange
from nokv.client.restoring.plan import Id, Plan, Step, id_of, is_directory
from nokv.client.trees.attributes import attribute_ops
from nokv.client.trees.copy_tree import BATCH_BYTES
from nokv.client.trees.namespace_target import Writer
from nokv.client.trees.outcomes import UNDECIDED, Report
from nokv.client.versions.clones_workspaces import Workspaces
from nokv.concurrency.tasks import all_or_none
from nokv.errors import CrossesShard, NokvError, NotFound, NotPermitted, QuotaExceeded, Stale
from nokv.progress import report_count
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Link,
    Mkdir,
    Mknod,
    RemoveXattr,
    Rename,
    RenameFlag,
    Rmdir,
    SetAttr,
    Symlink,
    Unlink,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.results import AtomicDone, Made
from nokv.types.trash import Trash
from nokv.types.values import DEFAULT_LIST, At
from nokv.wire.codec import expect

BATCH: Final = 64
"""Names in one command."""

PARALLEL: Final = 8
"""Commands in flight."""


class Restorer:
    """Changes the present tree. It names directories by inode, so it follows no new link."""

    def __init__(
        self,
        fs: Writer,
        options: Options,
        past: SnapshotView,
        plan: Plan,
        report: Report,
        on_change: OnChange,
    ) -> None:
        self._fs, self._options, self._past = fs, options, past
        self._plan, self._report, self._on_change = plan, report, on_change
        self._caller = options.caller or fs.core.caller
        self._postponed: list[Step] | None = []
        """Steps that a quota has refused, for which later steps may make room."""
        self.counts = Counter[str]()

    async def run(self) -> None:
        """Run all steps, and report the outcome of each."""
        plan = self._plan
        await self._each(one for one in plan.removals if id_of(one.item.attr) not in plan.closed)
        await self._each(plan.shrinking)
        for step in plan.adjustments:  # a directory is private again before its files return
            try:
                await self._adjust(step)
            except NokvError as error:
                self._fail(step, error)
        await self._each(plan.directories, 1)
        await self._each(plan.files)
        unmade = [one for one in plan.links if plan.link_key(one) not in plan.linked]
        await self._each(one for one in plan.links if plan.link_key(one) in plan.linked)
        for step in unmade:  # the first one that succeeds makes the inode
            await self._try([step])
        again, self._postponed = self._postponed or [], None
        for step in again:
            await self._try([step])
        for step in plan.visited:
            with suppress(NotFound, NotPermitted, Stale):
                await self._set_time(step)

    async def _each(self, steps: Iterable[Step], parallel: int = PARALLEL) -> None:
        batches = _batches(steps)

        async def work() -> None:
            for batch in batches:
                await self._try(batch)

        async with all_or_none() as workers:
            for _ in range(parallel):
                workers.create_task(work())

    async def _try(self, batch: Sequence[Step]) -> None:
        """Run steps of one directory together, or else one by one."""
        if batch[0].parent not in self._plan.places:  # its error is enough for all below it
            if self._postponed:
                self._postponed += batch
            return
        try:
            await self._replace(batch)
        except UNDECIDED:
            raise
        except NokvError as error:
            if len(batch) > 1:
                for step in batch:
                    await self._try([step])
            elif isinstance(error, QuotaExceeded) and self._postponed is not None:
                self._postponed += batch
            elif batch[0].was is not None or not isinstance(error, NotFound):
                self._fail(batch[0], error)

    def _fail(self, step: Step, error: NokvError) -> None:
        if isinstance(error, UNDECIDED):
            raise error
        self._report.add(step.item, "failed", error, step.target)

    def _done(self, step: Step, kind: Kind) -> None:
        self.counts[kind] += 1
        self._on_change(kind, step.target)
        report_count("restoring files", self.counts.total())
        self._report.add(step.item, "done")

    async def _replace(self, batch: Sequence[Step]) -> None:
        first = batch[0]
        attr = await self._fs.stat(first.parent)
        if id_of(attr) != self._plan.places[first.parent]:
            raise Stale("{} was replaced meanwhile", first.parent, hint="repeat the command")
        parent, mode = At(*id_of(attr)), stat.S_IMODE(attr.mode)
        opening: list[InnerOp] = []
        closing: list[InnerOp] = []
        if attr.uid == self._caller.uid != 0 and not mode & stat.S_IWUSR:
            opening = [SetAttr(parent, mode=mode | stat.S_IWUSR)]
            closing = [SetAttr(parent, mode=mode)]
        gid = attr.gid if mode & stat.S_ISGID else self._caller.gid
        async with all_or_none() as tasks:
            reads = [tasks.create_task(self._ops(step, parent, gid)) for step in batch]
        parts = [one.result() for one in reads]
        ops = [*opening, *(op for part in parts for op in part), *closing]
        if len(batch) > 1 or first.was is None:
            done = await self._do(ops)
        else:
            done = await self._do_one(first, parent, ops, opening, closing)
        end = len(opening)
        for step, part in zip(batch, parts, strict=True):
            end += len(part)
            if step.was is not None:
                # A staged copy may add results before the last ones.
                self._remember(step, id_of(expect(done.values[end - len(ops) - 1], Made).attr))
            self._done(step, step.kind)

    def _remember(self, step: Step, made: Id) -> None:
        if is_directory(step.was):
            self._plan.places[step.target] = made
        elif step.item.attr.nlink > 1:
            self._plan.linked.setdefault(self._plan.link_key(step), made)

    async def _ops(self, step: Step, parent: At, gid: int) -> list[InnerOp]:
        """Return the commands for a name. The result of the last one has its new inode."""
        was, name = step.was, encode_name(basename(step.target))
        ops: list[InnerOp] = [] if step.now is None else [Trash(parent, name)]
        if was is None:
            return ops
        if linked := self._plan.linked.get(self._plan.link_key(step)):
            return [*ops, Link(At(*linked, follow=False), parent, name)]
        place = At(parent.view, parent.inode, (name,), follow=False)
        if stat.S_ISDIR(was.mode):
            ops += [Mkdir(parent, name, 0o700), RemoveXattr(place, DEFAULT_LIST)]
        elif stat.S_ISLNK(was.mode):
            ops.append(Symlink(parent, name, encode_name(await self._past.readlink(step.source))))
        elif stat.S_ISREG(was.mode):
            _, version = await self._past.locate(step.source)
            ops.append(Copy(At(*id_of(was)), parent, name, CopyMode.CREATE, 0o600, version))
        else:
            ops.append(Mknod(parent, name, was.mode, was.rdev))
        xattrs = await xattrs_of(self._past, step.source, was)
        return ops + attribute_ops(for_group(was, gid, self._caller), xattrs, place, self._caller)

    async def _do(self, ops: Sequence[InnerOp]) -> AtomicDone:
        result = await change(self._fs.core, self._options, Atomic(tuple(ops)))
        return expect(result.value, AtomicDone)

    async def _do_one(
        self,
        step: Step,
        parent: At,
        ops: list[InnerOp],
        opening: list[InnerOp],
        closing: list[InnerOp],
    ) -> AtomicDone:
        """Restore a name whose inode may need several commands."""
        fs, options, index = self._fs, self._options, len(opening) + (step.now is not None)
        before, op, after = tuple(ops[:index]), ops[index], tuple(ops[index + 1 :])
        if isinstance(op, Copy):
            origin = Origin(op.source, op.at_version, step.item.attr)
            with suppress(CrossesShard):
                return await on_shard(
                    fs.core,
                    options,
                    (op.source, parent),
                    lambda core: AtomicCopy(core, options, origin, op, before, after).run_all(),
                )
        elif not step.is_workspace:
            return await self._do(ops)
        # A workspace, or a copy from another shard, is made under a name that a repetition finds.
        hidden = ".nokv-restore-{:x}-{:x}".format(*id_of(step.item.attr))
        aside, name = child(step.parent, hidden), encode_name(basename(step.target))
        removal = (Rmdir if step.is_workspace else Unlink)(parent, hidden.encode())
        try:
            if opening:
                await self._do(opening)
            with suppress(NotFound):
                await self._do([removal])
            if step.is_workspace:
                await Workspaces(fs.core, options).create(aside, 0o700)
            else:
                await fs.copy(step.source, aside, at=self._past.name, replace=False, follow=False)
            rename = Rename(parent, hidden.encode(), parent, name, int(RenameFlag.NOREPLACE))
            return await self._do([*before, rename, *after])
        except NokvError:
            with suppress(NokvError):
                await self._do([removal])
            if closing:
                await self._do(closing)
            raise

    async def _adjust(self, step: Step) -> None:
        source, target, was, now, _ = step
        assert was is not None
        assert now is not None
        place, xattrs = At(*id_of(now), follow=False), await xattrs_of(self._past, source, was)
        live = ReadHandle(self._fs.core, self._options)
        names = [] if stat.S_ISLNK(now.mode) else await live.listxattr(target)
        ops: list[InnerOp] = []
        if added := [name for name in map(encode_name, names) if name not in xattrs]:
            ops = [SetAttr(place, mode=0o700), *(RemoveXattr(place, name) for name in added)]
        was = for_group(was, now.gid, self._caller)
        await self._do(ops + attribute_ops(was, xattrs, place, self._caller))
        self._done(step, "adjusted")

    async def _set_time(self, step: Step) -> None:
        place, mtime_ns = self._plan.places.get(step.target), step.item.attr.mtime_ns
        if place and (await self._fs.lstat(step.target)).mtime_ns != mtime_ns:
            await self._do([SetAttr(At(*place), mtime_ns=mtime_ns)])


def _batches(steps: Iterable[Step]) -> Iterator[list[Step]]:
    """Yield the steps of each command. They are in one directory, and a workspace is alone."""
    for _, group in groupby(steps, lambda one: (one.parent, one.is_workspace and one.target)):
        batch, n_bytes = list[Step](), 0
        for step in group:
            size = step.was.size if step.was else 0
            if batch and (len(batch) == BATCH or n_bytes + size > BATCH_BYTES):
                yield batch
                batch, n_bytes = [], 0
            batch.append(step)
            n_bytes += size
        yield batch
