"""Run a merge: pin the states, plan, and apply the plan; again if the target has changed."""

from __future__ import annotations

import itertools
import os
import re
import stat
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client import diff, reserved
from nokv.client.arguments import Globs
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.stage import staged
from nokv.client.files.upload import uploading
from nokv.client.merging.comparing import Comparison
from nokv.client.merging.conflicts import Conflicts
from nokv.client.merging.contents import Contents
from nokv.client.merging.loading import Loader
from nokv.client.merging.parts import SOURCE, match_parts
from nokv.client.merging.patterns import Patterns
from nokv.client.merging.report import changes_of
from nokv.client.merging.results import MergeResult
from nokv.client.merging.shaping import Shaping
from nokv.client.merging.states import States
from nokv.client.merging.steps import Steps, new_xattrs
from nokv.client.merging.things import Thing, Things, path_of
from nokv.client.paths import AnyPath, decode_name, encode_name
from nokv.client.paths import at as address
from nokv.client.reads import Part
from nokv.client.views import differs, lease_ns, plain_path, temporary_snapshot
from nokv.errors import (
    CopyTooLarge,
    DeadlineExceeded,
    InvalidArgument,
    NokvError,
    NotFound,
    NotSupported,
    PredicateFailed,
    ResultTooLarge,
    Stale,
    TooLarge,
    Unavailable,
    VersionNotPinned,
)
from nokv.types.commands import Merge, MergeSteps, Op, PublishMode, RemoveTree, StageBegin
from nokv.types.formats import MERGE_FORMAT
from nokv.types.limits import BLOCK_BYTES, MERGE_CHECKS_MAX, MERGE_HOLDS_MAX, MERGE_STEPS_MAX
from nokv.types.merges import BEFORE_SUFFIX, UNDO_PREFIX, GetSides, Merged, SidesReply
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.values import At
from nokv.types.views import Clone, SnapshotDelete, SnapshotMade, ViewMade
from nokv.wire.codec import checked, expect
from nokv.wire.rpc import Consistency

TRIES: Final = 16
"""Attempts to merge while the target changes where the merge depends on it."""

REPLACING_TRIES: Final = 3
"""Attempts to replace a target. Each one takes seconds, and any change of the target undoes it."""

WORK_S: Final = 3600.0
"""Lease of the snapshots that a merge needs while it works."""

BATCH: Final = 1024
"""Steps in each command that prepares a replacement."""


class Directory(NamedTuple):
    """One of the two directories of a merge."""

    at: At
    path: bytes

    @classmethod
    def of(cls, path: AnyPath) -> Directory:
        """Return the directory at a path."""
        return cls(address(path), plain_path(path))


class Wishes(NamedTuple):
    """The options of a merge; see `AsyncClient.merge`."""

    dry_run: bool
    ours: Globs
    theirs: Globs
    ignore: Globs
    text: bool
    replace: bool
    message: str
    keep_s: float
    force: bool = False
    keeps_own: bool = False
    """What the target has removed remains removed, and its entries remain in a directory that the
    source has removed. This is for a refresh, whose bucket loses nothing by it."""


async def merge(
    core: Core,
    options: Options,
    source: Directory | int,
    target: Directory,
    wishes: Wishes,
) -> MergeResult:
    """Merge a directory into the target, or undo the merge with this id.

    Raises as `AsyncClient.merge`.
    """
    if not await core.speaks(MERGE_FORMAT):
        message = "this cluster is too old for merges"
        raise NotSupported(message, hint="upgrade all nodes")
    options = options._replace(consistency=Consistency.LINEARIZABLE)
    for count in itertools.count(1):
        async with AsyncExitStack() as stack:
            attempt = _Attempt(core, options, wishes, stack)
            try:
                return await attempt.run(source, target)
            except (PredicateFailed, Stale, VersionNotPinned) as error:
                hint = "try again when it is quieter, or leave out what changes with --ignore"
                if attempt.is_replacing:
                    hint = (
                        "stop the programs that write to it: a replacement would lose their writes"
                    )
                if count >= (REPLACING_TRIES if attempt.is_replacing else TRIES):
                    raise error.reworded(
                        f"{error.message}, {count} times in a row", hint=hint
                    ) from None
    raise AssertionError("the last attempt returns or raises")


