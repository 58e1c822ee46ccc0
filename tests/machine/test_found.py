"""Programs on which model and state machine once differed, as short as they became."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tests.machine.limits import small_limits
from tests.machine.replay import ObservedModel
from tests.machine.rules import VOLUME, NamespaceMachine
from tests.machine.world import ROOT, World, internal
from tests.unit.state.files import stored

from nokv.errors import (
    NameTooLong,
    NotPermitted,
    PermissionDenied,
    QuotaExceeded,
    ResultTooLarge,
    Stale,
)
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types import commands as c
from nokv.types.copies import Copy, CopyMode, CopyRange, GetQuota, SetQuota
from nokv.types.delegations import Delegate
from nokv.types.diffs import Diff, History
from nokv.types.formats import STATE_FORMAT
from nokv.types.inline import MoveClosed
from nokv.types.locks import SetLock
from nokv.types.reads import BodyMap, GetAttr, GetGenerations
from nokv.types.results import Made, Result
from nokv.types.s3 import Prune, Removal
from nokv.types.schedules import PERIODS_NS, ListSchedules, RunSchedule, SetSchedule
from nokv.types.trash import RestoreTrash, Trash
from nokv.types.values import At, Caller, ChunkMap, Extent, InodeFlag
from nokv.types.views import (
    Clone,
    CloneFirst,
    Flatten,
    Rollback,
    SnapshotCreate,
    SnapshotDelete,
    WorkspaceCreate,
)

ALICE = Caller(1, 1)


class Shard:
    """A world with one session."""

    def __init__(self) -> None:
        self.world: World = NamespaceMachine.make_world()
        self.world.apply([internal(c.InitVolume(VOLUME, 7, 0o777))])
        self.world.apply([internal(c.OpenSession(b"n" * 16, 10**9))])
        self.seq = 0

    def command(self, op: c.Op, caller: Caller = ROOT) -> c.Command:
        self.seq += 1
        return c.Command(c.COMMAND_FORMAT, 7 << 32 | 1, self.seq, self.seq - 1, caller, op)

    def send(self, op: c.Op, caller: Caller = ROOT) -> Result:
        return self.world.apply([self.command(op, caller)])[0]

    def do(self, *ops: c.Op) -> Result:
        for op in ops:
            result = self.send(op)
            assert not result.code, result
        return result


@pytest.fixture
def shard() -> Iterator[Shard]:
    shard = Shard()
    yield shard
    shard.world.compare()
    shard.world.finish()


def at(*path: bytes) -> At:
    return At(path=path)


def stage(shard: Shard, view: int = 0) -> int:
    made = shard.do(c.StageBegin(view, 0o040777)).value
    assert isinstance(made, Made)
    return made.attr.inode


def test_events_of_a_graft_name_its_view(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o755), WorkspaceCreate(at(b"a"), b"w", 0o777))
    shard.do(c.SetAttr(at(b"a", b"w"), mode=0o700))
    shard.do(c.Rename(at(b"a"), b"w", At(), b"w"), c.RemoveTree(At(), b"w"))


def test_a_change_of_a_clones_root_is_told(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o755), c.Mkdir(at(b"a"), b"b", 0o755))
    shard.do(Clone(at(b"a", b"b"), At(), b"c"), c.SetAttr(at(b"c"), mode=0o700))
    assert isinstance(shard.world.model, ObservedModel)


def test_a_clone_of_a_snapshot_needs_what_the_directory_asks(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o700), SnapshotCreate(at(b"a"), "s", b"/a"))
    result = shard.send(Clone(At(), At(), b"b", "s"), ALICE)
    assert result.code == PermissionDenied.code


def test_what_was_staged_has_no_address_in_a_clone(shard: Shard) -> None:
    root = stage(shard)
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(At(0, root), b"f", 0o666))
    shard.do(Clone(at(b"a"), At(), b"b"))
    assert shard.send(c.Create(At(1, root), b"g", 0o666)).code == Stale.code
    assert shard.send(c.SetAttr(At(1, root + 2), mode=0)).code == Stale.code


def test_a_flattened_clone_counts_no_name_of_a_removed_tree(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666))
    shard.do(c.Link(at(b"a", b"f"), At(), b"g"), c.Mkdir(At(), b"d", 0o777))
    shard.do(Clone(At(), at(b"d"), b"c"), c.SetAttr(at(b"d", b"c", b"g"), size=3))
    shard.do(c.RemoveTree(at(b"d", b"c"), b"a"))
    shard.world.apply([internal(Flatten(1, 100))])
    shard.world.settle()
    shard.world.compare_quiet()


def test_a_swap_keeps_the_count_of_locks_that_end_with_what_it_replaces(shard: Shard) -> None:
    shard.do(c.Create(At(), b"a", 0o666), SetLock(at(b"a"), 0, 2, write=True))
    made = shard.do(c.StageBegin(0, 0o100666)).value
    assert isinstance(made, Made)
    shard.do(c.StageSwap(0, made.attr.inode, At(), b"a", 1))


def test_the_quota_of_a_removed_directory_refuses_nothing(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666))
    shard.do(c.Link(at(b"a", b"f"), At(), b"g"), SetQuota(at(b"a"), 0, 60))
    assert shard.send(c.SetAttr(at(b"g"), size=61)).code == QuotaExceeded.code
    shard.do(c.RemoveTree(At(), b"a"), c.SetAttr(at(b"g"), size=61))


def test_a_swap_that_shrinks_passes_a_quota_that_is_exceeded(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666), SetQuota(At(), 1, 0))
    shard.do(c.StageSwap(0, stage(shard), At(), b"a", 1))


def test_a_quota_below_a_name_that_is_not_utf8_is_told(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"\xff", 0o777), SetQuota(at(b"\xff"), 1, 0))
    shard.do(c.Create(at(b"\xff"), b"f", 0o666))
    assert shard.send(c.Create(at(b"\xff"), b"g", 0o666)).code == QuotaExceeded.code


def test_what_was_staged_in_a_removed_view_leaves_room_for_more(shard: Shard) -> None:
    shard.do(WorkspaceCreate(At(), b"w", 0o777))
    for _ in range(64):
        stage(shard, 1)
    shard.do(c.RemoveTree(At(), b"w"))
    stage(shard)


def test_views_nested_at_one_depth_and_deeper_are_numbered_in_order(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o777), WorkspaceCreate(at(b"a"), b"x", 0o777))
    shard.do(WorkspaceCreate(at(b"a"), b"y", 0o777))
    shard.do(WorkspaceCreate(at(b"a", b"x"), b"z", 0o777))
    shard.do(WorkspaceCreate(at(b"a", b"y"), b"z", 0o777))
    shard.do(Clone(at(b"a"), At(), b"b"), Clone(At(), at(b"a"), b"c"))


def test_a_rename_of_a_name_to_itself_in_a_directory_that_lies_too_deep() -> None:
    with small_limits():
        shard = Shard()
        shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"b", 0o777))
        shard.do(c.Mkdir(at(b"a", b"b"), b"c", 0o777))
        made = shard.do(c.Mkdir(At(), b"d", 0o777)).value
        assert isinstance(made, Made)
        shard.do(c.Mknod(at(b"d"), b"f", 0o100666))
        shard.do(c.Rename(At(), b"d", at(b"a", b"b", b"c"), b"d"))
        buried = At(inode=made.attr.inode)
        assert shard.send(c.Rename(buried, b"f", buried, b"f")).code == NameTooLong.code
        shard.world.compare()
        shard.world.finish()


def test_a_view_with_as_many_below_as_there_may_be_goes_to_the_trash() -> None:
    with small_limits():
        shard = Shard()
        shard.do(WorkspaceCreate(At(), b"w", 0o777), WorkspaceCreate(at(b"w"), b"x", 0o777))
        shard.do(WorkspaceCreate(at(b"w"), b"y", 0o777), Trash(At(), b"w"))
        shard.world.compare()
        shard.world.finish()


def test_a_file_with_a_name_that_a_rename_buried_is_where_another_one_is() -> None:
    with small_limits():
        shard = Shard()
        shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"b", 0o777))
        shard.do(c.Create(at(b"a", b"b"), b"f", 0o666), c.Mkdir(at(b"a"), b"c", 0o777))
        shard.do(c.Link(at(b"a", b"b", b"f"), at(b"a", b"c"), b"f"))
        shard.do(c.Mkdir(at(b"a", b"c"), b"d", 0o777))
        shard.do(c.Rename(at(b"a"), b"b", at(b"a", b"c", b"d"), b"b"))
        shard.do(c.Link(at(b"a", b"c", b"f"), at(b"a"), b"f"), c.SetAttr(At(0, 4), mode=0o600))
        assert shard.send(c.SetAttr(At(0, 4), size=1)).code == NameTooLong.code
        shard.world.compare()
        shard.world.finish()


def test_a_view_in_a_buried_directory_is_buried_with_its_root() -> None:
    with small_limits():
        shard = Shard()
        shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"b", 0o777))
        shard.do(c.Mkdir(at(b"a", b"b"), b"c", 0o777), c.Mkdir(At(), b"d", 0o777))
        shard.do(WorkspaceCreate(at(b"d"), b"w", 0o777))
        shard.do(c.Rename(At(), b"d", at(b"a", b"b", b"c"), b"d"))
        root = at(b"a", b"b", b"c", b"d", b"w")
        for op in (c.SetAttr(root, mode=0o700), c.Mkdir(root, b"e", 0o777)):
            assert shard.send(op).code == NameTooLong.code
        shard.world.compare()
        shard.world.finish()


@pytest.mark.parametrize("remove", [c.RemoveTree, Trash])
@pytest.mark.parametrize("mode", [0o777, 0o1777])
def test_only_its_maker_removes_a_clone_of_another_users_directory(
    shard: Shard, remove: type[c.RemoveTree | Trash], mode: int
) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"data", 0o755), c.Mkdir(at(b"data"), b"in", 0o755))
    shard.do(c.Mkdir(At(), b"home", mode))
    assert not shard.send(Clone(at(b"data"), at(b"home"), b"c"), ALICE).code
    for path in (b"home", b"c"), (b"home",):
        name = path[-1].decode()
        shard.do(SnapshotCreate(at(*path), name, b"/"))
        shard.do(Rollback(at(*path[:-1]), path[-1], name, b"/", 10**9))
    assert shard.send(remove(at(b"home"), b"c"), Caller(2, 2)).code == NotPermitted.code
    assert shard.send(remove(at(b"home", b"c"), b"in"), ALICE).code == PermissionDenied.code
    assert not shard.send(remove(at(b"home"), b"c"), ALICE).code


@pytest.mark.parametrize("changed", [False, True])
@pytest.mark.parametrize("reaped", [False, True])
def test_flattening_leaves_a_snapshot_the_names_of_a_removed_tree(
    shard: Shard, changed: bool, reaped: bool
) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"d", 0o777))
    shard.do(c.Create(at(b"a"), b"f", 0o666), c.Link(at(b"a", b"f"), at(b"a", b"d"), b"g"))
    shard.do(Clone(at(b"a"), At(), b"c"))
    if changed:
        shard.do(c.SetAttr(at(b"c", b"f"), mode=0o600))
    shard.do(SnapshotCreate(at(b"c"), "s", b"/c"), c.RemoveTree(at(b"c"), b"d"))
    if reaped:
        shard.world.settle()
    shard.world.apply([internal(Flatten(1, 100))])
    shard.world.settle()
    shard.do(Clone(At(), At(), b"old", "s"), c.Unlink(at(b"old"), b"f"))
    shard.do(c.SetAttr(at(b"old", b"d", b"g"), size=1))


def test_a_snapshot_counts_the_names_in_a_trash_that_was_emptied_since(shard: Shard) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"d", 0o777))
    shard.do(c.Create(at(b"a"), b"f", 0o666), c.Link(at(b"a", b"f"), at(b"a", b"d"), b"g"))
    entry = shard.do(Clone(at(b"a"), At(), b"c"), Trash(at(b"c"), b"d")).version
    shard.do(SnapshotCreate(at(b"c"), "trashed", b"/c"), RestoreTrash(1, entry))
    shard.world.compare()
    shard.do(SnapshotCreate(at(b"c"), "s", b"/c"), c.RemoveTree(at(b"c"), b"d"))
    shard.world.apply([internal(Flatten(1, 100))])
    shard.do(Clone(At(), At(), b"old", "s"), c.Unlink(at(b"old"), b"f"))
    shard.do(c.SetAttr(at(b"old", b"d", b"g"), size=1))


def test_flattening_leaves_no_backlink_of_a_file_with_one_name(shard: Shard) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), *(c.Mkdir(at(b"a"), one, 0o777) for one in (b"b", b"c")))
    shard.do(c.Create(at(b"a", b"c"), b"f", 0o666), c.Link(at(b"a", b"c", b"f"), At(), b"outside"))
    shard.do(Clone(at(b"a"), At(), b"e"), c.Link(at(b"e", b"c", b"f"), at(b"e", b"b"), b"g"))
    shard.do(c.RemoveTree(at(b"e"), b"c"))
    shard.world.apply([internal(Flatten(1, 100))])
    shard.do(c.Rename(at(b"e", b"b"), b"g", at(b"e"), b"g"))
    shard.do(c.Link(at(b"e", b"g"), at(b"e"), b"h"), c.Unlink(at(b"e"), b"g"))


def test_a_session_may_forget_its_stage_in_a_view_that_ended_with_a_trash(shard: Shard) -> None:
    shard.do(WorkspaceCreate(At(), b"w", 0o777), WorkspaceCreate(at(b"w"), b"inner", 0o777))
    stage(shard, 2)
    shard.do(Trash(at(b"w"), b"inner"), c.RemoveTree(At(), b"w"))
    stage(shard)


@pytest.mark.parametrize("is_flattened_first", [False, True])
def test_the_log_of_an_inherited_directory_ends_with_its_tree(
    shard: Shard, *, is_flattened_first: bool
) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(at(b"a"), b"d", 0o777))
    shard.do(c.Mkdir(at(b"a", b"d"), b"e", 0o777), c.Mkdir(at(b"a", b"d", b"e"), b"f", 0o777))
    shard.do(Clone(at(b"a"), At(), b"c"), SnapshotCreate(at(b"c", b"d", b"e", b"f"), "s", b"/f"))
    shard.do(c.RemoveTree(at(b"c"), b"d"))
    if is_flattened_first:
        shard.world.apply([internal(Flatten(1, 100))])
    shard.world.settle()
    assert not any(key == keys.log_of(1, 5) for key, _ in shard.world.rows(Family.META))


def test_a_schedule_notices_that_the_reaper_lowered_a_link_count(shard: Shard) -> None:
    def snapshots_after_a_run() -> int:
        shard.world.apply([internal(RunSchedule(number))], cluster_step=min(PERIODS_NS.values()))
        shard.world.read(Caller(), ListSchedules())
        return len(shard.world.model.state.snapshots)

    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Mkdir(At(), b"b", 0o777))
    shard.do(c.Create(at(b"a"), b"f", 0o666), c.Link(at(b"a", b"f"), at(b"b"), b"g"))
    number = shard.do(SetSchedule(at(b"a"), b"/a", (9, 0, 0, 0))).version
    shard.do(c.RemoveTree(At(), b"b"))
    assert snapshots_after_a_run() == 1
    for _ in range(2):
        shard.world.settle()
        assert snapshots_after_a_run() == 2


@pytest.mark.parametrize("name", [b"c", b"d"])
def test_the_history_of_a_copy_of_an_unchanged_clone(shard: Shard, name: bytes) -> None:
    """The copy reads directly from the clone's origin, whose later versions are another file."""
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666))
    shard.do(Clone(at(b"a"), At(), b"c"), SnapshotCreate(at(b"c"), "clone", b"/c"))
    shard.do(c.SetAttr(at(b"a", b"f"), size=7), SnapshotCreate(at(b"a"), "later", b"/a"))
    if name == b"c":
        shard.do(Rollback(At(), b"c", "clone", b"/c", 10**12))
    else:
        shard.do(Clone(at(b"c"), At(), b"d"))
    shard.world.read(Caller(), History(at(name, b"f")))


