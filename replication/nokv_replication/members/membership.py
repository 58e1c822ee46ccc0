"""How a group bootstraps, and which handshakes a node accepts afterwards.

Each initial member knows its own incarnation and learns the others' from their handshakes. Once it
knows all of them it syncs the list, and only then votes or campaigns. From then on it refuses peers
with another incarnation or another list.
"""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

import msgspec

from nokv_replication.errors import HandshakeRefused, LogDamaged, StartRefused
from nokv_replication.frames import REMOVED_PREFIX, Hello, Purpose, refuse_format
from nokv_replication.identity import FORMAT, Identity, Member, Members, check_addresses
from nokv_replication.members.configurations import Configurations
from nokv_replication.ports import Disk
from nokv_replication.storage.log import Log
from nokv_replication.storage.segments import KEEP
from nokv_replication.storage.skipped_entries import Skips
from nokv_replication.types import Applied, GroupConfig

_REFUSAL_HOLDS_NS = 10_000_000_000
"""A refused node dials again within seconds, so an older refusal no longer matters."""


class Refusal(NamedTuple):
    """A refused handshake."""

    node: int | None
    """The node that was refused here, or None if a peer refused this node."""
    at_ns: int
    """Time of the last step before it."""
    text: str


class Membership:
    """The initial members and the checks of handshakes. The initial list never changes."""

    def __init__(
        self,
        identity: Identity,
        addresses: dict[int, str],
        synced: bytes,
        machine_format: int,
        skips: Skips,
        configurations: Configurations,
    ) -> None:
        check_addresses(identity, addresses)
        self._identity = identity
        self._addresses = addresses
        self._machine_format = machine_format
        self._skips = skips
        self._configurations = configurations
        self._machine_formats: dict[int, int] = {}
        self.needed_machine_format: Callable[[], int] = lambda: 0
        """A peer with a lower machine format could not apply the log, so it is refused."""
        self._incarnations = {identity.node: identity.incarnation}
        # Digests of peers that have a complete list while this node has none.
        self._other_digests: dict[int, bytes] = {}
        # Incarnation in each node's last accepted hello.
        self._greeted: dict[int, int] = {}
        self._digest = b""
        # Why a peer's list of initial members contradicts this node's, or "".
        self._conflict = ""
        # The latest refusal, until that peer is accepted; shown for `_REFUSAL_HOLDS_NS`.
        self._refusal: Refusal | None = None
        if synced:
            self._adopt(msgspec.msgpack.decode(synced, type=Members))

    def _adopt(self, members: Members) -> None:
        self._digest = members.founders
        if self._identity.joining:
            return
        mine = {member.node: member.incarnation for member in members.members}
        if mine.get(self._identity.node) != self._identity.incarnation:
            message = "the log's list of members does not have this node's incarnation"
            raise StartRefused(message)
        if set(mine) != set(self._addresses):
            message = (
                f"the group was founded by nodes {sorted(mine)}, the configuration names"
                f" {sorted(self._addresses)}: restore the list of initial members"
            )
            raise StartRefused(message)
        self._incarnations = mine

    def open(self, log: Log, applied: Applied, *, is_lost: bool = False) -> None:
        """Determine the configuration in force from machine and log, at a start or after an image.

        Raises:
            LogDamaged: an entry is not readable.
        """
        # A lost state has a position without members. Then only the log can show them.
        is_unknown = self._identity.joining or (is_lost and applied.index)
        initial = b"" if is_unknown else log.members
        self._configurations.begin(applied.config or initial, applied.index, log)
        self.record_group(log)

    def record_group(self, log: Log) -> None:
        """Record the group that this node has joined, once; durable with the next sync."""
        members = self._configurations.in_force
        if members is not None and self._identity.joining and not log.members:
            self._digest = members.founders
            log.set_members(msgspec.msgpack.encode(members))

    @property
    def digest(self) -> bytes:
        """Return the digest of the initial members, or b"" until their list is synced."""
        return self._digest

    @property
    def members(self) -> Members | None:
        """Return the configuration in force."""
        return self._configurations.in_force

    @property
    def highest(self) -> int:
        """Return the largest node id that an applied configuration has ever had, or 0."""
        settled = self._configurations.settled
        return 0 if settled is None else settled.highest

    @property
    def bootstrapping(self) -> bool:
        """Return whether the initial list is not synced yet.

        Until then the node neither votes nor acknowledges anything.
        """
        return not self._identity.joining and not self._digest

    @property
    def joining(self) -> bool:
        """Return whether this node joined later than the initial members."""
        return self._identity.joining

    @property
    def awaits_addition(self) -> bool:
        """Return whether this node joins and no member has sent it anything yet."""
        return self._identity.joining and self.members is None

    @property
    def removed(self) -> bool:
        """Return whether an applied configuration removed this node."""
        settled, identity = self._configurations.settled, self._identity
        if settled is None or identity.node > settled.highest:
            return False
        member = settled.get(identity.node)
        return member is None or member.incarnation != identity.incarnation

    def peers(self) -> dict[int, str]:
        """Return the peers and their addresses; those in this node's settings take precedence."""
        me, members = self._identity.node, self.members
        if members is None:
            return {node: at for node, at in self._addresses.items() if node != me}
        return {
            member.node: self._addresses.get(member.node, member.address)
            for member in members.members
            if member.node != me
        }

    def greeted(self, node: int) -> int:
        """Return the incarnation in a node's last accepted hello."""
        return self._greeted[node]

    def candidate(self) -> Members | None:
        """Return the full initial list once every incarnation is known, else None.

        If a peer has synced a different list, the result remains None.
        """
        self._conflict = ""
        if set(self._incarnations) != set(self._addresses):
            return None
        members = Members.first(
            self._identity.cluster,
            tuple(
                Member(node, self._incarnations[node], self._addresses[node])
                for node in sorted(self._addresses)
            ),
        )
        digest = members.founders
        for node, other in self._other_digests.items():
            if other != digest:
                self._conflict = (
                    f"node {node} was founded with another list of members than the one this node"
                    " sees. If this node's data directory was wiped or replaced, it must not rejoin"
                    " under its old node id. If another's was, before the group first started,"
                    " initialise all nodes again"
                )
                return None
        return members

    def bootstrapped(self, members: Members) -> None:
        """Adopt the initial list after it was synced."""
        self._adopt(members)

    def greet(self, hello: Hello, now_ns: int) -> int:
        """Check a peer's hello; return its node id.

        Raises:
            HandshakeRefused: the peer does not belong to this group.
        """
        try:
            self._check(hello)
        except HandshakeRefused as refusal:
            if not str(refusal).startswith(REMOVED_PREFIX):  # that node's problem, not this one's
                self.note_refusal(refusal, hello.node, now_ns)
            raise
        if self._refusal is not None and self._refusal.node == hello.node:
            self._refusal = None
        self._machine_formats[hello.node] = hello.machine_format
        if hello.skips and not self._skips.all:
            self._skips.adopt(hello.skips)
        self._greeted[hello.node] = hello.incarnation
        if self.bootstrapping:
            self._incarnations[hello.node] = hello.incarnation
            if hello.digest:
                self._other_digests[hello.node] = hello.digest
        return hello.node

    def machine_format(self, node: int) -> int:
        """Return the machine format in a peer's last handshake, or 0 before one."""
        return self._machine_formats.get(node, 0)

    def note_refusal(self, refusal: HandshakeRefused, node: int | None, now_ns: int) -> None:
        """Store the latest refusal for the operator.

        `node` is the refused peer, or None if a peer refused this node.
        """
        self._refusal = Refusal(node, now_ns, str(refusal))

    def refusal(self, now_ns: int) -> str:
        """Return why a handshake currently fails, or "" if none does."""
        latest = self._refusal
        holds = latest is not None and now_ns - latest.at_ns < _REFUSAL_HOLDS_NS
        return self._conflict or (latest.text if latest is not None and holds else "")

    def _check(self, hello: Hello) -> None:
        refuse_format(hello.format)
        if hello.cluster != self._identity.cluster:
            message = f"peer belongs to cluster {hello.cluster!r}, not {self._identity.cluster!r}"
            raise HandshakeRefused(message)
        needed = self.needed_machine_format()
        if hello.machine_format < needed:
            message = (
                f"node {hello.node} applies formats up to {hello.machine_format}, and the group is"
                f" at {needed}: upgrade node {hello.node} to the build of the other members"
            )
            raise HandshakeRefused(message)
        if hello.node == self._identity.node:
            message = (
                f"node {hello.node} is not a peer of itself: its list of members gives its address"
                " to another node too. After a replacement, this ends when it has caught up"
            )
            raise HandshakeRefused(message)
        if self.bootstrapping and hello.node not in self._addresses:
            message = f"node {hello.node} is not a peer of node {self._identity.node}"
            raise HandshakeRefused(message)
        refusal = self._skips.refusal(hello.node, hello.skips)
        if refusal and not self._may_take_list(hello):
            raise HandshakeRefused(refusal)
        if hello.digest and self._digest and hello.digest != self._digest:
            message = f"node {hello.node} was founded with another list of members"
            raise HandshakeRefused(message)
        # Refuse by committed configurations only, because others may be rolled back, even by the
        # node that they lack. Accept a node id above all used ones: this node may lag behind the
        # configuration, and its next leader may be a node that it does not know yet.
        settled = self._configurations.settled
        if settled is None or hello.node > settled.highest:
            return
        member = settled.get(hello.node)
        if member is None:
            message = f"{REMOVED_PREFIX}node {hello.node} is no longer a member of this group"
            raise HandshakeRefused(message)
        if hello.incarnation != member.incarnation:
            message = (
                f"node {hello.node} comes back as another incarnation: its data directory was wiped"
                " or replaced, so it lacks its earlier votes. It must not rejoin under its old node"
                " id"
            )
            raise HandshakeRefused(message)

    def _may_take_list(self, hello: Hello) -> bool:
        """Return whether one of the two has not joined yet, and so adopts the other's skips."""
        mine_is_new = not self._digest and not self._skips.all
        return mine_is_new or (not hello.digest and not hello.skips)

    def hello(self, epoch: int, purpose: Purpose) -> Hello:
        """Return this node's hello for a connection."""
        identity = self._identity
        return Hello(
            format=FORMAT,
            cluster=identity.cluster,
            node=identity.node,
            incarnation=identity.incarnation,
            digest=self._digest,
            epoch=epoch,
            purpose=purpose,
            machine_format=self._machine_format,
            skips=self._skips.all,
        )


