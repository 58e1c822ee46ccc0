"""Write delegations: what random programs reach rarely, and what the leader and mounts rely on."""

from __future__ import annotations

import pytest
from tests.cluster.builds import KNOWN_FORMATS
from tests.unit.state.shard import ALICE, Shard, at

from nokv.errors import (
    AlreadyExists,
    CrossesView,
    Delegated,
    InvalidArgument,
    NotPermitted,
    QuotaExceeded,
    ResultTooLarge,
    Stale,
    TooLarge,
)
from nokv.state.check import invariants
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Origin, encode
from nokv.types import commands as c
from nokv.types.copies import SetQuota
from nokv.types.delegations import Delegate, EndRecalls
from nokv.types.formats import WRITE_BACK_FORMAT, needed_format
from nokv.types.locks import SetLock
from nokv.types.reads import GetAttr
from nokv.types.trash import ExpireTrash, Trash
from nokv.types.values import At, ChunkMap, Extent
from nokv.types.views import Accept, Clone, CloneFirst, Rollback, SnapshotCreate, WorkspaceCreate
from nokv.types.write_back import GRANTED_INODES_MAX, STEPS_MAX, GetWriteBack, WriteBackReply
from nokv.wire.codec import failure_of

YEAR_NS = 365 * 86_400 * 10**9
BYTES = (ChunkMap(0, (), (Extent(0, 4, data=b"data"),)),)
COPY = at("top/copy")


class Held(Shard):
    """/top/copy is a clone of /original, with a nested workspace; the first session holds it."""

    def __init__(self) -> None:
        super().__init__()
        for path in ("top", "original", "original/d"):
            self.mkdir(path)
        self.do(c.Publish(at("original"), b"f", 0, 0o644, 4, 0, BYTES))
        made = self.do(Clone(at("original"), at("top"), b"copy"))
        self.root, self.other = At(made.view, made.inode), self.open(b"\x02" * 16)
        self.do(WorkspaceCreate(self.root, b"nested", 0o755))
        self.do(SnapshotCreate(at("top"), "top", b"/top", 0))
        self.grant = self.do(c.DelegateWrites(self.root, 100))

    def batch(self, number: int, *steps: c.Step) -> c.Replay:
        return c.Replay(self.root, self.grant.token, number, steps)

    def making(self, number: int, op: c.InnerOp) -> c.Step:
        return c.Step(50 + number, op, c.NewInode(self.grant.first_inode + number, 7, 8, 10, 20))

    def end_holder(self) -> None:
        self.do(c.ExpireSession(self.session), session=0)

    def state(self, where: At = COPY) -> WriteBackReply:
        return self.read(GetWriteBack(where))

    def accept(self) -> Accept:
        self.do(SnapshotCreate(COPY, "changed", b"/original", 0), session=self.other)
        self.do(SnapshotCreate(at("original"), "since", b"/original", 0), session=self.other)
        return Accept(at(), b"original", "since", "changed", b"/original", 10**9)


@pytest.fixture
def held() -> Held:
    return Held()


def test_a_batch_has_the_numbers_and_times_of_the_holder(held: Held) -> None:
    first = held.grant.first_inode
    new = At(held.root.view, first)
    done = held.do(
        held.batch(
            1,
            held.making(0, c.Mkdir(held.root, b"new", 0o2755)),
            held.making(2, c.Publish(new, b"a", 0, 0o644, 4, 0, BYTES)),
            held.making(3, c.Mkdir(new, b"b", 0o755)),
        )
    )
    a, b, directory = (held.stat(f"top/copy/new{name}") for name in ("/a", "/b", ""))
    assert (a, b) == (done.values[1].attr, done.values[2].attr)
    assert (a.inode, a.uid, a.gid) == (first + 2, 7, 8)
    assert (a.atime_ns, a.mtime_ns, a.ctime_ns) == (10, 52, 20)
    assert b.mode & 0o7777 == 0o755
    assert (directory.children, directory.nlink, directory.mtime_ns) == (2, 3, 53)
    assert directory.version == b.version == a.version + 1 == held.machine.version
    assert held.create("later").inode == first + 100
    invariants.check(held.kv)


def test_a_failed_step_is_named_and_its_batch_can_be_sent_again(held: Held) -> None:
    good = held.making(0, c.Create(held.root, b"a", 0o644))
    bad = held.making(1, c.Create(held.root, b"f", 0o644))
    (result,) = held.entry(held.command(held.batch(1, good, bad)))
    assert (result.code, failure_of(result).operation) == (AlreadyExists.code, 1)
    assert len(held.do(held.batch(1, good)).values) == 1


