"""A directory and its clones are changed at random and merged. Deep copies judge each merge."""

from __future__ import annotations

import asyncio
import itertools
import stat
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from tests.machine.cold_twin import add_cold_twin
from tests.merging import oracle, properties
from tests.merging.edits import NAMES, PLAIN, REFUSALS, VIEWS, Edit, Editor, edits, rivals
from tests.merging.trees import Copier, Ignored, Tree, shown, views
from tests.merging.watching import (
    before_merges,
    count_merges,
    flatten,
    step_limit,
    temporary_snapshots,
)
from tests.unit.client import loopback

from nokv import MergeResult
from nokv.errors import CrossesView, MergeConflict, NotFound
from nokv.state.check import invariants

ORIGIN = "/w/origin"
CLONES_MAX = 3
SEEN: Counter[str] = Counter()
"""How often each kind of outcome was checked."""


class How(NamedTuple):
    """The options of a merge, and what happens around it."""

    ignored: Ignored = frozenset()
    inherited: Ignored = frozenset()
    """Ignored by merges in the other direction."""
    is_large: bool = False
    """One command takes two steps only."""
    is_dry_first: bool = False
    race: Edit | None = None
    """Changes the target between planning and the command."""
    is_disjoint: bool = False
    """Instead of `race`, something changes that the merge does not touch."""
    ours: tuple[str, ...] = ()
    theirs: tuple[str, ...] = ()


@dataclass
class Clone:
    path: str
    base: Tree
    keeps_base: bool
    may_lack_base: bool = False
    base_number: int = 0
    ignored: dict[str, Ignored] = field(default_factory=dict)
    """By target."""


class Done(NamedTuple):
    """A merge that can be undone."""

    id: int
    target: str
    before: Tree
    after: Tree
    clone: Clone
    previous: Clone
    """The clone as it was before."""


def sometimes(strategy, otherwise, one_in: int):
    return st.integers(1, one_in).flatmap(lambda n: strategy if n == 2 else st.just(otherwise))


EDITS = edits(PLAIN * 2 + VIEWS * 2)
SOME = st.lists(EDITS, min_size=2, max_size=5)
OURS = st.lists(EDITS, max_size=1) | SOME
HOWS = st.builds(
    lambda **fields: How(**fields),  # noqa: PLW0108 - or Hypothesis fills the other fields
    ignored=sometimes(st.sampled_from(NAMES).map(frozenset), frozenset(), 10),
    is_large=sometimes(st.just(value=True), False, 6),
    is_dry_first=sometimes(st.just(value=True), False, 6),
    race=sometimes(edits(("write", "create") * 8 + PLAIN), None, 2),
    is_disjoint=sometimes(st.just(value=True), False, 3),
)
NARROW = [("*/*",), ("c", "*~")]
CHOICES = st.sampled_from(
    [
        *[(("*",), ()), ((), ("*",))] * 4,
        *[((name,), ("*",)) for name in ("/a", "/b")],
        *[(("*",), (name,)) for name in ("/a", "**/c")],
        (("a",), ("b",)),
        *[(patterns, ()) for patterns in NARROW],
        *[((), patterns) for patterns in NARROW],
    ]
)
"""Patterns for `ours` and `theirs`."""
INDEXES = st.integers(0, CLONES_MAX - 1)


