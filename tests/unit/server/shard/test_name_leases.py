"""The answer to a move waits for the names that other mounts have, and for nothing else."""

import pytest
from tests.unit.state.shard import Shard, at

from nokv.server.shard.name_leases import GRANTED_S, NAMES_MAX, NameLeases
from nokv.types.commands import Create, Mkdir, RemoveTree, Rename, Rmdir
from nokv.types.reads import AttrReply, Lookup
from nokv.types.values import At
from nokv.wire.rpc import PollRecalls

A, B = object(), object()
MOVE = Rename(at(), b"d", at(), b"new")


class Leader:
    def __init__(self):
        self.shard, self.now_s = Shard(), 100.0
        for op in Mkdir(at(), b"d", 0o755), Mkdir(at(), b"e", 0o755), Create(at(), b"f", 0o644):
            self.shard.do(op)
        self.leases = NameLeases(self.shard.machine, lambda: self.now_s)

    def grant(self, name, client):
        self.leases.grant([(0, 1, name)], client)
        self.now_s += 0.1

    def wait_s(self, op, client):
        self.command = self.shard.command(op)
        assert not self.shard.entry(self.command)[0].code
        return pytest.approx(self.leases.prepare_answer(self.command, client))


@pytest.mark.parametrize(
    "op", [MOVE, Rename(at(), b"e", at(), b"d"), Rmdir(at(), b"d"), RemoveTree(at(), b"d")]
)
def test_waits_for_the_lease_of_another_mount(op):
    leader = Leader()
    leader.grant(b"d", B)
    leader.grant(b"d", A)
    assert leader.wait_s(op, A) == GRANTED_S - 0.2


def test_does_not_wait_for_its_own_lease_or_other_names():
    leader = Leader()
    leader.grant(b"d", A)
    leader.grant(b"e", B)
    assert leader.wait_s(MOVE, A) == 0
    assert leader.wait_s(Rmdir(at(), b"new"), B) == GRANTED_S


def test_later_leases_do_not_delay_a_repeated_command_for_ever():
    leader = Leader()
    leader.grant(b"d", B)
    leader.wait_s(MOVE, A)
    leader.shard.machine.take_effects()
    for _ in range(4):
        leader.grant(b"new", B)
    assert leader.leases.prepare_answer(leader.command, A) == 0


@pytest.mark.parametrize("is_polled", [False, True])
@pytest.mark.parametrize("name", [b"d", b"e"])
def test_a_name_in_the_root_of_a_mount_leases_the_path_to_it(name, *, is_polled):
    leader = Leader()
    leader.shard.do(Mkdir(at("d"), b"root", 0o755))
    root = leader.shard.do(Mkdir(at("d/root"), b"weights", 0o755)).attr
    if is_polled:
        names = (0, root.parent, b"weights"), (7, 7, b"x"), (0, 2**64, b"x"), (-1, 1, b"x")
        leader.leases.polled(PollRecalls(1, 1, 0, names=names), B, None)
    else:
        leader.leases.looked_up(Lookup(At(0, root.parent), b"weights"), AttrReply(root), B)
    assert leader.wait_s(RemoveTree(at(), name), A) == (GRANTED_S if name == b"d" else 0)


def test_a_full_table_counts_for_all_directories_but_no_file():
    leader = Leader()
    leader.leases.grant([(0, number, b"x") for number in range(NAMES_MAX + 1)], B)
    assert leader.wait_s(Rename(at(), b"f", at(), b"g"), A) == 0
    assert leader.wait_s(MOVE, A) == GRANTED_S