FENCED = {
    "create": c.Create(COPY, b"x", 0o644),
    "chmod": c.SetAttr(at("top/copy/f"), mode=0o600),
    "quota": SetQuota(COPY, 100, 0),
    "rename": c.Rename(at("top"), b"copy", at("top"), b"moved"),
    "trash": Trash(at("top"), b"copy"),
    "remove an ancestor": c.RemoveTree(at(), b"top"),
    "roll an ancestor back": Rollback(at(), b"top", "top", b"/top", 10**9),
    "snapshot": SnapshotCreate(at("top/copy/d"), "s", b"/d", 0),
    "clone": Clone(at("top/copy/d"), at(), b"x"),
    "delegate": c.DelegateWrites(COPY, 0),
}


@pytest.mark.parametrize("name", FENCED)
def test_another_session_waits_for_the_return(held: Held, name: str) -> None:
    command, machine = held.command(FENCED[name], session=held.other), held.machine
    (result,) = held.entry(command)
    assert result.code == Delegated.code
    waits_for = machine.delegations.blocked_by_writer[result.version]
    assert machine.writer_holds(*waits_for)
    assert held.do(held.batch(1)).is_wanted
    held.do(c.ReturnWrites(held.root, held.grant.token))
    assert not machine.writer_holds(*waits_for)
    assert not held.entry(command)[0].code
    assert not machine.view(held.root.view).incomplete


@pytest.mark.parametrize("name", FENCED)
def test_another_session_revokes_an_ended_holder(held: Held, name: str) -> None:
    held.end_holder()
    held.do(FENCED[name], session=held.other)
    assert held.machine.view(held.root.view).incomplete
    assert held.fails(held.batch(1), session=held.other) is Stale


@pytest.mark.parametrize(
    "op",
    [
        c.Create(at("top/copy/nested"), b"x", 0o644),
        c.Rename(at(), b"top", at(), b"moved"),
        SnapshotCreate(at(), "s", b"/", 0),
        SetLock(at("top/copy/f"), 0, 1, True, 0, 0, False),
        c.PinView(1),
    ],
    ids=lambda op: type(op).__name__,
)
def test_other_commands_pass(held: Held, op: c.Op) -> None:
    held.do(op, session=held.other)
    assert not held.do(held.batch(1)).is_wanted


def test_a_series_of_two_sessions_does_not_pass(held: Held) -> None:
    sessions = {b"a": held.session, b"b": held.other, b"c": held.session}
    commands = [held.command(c.Create(COPY, n, 0o644), session=s) for n, s in sessions.items()]
    assert [result.code for result in held.entry(*commands)] == [0, Delegated.code, 0]


def test_a_new_session_resumes_also_after_a_restart_and_the_tombstone(held: Held) -> None:
    batch = held.batch(1, held.making(0, c.Create(held.root, b"a", 0o644)))
    held.do(batch)
    held.end_holder()
    held.cluster_ns += YEAR_NS
    held.do(c.Swept(held.session, held.cluster_ns), session=0)
    assert held.machine.marks_of(held.session) is None
    held.machine.reload()
    assert held.state() == WriteBackReply(is_root=True, is_held=False, is_incomplete=True)
    assert held.do(batch, session=held.other).values == ()
    assert held.state() == WriteBackReply(is_root=True, is_held=True, is_incomplete=False)


def test_a_late_batch_of_the_last_session_does_not_take_the_view_back(held: Held) -> None:
    held.do(held.batch(1), session=held.other)
    held.do(held.batch(1))
    held.end_holder()
    assert held.state() == WriteBackReply(is_root=True, is_held=True, is_incomplete=False)


def test_a_view_in_the_trash_takes_batches_until_it_expires(held: Held) -> None:
    held.do(Trash(at(), b"top"), session=held.other)
    assert held.do(held.batch(1, held.making(0, c.Create(held.root, b"a", 0o644)))).is_wanted
    assert held.fails(c.DelegateWrites(held.root, 0)) is Stale
    held.cluster_ns += YEAR_NS
    held.do(ExpireTrash(100), session=0)
    assert not held.machine.has_writers
    assert held.fails(held.batch(2)) is Stale
    held.do(c.ReturnWrites(held.root, held.grant.token, lost=True))
    invariants.check(held.kv)


@pytest.mark.parametrize("where", ["top/copy", "top/copy/nested"])
def test_an_incomplete_copy_is_accepted_only_with_force(held: Held, where: str) -> None:
    held.do(c.ReturnWrites(held.root, held.grant.token))
    held.do(c.ReturnWrites(at(where), 0, lost=True))
    accept = held.accept()
    assert needed_format(accept) < WRITE_BACK_FORMAT
    assert held.fails(accept) is NotPermitted
    held.do(Accept(at(), b"original", "since", "changed", b"/original", 10**9, force=True))
    assert not held.state(at("original")).is_incomplete


