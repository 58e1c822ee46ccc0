"""Scopes follow their directories, and a token sees only the way to them."""

from __future__ import annotations

import pytest
from tests.unit.state.shard import ALICE, Shard, at

from nokv import errors
from nokv.state.check.invariants import check
from nokv.types import commands as c
from nokv.types.reads import GetAttr, ReadDir
from nokv.types.shards import MakeTree
from nokv.types.tokens import FindScopes, MakeScope, id_of
from nokv.types.trash import RestoreTrash, Trash
from nokv.types.values import At, Caller, Grant, Lease, Marks, Scope, ScopeKind
from nokv.types.views import CloneFirst, Rollback, SnapshotCreate, WorkspaceConvert, WorkspaceCreate

DAY_NS = 86_400 * 10**9


class World:
    def __init__(self):
        self.shard = shard = Shard()
        for path in ("agents", "agents/7", "agents/7/sub", "agents/8", "secret"):
            above, _, name = path.rpartition("/")
            shard.do(c.Mkdir(at(above), name.encode(), 0o777))
        shard.do(WorkspaceConvert(at("agents"), b"7"))
        self.scope = Scope(ScopeKind.WRITE, shard.do(MakeScope(at("agents/7"))).number)
        self.agent = Caller(ALICE.uid, ALICE.gid, grant=Grant(id_of(b"x" * 32), "a", (self.scope,)))
        self.session = shard.do(
            c.OpenSession(b"t" * 16, 10**10), caller=self.agent, session=0
        ).session

    def do(self, op):
        return self.shard.do(op, caller=self.agent, session=self.session)

    def read(self, request):
        return self.shard.machine.read(self.agent, request)[1]

    def names(self, path):
        return [one.name for one in self.read(ReadDir(at(path))).entries]

    def place(self):
        check(self.shard.kv)
        return self.read(FindScopes((self.scope,))).places[0]


def test_ancestors_show_only_the_way_to_a_scope():
    world = World()
    assert (world.names(""), world.names("agents")) == ([b"agents"], [b"7"])
    assert world.names("agents/7/../../agents/7") == [b"sub"]
    with pytest.raises(errors.NotFound):
        world.read(GetAttr(at("agents/7/../8")))
    with pytest.raises(errors.Stale):
        world.read(GetAttr(At(0, world.shard.stat("secret").inode)))
    with pytest.raises(errors.AlreadyExists):
        world.do(c.Mkdir(at("agents"), b"7", 0o755))
    for name in (b"8", b"9"):
        with pytest.raises(errors.PermissionDenied):
            world.do(c.Mkdir(at("agents"), name, 0o755))


def test_a_scope_follows_a_replacement_and_becomes_a_workspace_again():
    world = World()
    stage = world.shard.do(c.StageBegin(0, 0o040777)).attr.inode
    world.shard.do(c.Mkdir(At(0, stage), b"new", 0o777))
    swap = c.StageSwap(0, stage, at("agents"), b"7", c.StageMode.REPLACE, trash=True)
    old = world.shard.do(swap).replaced
    assert (world.place(), world.names("agents/7")) == (b"/agents/7", [b"new"])
    world.shard.do(RestoreTrash(old.view, old.trash, at("agents"), b"old"))
    assert (world.place(), world.names("agents")) == (b"/agents/7", [b"7"])


@pytest.mark.parametrize("directory", ["agents", "agents/7"])
def test_a_scope_follows_each_rollback(directory):
    world = World()
    above, _, name = directory.rpartition("/")
    path = b"/" + directory.encode()
    world.shard.do(SnapshotCreate(at(directory), "s", path))
    for _ in range(2):
        world.do(c.Mkdir(at("agents/7"), b"later", 0o755))
        world.shard.do(Rollback(at(above), name.encode(), "s", path, DAY_NS))
        assert (world.place(), world.names("agents/7")) == (b"/agents/7", [b"sub"])


def test_a_scope_follows_a_move_but_not_a_copy():
    world = World()
    world.shard.do(WorkspaceCreate(at(""), b"w", 0o700))
    world.shard.do(c.Atomic((CloneFirst(at("agents/7"), at("w"), b"copy"),)))
    assert world.place() == b"/agents/7"
    move = CloneFirst(at("agents"), at("w"), b"moved"), c.RemoveTree(at(""), b"agents")
    world.shard.do(c.Atomic(move))
    assert (world.place(), world.names("w")) == (b"/w/moved/7", [b"moved"])


def test_a_scope_is_inactive_in_the_trash_and_does_not_pass_to_a_new_directory():
    world = World()
    root = world.shard.stat("agents/7")
    world.shard.do(Trash(at("agents"), b"7"))
    world.shard.do(WorkspaceCreate(at("agents"), b"7", 0o777))
    assert (world.place(), world.names("")) == (b"", [])
    with pytest.raises(errors.Stale):
        world.do(c.Mkdir(At(root.view, root.inode), b"x", 0o755))


def test_a_placed_directory_with_an_open_file_is_not_converted():
    shard = Shard(number=1)
    shard.do(MakeTree(5, 0o755, 0, 0))
    file = shard.create("5/log")
    version = shard.machine.version
    for number, leases in enumerate([(Lease(0, file.inode, 1, version),), ()], 1):
        shard.do(c.SessionMarks((Marks(shard.session, number, 0, 1, leases),)), session=0)
        if leases:
            assert shard.fails(MakeScope(at("5"))) is errors.InvalidArgument
    assert shard.do(MakeScope(at("5"))).number == shard.stat("5").view
