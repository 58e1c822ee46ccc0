"""The next session gets a file's locks back, unless others have locked or changed it."""

from __future__ import annotations

import pytest
from tests.unit.state.shard import at
from tests.unit.state.tree.test_locks import FLOCK, RECORD, Locks

from nokv.errors import InvalidArgument, LockHeld
from nokv.state.ops.maintenance import TOMBSTONE_NS
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.commands import ExpireSession, SetAttr, Swept
from nokv.types.locks import CacheLock, HeldRange, ReclaimLocks

WRITE, READ = HeldRange(1, write=True, length=4), HeldRange(1, write=False, length=4)


class Scene(Locks):
    """`other` is the old session of the main one. `rival` belongs to another client."""

    def __init__(self) -> None:
        super().__init__()
        self.rival = self.open(b"rival".ljust(16))

    def hold(self, *, write: bool = True) -> None:
        self.set(1, 0, 4, write=write, session=self.other)

    def expire(self) -> None:
        self.do(ExpireSession(self.other), session=0)

    def reclaim(self, *held: HeldRange, has_changes: bool = False) -> bool:
        try:
            self.do(ReclaimLocks(at("f"), self.other, held, has_changes=has_changes))
        except LockHeld:
            return False
        return True

    def visit(self, *, write: bool, kind: int = RECORD) -> None:
        """Let the rival get a lock and end, without a trace in the table."""
        assert self.set(9, write=write, kind=kind, session=self.rival).granted
        self.do(ExpireSession(self.rival), session=self.rival)

    def rows(self) -> int:
        prefixes = keys.LOST_LOCKS_PREFIX, keys.LATER_GRANTS_PREFIX
        rows = self.machine._txn.present.scan(Family.META, b"l", b"m")
        return sum(key.startswith(prefixes) for key, _ in rows)


@pytest.fixture
def s() -> Scene:
    return Scene()


def test_a_living_session_hands_over_ahead_of_waiters(s: Scene) -> None:
    s.hold()
    s.set(1, 8, 2, session=s.other)
    blocked, behind = (s.set(2, start, 1, session=s.rival) for start in (0, 8))
    assert s.reclaim(WRITE)
    assert s.modes(1, 10) == "wwww......"
    assert [s.waits(2, one, session=s.rival) for one in (blocked, behind)] == [None, True]


def test_expired_locks_return_once(s: Scene) -> None:
    s.hold()
    s.expire()
    assert s.reclaim(WRITE)
    assert (s.modes(1, 5), s.rows()) == ("wwww.", 0)
    s.drop(1)
    assert not s.reclaim(WRITE)


@pytest.mark.parametrize("is_expired", [False, True])
@pytest.mark.parametrize(
    "held", [WRITE, HeldRange(1, write=False, length=5), HeldRange(2, write=False, length=4)]
)
def test_only_what_was_held_returns(s: Scene, held: HeldRange, *, is_expired: bool) -> None:
    s.hold(write=False)
    if is_expired:
        s.expire()
    assert not s.reclaim(held)
    assert s.reclaim(READ)


@pytest.mark.parametrize("kind", [RECORD, FLOCK])
@pytest.mark.parametrize("theirs", [False, True])
@pytest.mark.parametrize("ours", [READ, WRITE])
def test_a_conflicting_grant_refuses(s: Scene, ours: HeldRange, kind: int, *, theirs: bool) -> None:
    s.hold(write=ours.write)
    s.expire()
    s.visit(write=theirs, kind=kind)
    assert s.reclaim(ours) == (not ours.write and not theirs)


def test_a_grant_by_the_expiry_itself_refuses(s: Scene) -> None:
    s.hold()
    s.set(2, session=s.rival)
    s.expire()
    s.do(ExpireSession(s.rival), session=s.rival)
    assert not s.reclaim(WRITE)


def test_a_cached_lock_of_another_mount_refuses(s: Scene) -> None:
    s.hold()
    s.expire()
    s.do(CacheLock(at("f"), 5, write=False), session=s.rival)
    s.do(ExpireSession(s.rival), session=s.rival)
    assert not s.reclaim(WRITE)


def test_a_cached_lock_returns_as_the_locks_under_it(s: Scene) -> None:
    s.do(CacheLock(at("f"), 5, write=True), session=s.other)
    s.expire()
    assert s.reclaim(WRITE, HeldRange(2, write=False, start=4, length=2))
    assert (s.modes(1, 7), s.modes(2, 7)) == ("wwww...", "....rr.")


def test_a_change_refuses_all_but_a_reader_without_changes(s: Scene) -> None:
    s.hold()
    s.expire()
    s.do(SetAttr(at("f"), size=3), session=s.rival)
    assert not s.reclaim(WRITE)
    assert not s.reclaim(READ, has_changes=True)
    assert not s.reclaim(has_changes=True)
    assert s.reclaim(READ)


def test_a_session_that_has_ended_itself_leaves_nothing(s: Scene) -> None:
    s.hold()
    s.do(ExpireSession(s.other), session=s.other)
    assert (s.reclaim(WRITE), s.rows()) == (False, 0)


def test_lost_locks_end_with_the_tombstone(s: Scene) -> None:
    s.hold()
    s.expire()
    assert s.rows() == 2
    s.cluster_ns += TOMBSTONE_NS
    s.do(Swept(s.other, s.cluster_ns, 0), session=0)
    assert (s.reclaim(WRITE), s.rows()) == (False, 0)


def test_ranges_must_not_conflict(s: Scene) -> None:
    with pytest.raises(InvalidArgument):
        s.reclaim(WRITE, HeldRange(2, write=False))
