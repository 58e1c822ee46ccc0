"""The adapter for pysyncobj, and the only module that uses its private names.

pysyncobj 0.3.17 decides elections, votes, log matching and commitment. As released it truncates the
log without a conflict check, counts acknowledgements of old terms, loses its log in several ways
and unpickles what it receives; DESIGN.md lists the faults. `Core` cuts all of that off: it
overrides the methods below and replaces journal, transport, serializer, poller, clock and random
source. These names are private to that release, so the import fails with any other version.

The names in use, all of `SyncObj`:

- overridden methods: `__connectedToAnyone` (called only when the election timer fired: pre-vote),
  `__applyLogEntries` (this package applies entries), `__tryLogCompaction`, `__loadDumpFile` (there
  are no dumps), `__doApplyCommand`, `__parseChangeClusterRequest`, `__changeCluster` (they
  unpickle), `_checkCommandsToApply` (entries are appended at once, nothing is queued),
  `__getCurrentLogIndex` and `__getEntries` (called many times a step: they read the log directly);
- called methods: `__setCurrentTerm`, `__setState`, `__sendAppendEntries`, `__onMessageReceived`
  (through the transport's callback), `__generateRaftTimeout`, `doTick`;
- attributes read: `__raftState`, `__raftCurrentTerm`, `__raftLeader`, `__raftCommitIndex`,
  `__noopIDx`, `__raftNextIndex`, `__raftMatchIndex`, `__raftElectionDeadline`,
  `__newAppendEntriesTime`;
- attributes written: `__otherNodes` (the voters), `__readonlyNodes` (the learners: they receive
  entries and are not counted), `__raftMatchIndex` (also when a peer reconnects),
  `__lastResponseTime` (when members change: the quorum check reads it), `__raftLeader` (when a
  newer term is learnt), `__raftNextIndex` (repairs), `__raftLastApplied` (its warnings compare it),
  `__newAppendEntriesTime` (to send now), `__transferInProgress` and `__raftElectionDeadline` (to
  clear a leader's request for an election), `__serializer` (replaced), `_poller` (replaced);
- module globals replaced: `createJournal`, `monotonicTime`, `random`.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any, Protocol

from nokv_replication.members.configurations import is_members
from nokv_replication.storage.log import Log
from nokv_replication.types import GroupConfig, Role


@contextmanager
def _hidden(package: str) -> Iterator[None]:
    """Make imports in the block fail to find a package, unless it is already loaded."""
    hide = package not in sys.modules
    if hide:
        sys.modules[package] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        if hide:
            del sys.modules[package]


# pysyncobj imports `cryptography` if it is installed, for encryption that is not used here. That
# would cost each node 9 MiB of memory.
with _hidden("cryptography"):
    import pysyncobj.syncobj as library
    from pysyncobj.config import SyncObjConf
    from pysyncobj.node import Node
    from pysyncobj.transport import Transport
    from pysyncobj.version import VERSION

SUPPORTED_VERSION = "0.3.17"
if VERSION != SUPPORTED_VERSION:
    _message = f"nokv_replication is written for pysyncobj {SUPPORTED_VERSION}, not {VERSION}"
    raise ImportError(_message)

_METHODS = (
    "__connectedToAnyone",
    "__applyLogEntries",
    "__tryLogCompaction",
    "__loadDumpFile",
    "__doApplyCommand",
    "__parseChangeClusterRequest",
    "__changeCluster",
    "_checkCommandsToApply",
    "__getCurrentLogIndex",
    "__getEntries",
    "__setCurrentTerm",
    "__setState",
    "__sendAppendEntries",
    "__onMessageReceived",
    "__generateRaftTimeout",
    "doTick",
)
_ATTRIBUTES = (
    "__raftState",
    "__raftCurrentTerm",
    "__raftLeader",
    "__raftCommitIndex",
    "__noopIDx",
    "__raftNextIndex",
    "__raftMatchIndex",
    "__raftElectionDeadline",
    "__newAppendEntriesTime",
    "__raftLastApplied",
    "__serializer",
    "__otherNodes",
    "__readonlyNodes",
    "__lastResponseTime",
    "__transferInProgress",
    "_poller",
)


def missing_names(cls: type) -> list[str]:
    """Return the private names that this module needs and a class `SyncObj` lacks.

    Methods are looked up on the class. Attributes must be among the names that its constructor
    assigns.
    """
    assigned = cls.__init__.__code__.co_names  # type: ignore[misc]

    def mangled(name: str) -> str:
        return f"_SyncObj{name}" if name.startswith("__") else name

    methods = [name for name in _METHODS if not hasattr(cls, mangled(name))]
    return methods + [name for name in _ATTRIBUTES if mangled(name) not in assigned]


if _missing := missing_names(library.SyncObj):
    _message = f"pysyncobj {VERSION} is not as released: its SyncObj lacks {', '.join(_missing)}"
    raise ImportError(_message)

_NOOP = bytes([1])
_ROLES = tuple(Role)
_SECOND_NS = 1_000_000_000
# Larger than any entry, so that the library never splits one: it sets the flag of the last piece
# wrongly. `Peers.make_append` limits the size of a frame.
_BATCH_BYTES = 1 << 30

# Silence the library's log, because this package reports its own events.
logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)


class _Ambient:
    """The clock and random source of the group that steps now.

    The library reads both through module globals. One thread steps one group at a time, and each
    step sets them first. So two groups in one process may have different clocks.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.rng = Random(0)

    def monotonic_time(self) -> float:
        """Replace the library's clock."""
        return self.now_s

    def random(self) -> float:
        """Replace `random.random`, with which the library draws election timeouts."""
        return self.rng.random()


