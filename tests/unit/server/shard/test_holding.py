"""The service holds commands back, and confirms polls. Replication is a queue of the test."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from tests.unit.rules import Rule
from tests.unit.server.shard.test_recalls import Call as Answered
from tests.unit.state.shard import ROOT, Shard, at

from nokv.errors import BadRequest, Delegated, Forbidden, NokvError, NotReady
from nokv.server.shard.recalls import Recalls
from nokv.server.shard.service import Service, Space, _Batch
from nokv.types.commands import Command, Mkdir, Op
from nokv.types.delegations import Delegate, EndRecalls
from nokv.types.formats import RELEASED_FORMATS, STATE_FORMAT
from nokv.wire.codec import decode_command, encode_command, result_codec
from nokv.wire.rpc import PollRecalls, Propose, RecallsReply, ResultsReply, Role
from nokv_replication import Committed, Outcome
from nokv_replication import NotLeader as Deposed

PARENTS = Mkdir(at(), b"a", 0o755), Mkdir(at("a"), b"b", 0o755), Mkdir(at("a/b"), b"c", 0o755)


class Call(Answered):
    open = True
    role = Role.CLIENT

    def codes(self) -> list[int]:
        assert isinstance(self.got, ResultsReply)
        return [(one.error or result_codec.decode(one.result)).code for one in self.got.outcomes]


class Node:
    """A leader that has led for a while."""

    def __init__(self, state_format: int = STATE_FORMAT) -> None:
        self.shard, self.now_s = Shard(state_format=state_format), 0.0
        self.log: list[tuple[bytes, Callable[[Outcome], None]]] = []
        self.group = mock.Mock(propose=lambda *proposal: self.log.append(proposal))
        others = "ages", "digests", "backups", "watches", "build", "wall_ns"
        self.service: Any = Service(
            group=self.group,
            port=mock.Mock(machine=self.shard.machine, origin=None),
            identity=mock.Mock(node=1),
            membership=mock.Mock(is_alone=lambda: False, address=lambda _: ""),
            duties=mock.Mock(end_recalls=lambda op, _: self._end(op)),
            space=Space(0),
            gc=mock.Mock(gone=""),
            now_s=lambda: self.now_s,
            **{name: mock.Mock() for name in others},
        )
        self.service.leader_node = lambda: 1
        self.service.recalls.take_office()
        self.now_s += 10

    def _end(self, op: EndRecalls) -> None:
        self.log.append((encode_command(self.shard.command(op, session=0)), lambda _: None))

    def commands(self, *ops: Op) -> list[Command]:
        first, self.shard.seq = self.shard.seq + 1, self.shard.seq + len(ops)
        return [Command(1, self.shard.session, first + n, 0, ROOT, op) for n, op in enumerate(ops)]

    def send(self, commands: list[Command]) -> Call:
        call = Call()
        self.service.handle(call, Propose(tuple(map(encode_command, commands))))
        return call

    def poll(self) -> Call:
        call = Call()
        self.service.handle(call, PollRecalls(1, 1, self.shard.machine.version))
        self.service.end_of_batch()
        return call

    def confirm(self, outcome: object = 1) -> None:
        self.group.read_index.call_args.args[0](outcome)

    async def commit(self) -> int:
        """Apply all that is proposed, and what follows from it. Return the number of entries."""
        entries = 0
        while True:
            await asyncio.sleep(0)
            if not self.log:
                return entries
            entries += 1
            proposals, self.log = self.log, []
            results = self.shard.entry(*(decode_command(data) for data, _ in proposals))
            self.service.recalls.applied()
            for (_, done), result in zip(proposals, results, strict=True):
                done(Committed(entries, result_codec.encode(result)))

    def delegate_root(self) -> None:
        """Give it to a holder that has a lease, and then dies."""
        self.shard.do(Delegate(0, 1, 1))
        self.poll()
        self.confirm()

    async def outwait(self) -> None:
        self.now_s += 2
        self.service.recalls.tick()
        await self.commit()


def with_node(test: Callable[[Node], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        await test(Node())

    return lambda: asyncio.run(main())


@with_node
async def test_a_poll_is_answered_only_after_the_leader_is_confirmed(node: Node) -> None:
    deposed = node.poll()
    assert (deposed.got, node.service.recalls.holders) == (None, 0)
    node.confirm(Deposed(None))
    assert isinstance(deposed.got, NokvError)
    assert node.service.recalls.holders == 0
    confirmed = node.poll()
    node.confirm()
    assert isinstance(confirmed.got, RecallsReply)


@with_node
async def test_a_held_command_and_its_retry_are_applied_once(node: Node) -> None:
    node.delegate_root()
    commands = node.commands(PARENTS[0])
    first, retry = node.send(commands), node.send(commands)
    await node.commit()
    assert first.got is retry.got is None
    assert node.send(node.commands(Delegate(0, 1, 2))).codes() == [Delegated.code]
    await node.outwait()
    assert first.codes() == [0]
    assert first.got == retry.got


@with_node
async def test_a_held_command_is_dropped_if_its_client_has_left(node: Node) -> None:
    node.delegate_root()
    call = node.send(node.commands(PARENTS[0]))
    await node.commit()
    call.open = False
    await node.outwait()
    assert node.shard.stat().children == 0


@with_node
async def test_a_node_that_stops_leading_holds_nothing(node: Node) -> None:
    node.delegate_root()
    held = node.send(node.commands(*PARENTS))
    await node.commit()
    under_way = node.send(node.commands(Mkdir(at(), b"z", 0o755)))
    node.service.recalls.step_down()
    await node.commit()
    for _ in PARENTS:
        await asyncio.sleep(0)
    assert held.codes() + under_way.codes() == [NotReady.code] * 4


@with_node
async def test_directories_do_not_overtake_their_held_parent(node: Node) -> None:
    """`mkdir -p` of every build sends them at once. A batch may end anywhere."""
    node.delegate_root()
    commands = node.commands(*PARENTS)
    calls = node.send(commands[:2]), node.send(commands[2:])
    await node.commit()
    await node.outwait()
    assert [call.codes() for call in calls] == [[0, 0], [0]]
    assert not node.service.making


@with_node
async def test_directories_keep_their_order_behind_the_first_delegation(node: Node) -> None:
    node.send(node.commands(Delegate(0, 1, 1)))
    call = node.send(node.commands(*PARENTS))
    await node.commit()
    assert call.codes() == [0, 0, 0]


@with_node
async def test_without_delegations_parents_need_one_entry(node: Node) -> None:
    call = node.send(node.commands(*PARENTS))
    assert await node.commit() == 1
    assert call.codes() == [0, 0, 0]


@pytest.mark.parametrize("released", RELEASED_FORMATS)
def test_released_formats_refuse_the_commands(released: int) -> None:
    node = Node(released)
    call = node.send(node.commands(Delegate(0, 1, 1), EndRecalls((1,))))
    assert (call.codes(), node.log) == ([BadRequest.code] * 2, [])


def test_only_the_cluster_ends_recalls() -> None:
    node = Node()
    assert node.send(node.commands(EndRecalls((1,)))).codes() == [Forbidden.code]


ONCE = test_a_held_command_and_its_retry_are_applied_once
STOPS = test_a_node_that_stops_leading_holds_nothing
RULES = {
    "confirmed polls": Rule(
        Service.handle,
        "active:\n                self._reads.append((call, body))",
        "active:\n                self.recalls.poll(call, body)",
        test_a_poll_is_answered_only_after_the_leader_is_confirmed,
    ),
    "clients only wait": Rule(Recalls.has_held_back, "bool(", "0 and (", ONCE),
    "leader checks grants": Rule(Service._check, "self.recalls.check(op)", "pass", ONCE),
    "client has left": Rule(
        _Batch._again,
        "self._call.open and ",
        "",
        test_a_held_command_is_dropped_if_its_client_has_left,
    ),
    "only leaders hold": Rule(Recalls._wait, "self.leads and ", "", STOPS),
    "refused parent": Rule(_Batch.make_directory, "above.result()", "True", STOPS),
    "parents first": Rule(
        Recalls.may_hold_back,
        "bool(self._machine.delegations.rows) or ",
        "",
        test_directories_do_not_overtake_their_held_parent,
    ),
    "parents behind a grant": Rule(
        Recalls.check,
        "= True",
        "= False",
        test_directories_keep_their_order_behind_the_first_delegation,
    ),
}


@pytest.mark.planted("holding", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()