def initialise(
    disk: Disk,
    config: GroupConfig,
    identity: Identity,
    rng: Random,
    founders: tuple[Member, ...] = (),
) -> None:
    """Create a node's log in an empty folder; safe to repeat, also after a crash.

    `founders` are the initial members, if their incarnations were agreed on in another way.

    Raises:
        DiskFailed: an operation of the disk failed.
    """
    Log.create(disk, config, identity, rng)
    if founders:
        log = Log.open(disk, config, identity, rng)
        if not log.members:
            log.set_members(msgspec.msgpack.encode(Members.first(identity.cluster, founders)))
        log.sync()
        log.close()


def check_start(log: Log, applied: Applied, membership: Membership) -> None:
    """Check that machine and log belong together; the machine decides what was applied.

    The log may start earlier and end later than the machine's position.

    - If it ends before that position or disagrees with it, the log has lost synced entries and
      votes. But if an image of that position was being installed, the log restarts there.
    - If it starts after the position, entries are missing that nothing here can replace.

    Raises:
        StartRefused: they do not belong together.
        LogDamaged: the log has lost its tail.
    """
    installing = log.announced == (applied.index, applied.term)
    if log.base_index > applied.index:
        message = (
            f"the log starts after entry {log.base_index}, the state machine is at entry"
            f" {applied.index}: the entries between are gone. The state was restored from an"
            " older copy. Keep this node stopped; the other nodes continue while they are a"
            " majority (nokv member --help)"
        )
        raise StartRefused(message)
    if applied.config and not installing:
        founded = msgspec.msgpack.decode(applied.config, type=Members)
        known = membership.digest
        if known != founded.founders and (known or not membership.joining):
            message = (
                "the state machine belongs to a group with other members than the log's: the"
                " data directory was mixed up; put the right state beside the right log"
            )
            raise StartRefused(message)
    lost_tail = log.last_index < applied.index
    if lost_tail or log.term_at(applied.index) != applied.term:
        if not installing:
            message = (
                f"the state machine is at entry {applied.index} of term {applied.term}, the log"
                f" ends at entry {log.last_index} of term {log.last_term}: it has lost its tail,"
                f" and possibly votes. {KEEP}"
            )
            raise LogDamaged(message)
        log.reset(applied.index, applied.term)
