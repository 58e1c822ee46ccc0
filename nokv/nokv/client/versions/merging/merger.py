"""Run a merge: pin the states, plan, and apply the plan; again if the target has changed."""

from __future__ import annotations

import itertools
import os
import re
import stat
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from nokv.client import reserved
from nokv.client.arguments import Globs
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.stage import Stage, staged
from nokv.client.files.upload import uploading
from nokv.client.incomplete_mark import incomplete
from nokv.client.paths import AnyPath, components, decode_name, plain_path
from nokv.client.paths import at as address
from nokv.client.reads import Part, ReadHandle
from nokv.client.versions import diff
from nokv.client.versions.merging import expectations
from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.identity import MergeFile, path_of, slot_path
from nokv.client.versions.merging.ignored_files import stored_patterns, warnings_of
from nokv.client.versions.merging.loading import Loader
from nokv.client.versions.merging.owners import Owners
from nokv.client.versions.merging.patterns import Patterns, relative
from nokv.client.versions.merging.planning import MergedTree, merged_tree
from nokv.client.versions.merging.rebuilt import Rebuilt
from nokv.client.versions.merging.report import changes_of, lost_paths
from nokv.client.versions.merging.repositories import policy
from nokv.client.versions.merging.repositories.policy import Policy
from nokv.client.versions.merging.results import MergeResult, OnPlan
from nokv.client.versions.merging.staging import Planned, split
from nokv.client.versions.merging.states import Shield, States
from nokv.client.versions.merging.steps import Steps
from nokv.client.versions.merging.view_matching import BASE, SOURCE, match_parts
from nokv.client.versions.snapshots import differs, lease_ns, temporary_snapshot
from nokv.client.versions.stored_imports import StoredImports
from nokv.client.versions.trees import Tree, parts_of
from nokv.errors import (
    CopyTooLarge,
    DryRunPassed,
    InvalidArgument,
    LockHeld,
    MergeConflict,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    PredicateFailed,
    ResultTooLarge,
    Stale,
    TooLarge,
    VersionNotPinned,
)
from nokv.types.commands import (
    Merge,
    MergeSteps,
    Op,
    PublishMode,
    RemoveTree,
    StageBegin,
    Unchanged,
)
from nokv.types.formats import MERGE_FORMAT, SAFE_MERGE_FORMAT, UNCHANGED_FORMAT
from nokv.types.limits import (
    BLOCK_BYTES,
    MERGE_CHECKS_MAX,
    MERGE_HOLDS_MAX,
    MERGE_STEPS_MAX,
    STAGED_RANGES_MAX,
)
from nokv.types.merges import (
    BEFORE_SUFFIX,
    UNDO_PREFIX,
    BringStaged,
    Check,
    GetSides,
    Merged,
    SidesReply,
)
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.values import At, Caller
from nokv.types.views import Clone, SnapshotDelete, SnapshotMade, ViewMade
from nokv.wire.codec import checked, expect
from nokv.wire.rpc import Consistency

if TYPE_CHECKING:
    from nokv.client.versions.merging.repositories.merge import GitMerge
    from nokv.client.versions.merging.working_tree import WorkingTree

TRIES: Final = 16
"""Attempts to merge while the target changes where the merge depends on it."""

REPLACING_TRIES: Final = 3
"""Attempts to replace a target. Each one takes seconds, and any change of the target undoes it."""

WORK_S: Final = 3600.0
"""Lease of the snapshots that a merge needs while it works."""

GLANCE_S: Final = 60.0
"""Lease of the snapshots with which only the base is found."""

BATCH: Final = 1024
"""Steps in each command that prepares a replacement or new directories."""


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
    """The target's removals remain in effect, and its entries remain in a directory that the
    source has removed. This is for a refresh, whose bucket loses nothing by it."""
    expect: str | None = None
    git: str | None = None
    chown: bool = False
    skip_ignored: bool = False
    on_plan: OnPlan | None = None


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
    policy.check_mode(wishes.git)
    reserved.refuse_checkout(decode_name(target.path))
    if wishes.expect is not None:
        expectations.check(wishes.expect)
    for count in itertools.count(1):
        async with AsyncExitStack() as stack:
            attempt = _Attempt(core, options, wishes, stack)
            try:
                return await attempt.run(source, target)
            except expectations.Unexpected as error:
                raise _unexpected(*error.args) from None
            except MergeConflict as error:
                error.expect = attempt.of_source
                raise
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


