"""Limits and rights of merges, and the reads that plan them; tests/machine covers the effects."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.machine.limits import small_limits
from tests.unit.state.files import inline, stored
from tests.unit.state.shard import ALICE, BOB, ROOT, at
from tests.unit.state.viewing import SECOND_NS, Views, automatic, tree

from nokv import errors
from nokv.types.commands import (
    CreateBackup,
    Merge,
    MergeStep,
    MergeSteps,
    RemoveTree,
    SetAttr,
    Unlink,
)
from nokv.types.diffs import Diff
from nokv.types.limits import MERGE_CHECKS_MAX, MERGE_STEPS_MAX, MESSAGE_BYTES_MAX
from nokv.types.logs import FindMerge, ReadLog
from nokv.types.merges import (
    Bring,
    Check,
    FindChanges,
    GetSides,
    ListNodes,
    Merged,
    ReadNodes,
    Refill,
)
from nokv.types.values import At, Caller
from nokv.types.views import Clone, GetSnapshot, SnapshotCreate, SnapshotDelete

HOUR_NS = 3_600 * SECOND_NS


class Pair:
    """A shard with Alice's /a, and its clone /b."""

    def __init__(self) -> None:
        self.shard: Views = tree()
        for path in ("a", "a/x", "a/d", "a/d/y"):
            self.shard.do(SetAttr(at(path), uid=ALICE.uid))
        self.shard.do(SetAttr(at(), mode=0o777))
        self.shard.do(Clone(at("a"), at(), b"b", keep_base=True, command=b"make"), ALICE)
        self.rounds = 0

    def handle(self, path: str) -> At:
        attr = self.shard.stat(path)
        return At(attr.view, attr.inode)

    def plan(self, *steps: MergeStep, caller: Caller = ALICE) -> Merge:
        """Take both snapshots, and return a merge of /b into /a."""
        self.rounds += 1
        seen, source = f"seen{self.rounds}", f"source{self.rounds}"
        for path, name in (("a", seen), ("b", source)):
            op = SnapshotCreate(at(path), name, b"/" + path.encode(), HOUR_NS, is_temporary=True)
            self.shard.do(op, caller)
        return Merge(seen, source, (), steps, HOUR_NS)

    def pinned(self, name: str) -> tuple[At, int]:
        reply = self.read(GetSnapshot(name))
        return At(reply.view, reply.inode), reply.version

    def read(self, request: Any, caller: Caller = ROOT) -> Any:
        return self.shard.read(request, caller)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"steps": (Unlink(at("a"), b"x"),) * (MERGE_STEPS_MAX + 1)}, errors.TooLarge),
        ({"checks": (Check(0, 1),) * (MERGE_CHECKS_MAX + 1)}, errors.TooLarge),
        ({"keep_ns": 0}, errors.InvalidArgument),
        ({"message": "é" * (MESSAGE_BYTES_MAX // 2 + 1)}, errors.InvalidArgument),
        ({"source": ""}, errors.InvalidArgument),
        ({"undoes": 5}, errors.InvalidArgument),
        ({"replacement": "source1", "checks": (Check(0, 1),)}, errors.InvalidArgument),
        ({"checks": (Check(0, 1, 0, b".."),)}, errors.InvalidArgument),
        ({"steps": (Bring(at(), b"x", at(), b"a/b"),)}, errors.InvalidArgument),
    ],
)
def test_invalid_arguments_take_one_version(changes: dict[str, Any], error: type) -> None:
    pair = Pair()
    op, version = replace(pair.plan(), **changes), pair.shard.machine.version
    assert pair.shard.fails(op, ALICE) is error
    assert pair.shard.machine.version == version + 1


def test_numbers_out_of_range_are_refused() -> None:
    pair = Pair()
    op = pair.plan(caller=ROOT)
    for number in (-1, 2**63, 2**64 - 1):
        for check in (Check(number, 1), Check(0, number)):
            assert pair.shard.fails(replace(op, checks=(check,))) is errors.PredicateFailed
        assert pair.shard.fails(replace(op, source="", undoes=number)) is errors.NotFound
        where, version = pair.pinned(op.seen)
        for request in (
            ReadNodes(where, version, ((number, b""), (number, b"x"))),
            ListNodes(where, version, number),
            FindChanges(where, version, *pair.pinned(op.source), after=number),
            GetSides(op.seen, undoes=number),
            ReadLog(at("a"), number),
        ):
            try:
                pair.read(request)
            except errors.NokvError as error:
                code = error.code
            else:
                code = 0
            assert code != errors.Internal.code


@pytest.mark.parametrize("limit", ["MERGE_HOLDS_MAX", "COPY_INLINE_BYTES_MAX"])
def test_all_steps_share_the_limits_of_copies(limit: str) -> None:
    pair = Pair()
    pair.shard.publish("b/new", stored(10), inline(b"ab", index=1), inline(b"ab", index=2))
    steps = (
        Bring(pair.handle("b"), b"new", at("a"), b"new"),
        Refill(pair.handle("b/new"), at("a/x")),
    )
    op = pair.plan(*steps)
    with small_limits({limit: 7}):
        assert pair.shard.fails(op, ALICE) is errors.CopyTooLarge
        assert pair.shard.fails(MergeSteps(op.source, steps), ALICE) is errors.CopyTooLarge
        pair.shard.do(replace(op, steps=steps[:1]), ALICE)
    pair.shard.check()


def test_the_owner_needs_no_permission_bits_in_steps() -> None:
    pair = Pair()
    for path in ("a/d", "a/d/y", "b/x"):
        pair.shard.do(SetAttr(at(path), mode=0))
    assert pair.shard.fails(Unlink(at("a/d"), b"y"), ALICE) is errors.PermissionDenied
    steps = Refill(pair.handle("b/x"), at("a/d/y")), Bring(pair.handle("b"), b"x", at("a/d"), b"z")
    pair.shard.do(pair.plan(*steps), ALICE)
    assert pair.shard.usage("a/d") == (2, 20)
    assert pair.shard.fails(Unlink(at("a/d"), b"y"), ALICE) is errors.PermissionDenied


def test_a_brought_directory_of_another_user_takes_only_its_own_entries() -> None:
    pair = Pair()
    pair.shard.mkdir("b/roots")
    pair.shard.create("b/roots/file")
    first = Bring(pair.handle("b"), b"roots", at("a"), b"roots")
    inner = Bring(pair.handle("b/roots"), b"file", at("a/roots"), b"file")
    op = pair.plan()
    for other in (replace(inner, name=b"x"), Bring(pair.handle("b"), b"x", at("a/roots"), b"x")):
        assert pair.shard.fails(replace(op, steps=(first, other)), ALICE) is errors.PermissionDenied
    pair.shard.do(replace(op, steps=(first, inner)), ALICE)
    assert pair.shard.stat("a/roots/file").uid == 0


def test_steps_and_reads_cannot_leave_the_snapshot() -> None:
    """The snapshot of /a pins the whole live tree."""
    pair = Pair()
    pair.shard.mkdir("closed", 0o700)
    pair.shard.mkdir("closed/open")
    secret = pair.shard.publish("closed/open/secret", inline(b"secret")).inode
    op = pair.plan()
    where, version = pair.pinned(op.seen)
    for step in (
        Refill(replace(where, path=(b"..", b"closed", b"open", b"secret")), at("a/x")),
        Refill(at("closed/open/secret"), at("a/x")),
    ):
        refused = pair.shard.fails(MergeSteps(op.seen, (step,)), ALICE)
        assert refused in {errors.VersionNotPinned, errors.PermissionDenied}
    assert not pair.read(ReadNodes(where, version, ((secret, b""),)), ALICE).nodes


def test_nodes_and_changes_below_a_closed_directory_are_hidden() -> None:
    pair = Pair()
    pair.shard.do(SetAttr(at("a/d"), mode=0o711))
    pair.shard.do(SetAttr(at("b/d"), mode=0o711))
    inner, closed = pair.shard.create("b/d/new").inode, pair.shard.stat("b/d").inode
    op = pair.plan(caller=BOB)
    source = pair.pinned(op.source)
    changes = pair.read(FindChanges(*pair.pinned(op.seen), *source), BOB)
    assert inner not in changes.inodes
    assert closed in changes.closed
    for request in (
        ReadNodes(*source, ((inner, b""),)),
        ReadNodes(*source, ((closed, b"new"),)),
        ListNodes(*source, closed),
    ):
        with pytest.raises(errors.PermissionDenied):
            pair.read(request, BOB)
        assert inner in {node.inode for node in pair.read(request, ALICE).nodes}


def test_another_user_can_neither_merge_nor_read_the_command_line() -> None:
    pair = Pair()
    assert pair.shard.fails(pair.plan(caller=BOB), BOB) is errors.PermissionDenied
    op = pair.plan(Refill(pair.handle("b/x"), at("a/x")))
    assert pair.shard.fails(op, BOB) is errors.NotPermitted
    pair.shard.do(op, ALICE)
    for request in (ReadLog(at("a")), ReadLog(at("b")), FindMerge(at("a/x"))):
        shown = [pair.read(request, caller).records[0].command for caller in (ROOT, ALICE, BOB)]
        assert shown == [b"make", b"make", b""]


def test_the_base_is_the_last_merged_state_and_an_undo_restores_it() -> None:
    pair = Pair()
    op = pair.plan()
    first, merged_version = pair.read(GetSides(op.seen, op.source)).base, pair.pinned(op.source)[1]
    merged = pair.shard.do(op, ALICE)
    assert isinstance(merged, Merged)
    op = pair.plan()
    assert pair.read(GetSides(op.seen, op.source)).base[0].version == merged_version
    undone = pair.shard.do(replace(op, source="", undoes=merged.merge), ALICE)
    assert isinstance(undone, Merged)
    assert undone.moved_base
    assert pair.shard.fails(op, ALICE) is errors.PredicateFailed
    op = pair.plan()
    assert pair.read(GetSides(op.seen, op.source)).base == first


def test_a_deleted_base_is_not_found() -> None:
    pair = Pair()
    [base] = automatic(pair.shard)
    pair.shard.do(SnapshotDelete(base.name), ALICE)
    op = pair.plan()
    with pytest.raises(errors.NotFound):
        pair.read(GetSides(op.seen, op.source))
    pair.shard.check()


def test_many_merges_retain_a_bounded_number_of_snapshots() -> None:
    pair = Pair()
    with small_limits({"UNDOS_PER_USER_MAX": 2}):
        for _ in range(6):
            pair.shard.do(pair.plan(), ALICE)
    names = [one.name.partition("+")[0] for one in automatic(pair.shard)]
    assert (names.count("merge"), names.count("base")) == (4, 3)
    pair.shard.do(RemoveTree(at(), b"b"), ALICE)
    pair.shard.settle()
    assert all(one.until_cluster_ns for one in automatic(pair.shard))


def test_the_merges_of_many_users_leave_room_for_other_snapshots() -> None:
    pair, merges = Pair(), []
    pair.shard.do(SetAttr(at("a"), mode=0o777))
    with small_limits({"UNDOS_MAX": 2}):
        for uid in range(2000, 2006):
            caller = Caller(uid, uid)
            merges.append(pair.shard.do(pair.plan(caller=caller), caller).merge)
    names = [one.name for one in automatic(pair.shard)]
    assert {name for name in names if name.startswith("merge")} == {
        f"merge+{number}{end}" for number in merges[-2:] for end in ("", ".before")
    }
    assert len(names) == 7
    pair.shard.check()


@pytest.mark.parametrize("is_view", [False, True])
def test_steps_cannot_remove_the_target(*, is_view: bool) -> None:
    pair = Pair()
    op = pair.plan(RemoveTree(at(), b"b" if is_view else b"a"))
    if is_view:
        op = replace(op, seen=op.source, source=op.seen)
    assert pair.shard.fails(op, ALICE) is errors.PredicateFailed
    pair.shard.settle()


def test_steps_cannot_read_a_base_that_has_ended_with_its_clone() -> None:
    pair = Pair()
    [base] = automatic(pair.shard)
    steps = RemoveTree(at(), b"b"), Bring(pair.handle("b"), b"x", at("a"), b"new")
    assert pair.shard.fails(MergeSteps(base.name, steps), ALICE) is errors.VersionNotPinned


def test_a_view_that_only_a_backup_pins_cannot_be_brought() -> None:
    """The snapshot does not know the views below that one."""
    pair = Pair()
    pair.shard.workspace("w")
    pair.shard.workspace("w/inner")
    pair.shard.do(CreateBackup("b", 1, HOUR_NS, "bucket", "c" * 32))
    pair.shard.snapshot("a", "s")
    op = MergeSteps("s", (Bring(at(), b"w", at("a"), b"w"),))
    assert pair.shard.fails(op) is errors.VersionNotPinned


@pytest.mark.parametrize("target", ["a", "later"])
def test_a_directory_that_returns_without_its_files_differs(target: str) -> None:
    """The reaper notes no changes, so only a new number shows that the files are gone."""
    pair = Pair()
    shard = pair.shard
    shard.snapshot("a", "old")
    shard.do(RemoveTree(at("a"), b"d"))
    shard.settle()
    shard.clone("a", "later")
    old, version = pair.pinned("old")
    shard.do(MergeSteps("old", (Bring(old, b"d", at(target), b"d"),)))
    assert pair.read(Diff(old, at(target), version)).rows
