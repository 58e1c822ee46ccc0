"""Examples that merge clones and origins, undo merges, and bring back inodes that were removed.

The steps are random instead of planned, so they also do what no client does.
"""

from __future__ import annotations

from random import Random
from typing import TypeVar

from msgspec.structs import replace
from tests.machine import building
from tests.machine.careful import CarefulDrawing, CarefulMachine
from tests.machine.drawing import CALLERS, NAMES, Drawing, Kind, anything, regular
from tests.machine.rules import Outcomes, rule
from tests.machine.world import ROOT, tried

from nokv.types import commands as c
from nokv.types.formats import CACHED_LOCKS_FORMAT, CHOWN_FORMAT, WORK_FORMAT
from nokv.types.locks import CacheLock, LockKind, SetLock
from nokv.types.logs import RecordKind
from nokv.types.merges import Bring, BringStaged, Check, Refill
from nokv.types.results import Made
from nokv.types.runs import BeginWork, EndWork, GetWork
from nokv.types.trash import EmptyTrash
from nokv.types.values import At, Caller
from nokv.types.views import (
    Accept,
    Clone,
    Rollback,
    RolledBack,
    SnapshotCreate,
    SnapshotDelete,
    ViewMade,
)
from nokv_model.core.state import Snapshot
from nokv_model.core.tree import Forest, Inode, Key
from nokv_model.model import Model

PLAIN_STEPS = (
    *(building.link, building.unlink, building.rmdir, building.remove_tree, building.rename) * 2,
    *(building.exchange, building.chmod, building.chown, building.truncate, building.set_flags),
    *(building.set_xattr, building.remove_xattr, building.set_list),
)
REMOVALS = building.remove_tree, building.remove_tree, building.unlink, building.trash
OWN_RULES = ("merge", "merge", "undo_merge", "merge_steps", "bring_back", "compare_states")
OWN_RULES += ("bring_staged", "update", "accept_nested", "record_work", "chown")
"""Each example has these, besides those that it draws."""

KEPT_MAX = 7
"""Snapshots that an example retains, so that limits leave room and pins end."""

LEASE_NS = 10**15
PATTERNS = (b"*.o", b"a", b"b/c")


class Below(CarefulDrawing):
    """Draws the inodes below one directory."""

    top: Key = (0, 0)

    def _inodes(self, session: int) -> list[Inode]:
        forest = self._model.state.forest
        top = forest.inodes.get(self.top)
        return list(forest.walk(top)) if top else super()._inodes(session)

    def entry(self, session: int = 0, *, kind: Kind = anything) -> tuple[At, bytes]:
        is_spared = not self.chance(12)
        return Drawing.entry(
            self, session, kind=lambda one: kind(one) and not (is_spared and one.key == self.top)
        )