async def discard(
    core: Core, options: Options, clone: Directory, origin: Directory, expect: str, removal: Op
) -> Result:
    """Run the removal of a clone, or raise PredicateFailed if it has changed since a dry run."""
    expectations.check(expect)
    if not await core.speaks(UNCHANGED_FORMAT):
        message = "this cluster is too old to check a copy while it is discarded"
        raise NotSupported(message, hint="upgrade all nodes")
    options = options._replace(consistency=Consistency.LINEARIZABLE)
    async with AsyncExitStack() as stack:
        try:
            return await _Pinning(core, options, stack).discard(clone, origin, expect, removal)
        except expectations.Unexpected, PredicateFailed:
            raise _unexpected(decode_name(clone.path)) from None


async def base_tree(fs: ReadHandle, clone: str, origin: str) -> Tree:
    """Return the state with which a merge compares both sides. Raises as `merge`."""
    async with AsyncExitStack() as stack:
        pinning = _Pinning(*parts_of(fs), stack, GLANCE_S)
        top = (await pinning.sides(Directory.of(clone), Directory.of(origin)))[1].base[0]
    return Tree(fs, origin, At(top.view, top.inode), top.version)


def _unexpected(what: str) -> PredicateFailed:
    hint = "nothing was done: review the changes with another dry run"
    return PredicateFailed("{} has changed since the dry run", what, hint=hint)


class _Pinning(Part):
    """Pins the states of two directories until `stack` is closed."""

    def __init__(
        self, core: Core, options: Options, stack: AsyncExitStack, lease_s: float = WORK_S
    ) -> None:
        super().__init__(core, options)
        self._stack, self._lease_s = stack, lease_s
        self._home = core
        """The part of the client for the shard that has both directories."""

    async def discard(
        self, clone: Directory, origin: Directory, expect: str, removal: Op
    ) -> Result:
        pins, sides = await self.sides(clone, origin)
        states = await self._states(sides, Patterns((), policy.inherited_patterns(sides)))
        found = await expectations.of_source(states, sides.source[0].view)
        if found != expect[: expectations.DIGITS]:
            raise expectations.Unexpected
        return await self._do(removal, (Unchanged(clone.at, pins.source),))

    async def sides(
        self, source: Directory | int, target: Directory
    ) -> tuple[GetSides, SidesReply]:
        """Pin both directories. Return the names of the snapshots, and the three states."""
        paths = [one.path for one in (source, target) if isinstance(one, Directory)]
        given, undoes = ("", source) if isinstance(source, int) else (await self._pin(source), 0)
        there, seen = self._home, await self._pin(target)
        if given and there is not self._home:
            message = "neither of {} and {} is a clone of the other: they lie on different shards"
            raise InvalidArgument(message, *map(decode_name, paths))
        copy = next(filter(None, map(reserved.copy_at, paths)), None)
        start = reserved.snapshot_of(*copy) if copy else ""
        read = GetSides(seen, given, start, undoes)
        return read, await query(self._home, self._options, read, SidesReply)

    async def _states(
        self, sides: SidesReply, ignore: Patterns, git: WorkingTree | None = None
    ) -> States:
        loader = git.loader if git else Loader(self._home, self._options)
        return States(loader, await match_parts(loader, sides), ignore, git=git)

    async def _pin(self, directory: Directory, name: str = "") -> str:
        """Take a snapshot that ends with this attempt, and return its name."""
        name = name or f"merging-{os.urandom(8).hex()}"
        op = temporary_snapshot(directory.at, name, directory.path, self._lease_s)
        made = expect((await self._do(op)).value, SnapshotMade)
        self._home = await self._core.shards.core(shard_of(made.version))
        self._stack.push_async_callback(self._clean_up, self._home, SnapshotDelete(name))
        return name

    async def _clean_up(self, core: Core, op: Op) -> None:
        with suppress(NokvError):  # it became the base, or expires
            await core.propose(op, (), self._options.deadline_s)