class _Attempt(Part):
    """One attempt, with the snapshots that it has taken."""

    def __init__(self, core: Core, options: Options, wishes: Wishes, stack: AsyncExitStack) -> None:
        super().__init__(core, options)
        self.is_replacing = False
        self._wishes, self._stack = wishes, stack
        self._home = core
        """The part of the client for the shard that has both directories."""
        self._things: list[Thing] = []
        self._contents: Contents

    async def run(self, source: Directory | int, target: Directory) -> MergeResult:
        wishes = self._wishes
        keep_ns = lease_ns(wishes.keep_s, hold=False)
        paths = [one.path for one in (source, target) if isinstance(one, Directory)]
        tops = [decode_name(path) for path in reversed(paths)]
        ours, theirs, ignore = (
            Patterns([some] if isinstance(some, str) else some, tops)
            for some in (wishes.ours, wishes.theirs, wishes.ignore)
        )
        given, undoes = ("", source) if isinstance(source, int) else (await self._pin(source), 0)
        there, seen = self._home, await self._pin(target)
        if given and there is not self._home:
            message = "neither of {} and {} is a clone of the other: they lie on different shards"
            raise InvalidArgument(message, *reversed(tops))
        copy = next(filter(None, map(reserved.copy_at, paths)), None)
        start = reserved.snapshot_of(*copy) if copy else ""
        read = GetSides(seen, given, start, undoes)
        sides = await query(self._home, self._options, read, SidesReply)
        inherited = [one for one in map(decode_name, sides.ignored) if one not in ignore.texts]
        ignore = Patterns([*ignore.texts, *inherited])
        is_empty, conflicts, left_out = await self._plan(sides, ours, theirs, ignore)
        conflicts.raise_remaining(decode_name(target.path))
        plan = self._steps(At(), {})
        resolved, is_large = conflicts.found(resolved=True), _is_large(plan)
        changes, ignored = changes_of(self._things), tuple(inherited)
        result = MergeResult(
            0, changes, resolved, is_large, moved_base=False, ignored=ignored, left_out=left_out
        )
        if is_large and not wishes.replace:
            raise _too_large(f"it has {len(changes)} changes")
        if wishes.dry_run or (is_empty and not undoes):
            return result
        op = Merge(seen, given, (), (), keep_ns, wishes.message, undoes, force=wishes.force)
        op = replace(op, ignored=tuple(map(encode_name, ignore.texts)))
        async with self._staged_texts(sides.target[0].view) as texts:
            if not is_large:
                try:
                    done = await self._in_place(op, self._steps(texts, {}) if texts else plan)
                    return result._replace(id=done.merge, moved_base=done.moved_base)
                except (CopyTooLarge, TooLarge) as error:
                    if not wishes.replace:
                        raise _too_large(error.message) from None
            done = await self._replace(op, texts or At(), sides, target)
        return result._replace(id=done.merge, moved_base=done.moved_base, is_replaced=True)

    async def _pin(self, directory: Directory, name: str = "") -> str:
        """Take a snapshot that ends with this attempt, and return its name."""
        name = name or f"merging-{os.urandom(8).hex()}"
        op = temporary_snapshot(directory.at, name, directory.path, WORK_S)
        made = expect((await self._do(op)).value, SnapshotMade)
        self._home = await self._core.shards.core(shard_of(made.version))
        self._stack.push_async_callback(self._clean_up, self._home, SnapshotDelete(name))
        return name

    async def _clean_up(self, core: Core, op: Op) -> None:
        with suppress(DeadlineExceeded, NotFound, Unavailable):  # it became the base, or expires
            await core.propose(op, (), self._options.deadline_s)

    def _send(self, op: Op) -> Awaitable[Result]:
        return self._home.propose(op, (), self._options.deadline_s, local=True)

    # ------------------------------------------------------------ planning

    async def _plan(
        self, sides: SidesReply, ours: Patterns, theirs: Patterns, ignore: Patterns
    ) -> tuple[bool, Conflicts, tuple[str, ...]]:
        """Plan the tree. Return whether nothing is new, the conflicts, and the ignored paths."""
        loader = Loader(self._home, self._options)
        states = States(loader, await match_parts(loader, sides), ignore)
        things = Things(states)
        conflicts = Conflicts(states, ours, theirs, keeps_own=self._wishes.keeps_own)
        self._things, self._contents = things.all, Contents(loader)
        comparison = Comparison(things, self._contents, conflicts, text=self._wishes.text)
        await comparison.run()
        await Shaping(things, self._contents, conflicts, comparison.unlisted).run()
        await loader.each(things.all, lambda thing: new_xattrs(thing, self._contents))
        return comparison.is_empty, conflicts, states.left_out()

    def _steps(self, texts: At, views: Mapping[int, int]) -> Steps:
        return Steps(self._things, self._contents, self._core.caller.uid, texts, views)

    # ------------------------------------------------------------ applying

    @asynccontextmanager
    async def _staged_texts(self, view: int) -> AsyncIterator[At | None]:
        """Store the texts that were merged by lines in a staged directory, and yield it or None."""
        things = [one for one in self._things if one.text is not None]
        if not things:
            yield None
            return
        core, options = self._home, self._options
        session = await core.session(options.deadline_s)
        begin = StageBegin(view, stat.S_IFDIR | 0o700)
        async with staged(core, session, begin, options.deadline_s) as stage:
            for thing in things:
                async with uploading(core, options, session) as upload:
                    await upload.upload(thing.text or b"")
                    op = upload.op(stage.root, b"%d" % thing.number, PublishMode.CREATE)
                    checked(await upload.publish(op))
            yield stage.root

    async def _in_place(self, op: Merge, plan: Steps) -> Merged:
        op = replace(op, checks=plan.checks, steps=tuple(plan.steps))
        return expect((await self._send_steps(op, plan.subjects)).value, Merged)

    async def _send_steps(self, op: Merge | MergeSteps, subjects: list[Thing]) -> Result:
        """Run a command. The error of a step names its path."""
        try:
            return await self._send(op)
        except NokvError as error:
            if error.operation is None:
                raise
            path, reason = path_of(subjects[error.operation]), error.message
            reason = re.sub(r"^operation \d+: ", "", reason)
            error.operation = None
            raise error.reworded(f"cannot merge {path or '.'}: {reason}") from None

    async def _replace(self, op: Merge, texts: At, sides: SidesReply, target: Directory) -> Merged:
        """Apply the steps to a private copy of the target, which the target then accepts."""
        top, self.is_replacing = sides.target[0], True
        copy, made = await self._copy(op.seen, At(top.view, top.inode), target.path)
        plan = self._steps(texts, {one.view: made.view + at for at, one in enumerate(sides.target)})
        source = op.source or f"{UNDO_PREFIX}{op.undoes}{BEFORE_SUFFIX}"
        done, count = 0, BATCH
        while done < len(plan.steps):
            some = MergeSteps(source, tuple(plan.steps[done : done + count]))
            try:
                await self._send_steps(some, plan.subjects[done : done + count])
            except (CopyTooLarge, TooLarge):
                if count == 1:
                    raise
                count //= 2
            else:
                done, count = done + count, min(BATCH, 2 * count)
        op = replace(op, replacement=await self._pin(copy))
        now = await self._pin(target)  # so that changes elsewhere in its view do not count
        if await differs(self._home, self._options, op.seen, now):
            changes = diff.Comparison(self._core, self._options).diff(op.seen, now, expand=False)
            names = [one.path async for one in changes][:1]
            path = "/".join([decode_name(target.path), *names])
            raise PredicateFailed("{} has changed during the merge", path)
        return expect((await self._send(replace(op, seen=now))).value, Merged)

    async def _copy(self, snapshot: str, at: At, path: bytes) -> tuple[Directory, ViewMade]:
        """Make a private copy of a snapshot. The cluster removes it if this client dies."""
        name, shard = f"merging-{os.urandom(8).hex()}", self._home.shard
        parent = await reserved.prepare(self._core, reserved.RUN, shard)
        made = await self._do(Clone(at, parent, name.encode(), snapshot))
        copy = Directory(reserved.own(self._core, reserved.RUN, name.encode(), shard=shard), path)
        await self._pin(copy, reserved.snapshot_of(reserved.owner_of(self._core.caller), name))
        self._stack.push_async_callback(
            self._clean_up, self._home, RemoveTree(parent, name.encode())
        )
        return copy, expect(made.value, ViewMade)


def _is_large(plan: Steps) -> bool:
    """Whether a merge is certainly too large for one command."""
    files = [one for one in dict.fromkeys(plan.subjects) if one.is_brought or one.is_refilled]
    sources = [item.node for one in files if one.exists and (item := one.items[SOURCE])]
    blocks = sum(one.size // BLOCK_BYTES for one in sources if one.sha256)
    is_long = len(plan.steps) > MERGE_STEPS_MAX or len(plan.checks) > MERGE_CHECKS_MAX
    return is_long or blocks > MERGE_HOLDS_MAX


def _too_large(reason: str) -> ResultTooLarge:
    hint = "leave out caches with --ignore; or add --replace, and programs must enter it again"
    return ResultTooLarge(f"the merge is too large for one command: {reason}", hint=hint)