class Merging(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.runner, self.stack = asyncio.Runner(), AsyncExitStack()
        self.clones: list[Clone] = []
        self.done: list[Done] = []
        self.has_views = False
        self.runner.run(self._start())

    async def _start(self) -> None:
        enter = self.stack.enter_async_context
        self.cluster = await enter(loopback.cluster(1, inline_max=32))
        add_cold_twin(self.cluster.machine)
        self.merger = await enter(self.cluster.connect())
        self.fs = await enter(self.cluster.connect())
        self.copy, self.editor = Copier(self.fs).copy, Editor(self.fs)
        await self.fs.mkdir("/.nokv")
        for path in ("a/b", "c"):
            await self.fs.mkdir(f"{ORIGIN}/{path}", parents=True)
        for path in ("b", "a/a"):
            await self.fs.write_bytes(f"{ORIGIN}/{path}", self.editor.unique())

    def teardown(self) -> None:
        with self.runner:
            try:
                assert not self.runner.run(temporary_snapshots(self.cluster, self.fs))
                assert set(self.runner.run(self.fs.listdir("/w"))) == {
                    path.removeprefix("/w/") for path in (ORIGIN, *(c.path for c in self.clones))
                }
            finally:
                self.runner.run(self.stack.aclose())
        self.cluster.reap()
        invariants.check(self.cluster.machine._txn.present)

    # ------------------------------------------------------------ rules

    @initialize(first=SOME, has_views=st.booleans(), keep=st.booleans())
    def begin(self, first: list[Edit], has_views: bool, keep: bool) -> None:
        self.has_views = has_views
        self.runner.run(self._edit(ORIGIN, first))
        self.clone(keep)

    @precondition(lambda self: len(self.clones) < CLONES_MAX)
    @rule(keep=st.booleans())
    def clone(self, keep: bool) -> None:
        self.clones.append(self.runner.run(self._clone(f"/w/clone{len(self.clones)}", keep)))

    @rule(index=INDEXES, theirs=SOME, ours=OURS, how=HOWS, choice=CHOICES)
    def merge_back(self, index: int, theirs, ours, how: How, choice) -> None:
        clone = self.clones[index % len(self.clones)]
        self.runner.run(self._edit(clone.path, theirs))
        self.runner.run(self._edit(ORIGIN, rivals(theirs) + ours))
        self.runner.run(self._merge(clone, clone.path, ORIGIN, how, choice))

    @rule(index=INDEXES, theirs=SOME, ours=OURS, how=HOWS, choice=CHOICES)
    def update(self, index: int, theirs, ours, how: How, choice) -> None:
        clone = self.clones[index % len(self.clones)]
        self.runner.run(self._edit(ORIGIN, theirs))
        self.runner.run(self._edit(clone.path, rivals(theirs) + ours))
        self.runner.run(self._merge(clone, ORIGIN, clone.path, how, choice))

    @rule(index=INDEXES, pair=st.integers(0, 20), how=HOWS, choice=CHOICES)
    def move_into_each_other(self, index: int, pair: int, how: How, choice) -> None:
        self.runner.run(self._cross(self.clones[index % len(self.clones)], pair, how, choice))

    @precondition(lambda self: self.done)
    @rule(back=st.sampled_from([1, 1, 2]), later=st.lists(EDITS, max_size=2), how=HOWS)
    def undo(self, back: int, later: list[Edit], how: How) -> None:
        done = self.done.pop(-min(back, len(self.done)))
        self.runner.run(self._edit(done.target, later))
        self.runner.run(self._undo(done, how._replace(ignored=frozenset())))

    @rule(index=st.integers(0, CLONES_MAX))
    def flatten(self, index: int) -> None:
        path = [*(clone.path for clone in self.clones), ORIGIN][index % (len(self.clones) + 1)]
        self.runner.run(flatten(self.cluster, self.fs, path))
        for clone in self.clones:
            clone.may_lack_base |= clone.path == path and not clone.keeps_base

    # ------------------------------------------------------------ steps

    async def _clone(self, path: str, keep: bool) -> Clone:
        await self.fs.clone(ORIGIN, path, keep_base=keep)
        return Clone(path, await self.copy(path), keep)

    async def _edit(self, top: str, some: list[Edit]) -> None:
        for edit in some:
            if self.has_views or edit.kind not in VIEWS:
                note(f"    # {await self.editor.apply(top, await self.copy(top), edit)}")

    async def _cross(self, clone: Clone, pair: int, how: How, choice) -> None:
        theirs, ours = await self.copy(clone.path), await self.copy(ORIGIN)
        shared = [path for path in theirs if path in ours and ours[path].is_dir]
        if pairs := list(itertools.permutations(shared[1:], 2)):
            one, other = pairs[pair % len(pairs)]
            with suppress(*REFUSALS):
                await self.fs.rename(f"{clone.path}/{one}", f"{clone.path}/{other}/x")
                await self.fs.rename(f"{ORIGIN}/{other}", f"{ORIGIN}/{one}/y")
            await self._merge(clone, clone.path, ORIGIN, how, choice)

    async def _call(self, source: str, target: str, **options) -> MergeResult:
        return await self.merger.merge(source, target, **options)

    async def _merge(self, clone: Clone, source: str, target: str, how: How, choice) -> None:
        async def call(**options) -> MergeResult:
            return await self._call(source, target, **options)

        theirs = await self.copy(source)
        how = how._replace(inherited=clone.ignored.get(source, frozenset()))
        ignored = how.ignored | how.inherited
        try:
            result, before = await self._checked(call, clone.base, theirs, target, how)
            if result is None:
                how = how._replace(ours=choice[0], theirs=choice[1], race=None)
                result, before = await self._checked(call, clone.base, theirs, target, how)
        except NotFound:
            assert clone.may_lack_base
            SEEN["no base"] += 1
            await self.fs.remove_tree(clone.path)
            self.done = [done for done in self.done if done.target != clone.path]
            self.clones[self.clones.index(clone)] = await self._clone(clone.path, keep=True)
            return
        assert await self.copy(source) == theirs
        if result is None:
            return
        after = await self.copy(target)
        if result.id:
            assert result.moved_base
            self.done.append(Done(result.id, target, before, after, clone, Clone(**vars(clone))))
            clone.base, clone.base_number = theirs, result.id
            clone.ignored[target] = ignored.union(clone.ignored.get(target, ()))
            clone.keeps_base, clone.may_lack_base = True, False
        else:
            assert properties.look_alike(clone.base, theirs, ignored), "the base must move"
        again = await call(ignore=sorted(how.ignored))
        assert (again.id, again.changes) == (0, ())

    async def _undo(self, done: Done, how: How) -> None:
        async def call(**options) -> MergeResult:
            return await self.merger.undo_merge(done.target, done.id, **options)

        result, _ = await self._checked(call, done.after, done.before, done.target, how)
        if result is not None and result.moved_base:
            assert done.clone.base_number == done.id
            vars(done.clone).update(vars(done.previous))
            done.clone.may_lack_base = not done.clone.keeps_base
            SEEN["base restored"] += 1

    async def _checked(
        self, call, base: Tree, source: Tree, target: str, how: How
    ) -> tuple[MergeResult | None, Tree]:
        """Merge and judge the outcome. Return the result, if any, and the target before it."""
        options = {"ours": how.ours, "theirs": how.theirs, "replace": how.is_large}
        options["ignore"] = sorted(how.ignored)
        planned = before = await self.copy(target)
        is_disjoint = False

        async def race() -> None:
            nonlocal before, is_disjoint
            if how.is_disjoint:
                path = properties.untouched(base, source, planned, how.race)
                await self.fs.write_bytes(f"{target}/{path}", self.editor.unique())
                is_disjoint = True
            else:
                aim = properties.touched(base, source, planned)
                note(f"    # meanwhile {await self.editor.apply(target, aim, how.race)}")
            before = await self.copy(target)

        async def attempt(**more) -> MergeResult | MergeConflict | CrossesView:
            try:
                return await call(**options, **more)
            except (MergeConflict, CrossesView) as error:
                return error

        with step_limit(2 if how.is_large else None):
            dry = await attempt(dry_run=True) if how.is_dry_first else None
            assert dry is None or await self.copy(target) == planned
            sent = count_merges(self.cluster)
            early = how.race is not None and how.race.thing % 2 == 0
            with before_merges(self.cluster, race, times=how.race is not None, early=early):
                outcome = await attempt()
            sent = count_merges(self.cluster) - sent
        after = await self.copy(target)
        for name, tree in {"base": base, "source": source, "target": before, "got": after}.items():
            note(f"    # {name}: {described(tree)}")
        note(f"    # {sent} commands: {_summary(outcome)}")

        if dry is not None and before is planned:
            assert _summary(dry) == _summary(outcome)
        if before is not planned:
            SEEN["disjoint" if is_disjoint else f"race, {sent} commands"] += 1
        sides = properties.Sides(base, source, before, how.ignored | how.inherited)
        verdict = oracle.merge(*sides)
        if isinstance(outcome, Exception):
            assert after == before
            check_refusal(outcome, sides, verdict, how)
            return None, before
        assert how.ours or how.theirs or not outcome.resolved
        if is_disjoint and not outcome.is_replaced:
            assert sent == 1
        if sent == 1 and before != planned and verdict.tree != shown(after):
            # The merge did not depend on the change, so it counts as the earlier of the two.
            SEEN["merged before the race"] += 1
            properties.check_nothing_is_lost(
                sides._replace(base=planned), after, outcome, ours=True
            )
            first = oracle.merge(*sides._replace(target=planned))
            assert outcome.resolved or first.is_open or not first.conflicts
            return outcome, before
        check_result(outcome, sides, verdict, after)
        return outcome, before


def check_refusal(
    error: Exception, sides: properties.Sides, verdict: oracle.Verdict, how: How
) -> None:
    if not isinstance(error, MergeConflict):
        assert any(views(tree) for tree in sides[:3])
        assert views(sides.base) or sides.base != sides.target
        SEEN["crosses a view"] += 1
        return
    kinds = {conflict.kind for conflict in error.conflicts}
    SEEN.update(kinds)
    assert kinds
    assert sides.ignored or not properties.is_same(sides.base, sides.target)
    assert verdict.is_open or verdict.conflicts
    assert {how.ours, how.theirs} != {("*",), ()}, "one side wins everything"
    if len(verdict.conflicts) == 1 and not verdict.is_open and not how.ours + how.theirs:
        assert verdict.conflicts[0] in kinds


def check_result(
    result: MergeResult, sides: properties.Sides, verdict: oracle.Verdict, after: Tree
) -> None:
    if result.resolved:
        assert verdict.is_open or verdict.conflicts
    elif not verdict.is_open:
        assert not verdict.conflicts
        assert shown(after) == verdict.tree
    SEEN["resolved" if result.resolved else "open" if verdict.is_open else "exact"] += 1
    SEEN["replaced"] += result.is_replaced
    SEEN["with views"] += any(views(tree) for tree in sides[:3])
    properties.check(sides, after, result)


def _summary(outcome: MergeResult | Exception) -> object:
    if isinstance(outcome, MergeResult):
        changes = [(change.kind, change.path) for change in outcome.changes]
        return changes, outcome.resolved, outcome.is_replaced
    return getattr(outcome, "conflicts", type(outcome))


def described(tree: Tree) -> str:
    marks = {stat.S_IFDIR: "/", stat.S_IFLNK: "@"}
    return ", ".join(
        f"{path}{marks.get(one.kind, '')}={one.view}:{one.inode}{one.data[:9].decode()}"
        for path, one in sorted(tree.items())
    )