class MergeMachine(CarefulMachine):
    """An example of this kind."""

    outcomes = Outcomes()

    def start(self, shard: int | None = None, without: tuple[str, ...] = ()) -> None:
        super().start(shard, without)
        rules = self.rules()
        own = [rules[name] for name in OWN_RULES]
        self.chosen += own * (1 + len(self.chosen) // (2 * len(own)))

    @rule
    def merge(self, draw: Drawing) -> None:
        """Merge a clone and its origin, in either direction; both may change meanwhile."""
        self.flush(draw)
        pairs = self._pairs(draw)
        if draw.crowded():
            self.act(building.remove_view(draw, 0))
            return
        if not pairs:
            self.act(Clone(draw.parent(), *draw.place(), keep_base=draw.chance(2)))
            return
        source, target = draw.some(draw.one(pairs), 2, 2)
        caller = _caller(draw)
        self._work(draw, source)
        self._snapshot("source", source, ROOT if draw.chance(15) else caller)
        if not draw.chance(8):  # otherwise the base may have moved since
            self._snapshot("seen", target, caller)
        op = c.Merge("seen", "source", (), (), _lease(draw), draw.one(("", "why")))
        op = replace(op, force=draw.chance(4), ignored=tuple(draw.some(PATTERNS, 0, 1)))
        if self.world.model.state.format >= CHOWN_FORMAT:
            op = replace(op, guards_git=draw.chance(2), chown=draw.chance(3))
        self._send(draw, "merge", caller, op, "source")

    @rule
    def record_work(self, draw: Drawing) -> None:
        """Begin and end commands in a clone, with or without their locks."""
        self.flush(draw)
        if self.world.model.state.format < WORK_FORMAT or draw.crowded():
            return
        if not (pairs := self._pairs(draw)):
            self.act(Clone(draw.parent(), *draw.place(), is_sandboxed=draw.chance(2)))
        at = At(*draw.one(pairs)[0]) if pairs and not draw.chance(8) else draw.at()
        for owner in range(draw.number(1, 4)):
            if draw.chance(2):
                self.act(SetLock(at, LockKind.FLOCK, owner, write=False))
            begin = BeginWork(at, draw.one((b"", b"agent")), draw.chance(6))
            self._run(draw, "record_work", _caller(draw), draw.one((begin, EndWork(at, owner))))
            self.world.read(_caller(draw), GetWork(at))

    @rule
    def chown(self, draw: Drawing) -> None:
        """Bring inodes with all kinds of rights to the owner of a directory."""
        self.flush(draw)
        state, owner = self.world.model.state, draw.one(CALLERS)
        if state.format < CHOWN_FORMAT or draw.crowded():
            return
        top = draw.one([one.key for one in state.forest.inodes.values() if one.is_directory])
        for mode in (0o6755, 0o6750, 0o4711):
            at = self._below(draw, self.world.model, top).at()
            self.act(c.SetAttr(at, mode=mode, gid=draw.one(CALLERS).gid))
        self.act(c.SetAttr(At(*top), mode=draw.one((0o777, 0o2777)), uid=owner.uid, gid=owner.gid))
        caller = draw.one((ROOT, owner, owner, draw.one(CALLERS)))
        self._snapshot("source", top, caller)
        op = c.MergeSteps("source", (), chown_to="source")
        self._run(draw, "chown", caller, self._with_steps(draw, caller, op, "source", top))

    @rule
    def update(self, draw: Drawing) -> None:
        """Let a user repeat changes of root in a new clone, whose files may be locked."""
        self.flush(draw)
        if draw.crowded():
            return
        forest, caller = self.world.model.state.forest, draw.one(CALLERS)
        source = draw.one([one.key for one in forest.inodes.values() if one.is_directory])
        self.act(c.SetAttr(At(*source), mode=0o777))
        made = self.act(Clone(At(*source), *draw.place(), keep_base=draw.chance(2))).value
        if not isinstance(made, ViewMade):
            return
        target = made.view, made.inode
        changes = [
            draw.one(PLAIN_STEPS)(self._below(draw, self.world.model, source), 0) for _ in range(3)
        ]
        changes = [one for one in changes if not self.act(one).code]
        self._work(draw, source)
        if draw.chance(3):
            locked = self._below(draw, self.world.model, target).at()
            if self.world.model.state.format >= CACHED_LOCKS_FORMAT and draw.chance(3):
                self.act(CacheLock(locked, 0, write=False))
            else:
                self.act(SetLock(locked, LockKind.FLOCK, 1, write=False))
        self._snapshot("source", source, caller)
        self._snapshot("seen", target, caller)
        state = self.world.model.state
        if "source" in state.snapshots and not self._has_open_base("seen"):
            steps = [*(_in_view(one, made.view) for one in changes)]
            steps += _copying(state.snapshots["source"], made.view)
            for step in draw.some(steps, 0, min(len(steps), 6)):
                op = c.Merge("seen", "source", (), (step,), LEASE_NS, dry_run=not draw.chance(4))
                self._run(draw, "update", caller, op)

    @rule
    def accept_nested(self, draw: Drawing) -> None:
        """Accept the copy of a directory with a clone and logs in it, and perhaps undo that."""
        self.flush(draw)
        forest = self.world.model.state.forest
        named = [one for one in forest.inodes.values() if one.is_directory and one.names]
        if draw.crowded() or not named:
            return
        top = draw.one(named).key
        [(parent, name)] = forest.inodes[top].names
        below = self._below(draw, self.world.model, top)
        self.act(Clone(below.parent(), *below.place(), keep_base=draw.chance(2)))
        self.act(SnapshotCreate(below.parent(), draw.snapshot(), b"/", LEASE_NS))
        made = self.act(Clone(At(*top), At(*parent), draw.name())).value
        if not isinstance(made, ViewMade):
            return
        self._work(draw, (made.view, made.inode))
        self._snapshot("source", (made.view, made.inode), ROOT)
        self._snapshot("seen", top, ROOT)
        result = self.act(Accept(At(*parent), name, "seen", "source", b"/", LEASE_NS))
        self.outcomes.note("accept_nested", result.code)
        self.world.compare()
        if isinstance(result.value, RolledBack) and draw.chance(2):
            self.act(Rollback(At(*parent), name, result.value.name, b"/", LEASE_NS))

    @rule
    def bring_staged(self, draw: Drawing) -> None:
        """Build a directory out of sight, and move it into the tree."""
        self.flush(draw)
        if draw.crowded():
            return
        caller, forest = _caller(draw), self.world.model.state.forest
        directories = [one.key for one in forest.inodes.values() if one.is_directory]
        target = draw.one(directories)
        self._snapshot("source", draw.one(directories), caller)
        snapshot = self.world.model.state.snapshots.get("source")
        made = self.act(c.StageBegin(target[0], 0o40700), caller).value
        if not isinstance(made, Made):
            return
        stage = At(made.attr.view, made.attr.inode)
        for name in (b"a", b"b")[: draw.number(1, 2)] if snapshot else ():
            trees = [_bringing(draw, forest, snapshot, (stage, name)) for _ in range(4)]
            if len(tree := max(trees, key=len)) == 1 and not draw.chance(4):
                self.act(c.Mkdir(stage, name, 0o755), caller)
                tree = _bringing(draw, forest, snapshot, (replace(stage, path=(name,)), name))
            for step in tree:
                self.act(c.MergeSteps("source", (step,)), caller)
        steps = [BringStaged(stage, name, At(*target), draw.name()) for name in (b"a", b"b")]
        for count in (1, 2):
            self._run(draw, "bring_staged", caller, c.MergeSteps("source", tuple(steps[:count])))
        self.act(c.StageDrop(stage.view, stage.inode))

    @rule
    def undo_merge(self, draw: Drawing) -> None:
        self.flush(draw)
        inodes = self.world.model.state.forest.inodes.values()
        logged = [(one.key, record) for one in inodes for record in one.log]
        merges = [one for one in logged if one[1].kind == RecordKind.MERGE]
        if not merges or draw.crowded():
            self.merge(draw)
            return
        target, record = draw.one(logged if draw.chance(12) else merges[-3:])
        caller = _caller(draw)
        self._snapshot("seen", target, caller)
        op = c.Merge("seen", "", (), (), _lease(draw), undoes=record.version)
        self._send(draw, "undo_merge", caller, op, record.before)

    @rule
    def merge_steps(self, draw: Drawing) -> None:
        """Bring inodes of any snapshot to any place, mostly after their removal."""
        self.flush(draw)
        if draw.crowded():
            return
        caller, forest = _caller(draw), self.world.model.state.forest
        top = draw.one([one.key for one in forest.inodes.values() if one.is_directory])
        source = draw.snapshot()
        if draw.chance(2) or source not in self.world.model.state.snapshots:
            source = "source"
            self._snapshot(source, top, caller)
            self._work(draw, top)
        op = self._with_steps(draw, caller, c.MergeSteps(source, ()), source, top)
        self._run(draw, "merge_steps", caller, op)

    @rule
    def bring_back(self, draw: Drawing) -> None:
        """Remove inodes from one side, let them end in some way, and bring them from the other."""
        self.flush(draw)
        pairs = self._pairs(draw)
        if not pairs or draw.crowded():
            self.merge(draw)
            return
        source, target = draw.some(draw.one(pairs), 2, 2)
        self._snapshot("source", source, ROOT)
        if draw.chance(2):
            self._snapshot("seen", target, ROOT)
        below = self._below(draw, self.world.model, target)
        for _ in range(draw.number(1, 3)):
            self.act(draw.one(REMOVALS)(below, 0))
        if draw.chance(2):
            self.act(EmptyTrash(tuple(self.world.model.state.trash)))
        if draw.chance(2):
            self._flatten(draw, target[0])
        elif not draw.chance(4):
            self.world.settle()
        op = self._with_steps(draw, ROOT, c.MergeSteps("source", ()), "source", target)
        self._run(draw, "bring_back", ROOT, op)
        self._snapshot("result", target, ROOT)
        for other in sorted(self.world.model.state.snapshots)[-4:]:
            self.world.compare_states(other, "result", 100)

    @rule
    def compare_states(self, draw: Drawing) -> None:
        """Read two states of a directory as a client that plans a merge."""
        self.flush(draw)
        if pairs := self._pairs(draw):
            for name, key in zip(("source", "seen"), draw.some(draw.one(pairs), 2, 2), strict=True):
                self._snapshot(name, key, ROOT)
        names = draw.one((("source", "seen"), (draw.snapshot(), draw.snapshot())))
        self.world.compare_states(*names, draw.one((1, 3, 100)))
        if not any(map(self._has_open_origin, names)):
            self.world.compare_sides(*names)

    def _pairs(self, draw: Drawing) -> list[tuple[Key, Key]]:
        """Return clones with the directories that may be their origins."""
        state = self.world.model.state
        shown = [one for one in state.forest.inodes.values() if one.is_directory]
        if not draw.chance(8):
            shown = [one for one in shown if state.forest.is_shown(one)]
        roots = [one for one in shown if one.view and one.key == state.root_of(one.view)]
        return [
            (clone.key, other.key)
            for clone in roots
            for other in shown
            if other is not clone and (clone.first or clone.number) == (other.first or other.number)
            for _ in range(8 if self._is_origin(clone, other) else 1)
        ]

    def _is_origin(self, clone: Inode, other: Inode) -> bool:
        origin = self.world.model.state.origins.get(clone.view)
        return origin is not None and origin.identity == self.world.model.state.identity(other)

    def _snapshot(self, name: str, key: Key, caller: Caller) -> None:
        forest = self.world.model.state.forest
        path = forest.path(forest.inodes[key]) if key in forest.inodes else b"/"
        snapshots = self.world.model.state.snapshots
        others = [one for one in snapshots if one not in {"source", "seen"}]
        for old in snapshots.keys() & {name}:
            self.act(SnapshotDelete(old))
        for old in others[:-KEPT_MAX]:
            self.act(SnapshotDelete(old))
        self.act(SnapshotCreate(At(*key), name, path, LEASE_NS, is_temporary=True), caller)

    def _below(self, draw: Drawing, model: Model, top: Key) -> Below:
        below = Below(Random(draw.number(0, 2**32)), model, self.sessions)
        below.top = top
        return below

    def _work(self, draw: Drawing, top: Key) -> None:
        """Change something below a directory."""
        below = self._below(draw, self.world.model, top)
        for _ in range(draw.number(0, 4)):
            build = draw.one((*building.TRAFFIC, *(building.remove_tree, building.trash) * 4))
            self.act(build(below, self.alive()[0]))
        self.flush(draw)

    def _send(self, draw: Drawing, name: str, caller: Caller, op: c.Merge, source: str) -> None:
        """Add checks and steps or a replacement to a merge, and send it."""
        seen = self.world.model.state.snapshots.get("seen")
        if seen is not None and draw.chance(6):
            op = self._with_replacement(draw, caller, op, source, seen.root)
        elif seen is not None:
            if draw.chance(2):
                self._work(draw, seen.root)
            op = self._with_steps(draw, caller, op, source, seen.root)
            # When the reaper writes a file that lost a name is open, and TREE would notice that.
            aspects = 3 if self.world.model.state.loosened else 7
            checks = tuple(_check(draw, seen, aspects) for _ in range(draw.number(0, 3)))
            op = replace(op, checks=checks)
        is_open = caller.uid and self._has_open_base("seen")
        if not is_open and not any(map(self._has_open_origin, ("seen", op.source))):
            self._run(draw, name, caller, replace(op, dry_run=draw.chance(10)))

    def _has_open_base(self, name: str) -> bool:
        """Whether a snapshot shows a clone whose first base may be gone, in part or whole."""
        state = self.world.model.state
        if name not in state.snapshots:
            return False
        view = state.views[state.snapshots[name].root[0]]
        origin = state.origins.get(view.number, view.inherited)
        if origin is None or origin.base:
            return False
        return _has_views(origin.shown) or view.is_flattened or view.created != origin.created

    def _has_open_origin(self, name: str) -> bool:
        """Whether a snapshot shows a clone without a record, whose origin the rules leave open."""
        state = self.world.model.state
        if name not in state.snapshots or state.snapshots[name].root[0] in state.origins:
            return False
        view = state.views[state.snapshots[name].root[0]]
        is_plain = len(view.origins) == 1 and not state.views[view.origins[0][0]].dead
        if view.inherited is None:
            return False
        return view.is_flattened or not is_plain or _has_views(view.inherited.shown)

    def _run(self, draw: Drawing, name: str, caller: Caller, op: c.Op) -> None:
        self.outcomes.note(name, self.act(op, caller).code)
        self.flush(draw)

    def _with_replacement(
        self, draw: Drawing, caller: Caller, op: c.Merge, source: str, target: Key
    ) -> c.Merge:
        """Prepare the result in a clone of the target."""
        made = self.act(Clone(At(), *draw.place(), "seen"), caller).value
        if not isinstance(made, ViewMade):
            return op
        top = made.view, made.inode
        self.act(self._with_steps(draw, caller, c.MergeSteps(source, ()), source, top), caller)
        self._snapshot("replacement", top, caller)
        if draw.chance(8):
            self._work(draw, target)
        return replace(op, replacement="replacement")

    def _with_steps(self, draw: Drawing, caller: Caller, op: Steps, source: str, top: Key) -> Steps:
        """Add steps that build on each other. Now and then one of them must fail."""
        model, snapshot = self.world.model, self.world.model.state.snapshots.get(source)
        for _ in range(draw.number(0, 8)):
            below = self._below(draw, model, top)
            if snapshot is None or draw.chance(3):
                steps: list[c.MergeStep] = [draw.one(PLAIN_STEPS)(below, 0)]
            elif draw.chance(4):
                steps = [_refill(below, snapshot, self.alive()[0])]
            else:
                steps = _bringing(below, model.state.forest, snapshot, below.place())
            longer = replace(op, steps=(*op.steps, *steps))
            if after := tried(self.world.model, self.alive()[0], longer, caller):
                op, model = longer, after
            elif draw.chance(12):
                op = longer
        return op


Steps = TypeVar("Steps", c.Merge, c.MergeSteps)


def _has_views(forest: Forest) -> bool:
    return len({view for view, _ in forest.inodes}) > 1


def _caller(draw: Drawing) -> Caller:
    return draw.one((ROOT,) * 5 + CALLERS)


def _lease(draw: Drawing) -> int:
    return draw.lease(held=False) if draw.chance(4) else LEASE_NS


def _shown(snapshot: Snapshot) -> list[Inode]:
    return list(snapshot.shown.walk(snapshot.shown.inodes[snapshot.root]))


def _check(draw: Drawing, seen: Snapshot, aspects: int) -> Check:
    view, inode = draw.one(_shown(seen)).key
    if draw.chance(15):
        view, inode = draw.one(((draw.view(), inode), (view, draw.number(1, 20))))
    is_directory = (view, inode) in seen.shown.inodes and seen.shown.inodes[
        view, inode
    ].is_directory
    name = draw.one((b"", *NAMES)) if is_directory or draw.chance(15) else b""
    return Check(view, inode, draw.number(0, aspects), name)


def _refill(draw: Below, snapshot: Snapshot, session: int) -> Refill:
    target = draw.at(kind=anything if draw.chance(12) else regular)
    if draw.chance(4):
        return Refill(draw.at(session, kind=regular), target, is_staged=True)
    files = [one for one in _shown(snapshot) if one.is_regular or draw.chance(12)]
    return Refill(At(*draw.one(files or _shown(snapshot)).key), target)


def _in_view(step: c.MergeStep, view: int) -> c.MergeStep:
    """Return a step for the same inode numbers in another view."""
    fields = {name: getattr(step, name) for name in step.__struct_fields__}
    moved = {name: replace(at, view=view) for name, at in fields.items() if isinstance(at, At)}
    if isinstance(step, c.Rename):
        moved["flags"] = int(c.RenameFlag.NOREPLACE)
    return replace(step, **moved)


def _copying(snapshot: Snapshot, view: int) -> list[c.MergeStep]:
    """Return steps that copy the newest inodes of a snapshot to their places in a clone."""
    steps: list[c.MergeStep] = []
    for one in sorted(_shown(snapshot)[1:], key=lambda one: one.version)[-2:]:
        above, name = min(one.names)
        steps.append(Bring(At(*above), name, At(view, above[1]), name))
        steps.append(Refill(At(*one.key), At(view, one.number)))
    return steps


def _bringing(
    draw: Drawing, forest: Forest, snapshot: Snapshot, place: tuple[At, bytes]
) -> list[c.MergeStep]:
    """Return steps that bring an inode, and some of its entries. Most keep their numbers."""
    parent, name = place
    entries = [(one, name) for one in _shown(snapshot) for name in sorted(one.entries)]
    absent = [e for e in entries if (parent.view, e[0].entries[e[1]][1]) not in forest.inodes]
    if not entries:
        return [Bring(At(*snapshot.root), draw.name(), parent, name)]
    above, source_name = draw.one(absent if absent and not draw.chance(4) else entries)
    steps: list[c.MergeStep] = [Bring(At(*above.key), source_name, parent, name, name == b"a")]
    source = snapshot.shown.inodes[above.entries[source_name]]
    inside = replace(parent, path=(*parent.path, name))
    inner = [one for one in sorted(source.entries) if source.view == above.view and draw.chance(2)]
    return steps + [Bring(At(*source.key), n, inside, draw.one((n, n, b"d"))) for n in inner]
