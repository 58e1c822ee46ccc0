"""The locks of one file, as its mount knows them."""

from __future__ import annotations

from nokv.types.locks import LockKind
from nokv_fuse.files.handles import Locks
from nokv_fuse.values import Lock


def record(owner: int, start: int, end: int, *, write: bool = True) -> Lock:
    return Lock(LockKind.RECORD, owner, start, end, write)


def test_ranges_of_an_owner_split_and_join() -> None:
    locks = Locks()
    for start in (0, 20, 10):
        locks.grant(record(1, start, start + 10), 1)
    assert locks.held == [record(1, 0, 30)]
    locks.release(record(1, 5, 10))
    locks.grant(record(1, 15, 20, write=False), 1)
    expected = [record(1, 0, 5), record(1, 10, 15), record(1, 15, 20, write=False)]
    assert sorted(locks.held) == [*expected, record(1, 20, 30)]
    assert locks.owns(record(1, 17, 18))
    assert not locks.owns(record(1, 17, 18), write=True)
    assert not locks.owns(record(2, 0, 30))


def test_locks_conflict_if_owners_differ_and_one_writes() -> None:
    locks = Locks()
    locks.grant(record(1, 0, 10, write=False), 1)
    assert locks.conflict(record(1, 0, 10)) is None
    assert locks.conflict(record(2, 0, 10, write=False)) is None
    assert locks.conflict(record(2, 10, 20)) is None
    assert locks.conflict(Lock(LockKind.FLOCK, 2)) is None
    assert locks.conflict(record(2, 9, 20)) == record(1, 0, 10, write=False)


def test_the_end_of_the_locked_state_names_those_who_used_it() -> None:
    locks = Locks()
    locks.grant(record(1, 0, 10), 1)
    locks.grant(record(2, 10, 20), 2)
    assert not locks.is_last(record(1, 0, 10))
    locks.release(record(1, 0, 10))
    assert not locks.is_last(record(2, 10, 15))
    assert locks.is_last(record(2, 0, 20))
    locks.guarded = True
    assert locks.end() == {1, 2}
    assert (locks.held, locks.guarded, locks.end()) == ([], False, set())