_ambient = _Ambient()
library.monotonicTime = _ambient.monotonic_time
library.random = _ambient
library.createJournal = lambda journal: journal


class Peer(int, Node):  # type: ignore[misc]
    """A node id that the library accepts as a node.

    Sets of nodes iterate in the same order in every process, and the library's maps can be read by
    node id. Integers also hash and compare quickly, which would otherwise be most of a node's CPU
    time.
    """


class _Journal:
    """The library's journal interface over `Log`; position 0 is the entry before the first.

    The owner replaces the library's no-op by an entry with times. It is notified when a
    configuration enters or leaves the log.
    """

    def __init__(self, log: Log, owner: CoreOwner, batch_bytes: int) -> None:
        self._log = log
        self._owner = owner
        self._batch_bytes = batch_bytes
        self.commit_index = 0

    def __len__(self) -> int:
        return self._log.last_index - self._log.base_index + 1

    def __getitem__(self, at: int) -> tuple[bytes, int, int]:
        log = self._log
        # The library reads index and term of the first and the last position only.
        if at == -1:
            return (b"", log.last_index, log.last_term)
        assert at == 0
        return (b"", log.base_index, log.base_term)

    def entries(self, first: int, count: int | None) -> list[tuple[bytes, int, int]]:
        """Return the entries from index `first` on that the library needs: one, or a batch."""
        log, base = self._log, self._log.base_index
        if first < base:
            return []
        if count is not None:
            assert count == 1, "a single entry is read for its term only"
            return [(b"", first, log.term_at(first))] if first <= log.last_index else []
        # Without a count, return at least two entries, which is all that a truncation check reads.
        # Beyond that return about one batch, so that a long tail is not read at once.
        entries: list[tuple[bytes, int, int]] = []
        size = 0
        for index in range(first, log.last_index + 1):
            if len(entries) >= 2 and size >= self._batch_bytes:
                break
            command = log.entry(index) if index > base else b""
            entries.append((command, index, log.term_at(index)))
            size += len(command)
        return entries

    @property
    def last_index(self) -> int:
        return self._log.last_index

    def add(self, command: bytes, index: int, term: int) -> None:
        entry = self._owner.core_make_noop() if command == _NOOP else command
        self._log.append(entry, index, term)
        if is_members(entry):
            self._owner.core_members_appended(index, entry)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802
        index = self._log.base_index + position
        self._log.truncate_from(index)
        self._owner.core_truncated(index)

    def setCurrentTerm(self, term: int, vote: int | None) -> None:  # noqa: N802
        self._log.set_hard_state(term, vote or 0)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._log.hard_state.term

    def getVotedForNodeId(self) -> int | None:  # noqa: N802
        return self._log.hard_state.vote or None

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        """Store nothing: after a crash the commit index could be ahead of the entries."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return self.commit_index

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing: no work is deferred to a timer."""

    def _destroy(self) -> None:
        """Do nothing: the owner closes the log."""