def test_the_marks_of_s3_count_among_the_names_of_attributes(shard: Shard) -> None:
    with small_limits():
        shard.do(c.Mkdir(At(), b"a", 0o777), c.SetXattr(at(b"a"), b"user.a", b"1"))
        assert shard.send(Prune(at(b"a"), Removal.NEVER)).code == ResultTooLarge.code


def test_generations_reach_the_trash(shard: Shard) -> None:
    shard.do(c.Create(At(), b"f", 0o666), c.SetAttr(at(b"f"), size=1))
    generation = shard.world.ask(GetAttr(at(b"f"))).attr.generation
    request = GetGenerations((At(0, 0, (b"%016x" % shard.do(Trash(At(), b"f")).version,)),))
    assert not shard.world.read(Caller(), request)
    assert shard.world.ask(request).generations == (generation,) != (0,)


def test_history_diff_and_quota_do_not_reach_the_trash(shard: Shard) -> None:
    shard.do(c.Mkdir(At(), b"a", 0o777))
    entry = At(0, 0, (b"%016x" % shard.do(Trash(At(), b"a")).version,))
    assert not shard.world.read(Caller(), GetAttr(entry))
    for request in (History(entry), Diff(entry, entry), GetQuota(entry)):
        assert shard.world.read(Caller(), request) == Stale.code


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("end", ["deleted", "expired"])
def test_a_copy_from_a_snapshot_that_ends_in_its_entry(
    shard: Shard, end: str, *, is_atomic: bool
) -> None:
    """Only a clone holds the version then, so the result is open."""
    shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666))
    version = shard.do(SnapshotCreate(at(b"a"), "s", b"/a", ttl_ns=10**12)).value.version
    shard.do(Clone(At(), At(), b"c", snapshot="s"))
    copy: c.Op = Copy(at(b"a", b"f"), At(), b"g", CopyMode.REPLACE, 0o666, version)
    if is_atomic:
        copy = c.Atomic((copy, CopyRange(at(b"a", b"f"), at(b"g"), 0, 0, 1, version)))
    if end == "deleted":
        entry = [shard.command(op) for op in (copy, SnapshotDelete("s"), copy)]
        assert not shard.world.apply(entry)[0].code
    else:
        shard.world.apply([shard.command(copy)], cluster_step=2 * 10**12)


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_copy_from_the_origin_of_a_new_clone(shard: Shard, *, is_atomic: bool) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    version = shard.do(c.Mkdir(At(), b"a", 0o777), c.Create(at(b"a"), b"f", 0o666)).version
    copy = Copy(at(b"a", b"f"), At(), b"g", CopyMode.CREATE, 0o666, version)
    ops = CloneFirst(at(b"a"), At(), b"c"), copy
    shard.world.apply([shard.command(op) for op in ([c.Atomic(ops)] if is_atomic else ops)])


