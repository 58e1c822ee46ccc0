"""The service holds commands back, and confirms polls. Replication is a queue of the test."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from unittest import mock

import pytest
from tests.cluster.builds import released_before
from tests.unit.rules import Rule
from tests.unit.server.shard.test_delegation_recalls import Call as Answered
from tests.unit.state.shard import ROOT, Shard, at

from nokv.errors import BadRequest, Delegated, Forbidden, NokvError, NotReady
from nokv.server.shard import proposals
from nokv.server.shard.command_order import Order, Turn
from nokv.server.shard.delegation_recalls import Recalls
from nokv.server.shard.proposals import Proposals, _Batch
from nokv.server.shard.service import Service, Space
from nokv.state.store.delegations import CLAIMS_MAX
from nokv.state.store.records import Position
from nokv.types.commands import (
    Atomic,
    Command,
    Create,
    DelegateWrites,
    ExpireSession,
    Mkdir,
    Op,
    Rename,
    Replay,
    ReturnWrites,
    Rmdir,
    SetAttr,
    Symlink,
    Unlink,
)
from nokv.types.delegations import Delegate, EndRecalls
from nokv.types.formats import DELEGATIONS_FORMAT, STATE_FORMAT
from nokv.types.reads import GetVolume
from nokv.types.results import WritesDelegated
from nokv.types.values import At
from nokv.types.views import WorkspaceCreate
from nokv.wire.codec import decode_command, encode_command, result_codec
from nokv.wire.rpc import Hello, PollRecalls, Propose, RecallsReply, ResultsReply, Role
from nokv_replication import Committed, Outcome
from nokv_replication import NotLeader as Deposed

PARENTS = Mkdir(at(), b"a", 0o755), Mkdir(at("a"), b"b", 0o755), Mkdir(at("a/b"), b"c", 0o755)


class Call(Answered):
    open = True
    role = Role.CLIENT
    connection = mock.Mock(caller=None, sealer=None)

    def codes(self) -> list[int]:
        assert isinstance(self.got, ResultsReply)
        return [(one.error or result_codec.decode(one.result)).code for one in self.got.outcomes]


class Writer(NamedTuple):
    session: int
    root: At
    token: int


class Node:
    """A leader that has led for a while."""

    def __init__(self, state_format: int = STATE_FORMAT) -> None:
        self.shard, self.now_s = Shard(state_format=state_format), 0.0
        self.log: list[tuple[bytes, Callable[[Outcome], None]]] = []
        self.group = mock.Mock(is_quarantined=False, propose=lambda *one: self.log.append(one))
        others = "integrity", "admins", "ages", "digests", "backups", "watches", "build", "wall_ns"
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
        self.service.recalls.start_leading()
        self.now_s += 10

    def _end(self, op: EndRecalls) -> None:
        self.log.append((encode_command(self.shard.command(op, session=0)), lambda _: None))

    def commands(self, *ops: Op, session: int = 0) -> list[Command]:
        first, self.shard.seq = self.shard.seq + 1, self.shard.seq + len(ops)
        session = session or self.shard.session
        return [Command(1, session, first + n, 0, ROOT, op) for n, op in enumerate(ops)]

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
        self.service.proposals.tick()
        await self.commit()

    async def writer(self, name: str = "w") -> Writer:
        """Make a workspace, and delegate its writes to a new session."""
        self.shard.do(WorkspaceCreate(at(), name.encode(), 0o755))
        attr, session = self.shard.stat(name), self.shard.open(name.encode() * 16)
        root = At(attr.view, attr.inode)
        call = self.send(self.commands(DelegateWrites(root, 0), session=session))
        await self.commit()
        assert isinstance(call.got, ResultsReply)
        granted = result_codec.decode(call.got.outcomes[0].result).value
        assert isinstance(granted, WritesDelegated)
        return Writer(session, root, granted.token)

    def give_back(self, writer: Writer) -> Call:
        op = ReturnWrites(writer.root, writer.token)
        return self.send(self.commands(op, session=writer.session))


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


async def refused(node: Node, *paths: str) -> list[str]:
    """Ask for the delegations of directories, and return those that the leader refuses."""
    call = node.send(node.commands(*(Delegate(0, node.shard.stat(p).inode, 1) for p in paths)))
    await node.commit()
    return [path for path, code in zip(paths, call.codes(), strict=True) if code]


@with_node
async def test_a_held_command_blocks_only_delegations_that_would_hold_it_again(node: Node) -> None:
    paths = "a", "a/below", "to", "to/below", "other"
    for path in paths:
        node.shard.mkdir(path)
    node.delegate_root()
    call = node.send(node.commands(Rename(at(), b"a", at("to"), b"a")))
    await node.commit()
    assert await refused(node, *paths) == ["a", "a/below", "to"]
    for place in ((0, 999), (999, 1), (-1, -1), (0, 0), (0, 2**64 - 1)):
        assert not node.shard.machine.claims_of(place)
    await node.outwait()
    assert call.codes() == [0]
    assert not await refused(node, "to", "to/a/below")


@with_node
async def test_a_command_that_is_held_twice_blocks_all_delegations(node: Node) -> None:
    for path in ("a", "b", "c"):
        node.shard.mkdir(path)
    node.shard.do(Symlink(at(), b"link", b"a"))
    assert not await refused(node, "a", "b")
    node.poll()
    node.confirm()
    call = node.send(node.commands(Mkdir(at("link"), b"new", 0o755)))
    await node.commit()
    other = node.shard.open(b"o" * 16)
    node.shard.do(Atomic((Unlink(at(), b"link"), Symlink(at(), b"link", b"b"))), session=other)
    node.poll()
    node.confirm()
    await node.commit()
    assert call.got is None
    assert await refused(node, "c")
    await node.outwait()
    assert call.codes() == [0]


@with_node
async def test_a_large_command_blocks_all_delegations_until_its_client_leaves(node: Node) -> None:
    node.shard.mkdir("a")
    node.delegate_root()
    ops = tuple(Mkdir(at(), b"%d" % number, 0o755) for number in range(CLAIMS_MAX))
    call = node.send(node.commands(Atomic(ops)))
    await node.commit()
    assert await refused(node, "a")
    call.open = False
    node.service.proposals.tick()
    assert not await refused(node, "a")


@with_node
async def test_a_held_command_is_dropped_if_its_client_has_left(node: Node) -> None:
    node.delegate_root()
    call = node.send(node.commands(PARENTS[0]))
    await node.commit()
    call.open = False
    node.now_s += 2
    node.service.recalls.tick()
    await node.commit()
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
    assert not node.service.proposals.order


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


MKDIR = Mkdir(at("w"), b"a", 0o755)


@with_node
async def test_a_command_waits_until_the_writer_returns_or_ends(node: Node) -> None:
    for name in "wx":
        writer = await node.writer(name)
        call = node.send(node.commands(Mkdir(at(name), b"a", 0o755)))
        assert await node.commit() == 1
        await node.outwait()
        assert call.got is None
        node.service.recalls.check(Delegate(0, 1, 1))
        if name == "w":
            node.give_back(writer)
        else:
            node.send(node.commands(ExpireSession(writer.session), session=writer.session))
        await node.commit()
        assert call.codes() == [0]


@with_node
async def test_a_held_command_comes_before_the_next_delegation(node: Node) -> None:
    writer = await node.writer()
    call = node.send(node.commands(MKDIR))
    await node.commit()
    node.shard.entry(*node.commands(ReturnWrites(writer.root, writer.token)))
    again = node.send(node.commands(DelegateWrites(writer.root, 0), session=writer.session))
    await node.commit()
    assert call.codes() + again.codes() == [0, 0]


@with_node
async def test_dependent_commands_follow_a_held_one_and_others_pass(node: Node) -> None:
    writer = await node.writer()
    ops = (
        MKDIR,
        Create(at("w/a"), b"f", 0o644),
        SetAttr(at("w/a/f"), mode=0o600),
        Rename(at("w/a"), b"f", at("w/a"), b"g"),
        Unlink(at("w/a"), b"g"),
        Rmdir(at("w"), b"a"),
        Create(at("w"), b"f", 0o644),
        Unlink(at("w"), b"f"),
    )
    calls = [node.send(node.commands(op)) for op in ops]
    unrelated = node.send(node.commands(PARENTS[0]))
    other = node.send(node.commands(SetAttr(at(), mode=0o700), session=writer.session))
    await node.commit()
    assert unrelated.codes() + other.codes() == [0, 0]
    node.give_back(writer)
    await node.commit()
    assert [call.codes() for call in calls] == [[0]] * len(ops)
    assert not node.service.proposals.order


@with_node
async def test_many_tasks_make_one_directory_in_one_entry(node: Node) -> None:
    await node.writer()
    node.send(node.commands(*[PARENTS[0]] * 5))
    assert await node.commit() == 1


@with_node
async def test_writers_that_change_each_others_views_get_their_answers(node: Node) -> None:
    writers = await node.writer("w"), await node.writer("x")
    calls = []
    for own, other in writers, writers[::-1]:
        ops = Mkdir(other.root, b"a", 0o755), Replay(own.root, own.token, 1, ())
        calls.append(node.send(node.commands(*ops, session=own.session)))
    await node.commit()
    await node.outwait()
    assert [call.codes() for call in calls] == [[NotReady.code, 0]] * 2
    for writer in writers:
        node.give_back(writer)
    assert await node.commit() == 1, "a refused command is never proposed"


@with_node
async def test_a_long_wait_keeps_nothing_of_expired_requests(node: Node) -> None:
    await node.writer()
    call = node.send(node.commands(MKDIR, Create(at("w/a"), b"f", 0o644)))
    await node.commit()
    call.open = False
    await node.outwait()
    proposals = node.service.proposals
    assert not any((proposals.order, proposals.stalled, node.service.recalls._fenced))


@with_node
async def test_a_node_that_stops_leading_waits_for_no_writer(node: Node) -> None:
    await node.writer()
    held = node.send(node.commands(MKDIR))
    await node.commit()
    under_way = node.send(node.commands(Mkdir(at("w"), b"z", 0o755)))
    node.service.recalls.step_down()
    await node.commit()
    assert held.codes() + under_way.codes() == [NotReady.code] * 2


@pytest.mark.parametrize("released", released_before(DELEGATIONS_FORMAT))
def test_released_formats_refuse_the_commands(released: int) -> None:
    node = Node(released)
    call = node.send(node.commands(Delegate(0, 1, 1), EndRecalls((1,))))
    assert (call.codes(), node.log) == ([BadRequest.code] * 2, [])


def test_only_the_cluster_ends_recalls() -> None:
    node = Node()
    assert node.send(node.commands(EndRecalls((1,)))).codes() == [Forbidden.code]


ONCE = test_a_held_command_and_its_retry_are_applied_once
RETURNS = test_a_command_waits_until_the_writer_returns_or_ends
FOLLOWS = test_dependent_commands_follow_a_held_one_and_others_pass
CROSSED = test_writers_that_change_each_others_views_get_their_answers
EXPIRED = test_a_long_wait_keeps_nothing_of_expired_requests
DEPOSED = test_a_node_that_stops_leading_waits_for_no_writer
STOPS = test_a_node_that_stops_leading_holds_nothing
RULES = {
    "confirmed polls": Rule(
        Service.handle,
        "active:\n                self._reads.append((call, body))",
        "active:\n                self.recalls.poll(call, body)",
        test_a_poll_is_answered_only_after_the_leader_is_confirmed,
    ),
    "clients only wait": Rule(Recalls.has_held_back, "delegations.blocked or ", "", ONCE),
    "leader checks grants": Rule(Proposals._steps, "recalls.check(command.op)", "pass", ONCE),
    "no conflicting grant": Rule(
        Recalls.check,
        " or self._is_claimed(place)",
        "",
        test_a_held_command_blocks_only_delegations_that_would_hold_it_again,
    ),
    "held twice": Rule(
        _Batch._hold,
        "turn.holds > 1",
        "False",
        test_a_command_that_is_held_twice_blocks_all_delegations,
    ),
    "client has left": Rule(
        _Batch._again,
        "self.call.open and ",
        "",
        test_a_held_command_is_dropped_if_its_client_has_left,
    ),
    "only leaders hold": Rule(Recalls._waits, "self.leads and ", "", STOPS),
    "refused parent": Rule(_Batch._followed, "if is_applied", "if True", STOPS),
    "parents first": Rule(
        Recalls.may_hold_back,
        "bool(machine.delegations.rows) or ",
        "",
        test_directories_do_not_overtake_their_held_parent,
    ),
    "parents behind a grant": Rule(
        Proposals._steps,
        "self.grants or ",
        "",
        test_directories_keep_their_order_behind_the_first_delegation,
    ),
    "writers hold back": Rule(Recalls.may_hold_back, "machine.has_writers or ", "", RETURNS),
    "return releases": Rule(Recalls.applied, "if self._fenced", "if False", RETURNS),
    "held before a grant": Rule(
        Recalls.check,
        "self._release_fenced()",
        "pass",
        test_a_held_command_comes_before_the_next_delegation,
    ),
    "same path": Rule(Order.before, "(self._at, turn.paths, alike),", "", FOLLOWS),
    "path below": Rule(Order.before, "(self._below, turn.paths, alike),", "", FOLLOWS),
    "path above": Rule(Order.before, "(self._at, turn.above, None),", "", FOLLOWS),
    "order of one session": Rule(Turn.__init__, "command.session, ", "", FOLLOWS),
    "alike go together": Rule(
        Order.before, "in _TOGETHER", "in ()", test_many_tasks_make_one_directory_in_one_entry
    ),
    "outcomes do not wait": Rule(Proposals.tick, "batch.has_outcomes", "False", CROSSED),
    "expired requests": Rule(Proposals.tick, "not batch.call.open", "False", EXPIRED),
    "deposed leader": Rule(Recalls._is_fenced, "self.leads and ", "", DEPOSED),
}


@pytest.mark.planted("holding", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()


def test_a_client_is_greeted_in_the_middle_of_an_entry() -> None:
    node = Node()
    machine, service = node.shard.machine, node.service
    service._port.volume = machine.read(ROOT, GetVolume())[1]
    service._membership.addresses = dict
    payloads = [*map(encode_command, node.commands(*[Delegate(0, 1, 1)] * 2))]
    times = machine.counters.wall_ns, machine.counters.cluster_ns
    next(machine.apply(Position(machine.applied().index + 1, 1, b""), *times, payloads))
    assert service.hello(Hello(1)).volume.volume == service._port.volume.volume


def test_the_commands_of_tokens_do_not_keep_others_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "IN_LOG_MAX", 1)
    node, share = Node(), mock.Mock(propose=lambda _, steps: list(steps))
    first, second = node.commands(*PARENTS[:2])
    node.service.proposals.submit(Call(), [encode_command(first)], lambda _: None, None, share)
    node.send([second])
    assert len(node.log) == 2


def test_expired_batches_do_not_pile_up_before_a_full_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "IN_LOG_MAX", 1)
    node = Node()
    _, expired, waiting = (node.send([one]) for one in node.commands(*PARENTS))
    expired.open = False
    node.service.proposals.tick()
    assert list(node.service.proposals._queue._waiting) == [waiting]