def test_the_mark_follows_a_move_and_is_cleared_on_request(held: Held) -> None:
    held.end_holder()
    move = c.Atomic((CloneFirst(at("top"), at(), b"moved"), c.RemoveTree(at(), b"top")))
    held.do(move, session=held.other)
    moved = at("moved/copy")
    assert held.do(c.DelegateWrites(moved, 0), session=held.other).is_incomplete
    assert not held.do(c.DelegateWrites(moved, 0, clear=True), session=held.other).is_incomplete


def test_a_restored_volume_revokes_its_holders(held: Held) -> None:
    held.end_holder()
    held.do(c.ExpireSession(held.other), session=0)
    held.kv.write(Family.META, [(keys.ORIGIN, encode(Origin("restored", 1, (), 0)))])
    held.do(c.RestoreVolume(2), session=0)
    assert held.state().is_incomplete
    assert held.fails(held.batch(1), session=held.open(b"\x03" * 16)) is Stale


def test_a_batch_recalls_readers(held: Held) -> None:
    held.do(Delegate(held.root.view, held.root.inode, 1), session=0)
    command = held.command(held.batch(1, held.making(0, c.Create(held.root, b"a", 0o644))))
    (result,) = held.entry(command)
    assert result.code == Delegated.code
    held.do(EndRecalls(tuple(held.machine.delegations.blocked[result.version].recalls)), session=0)
    assert len(held.entry(command)[0].value.values) == 1


def test_a_quota_above_limits_the_sum_of_a_batch(held: Held) -> None:
    held.do(SetQuota(at("top"), held.usage("top")[0], 0), session=held.other)
    create = held.making(0, c.Create(held.root, b"a", 0o644))
    assert held.fails(held.batch(1, create)) is QuotaExceeded
    held.do(held.batch(1, create, c.Step(1, c.Rename(held.root, b"a", held.root, b"f"))))


def test_a_clone_made_while_numbers_are_unused_does_not_show_them(held: Held) -> None:
    held.do(Clone(at("top"), at(), b"twin"), session=held.other)
    held.do(held.batch(1, held.making(0, c.Create(held.root, b"a", 0o644))))
    with pytest.raises(Stale):
        held.read(GetAttr(At(held.stat("twin/copy").view, held.grant.first_inode)))
    invariants.check(held.kv)


def test_malformed_requests_get_typed_errors(held: Held) -> None:
    root, huge = held.root, 2**64 - 1
    unlink = c.Step(1, c.Unlink(root, b"f"))
    for op, error in (
        (c.DelegateWrites(at(), 0), InvalidArgument),
        (c.DelegateWrites(at("top/copy/d"), 0), InvalidArgument),
        (c.Replay(At(-1, huge), held.grant.token, 1, ()), Stale),
        (held.batch(0, unlink), InvalidArgument),
        (held.batch(1, *[unlink] * (STEPS_MAX + 1)), TooLarge),
        (held.batch(1, c.Step(huge, unlink.op)), InvalidArgument),
        (held.batch(1, c.Step(1, c.Rmdir(At(root.view, -1), b"d"))), Stale),
        (held.batch(1, c.Step(1, c.Rmdir(root, b"nested"))), CrossesView),
        (held.batch(1, c.Step(1, c.Rename(root, b"d", root, b"nested"))), CrossesView),
    ):
        assert held.fails(op) is error, op
    for op in (c.DelegateWrites(root, 0), held.batch(1), c.ReturnWrites(root, 0)):
        assert held.fails(op, ALICE) is NotPermitted
    held.machine.counters.next_inode = GRANTED_INODES_MAX
    assert held.fails(c.DelegateWrites(root, 1)) is ResultTooLarge


def test_a_full_disk_admits_returns_and_removals(held: Held) -> None:
    unlink = c.Step(1, c.Unlink(held.root, b"f"))
    assert c.is_shrinking(c.ReturnWrites(held.root, 1))
    assert c.is_shrinking(held.batch(1, unlink))
    assert not c.is_shrinking(held.batch(1, unlink, held.making(0, c.Mkdir(held.root, b"a", 0))))


@pytest.mark.parametrize("state_format", KNOWN_FORMATS)
def test_one_command_can_make_a_file_and_move_it(state_format: int) -> None:
    shard = Shard(state_format=state_format)
    for path in ("a", "b"):
        shard.mkdir(path)
    publish = c.Publish(at("a"), b"f", 0, 0o644, 4, 0, BYTES)
    shard.do(c.Atomic((publish, c.Rename(at("a"), b"f", at("b"), b"f"))))
    assert (shard.usage("a"), shard.usage("b")) == ((0, 0), (1, 4))
    invariants.check(shard.kv)
