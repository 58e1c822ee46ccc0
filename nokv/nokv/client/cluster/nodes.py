"""The nodes that a client knows. It learns them from answers and forgets removed ones.

A node's number is never reused. Clients may reach a node at another address than the one that the
cluster advertises.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from typing import Final

from nokv.errors import InvalidArgument, NokvError
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Member, StatusReply

log = logging.getLogger("nokv.client")

NODES_MAX: Final = 64
"""Maximum number of nodes that a client remembers. It ignores further ones."""


class Node:
    """A node and the client's connection to it."""

    def __init__(self, address: str) -> None:
        self.address: Final = address
        self.number = 0
        """The node's number; 0 until it has answered."""
        self.connection: RpcConnection | None = None
        self.failures = 0
        """Failed attempts since the last success. They determine the backoff."""
        self.rest_until_s = 0.0
        """Event loop time until which reads avoid this node if there are others."""
        self.refusal: NokvError | None = None
        """Why the last connection was refused, if the node may be up."""
        self.opening: asyncio.Task[RpcConnection] | None = None
        self.asking: asyncio.Task[StatusReply | None] | None = None
        """The last request for its status."""
        self.checking: asyncio.Task[None] | None = None
        """Finds out whether the node is slow or dead, while it is silent."""
        self.is_silent = False
        """Whether it has missed a ping meanwhile."""

    @property
    def live(self) -> RpcConnection | None:
        """The open connection, or None."""
        connection = self.connection
        return connection if connection is not None and not connection.closed else None


class Nodes:
    """Up to NODES_MAX nodes, found by address or number.

    Args:
        addresses: the first known nodes; at least one.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        assert addresses, "a cluster has nodes"
        self._by_address = {address: Node(address) for address in addresses}
        self._advertised: dict[str, int] = {}
        """Node numbers by advertised address."""
        self._by_number: dict[int, Node] = {}

    def __iter__(self) -> Iterator[Node]:
        return iter(tuple(self._by_address.values()))

    @property
    def addresses(self) -> str:
        """All addresses as text, for messages."""
        return ", ".join(self._by_address)

    def answered(self, node: Node, number: int) -> None:
        """Record the number that a node reported."""
        node.number = number
        known = self._by_number.get(number)
        if known is None or known.live is None:
            self._by_number[number] = node

    def learn(self, number: int, address: str) -> None:
        """Add a node that was named in an answer, or follow it to a new address."""
        self._advertised[address] = number
        known = self._by_number.get(number)
        if known is not None and known.failures and known.address != address:
            self._leave(known, number)
        if number not in self._by_number and len(self._by_address) < NODES_MAX:
            node = self._by_address.setdefault(address, Node(address))
            node.number = node.number or number
            self._by_number[number] = node

    def _leave(self, node: Node, number: int) -> None:
        """Give up the address of a node that does not answer, if the cluster has changed it."""
        if node.live is None and list(self._advertised.values()).count(number) > 1:
            del self._by_number[number]
            if node.address in self._advertised:  # otherwise it is the user's name for the node
                self._by_address.pop(node.address, None)

    def keep(self, members: Sequence[Member]) -> list[Node]:
        """Replace the known members by a leader's list, and return the removed nodes.

        Nodes with calls in flight are kept, and so are nodes that never answered, because their
        number is unknown.
        """
        for member in members:
            self.learn(member.node, member.rpc)
        numbers = {member.node for member in members}
        gone = [
            node
            for node in self
            if node.number
            and node.number not in numbers
            and (node.live is None or not node.live.in_flight)
        ]
        for node in gone:
            log.info("node %d at %s is no longer a member", node.number, node.address)
            del self._by_address[node.address]
            if self._by_number.get(node.number) is node:
                del self._by_number[node.number]
        if gone:
            left = {address: n for address, n in self._advertised.items() if n in numbers}
            self._advertised = left
        assert self._by_address, "a leader is a member"
        return gone

    def resolve(self, address: str) -> Node:
        """Return the node with this advertised address. Its real address may be another one."""
        number = self._advertised.get(address, 0)
        known = self._by_number.get(number) or self._by_address.get(address)
        if known is None:
            known = Node(address)
            if len(self._by_address) < NODES_MAX:
                self._by_address[address] = known
        return known

    def find(self, which: int | str) -> Node:
        """Return a node by its number or address.

        Raises:
            InvalidArgument: there is no such node.
        """
        if isinstance(which, int):
            node = self._by_number.get(which)
        else:
            number = self._advertised.get(which, 0)
            node = self._by_address.get(which) or self._by_number.get(number)
        if node is None:
            known = ", ".join(f"{node.number or '?'} at {node.address}" for node in self)
            message = f"there is no node {which!r}"
            raise InvalidArgument(message, hint=f"known nodes: {known}")
        return node
