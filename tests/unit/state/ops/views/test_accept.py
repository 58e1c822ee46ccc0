"""A directory takes the contents of a changed copy, if nothing else changed it meanwhile."""

from __future__ import annotations

import pytest
from tests.unit.state.shard import ALICE, BOB, at
from tests.unit.state.viewing import SECOND_NS, Views, tree

from nokv.errors import InvalidArgument, NotPermitted, PredicateFailed
from nokv.state.views import touched
from nokv.types.commands import Create, Mkdir, Rename, SetAttr, Unlink
from nokv.types.copies import GetQuota, SetQuota
from nokv.types.limits import VIEW_DEPTH_MAX
from nokv.types.reads import DirPage, ReadDir
from nokv.types.values import Caller
from nokv.types.views import HELD, Accept, Compare, Compared, Flatten, SnapshotCreate


@pytest.fixture
def shard() -> Views:
    """/a of Alice with /a/x and /a/d/y, and its copy /b. Both have snapshots, `a` and `b`."""
    shard = tree()
    shard.do(SetAttr(at("a"), uid=ALICE.uid, gid=ALICE.gid))
    shard.snapshot("a", "a")
    shard.clone("a", "b")
    shard.create("b/new")
    shard.snapshot("b", "b")
    return shard


def accept(since: str = "a", snapshot: str = "b") -> Accept:
    return Accept(at(), b"a", since, snapshot, b"/a", SECOND_NS)


def names(shard: Views, path: str) -> set[bytes]:
    page = shard.read(ReadDir(at(path)))
    assert isinstance(page, DirPage)
    return {entry.name for entry in page.entries}


def test_the_directory_keeps_what_is_its_own(shard: Views) -> None:
    shard.do(SetQuota(at("a"), 9, 0))
    shard.do(SetAttr(at("b"), mode=0o777, uid=7))
    shard.snapshot("a", "newer")
    done = shard.do(accept("newer"), ALICE)  # she may not write to /
    assert names(shard, "a") == {b"d", b"new", b"x"}
    attr = shard.stat("a")
    assert (attr.mode & 0o7777, attr.uid, attr.gid) == (0o755, ALICE.uid, ALICE.gid)
    assert shard.read(GetQuota(at("a"))).entries_max == 9
    shard.roll_back("a", done.name)
    assert names(shard, "a") == {b"d", b"x"}
    shard.roll_back("a", "a")
    shard.settle()


@pytest.mark.parametrize(
    "change",
    [
        Create(at("a"), b"late", 0o644),
        Unlink(at("a/d"), b"y"),
        SetAttr(at("a/d/y"), mode=0o600),
        Rename(at("a"), b"d", at(), b"moved"),
        Rename(at(), b"a", at(), b"elsewhere"),
    ],
)
def test_a_change_since_the_snapshot_refuses_it(shard: Views, change: object) -> None:
    shard.do(change)
    if isinstance(change, Rename) and change.source_name == b"a":
        shard.mkdir("a")
    assert shard.fails(accept()) is PredicateFailed


def test_a_change_in_a_view_below_refuses_it(shard: Views) -> None:
    shard.workspace("a/w")
    shard.snapshot("a", "with")
    shard.mkdir("a/w/x")
    assert shard.fails(accept("with")) is PredicateFailed


def test_other_changes_do_not_matter(shard: Views) -> None:
    shard.mkdir("c")
    shard.create("c/x")
    shard.create("b/later")
    shard.do(accept())
    assert names(shard, "a") == {b"d", b"new", b"x"}


def test_too_many_other_changes_need_a_newer_snapshot(
    shard: Views, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(touched, "TOUCHED_MAX", 4)
    for name in "wxyz":
        shard.create(name)
    assert shard.fails(accept()) is PredicateFailed
    shard.snapshot("a", "newer")
    shard.do(accept("newer"))


def test_it_is_for_the_owner_and_for_copies(shard: Views) -> None:
    assert shard.fails(accept(), BOB) is NotPermitted
    shard.mkdir("other")
    shard.snapshot("other", "other")
    assert shard.fails(accept(snapshot="other")) is InvalidArgument


@pytest.mark.long
def test_two_hundred_accepted_copies(shard: Views) -> None:
    """Flattened views do not count as origins, though they remain for a while."""
    assert VIEW_DEPTH_MAX < 200
    for round_ in range(200):
        shard.do(SnapshotCreate(at("a"), f"a{round_}", b"/a", HELD))
        shard.clone("a", f"copy{round_}", f"a{round_}")
        shard.create(f"copy{round_}/{round_}")
        shard.snapshot(f"copy{round_}", f"b{round_}")
        shard.do(accept(f"a{round_}", f"b{round_}"))
        while view := shard.machine.flatten_due():
            shard.do(Flatten(view, 1000))
    assert len(names(shard, "a")) == 202
    shard.check()


def test_compare_looks_where_the_owner_may_not(shard: Views) -> None:
    def changed(since: str, until: str, caller: Caller = ALICE) -> bool:
        reply = Compared(changed=False, more=True)
        while reply.more:
            reply = shard.read(Compare(since, until, reply.after, limit=1), caller)
        return reply.changed

    shard.do(Mkdir(at("a"), b"closed", 0o700))
    shard.workspace("a/closed/w")
    shard.snapshot("a", "one")
    shard.mkdir("elsewhere")
    shard.snapshot("a", "two")
    assert changed("a", "one")
    assert not changed("one", "two")
    shard.create("a/closed/w/x")
    shard.snapshot("a", "three")
    assert changed("two", "three")
    with pytest.raises(NotPermitted):
        changed("one", "two", BOB)