def test_closed_files_move_only_if_they_are_writable_and_unchanged(shard: Shard) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    chunks, files = (ChunkMap(0, (), (Extent(0, 4, data=b"text"),)),), []
    modes = {b"r": 4, b"w": 2, b"gone": 6, b"fixed": 6, b"patched": 6, b"plain": 6}
    for name, mode in modes.items():
        attr = shard.do(c.Publish(at(), name, c.PublishMode.CREATE, mode, 4, 0, chunks)).value.attr
        files.append((attr.inode, attr.body, attr.generation, 4))
        if name == b"patched":
            shard.do(c.Publish(at(), name, c.PublishMode.PATCH, 0, 4, 0, chunks))
    shard.do(c.Unlink(at(), b"gone"), c.SetAttr(at(b"fixed"), flags=InodeFlag.IMMUTABLE))
    upload = shard.do(Delegate(0, 1, 5), c.LeaseUploads(1)).value.first
    assert not shard.send(MoveClosed(0, tuple(files), upload, bytes(8)), ALICE).code
    for name in modes.keys() - {b"gone"}:
        (first,) = shard.world.ask(BodyMap(at(name), 0, 4)).chunks
        assert first.chunk.is_inline == (name != b"plain")


def test_a_staged_file_is_not_live_in_a_clone_of_its_view(shard: Shard) -> None:
    shard.world.apply([internal(c.RaiseFormat(STATE_FORMAT))])
    upload = shard.do(c.Mkdir(At(), b"a", 0o777), c.LeaseUploads(1)).value.first
    staged = At(0, shard.do(c.StageBegin(0, 0o40755)).value.attr.inode)
    shard.do(c.Publish(staged, b"f", c.PublishMode.CREATE, 0o666, 9, upload, (stored(9),)))
    shard.do(SnapshotCreate(at(b"a"), "s", b"/a", ttl_ns=10**16), Clone(at(b"a"), At(), b"c"))
