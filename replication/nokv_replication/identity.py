"""The identity of a node, and the list of a group's members.

A node's *incarnation* is a random number that is created once with its data directory. A group
consists of incarnations, not of node ids. So a node whose disk was wiped returns as another
incarnation and is refused, because it lost its votes and acknowledgements.
"""

import hashlib
from typing import Annotated

import msgspec

from nokv_replication.errors import ConfigurationError

FORMAT = 1
"""Format of the log, the frames and the values here. A peer with another format is refused."""

NODES_MAX = 7
"""Limit for the voters of a group: each further one makes commits wait for more disks."""
MEMBERS_MAX = 9
"""Limit for voters and learners together."""

NodeId = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
Incarnation = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]


class Identity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The identity that `init` creates once for a data directory; it never changes."""

    cluster: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    node: NodeId
    incarnation: Incarnation
    format: int = FORMAT
    joining: bool = False
    """Not an initial member: it learns the members from the group's log or from an image."""


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One member: its incarnation, and the address that its peers dial.

    A member that is not a `voter` is a learner: it receives entries, but it does not count and
    never campaigns. `info` belongs to the owner and has no meaning here.
    """

    node: NodeId
    incarnation: Incarnation
    address: Annotated[str, msgspec.Meta(max_length=255)]
    voter: bool = True
    info: Annotated[str, msgspec.Meta(max_length=1024)] = ""


class Members(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A configuration: the full list of members, ordered by node id. A MEMBERS entry holds one.

    - `founders`: digest of the initial list. It never changes, and identifies the group in
      handshakes.
    - `highest`: the largest node id ever used. Ids are never reused, so an id up to it that is not
      in the list belongs to a removed member.
    """

    members: Annotated[tuple[Member, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    format: int = FORMAT
    founders: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    highest: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] = 0

    @classmethod
    def first(cls, cluster: str, members: tuple[Member, ...]) -> Members:
        """Return the initial configuration of a group; `members` are ordered by node id."""
        pairs = [(member.node, member.incarnation) for member in members]
        digest = hashlib.sha256(msgspec.msgpack.encode([cluster, pairs])).digest()[:16]
        return cls(members, FORMAT, digest, max(member.node for member in members))

    def get(self, node: int) -> Member | None:
        """Return the member with that id, or None."""
        return next((member for member in self.members if member.node == node), None)

    def voters(self) -> frozenset[int]:
        """Return the ids of the voters."""
        return frozenset(member.node for member in self.members if member.voter)

    def addresses(self) -> dict[int, str]:
        """Return the address of each node id."""
        return {member.node: member.address for member in self.members}


def check_addresses(identity: Identity, addresses: dict[int, str]) -> None:
    """Check the addresses of the initial members or, for a joining node, of some members.

    Raises:
        ConfigurationError: there are too few or too many, or this node is missing.
    """
    if identity.joining:
        if not addresses:
            message = "a node that joins needs the address of at least one member"
            raise ConfigurationError(message)
    elif identity.node not in addresses:
        message = f"node {identity.node} is not among the members {sorted(addresses)}"
        raise ConfigurationError(message)
    limit = MEMBERS_MAX if identity.joining else NODES_MAX
    if not 1 <= len(addresses) <= limit:
        message = f"a group has 1 to {limit} members, not {len(addresses)}"
        raise ConfigurationError(message)
    if identity.format != FORMAT:
        message = f"the data directory has format {identity.format}, this program speaks {FORMAT}"
        raise ConfigurationError(message)