class _Attempt(_Pinning):
    """One attempt, with the snapshots that it has taken."""

    def __init__(self, core: Core, options: Options, wishes: Wishes, stack: AsyncExitStack) -> None:
        super().__init__(core, options, stack)
        self.is_replacing = False
        self.of_source = ""
        """The digest of the source's changes, if it is needed."""
        self._wishes = wishes
        self._keep_ns = lease_ns(wishes.keep_s, hold=False)
        self._is_safe = False
        """Whether the shard has SAFE_MERGE_FORMAT."""
        self._files: list[MergeFile] = []
        self._contents: Contents
        self._git: GitMerge | None = None
        self._working: WorkingTree | None = None
        self._left_out: tuple[str, ...] = ()
        self._skipped: tuple[str, ...] = ()

    async def run(self, source: Directory | int, target: Directory) -> MergeResult:
        wishes = self._wishes
        paths = [one.path for one in (source, target) if isinstance(one, Directory)]
        tops = [decode_name(path) for path in reversed(paths)]
        pins, sides = await self.sides(source, target)
        seen, given, undoes = pins.seen, pins.source, pins.undoes
        if sides.is_incomplete and not wishes.force:  # also if it has lost all its changes
            raise incomplete(tops[-1], "merge it with --force")
        self._is_safe = await self._home.speaks(SAFE_MERGE_FORMAT)
        ours, theirs, ignore = await self._patterns(sides, tops)
        self._working, view = await self._working_tree(sides, tops[0]), sides.source[0].view
        states = await self._states(sides, ignore, self._working if wishes.skip_ignored else None)
        rules = self._policy(source, sides, names_git=ours.names_git or theirs.names_git)
        planner = partial(self._plan, states, sides, ours, theirs, rules)
        tree = await planner()
        await self._check_source(states, view, tops[-1])
        tree.conflicts.raise_remaining(tops[0])
        result = await self._result(tree, rules, tops[0])
        plan = self._steps(sides, At())
        ways = self._ways_in_place(plan)
        if not ways and (rebuilt := await self._rebuild(tree, plan, sides, planner)):
            plan, result = self._steps(sides, At()), result._replace(rebuilt=rebuilt)
            ways = self._ways_in_place(plan)
        result = self._with_expect(result._replace(is_replaced=not ways), rules)
        if wishes.expect and wishes.expect != result.expect:
            raise expectations.Unexpected(f"the effect on {tops[0]}")
        if not ways and not wishes.replace:
            raise _too_large(f"it has {len(result.changes)} changes")
        has_commits = any(one.refs for one in result.repositories)
        is_empty = tree.is_empty and not (undoes or has_commits)
        if is_empty or (wishes.dry_run and not self._is_safe):
            return result
        if wishes.on_plan and not wishes.dry_run:
            wishes.on_plan(result)
        op = self._command(pins, sides, ignore, rules)
        stored = StoredImports(self._core, self._options, *target, goes_back=bool(undoes))
        if not (wishes.dry_run or wishes.keeps_own) and any(map(_may_be_foreign, self._files)):
            await stored.find(seen, given or f"{UNDO_PREFIX}{undoes}{BEFORE_SUFFIX}", self._home)
        try:
            if self._git and self._git.lacking() and not wishes.dry_run:
                if self._is_safe:
                    await self._apply(replace(op, dry_run=True), plan, ways, sides, target)
                await self._git.add(self._options)
                if ways[:1] != [False] or self.is_replacing:  # drop what the dry run has built
                    raise PredicateFailed("{} has got further git objects", tops[0])
            done = await self._apply(op, plan, ways, sides, target)
        except LockHeld as error:
            raise tree.conflicts.of_locks(tops[0], error.paths, self._files) from None
        await stored.keep()
        if done.merge and not undoes:  # the source is the base now
            result = result._replace(expect=expectations.digest((view, [])))
        return result._replace(
            id=done.merge, moved_base=done.moved_base, is_replaced=self.is_replacing
        )

    async def _check_source(self, states: States, view: int, path: str) -> None:
        """Set `of_source` if it is needed. Raises Unexpected."""
        expected = self._wishes.expect
        if self._wishes.dry_run or expected:
            self.of_source = await expectations.of_source(states, view)
        if expected and expected[: expectations.DIGITS] != self.of_source:
            raise expectations.Unexpected(path)

    def _command(self, pins: GetSides, sides: SidesReply, ignore: Patterns, rules: Policy) -> Merge:
        """Return the command without its checks and steps."""
        wishes = self._wishes
        unfollowed = [policy.UNFOLLOWED] if self._git and self._git.leaves_behind else []
        return Merge(
            *(pins.seen, pins.source, (), (), self._keep_ns, wishes.message, pins.undoes),
            force=wishes.force,
            ignored=(*ignore.stored, *stored_patterns(self._skipped), *unfollowed),
            dry_run=wishes.dry_run,
            start=pins.start if sides.is_update else "",
            guards_git=sides.is_sandboxed and rules.mode != policy.FILES,
            chown=wishes.chown,
        )

    def _send(self, op: Op) -> Awaitable[Result]:
        packs = tuple(self._git.packs if self._git else ())
        return self._home.propose(op, packs, self._options.deadline_s, local=True)

    # ------------------------------------------------------------ planning

    async def _patterns(self, sides: SidesReply, tops: list[str]) -> list[Patterns]:
        """Return the patterns of `ours`, `theirs` and `ignore`. Raises InvalidArgument."""

        async def exists(path: str) -> bool:
            for top in (sides.source[0], sides.target[0]):
                read = GetAttr(At(top.view, top.inode, components(path), follow=False), top.version)
                with suppress(NotFound, NotADirectory):
                    await query(self._home, self._options, read, AttrReply)
                    return True
            return False

        async def texts(some: Globs, *, ignores: bool = False) -> list[str]:
            every = [some] if isinstance(some, str) else list(some)
            # Blank lines of a file mean nothing. Alone, one is probably a variable without a value.
            every = [one for one in every if one.strip("\ufeff \r\n")] or every
            return [await relative(one, tops, exists, ignores=ignores) for one in every]

        wishes, stored = self._wishes, policy.inherited_patterns(sides)
        ignore = Patterns(await texts(wishes.ignore, ignores=True), stored)
        return [Patterns(await texts(wishes.ours)), Patterns(await texts(wishes.theirs)), ignore]

    async def _working_tree(self, sides: SidesReply, path: str) -> WorkingTree | None:
        """Return git's view of the target, if a warning or `skip_ignored` needs it."""
        fs, tops = ReadHandle(self._core, self._options), (sides.target[0], sides.source[0])
        trees = [Tree(fs, path, At(one.view, one.inode), one.version) for one in tops]
        top = await trees[0].repository(root := await Tree.of(fs, "/"))
        if top is None and not self._wishes.skip_ignored:
            return None
        from nokv.client.versions.merging.working_tree import WorkingTree  # dulwich loads slowly

        return WorkingTree(Loader(self._home, self._options), root, top, *trees)

    def _policy(self, source: Directory | int, sides: SidesReply, *, names_git: bool) -> Policy:
        """Return the rules for git. An older node does not know whose copy the source is."""
        path = source.path if isinstance(source, Directory) else b"undo-%d" % source
        copy, own = reserved.copy_at(path), reserved.owner_of(self._core.caller)
        is_foreign = self._wishes.chown or (copy is not None and copy[0] != own)
        mode = policy.choose_mode(
            self._wishes.git, sides, names_git=names_git, is_foreign=is_foreign
        )
        label = decode_name(path.rpartition(b"/")[2])
        return Policy(*mode, label, isinstance(source, int), sides.is_update, sides.left_out)

    async def _plan(
        self,
        states: States,
        sides: SidesReply,
        ours: Patterns,
        theirs: Patterns,
        rules: Policy,
        rebuilt: Iterable[MergeFile] = (),
    ) -> MergedTree:
        """Return the merged tree, and note the ignored paths."""
        text, keeps_own = self._wishes.text, self._wishes.keeps_own
        owners = await Owners.load(states, sides, chown=self._wishes.chown)
        planner = partial(
            merged_tree,
            owners=owners,
            ours=ours,
            theirs=theirs,
            text=text,
            keeps_own=keeps_own,
            drops_caches=self._wishes.git != policy.FILES,
        )
        states = states.behind(Shield(not rules.is_off, lists_all=rules.mode == policy.BRANCH))
        states.rebuilt = frozenset(item.key for one in rebuilt if (item := one.items[BASE]))
        tree = await planner(states)
        self._left_out, self._skipped = states.left_out(), states.skipped()
        if not rules.is_off and any(map(policy.is_named_git, tree.files.all)):
            from nokv.client.versions.merging.repositories.merge import GitMerge

            self._git = GitMerge(tree, rules)
            tree = await self._git.plan(planner)
        if not rules.is_trusted:
            await policy.refuse_in_workspaces(tree.files)
        self._files, self._contents = tree.files.all, tree.contents
        return tree

    async def _rebuild(
        self,
        tree: MergedTree,
        plan: Steps,
        sides: SidesReply,
        planner: Callable[[list[MergeFile]], Awaitable[MergedTree]],
    ) -> tuple[str, ...]:
        """Plan again with whole directories, and return them. Otherwise keep the first plan."""
        first = self._files, self._contents, self._git
        late = split(Planned(plan.steps, plan.subjects), {}, self._core.caller.uid)[1]
        found = await Rebuilt(tree, late.subjects).find() if self._is_safe else []
        saved = itertools.accumulate(steps for _, steps in found)
        needed = 1 + sum(len(late.steps) - one > MERGE_STEPS_MAX for one in saved)
        for count in sorted({needed, len(found)}) if needed <= len(found) else ():
            chosen = [one for one, _ in found[:count]]
            conflicts = (await planner(chosen)).conflicts
            if conflicts.same_as(tree.conflicts) and self._ways_in_place(self._steps(sides, At())):
                return tuple(sorted(map(path_of, chosen)))
        self._files, self._contents, self._git = first
        return ()

    def _steps(self, sides: SidesReply, texts: At) -> Steps:
        rights = Caller() if sides.is_update and not self._wishes.chown else self._core.caller
        return Steps(self._files, self._contents, rights, texts, {})

    def _checks(self, plan: Steps) -> tuple[Check, ...]:
        return (*plan.checks, *(self._git.checks if self._git else ()))

    async def _result(self, tree: MergedTree, rules: Policy, target: str) -> MergeResult:
        """Return the result of a dry run."""
        merged = (one for one in self._files if one.text is not None)
        texts = sorted((slot_path(slot), one.text or b"") for one in merged for slot in one.final)
        changes, warnings = changes_of(self._files), tuple[str, ...]()
        if self._working and not rules.is_undo:
            warnings = await warnings_of(self._working, lost_paths(self._files), changes)
        return MergeResult(
            *(0, changes, tree.conflicts.found(resolved=True)),
            is_replaced=False,
            moved_base=False,
            ignored=tree.files.states.ignored.inherited,
            left_out=self._left_out,
            texts=tuple(texts),
            repositories=await self._git.reports(changes, self._skipped, target)
            if self._git
            else (),
            skipped=self._skipped,
            warnings=warnings,
        )

    def _with_expect(self, result: MergeResult, rules: Policy) -> MergeResult:
        if not self.of_source:
            return result
        git = rules.mode if self._git else ""
        effect = expectations.of_result(result, git=git, chown=self._wishes.chown)
        return result._replace(expect=self.of_source + effect)

    def _ways_in_place(self, plan: Steps) -> list[bool]:
        """Return for each way that may fit into one command whether it stages new directories."""
        if len(self._checks(plan)) > MERGE_CHECKS_MAX:
            return []
        whole = Planned(plan.steps, plan.subjects)
        early, late = split(whole, {}, self._core.caller.uid)
        can_stage = self._is_safe and bool(early.steps) and not _is_large(late)
        ways = [] if _is_large(whole) else [False]
        return [*ways, True] if can_stage else ways

    # ------------------------------------------------------------ applying

    async def _apply(
        self, op: Merge, plan: Steps, ways: list[bool], sides: SidesReply, target: Directory
    ) -> Merged:
        if texts := await self._staged_texts(sides.target[0].view):
            plan = self._steps(sides, texts)
        try:
            done = await self._in_place(op, plan, ways)
            return done or await self._replace(op, texts or At(), sides, target)
        except DryRunPassed:
            return Merged(0, moved_base=False)

    async def _stage(self, view: int) -> Stage:
        """Return a new staged directory, which ends with this attempt."""
        deadline_s = self._options.deadline_s
        session, begin = (
            await self._home.session(deadline_s),
            StageBegin(view, stat.S_IFDIR | 0o700),
        )
        return await self._stack.enter_async_context(staged(self._home, session, begin, deadline_s))

    async def _staged_texts(self, view: int) -> At | None:
        """Store the texts that were merged by lines in a staged directory; return it or None."""
        files = [one for one in self._files if one.text is not None]
        if not files:
            return None
        stage = await self._stage(view)
        for file in files:
            async with uploading(self._home, self._options, stage.session) as upload:
                await upload.upload(file.text or b"")
                op = upload.op(stage.root, b"%d" % file.number, PublishMode.CREATE)
                checked(await upload.publish(op))
        return stage.root

    async def _in_place(self, op: Merge, plan: Steps, ways: list[bool]) -> Merged | None:
        """Apply a plan in the first way that works. Return None if it needs a replacement."""
        for is_staged in ways:
            last, ranges = Planned(plan.steps, plan.subjects), list[tuple[int, int]]()
            try:
                if is_staged:
                    last, ranges = await self._stage_directories(op, last)
                steps = (*last.steps, *plan.touches.steps)[:MERGE_STEPS_MAX]
                whole = replace(op, checks=self._checks(plan), steps=steps, staged=tuple(ranges))
                done = await self._send_steps(whole, last.subjects + plan.touches.subjects)
                return expect(done.value, Merged)
            except (CopyTooLarge, TooLarge) as error:
                if is_staged == ways[-1] and not self._wishes.replace:
                    raise _too_large(error.message) from None
        return None

    async def _stage_directories(
        self, op: Merge, plan: Planned
    ) -> tuple[Planned, list[tuple[int, int]]]:
        """Build the new directories out of sight. Return the other steps, and `Merge.staged`."""
        uid = self._core.caller.uid
        steps = split(plan, {}, uid)[1].steps
        views = {step.parent.view for step in steps if isinstance(step, BringStaged)}
        early, late = split(plan, {view: (await self._stage(view)).root for view in views}, uid)
        return late, (await self._prepare(op, early))[:STAGED_RANGES_MAX]

    async def _prepare(self, op: Merge, plan: Planned) -> list[tuple[int, int]]:
        """Apply steps in batches, and return the first and last version of each."""
        source = op.source or f"{UNDO_PREFIX}{op.undoes}{BEFORE_SUFFIX}"
        done, count, ranges = 0, BATCH, []
        while done < len(plan.steps):
            some = MergeSteps(source, tuple(plan.steps[done : done + count]), op.dry_run)
            some = replace(some, chown_to=op.seen if op.chown else "")
            try:
                last = (await self._send_steps(some, plan.subjects[done : done + count])).version
            except CopyTooLarge, TooLarge:
                if count == 1:
                    raise
                count //= 2
            else:
                done, count = done + count, min(BATCH, 2 * count)
                ranges.append((last - len(some.steps) + 1, last))
        return ranges

    async def _send_steps(self, op: Merge | MergeSteps, subjects: list[MergeFile]) -> Result:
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
        views = {one.view: made.view + at for at, one in enumerate(sides.target)}
        plan = Steps(self._files, self._contents, self._core.caller, texts, views)
        await self._prepare(op, Planned(plan.steps, plan.subjects))
        await self._prepare(op, plan.touches)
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


def _may_be_foreign(file: MergeFile) -> bool:
    """Whether the target gets contents from the source that may lie in another bucket."""
    source = file.items[SOURCE] if file.is_brought or file.is_refilled else None
    return source is not None and source.node.size > 0 and not source.node.sha256


def _is_large(plan: Planned) -> bool:
    """Whether a merge is certainly too large for one command."""
    files = [one for one in dict.fromkeys(plan.subjects) if one.is_brought or one.is_refilled]
    sources = [item.node for one in files if one.exists and (item := one.items[SOURCE])]
    blocks = sum(one.size // BLOCK_BYTES for one in sources if one.sha256)
    return len(plan.steps) > MERGE_STEPS_MAX or blocks > MERGE_HOLDS_MAX


def _too_large(reason: str) -> ResultTooLarge:
    hint = (
        "add --replace, and programs must enter it again;"
        " or leave out what should never arrive with --skip-ignored or --ignore"
    )
    return ResultTooLarge(f"the merge is too large for one command: {reason}", hint=hint)
