"""Short examples of what the random programs have found."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.tokens.program import Program
from tests.tokens.twins import Refused
from tests.tokens.world import DAY_NS, MARK, USER, joined

from nokv.errors import NokvError, Stale
from nokv.state.check.invariants import check
from nokv.state.reads import paging
from nokv.state.reads.merging import LISTED_MAX
from nokv.types import commands as c
from nokv.types.diffs import Diff, History, HolderKind
from nokv.types.logs import ReadLog
from nokv.types.merges import ListNodes
from nokv.types.reads import GetAttr, ReadDir
from nokv.types.schedules import ListSchedules, SetSchedule
from nokv.types.trash import ListTrash, RestoreTrash, Trash
from nokv.types.values import At, Caller
from nokv.types.views import (
    Clone,
    Compare,
    GetSnapshot,
    Rollback,
    SnapshotCreate,
    WorkspaceConvert,
    WorkspaceCreate,
)


def test_a_change_counts_once_if_its_directory_moves_to_the_trash_and_back() -> None:
    p = Program(0)
    me, below = p.world.at("team/me"), p.world.at("team/me/d")
    made = p.do(WorkspaceCreate(below, b"view", 0o777))
    trashed = p.do(c.Atomic((c.Unlink(below, b"g"), Trash(me, b"d")))).values[1]
    check(p.twins.full.store)
    inside = c.Create(At(made.view, made.inode), b"f", 0o666)
    p.world.do(c.Atomic((inside, RestoreTrash(trashed.view, trashed.trash))))
    check(p.twins.full.store)


def test_a_directory_of_a_clone_is_converted() -> None:
    p = Program(0)
    p.do(c.Mkdir(p.world.at("team/me/d"), b"e", 0o777))
    p.do(Clone(p.world.at("team/me"), p.world.at("team/copy"), b"clone"))
    p.do(WorkspaceConvert(p.world.at("team/copy/clone/d"), b"e"))
    check(p.twins.full.store)


def test_the_cursor_of_a_snapshot_is_no_later_name_of_its_directory() -> None:
    p = Program(0)
    shown = p.read(GetSnapshot("shown"))
    with p.twins.only_full():
        names = tuple(b"%b-%d" % (MARK.encode(), number) for number in range(LISTED_MAX + 1))
        p.world.do(c.BulkCreate(p.world.at("plain/part"), names, 0o666))
    at = At(shown.view, shown.inode)
    assert p.read(ReadDir(at, limit=1, at_version=shown.version)).after == b"d"
    assert not p.read(ListNodes(at, shown.version, shown.inode)).after
    with patch.object(paging, "PAGE_MAX", 2), pytest.raises(NokvError, match="too many names"):
        p.twins.full.machine.read(p.caller, ReadDir(at, limit=1, at_version=shown.version))


def test_the_cursor_of_a_comparison_is_no_name_in_a_closed_directory() -> None:
    p = Program(0)
    p.world.do(WorkspaceCreate(p.world.at("team/me"), b"first", 0o777))
    p.world.do(WorkspaceCreate(p.world.at("team/me/closed"), MARK.encode() * 3, 0o777))
    p.survey.forget()
    for name in ("old", "new"):
        p.do(SnapshotCreate(p.world.at("team/me"), name, joined(p.world.path("team/me"))))
    reply = p.read(Compare("old", "new", limit=1))
    while reply.more:
        reply = p.read(Compare("old", "new", reply.after, limit=1))
    old = p.read(GetSnapshot("old"))
    ask = Diff(At(old.view, old.inode), At(old.view, old.inode), old.version, limit=1)
    while (page := p.read(ask)).more:
        ask = replace(ask, after=page.after)


def test_only_the_schedules_in_the_scopes_are_listed() -> None:
    p = Program(0)
    user = Caller(p.caller.uid, p.caller.gid)
    p.world.do(c.SetAttr(p.world.at("plain"), uid=user.uid))
    p.world.do(SetSchedule(p.world.at("plain"), b"/plain", (1, 0, 0, 0)), user)
    p.world.do(SetSchedule(p.world.at("team/me"), b"/team/me", (2, 0, 0, 0)))
    assert [row.minutely for row in p.read(ListSchedules()).rows] == [2]


def test_foreign_pins_do_not_exist() -> None:
    p = Program(0)
    for pin in p.survey.pins():
        with pytest.raises(Refused, match="NotFound"):
            p.do(c.UnpinView(*pin))


def test_the_cursor_of_the_trash_remains_in_the_scopes() -> None:
    p = Program(0)
    assert p.twins.full.machine.covers(p.caller, p.read(ListTrash()).after_view)


def test_history_names_only_holders_in_the_scopes() -> None:
    p = Program(0)
    rows = p.read(History(p.world.at("team/me/d/g"))).rows
    clones = {one.number for row in rows for one in row.holders if one.kind == HolderKind.CLONE}
    assert clones
    assert all(p.twins.full.machine.covers(p.caller, view) for view in clones)


def test_a_converted_directory_does_not_reveal_which_inodes_its_origin_has() -> None:
    p = Program(0)
    view = p.read(GetAttr(p.world.at("team/me"))).attr.view
    sibling = p.twins.ask(GetAttr(p.world.at("s/f"))).attr.inode
    with pytest.raises(Refused, match=Stale.__name__):
        p.read(GetAttr(At(view, sibling)))


def test_a_snapshot_cannot_claim_a_path_where_its_token_may_not_write() -> None:
    p = Program(0)
    me = joined(p.world.path("team/me"))
    for number, stated in enumerate(("s", "data", "team/me/../next")):
        path, name = joined(p.world.path(stated)), f"forged-{number}"
        p.do(SnapshotCreate(p.world.at("team/me"), name, path, DAY_NS))
        before = p.do(Rollback(p.world.at("team"), b"me", name, path, DAY_NS)).name
        assert {p.twins.ask(GetSnapshot(one)).path for one in (name, before)} == {me}


def test_the_entry_of_a_placed_directory_cannot_be_marked_incomplete() -> None:
    p = Program(0)
    [away] = [one for one in p.survey.walk(0, 1) if one.path[-1:] == (b"away",)]
    with pytest.raises(Refused, match="PermissionDenied"):
        p.do(c.ReturnWrites(away.handle, 0, lost=True))


def test_a_merge_shows_a_command_line_only_if_the_log_of_its_source_does() -> None:
    _merge_a_run("origin/part", recorded=b"")
    _merge_a_run("team/me/d", recorded=b"make")


def _merge_a_run(origin: str, *, recorded: bytes) -> None:
    p = Program(0)
    w = p.world
    w.do(Clone(w.at(origin), w.at("team/me"), b"run", command=b"make"), USER)
    p.survey.forget()
    p.do(Clone(w.at("team/me/run"), w.at("team/me"), b"mine", keep_base=True))
    for name in "mine", "run":
        below = f"team/me/{name}"
        p.do(SnapshotCreate(w.at(below), name, joined(w.path(below)), DAY_NS, is_temporary=True))
    p.do(c.Merge("mine", "run", (), (), DAY_NS))
    for name in "mine", "run":
        _, log = p.twins.full.machine.read(p.caller, ReadLog(w.at(f"team/me/{name}")))
        assert log.records[0].command == recorded
