"""The group's members and their addresses, and the changes that operators request.

Replication stores the members in its log. Each member's `info` field holds its address for clients;
for the initial members that address comes from `nokv init`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from nokv.errors import ChangeRefused, Forbidden, InvalidArgument, NotLeader
from nokv.server.config import NodeConfig
from nokv.server.datadir import MemberAddress, NodeFile
from nokv.server.net.rpc import Call
from nokv.server.shard.error_mapping import change_error
from nokv.types.formats import STATE_FORMAT, common_format
from nokv.types.shards import node_of
from nokv.wire.address import is_loopback, parse_address
from nokv.wire.rpc import (
    AddMember,
    MemberChanged,
    PromoteMember,
    RemoveMember,
    Role,
    TransferLeadership,
)
from nokv.wire.rpc import Member as WireMember
from nokv_replication import Committed, Group, Member, Outcome, Status
from nokv_replication import NotLeader as NotLeading
from nokv_replication.net.tcp import TcpNetwork

log = logging.getLogger("nokv.membership")

Change = AddMember | PromoteMember | RemoveMember | TransferLeadership

HAND_OVER_PAUSE_S: Final = 0.1
"""Pause before a failed transfer is repeated; a new leader may not know its followers' progress
yet."""
INCARNATION_MAX: Final = (1 << 63) - 1
ADDRESS_CHARACTERS_MAX: Final = 255


def for_operators(what: str) -> Forbidden:
    """Return the error for a request that needs the admin secret."""
    return Forbidden(
        f"{what} is for the cluster's operators",
        hint="run it where a node's node.json is readable: it contains the admin secret",
    )


def configured_members(
    identity: NodeFile, config: NodeConfig
) -> tuple[dict[int, MemberAddress], frozenset[int]]:
    """Return the configured addresses of members, and which of them override others.

    `node.json` has the initial members. `[members]` and `advertise` in `node.toml` override it and
    the addresses in the replicated configuration.
    """
    members = {member.node: member for member in identity.cluster.members}
    named = {int(key): MemberAddress(int(key), m.peer, m.rpc) for key, m in config.members.items()}
    members |= named
    own = node_of(identity.node)
    here = members.get(own) or MemberAddress(own, config.peer.listen, config.rpc.listen)
    peer, rpc = config.peer.advertise or here.peer, config.rpc.advertise or here.rpc
    members[own] = MemberAddress(own, peer, rpc)
    advertised = {own} if config.peer.advertise or config.rpc.advertise else set()
    return members, frozenset(named) | advertised


class PeerNetwork(TcpNetwork):
    """The connections to peers.

    Addresses from this node's settings override the replicated ones.
    """

    overriding: Mapping[int, str] = {}

    def set_peers(self, peers: dict[int, str]) -> None:
        """Set the peers to connect to (`Network`)."""
        super().set_peers(
            {n: self.overriding.get(node_of(n), address) for n, address in peers.items()}
        )


class Membership:
    """The members of a group, as one node knows them.

    Clients know nodes, not the numbers that these have in the group of a further shard.

    Args:
        group: the replication group.
        node: this node's number in the group.
        configured: addresses from this node's files: the initial members, and `[members]` in
            `node.toml`.
        overriding: the members whose `configured` address overrides the replicated one.
        tls: whether nodes may use addresses other than loopback.
        new_numbers: the numbers that new members may have.
    """

    def __init__(
        self,
        group: Group,
        node: int,
        configured: Mapping[int, MemberAddress],
        overriding: frozenset[int] = frozenset(),
        *,
        tls: bool = False,
        new_numbers: range,
    ) -> None:
        self._group = group
        self._node = node
        self._configured = dict(configured)
        self._overriding = overriding
        self._tls = tls
        self._new_numbers = new_numbers

    # ------------------------------------------------------------ who is a member

    def members(self) -> tuple[WireMember, ...]:
        """Return the replicated configuration; empty before one is known."""
        return tuple(
            WireMember(
                node_of(m.node),
                m.incarnation,
                m.voter,
                m.address,
                self._rpc_address(m),
                self._configured_peer(m),
            )
            for m in sorted(self._group.members, key=lambda member: node_of(member.node))
        )

    def addresses(self) -> dict[int, str]:
        """Return each member's RPC address.

        Before a configuration is known, these are the initial members.
        """
        members = self._group.members
        if members:
            return {node_of(member.node): self._rpc_address(member) for member in members}
        return {node_of(node): member.rpc for node, member in sorted(self._configured.items())}

    def address(self, member: int | None) -> str:
        """Return a member's address for clients, empty if it is unknown."""
        return "" if member is None else self.addresses().get(node_of(member), "")

    def _configured_peer(self, member: Member) -> str:
        node = node_of(member.node)
        return self._configured[node].peer if node in self._overriding else ""

    def _rpc_address(self, member: Member) -> str:
        node = node_of(member.node)
        own = self._configured.get(node)
        if own is not None and (node in self._overriding or not member.info):
            return own.rpc
        return member.info

    def voters(self) -> frozenset[int]:
        """Return the voters, or the initial members before a configuration is known."""
        members = self._group.members
        if members:
            return frozenset(member.node for member in members if member.voter)
        return frozenset(self._configured)

    def is_alone(self) -> bool:
        """Return whether this node is the only voter."""
        members = self._group.members
        return bool(members) and self.voters() == {self._node}

    def common_format(self) -> int:
        """Return the newest state format that all members support.

        Returns 0 while a member is disconnected. It also waits until the states were compared, so
        that an operator who learns of a difference can still return to the old build.
        """
        if not self._group.has_compared:
            return 0
        heard = {p.node: p.machine_format for p in self._group.status().peers if p.connected}
        heard[self._node] = STATE_FORMAT
        return common_format([heard.get(member.node, 0) for member in self._group.members])

    # ------------------------------------------------------------ changes

    def handle(self, call: Call, change: Change, *, leads: bool, leader: str) -> None:
        """Carry out a change of members.

        Raises Forbidden, NotLeader, InvalidArgument, ChangeRefused.
        """
        if call.role != Role.ADMIN:
            raise for_operators(type(change).__name__)
        if not leads:
            call.fail(NotLeader("this node does not lead"), leader)
            return
        if isinstance(change, TransferLeadership):
            self._transfer(call, change)
            return
        members = {node_of(member.node): member for member in self._group.members}
        done = self._done(call, change.node)
        fields = {"change": type(change).__name__, "node": node_of(change.node)}
        log.info("a change of members was requested", extra={"fields": fields})
        found = members.get(node_of(change.node))
        if isinstance(change, AddMember):
            self._add(call, change, members, done)
        elif isinstance(change, PromoteMember):
            if found is None:
                raise ChangeRefused(f"node {change.node} is not a member", hint="add it first")
            if found.voter:
                call.answer(MemberChanged(change.node))
            else:
                self._group.promote_member(found.node, done)
        elif found is None:
            call.answer(MemberChanged(change.node))
        elif found.node == self._node:
            message = f"node {change.node} leads, and a leader cannot remove itself"
            raise ChangeRefused(message, hint="run `nokv member transfer`, then try again")
        else:
            self._group.remove_member(found.node, done)

    def _add(
        self,
        call: Call,
        change: AddMember,
        members: Mapping[int, Member],
        done: Callable[[Outcome], None],
    ) -> None:
        if not (change.node in self._new_numbers and 1 <= change.incarnation <= INCARNATION_MAX):
            raise InvalidArgument(
                f"node {change.node} or incarnation {change.incarnation} is out of range"
            )
        for address in (change.peer, change.rpc):
            if len(address) > ADDRESS_CHARACTERS_MAX:
                raise InvalidArgument("an address has more than 255 characters")
            host, _ = parse_address(address)
            if not self._tls and not is_loopback(host):
                message = f"{address} is not a loopback address, and this node has no TLS"
                raise InvalidArgument(message, hint="configure [tls] first")
        found = members.get(node_of(change.node))
        if found is not None:
            if found.incarnation != change.incarnation:
                message = f"another node is member {change.node}; use a new number"
                raise ChangeRefused(message, hint="initialise the new node with a larger number")
            rpc = self._rpc_address(found)
            if change.peer != found.address or change.rpc not in {found.info, rpc}:
                message = f"node {change.node} is a member with --peer {found.address} --rpc {rpc}"
                hint = "if these are wrong, remove it, and initialise it again with a larger number"
                raise ChangeRefused(message, hint=hint)
            call.answer(MemberChanged(change.node))
            return
        if change.peer == change.rpc:
            raise InvalidArgument(f"{change.rpc} cannot be the address for both peers and clients")
        for node, other in members.items():
            if {other.address, other.info, self._rpc_address(other)} & {change.peer, change.rpc}:
                message = f"an address of node {change.node} is in use by member {node}"
                hint = f"use other ports, or if that node is lost, first: nokv member remove {node}"
                raise InvalidArgument(message, hint=hint)
        member = Member(change.node, change.incarnation, change.peer, False, change.rpc)  # noqa: FBT003
        self._group.add_member(member, done)

    def _transfer(self, call: Call, change: TransferLeadership) -> None:
        to = {node_of(voter): voter for voter in self.voters()}.get(node_of(change.node))
        if to == self._node:
            call.answer(MemberChanged(change.node))
            return
        if change.node and to is None:
            raise ChangeRefused(f"node {change.node} is not a voter, so it cannot lead")
        log.info("transferring leadership", extra={"fields": {"to": change.node or "any"}})
        self._group.transfer(to, self._done(call, change.node))

    def _done(self, call: Call, node: int) -> Callable[[Outcome], None]:
        def done(outcome: Outcome) -> None:
            if isinstance(outcome, Committed):
                call.answer(MemberChanged(node_of(node or self._group.status().leader or 0)))
            else:
                call.fail(change_error(outcome), self.address(self._group.status().leader))

        return done

    async def hand_over(self, timeout_s: float) -> bool:
        """Transfer leadership to the best other voter. Return whether one took it in time."""
        if len(self.voters()) < 2:
            return False
        outcome: Outcome | None = None
        try:
            async with asyncio.timeout(timeout_s):
                while not isinstance(outcome := await self._try_to_hand_over(), Committed):
                    if isinstance(outcome, NotLeading):
                        break
                    await asyncio.sleep(HAND_OVER_PAUSE_S)
        except TimeoutError:
            log.info(
                "no other node took over leadership in %g s: %s", timeout_s, outcome or "no answer"
            )
            return False
        log.info("leadership was handed over")
        return True

    def hand_over_for_space(self, status: Status, needed_bytes: int) -> None:
        """Start to transfer leadership to a voter with so much free space, if a majority has it."""
        voters = self.voters()
        able = [
            peer
            for peer in status.peers
            if peer.node in voters and peer.connected and peer.free_bytes >= needed_bytes
        ]
        if len(able) > len(voters) // 2 and status.transferring_to is None:
            to = max(able, key=lambda peer: peer.match_index).node
            log.info("transferring leadership for disk space", extra={"fields": {"to": to}})
            self._group.transfer(to, lambda _: None)  # the next measurement tries again

    def _try_to_hand_over(self) -> asyncio.Future[Outcome]:
        decided: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

        def done(outcome: Outcome) -> None:
            if not decided.done():
                decided.set_result(outcome)

        self._group.transfer(None, done)
        return decided
