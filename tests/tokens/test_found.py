"""Short examples of what the random programs have found."""

from __future__ import annotations

import pytest
from tests.tokens.program import Program
from tests.tokens.twins import Refused
from tests.tokens.world import DAY_NS, joined

from nokv.errors import Stale
from nokv.state.check.invariants import check
from nokv.types import commands as c
from nokv.types.diffs import History, HolderKind
from nokv.types.reads import GetAttr
from nokv.types.trash import ListTrash, RestoreTrash, Trash
from nokv.types.values import At
from nokv.types.views import (
    Clone,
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