class _NoSerializer:
    """Disables dumps: the library sends `serialized=None`; `core_send` sends `TooFar`."""

    def getTransmissionData(self, _node: Peer) -> None:  # noqa: N802
        return None

    def cancelTransmisstion(self, _node: Peer) -> None:  # noqa: N802
        return None


class _NoPoller:
    def poll(self, _timeout_s: float) -> None:
        return None


class CoreOwner(Protocol):
    """The callbacks of a `Core` during a step."""

    def core_send(self, peer: int, message: dict[str, Any]) -> None:
        """Send a message of the library to a peer."""

    def core_may_campaign(self) -> bool:
        """Decide, after the election timer fired, whether to become a candidate."""

    def core_make_noop(self) -> bytes:
        """Return this node's first entry as leader of a new term."""

    def core_members_appended(self, index: int, command: bytes) -> None:
        """Put the configuration that was just appended in force."""

    def core_truncated(self, index: int) -> None:
        """Handle the removal of the entries from `index` on, configurations included."""


class _Outgoing(Transport):  # type: ignore[misc]
    def __init__(self, owner: CoreOwner) -> None:
        super().__init__(None, None, None)
        self._owner = owner

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        self._owner.core_send(node.id, message)
        return True

    def deliver(self, node: Peer, message: dict[str, Any]) -> None:
        self._onMessageReceived(node, message)

    def connected(self, node: Peer) -> None:
        self._onNodeConnected(node)

    def disconnected(self, node: Peer) -> None:
        self._onNodeDisconnected(node)


class Core(library.SyncObj):  # type: ignore[misc]
    """The library's Raft for one group: single-threaded, without disk, network or clock of its own.

    Call `enter(now_ns, rng)` in each step before any other method.
    """

    def __init__(self, node: int, config: GroupConfig, log: Log, owner: CoreOwner) -> None:
        self._owner = owner
        # One for each node id ever seen; the type of a node id limits them to 65,535.
        self._peers: dict[int, Peer] = {}
        self._outgoing = _Outgoing(owner)
        self._journal = _Journal(log, owner, config.batch_bytes)
        settings = SyncObjConf(
            autoTick=False,
            commandsWaitLeader=False,
            commandsQueueSize=0,
            appendEntriesUseBatch=True,
            appendEntriesBatchSizeBytes=_BATCH_BYTES,
            appendEntriesPeriod=config.heartbeat_ns / _SECOND_NS,
            raftMinTimeout=config.election_min_ns / _SECOND_NS,
            raftMaxTimeout=config.election_max_ns / _SECOND_NS,
            # Quorum check: an isolated leader steps down after the longest election timeout.
            leaderFallbackTimeout=config.election_max_ns / _SECOND_NS,
            connectionTimeout=2 * config.election_max_ns / _SECOND_NS,
            dynamicMembershipChange=False,
            journalFile=self._journal,
        )
        super().__init__(Peer(node), [], settings, transport=self._outgoing)
        self._SyncObj__serializer = _NoSerializer()
        self._poller = _NoPoller()

    def _node(self, peer: int) -> Peer:
        node = self._peers.get(peer)
        if node is None:
            node = self._peers[peer] = Peer(peer)
        return node

    def configure(self, voters: list[int], learners: list[int]) -> None:
        """Replicate to these voters and learners from now on; this node is in neither list.

        The library sends to the union of its two node sets, and counts votes, matches and answers
        in the first. Its maps hold every member while this node leads.
        """
        others = {self._node(peer) for peer in voters}
        # The library stores how many votes it has, not whose. So it could not drop a vote that no
        # longer counts.
        assert self.role() != Role.CANDIDATE, "the configuration changed during a campaign"
        readonly = {self._node(peer) for peer in learners}
        members = others | readonly
        next_index, match_index = self._SyncObj__raftNextIndex, self._SyncObj__raftMatchIndex
        answered = self._SyncObj__lastResponseTime
        for gone in [node for node in next_index if node not in members]:
            del next_index[gone]
            match_index.pop(gone, None)
            answered.pop(gone, None)
        for node in sorted(members, key=lambda member: int(member.id)):
            if node not in next_index:
                next_index[node] = self._journal.last_index + 1
                match_index[node] = 0
            # Its response timeout starts now; otherwise a new voter could fail the leader's quorum
            # check.
            answered.setdefault(node, _ambient.now_s)
        self._SyncObj__otherNodes = others
        self._SyncObj__readonlyNodes = readonly

    @staticmethod
    def enter(now_ns: int, rng: Random) -> None:
        """Set the library's clock and random source for the calls that follow."""
        _ambient.now_s = now_ns / _SECOND_NS
        _ambient.rng = rng

    def start_at(self, applied_index: int) -> None:
        """Start from a machine that has applied, and so committed, up to `applied_index`."""
        assert self.role() == Role.FOLLOWER
        self._SyncObj__raftLastApplied = applied_index
        self._SyncObj__raftCommitIndex = applied_index

    # ------------------------------------------------------------------ state

    def role(self) -> Role:
        """Return this node's role in its current term."""
        return _ROLES[self._SyncObj__raftState]

    def election_state(self) -> tuple[int, int, Peer | None]:
        """Return (role, term, leader) as the library holds them, for comparison only."""
        return self._SyncObj__raftState, self._SyncObj__raftCurrentTerm, self._SyncObj__raftLeader

    def is_leader(self) -> bool:
        """Return whether this node leads its term; it may have been deposed without knowing it."""
        return bool(self._SyncObj__raftState == 2)

    def term(self) -> int:
        """Return the current term."""
        term: int = self._SyncObj__raftCurrentTerm
        return term

    def leader(self) -> int | None:
        """Return the node that is believed to lead the current term."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else int(leader.id)

    def commit_index(self) -> int:
        """Return the largest index known to be committed."""
        index: int = self._SyncObj__raftCommitIndex
        return index

    def noop_index(self) -> int:
        """Return the index of this node's first entry in the last term that it led."""
        index: int | None = self._SyncObj__noopIDx
        return index or 0

    def next_index(self, peer: int) -> int:
        """Return the next index to send to a peer; 0 if this node never led."""
        index: int = self._SyncObj__raftNextIndex.get(peer, 0)
        return index

    def set_next_index(self, peer: int, index: int) -> None:
        """Correct the next index to send to a peer."""
        self._SyncObj__raftNextIndex[self._node(peer)] = index

    def match_index(self, peer: int) -> int:
        """Return the largest index that a peer acknowledged in this term."""
        index: int = self._SyncObj__raftMatchIndex.get(peer, 0)
        return index

    def forget_match(self, peer: int) -> None:
        """Stop counting a peer's acknowledgements until it repeats them."""
        node = self._node(peer)
        assert node in self._SyncObj__raftMatchIndex
        self._SyncObj__raftMatchIndex[node] = 0

    def election_deadline_ns(self) -> int:
        """Return when the election timer fires."""
        return int(self._SyncObj__raftElectionDeadline * _SECOND_NS) + 1_000

    def expire_election(self, at_ns: int = 0) -> None:
        """Make the election timer fire at the first tick after `at_ns`; for tests and scripts."""
        self._SyncObj__raftElectionDeadline = at_ns / _SECOND_NS

    def heartbeat_deadline_ns(self) -> int:
        """Return when the leader sends its next heartbeat."""
        return int(self._SyncObj__newAppendEntriesTime * _SECOND_NS) + 1_000

    # ------------------------------------------------------------------ events

    def connected(self, peer: int) -> None:
        """Mark a peer as reachable."""
        self._outgoing.connected(self._node(peer))

    def disconnected(self, peer: int) -> None:
        """Mark a peer as unreachable; the library sends it nothing."""
        self._outgoing.disconnected(self._node(peer))

    def deliver(self, peer: int, message: dict[str, Any]) -> None:
        """Pass a filtered message to the library."""
        self._outgoing.deliver(self._node(peer), message)

    def tick(self) -> None:
        """Run timers and elections, and advance the commit index."""
        if self._SyncObj__raftState != 2 and self._SyncObj__raftElectionDeadline >= _ambient.now_s:
            return  # a follower or candidate only checks its election timer
        self.doTick(0.0)

    def append(self, command: bytes) -> None:
        """Append an entry as leader; the next `send_appends` sends it."""
        assert self.is_leader()
        self._journal.add(command, self._journal.last_index + 1, self.term())

    def send_appends(self) -> None:
        """Send each peer the entries that it lacks, or a heartbeat."""
        self._SyncObj__sendAppendEntries()

    def set_applied(self, index: int) -> None:
        """Update the library's copy of the applied index."""
        self._SyncObj__raftLastApplied = index

    def adopt_term(self, term: int) -> None:
        """Become a follower in a newer term that a peer reported, without a vote in it."""
        assert term > self.term()
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(0)
        self._SyncObj__raftLeader = None

    def stop_campaign(self) -> None:
        """Become a follower if this node is a candidate; its term and its own vote remain."""
        if self.role() == Role.CANDIDATE:
            self._SyncObj__setState(0)

    def clear_timeout_now(self) -> None:
        """Clear a leader's request for an election after this node campaigned, or after that term.

        The library clears it only when the node campaigns. While it is set, heartbeats of the next
        leader do not postpone an election.
        """
        self._SyncObj__transferInProgress = False
        if not self._SyncObj__raftElectionDeadline:  # it did not campaign
            timeout_s = self._SyncObj__generateRaftTimeout()
            self._SyncObj__raftElectionDeadline = _ambient.now_s + timeout_s

    # ------------------------------------------------------------------ overrides

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self._owner.core_may_campaign()

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing: `append` appends at once, so nothing is queued."""

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self._journal.last_index

    def _SyncObj__getEntries(  # noqa: N802
        self,
        fromIDx: int,  # noqa: N803
        count: int | None = None,
        maxSizeBytes: int | None = None,  # noqa: N803, ARG002 - a batch is bounded by the journal
    ) -> list[tuple[bytes, int, int]]:
        return self._journal.entries(fromIDx, count)

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        return False

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        return None

    def _SyncObj__loadDumpFile(self, *_args: object, **_kwargs: object) -> None:  # noqa: N802
        message = "a dump file was asked for"
        raise AssertionError(message)

    def _SyncObj__doApplyCommand(self, _command: bytes) -> None:  # noqa: N802
        message = "the library was asked to apply"
        raise AssertionError(message)

    def _SyncObj__parseChangeClusterRequest(self, _command: bytes) -> None:  # noqa: N802
        message = "the library was asked to change members"
        raise AssertionError(message)

    def _SyncObj__changeCluster(self, _request: object) -> bool:  # noqa: N802
        message = "the library was asked to change members"
        raise AssertionError(message)
