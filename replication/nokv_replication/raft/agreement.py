"""The leader compares the replicas. Only a majority of the voters decides which one is wrong.

Each acknowledgement has the fingerprint of its sender's last applied entry. If one contradicts the
leader's, the leader opens a case: it asks all members for their fingerprints of that entry.

- Those that a majority outvotes are quarantined, even the leader itself.
- Without a majority there is a tie. If the results differ, the leader refuses all requests, until
  a scan shows which replica is damaged, or another voter returns.

Learners and damaged replicas have no vote here.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from nokv_replication.frames import Compare, Mismatch, Order, OrderKind
from nokv_replication.members.configurations import Configurations
from nokv_replication.raft._pysyncobj import Core
from nokv_replication.raft.apply import Applier
from nokv_replication.raft.fingerprints import UNCHECKED, contradict, digest_of, results_of
from nokv_replication.raft.peers import Peer, Peers
from nokv_replication.raft.quarantine import Quarantine
from nokv_replication.raft.reads import Send
from nokv_replication.types import MS, Condition, GroupConfig, Tie

TRUST_NS = 60_000 * MS
"""How long an operator's trust lasts after the call, and after the last difference."""


class _Standing(msgspec.Struct):
    """How the reports of one peer compare with this node's fingerprints."""

    results_index: int = 0
    """The last entry after which the results were equal."""
    state_index: int = 0
    """The same for the whole fingerprints."""
    differs_at: int | None = None
    """The entry of its last report, if that was a contradiction."""
    early: tuple[int, bytes] | None = None
    """A report of an entry that this node has not applied yet."""
    has_digests: bool = False
    """Whether the digests of both states were compared."""


class _Case(msgspec.Struct):
    """The fingerprints of all replicas after one entry."""

    index: int
    opened_ns: int
    answers: dict[int, bytes]
    due_ns: int = 0
    """When questions and verdicts are sent again."""


@dataclass(eq=False, repr=False)
class Agreement:
    """The comparisons of one replica while it leads."""

    _node: int
    _core: Core
    _peers: Peers
    _applier: Applier
    _quarantine: Quarantine
    _configurations: Configurations
    _config: GroupConfig
    _send: Send

    def __post_init__(self) -> None:
        self._standings: dict[int, _Standing] = {}
        self._case: _Case | None = None
        self._tie = Tie.NONE
        self._tie_until_ns = 0
        """A follower knows of a tie only as long as the leader repeats it."""
        self._trusted_until_ns = self._ordered_ns = 0

    def forget(self) -> None:
        """Begin anew, in a new term, or because this node's fingerprints have changed."""
        self._standings.clear()
        self._case, self._tie = None, Tie.NONE

    def trust(self) -> None:
        """Let this node's state decide all ties, once it leads."""
        self._trusted_until_ns = self._now_ns + TRUST_NS

    @property
    def _now_ns(self) -> int:
        return self._quarantine.now_ns

    @property
    def _is_trusted(self) -> bool:
        return self._now_ns < self._trusted_until_ns

    def _standing(self, node: int) -> _Standing:
        return self._standings.get(node) or self._standings.setdefault(node, _Standing())

    # ------------------------------------------------------------------ what is agreed

    @property
    def tie(self) -> Tie:
        """What the voters disagree about, without a majority for either side."""
        return self._tie if self._now_ns < self._tie_until_ns else Tie.NONE

    @property
    def holds_clients(self) -> bool:
        """Whether requests are refused, because nobody knows whose results are right."""
        return self._tie == Tie.RESULTS == self.tie and not self._config.alerts_only

    def differs(self, node: int) -> bool:
        """Return whether the last report of a peer has contradicted this node."""
        return node in self._standings and self._standings[node].differs_at is not None

    def has_agreed_results(self, index: int) -> bool:
        """Return whether a majority has this node's results up to an entry."""
        return self._is_majority(lambda standing: standing.results_index >= index)

    def _is_majority(self, agrees: Callable[[_Standing], bool]) -> bool:
        voters = self._configurations.voters
        others = sum(agrees(one) for node, one in self._standings.items() if node in voters)
        return not self._quarantine.condition and 1 + others >= self._configurations.quorum

    def may_copy(self, index: int, receiver: int = 0) -> bool:
        """Return whether an image of the state after an entry may leave this node.

        It waits for a majority, unless too few voters can judge it: they may need it first.
        """
        if self._config.alerts_only or self._is_majority(lambda one: one.state_index >= index):
            return True
        if self._quarantine.condition or not self._core.is_leader():
            return False
        if self._case is not None:
            return self._is_trusted or self.tie == Tie.RECORDS
        judges = [peer for peer in self._judges() if peer.node != receiver and not peer.lacks_log]
        return self._is_trusted or 1 + len(judges) < self._configurations.quorum

    @property
    def has_compared(self) -> bool:
        """Whether the state of each voter was compared with this node's, or is known as damaged."""
        return bool(self._quarantine.condition or self._config.alerts_only) or all(
            peer.condition or self._standing(peer.node).has_digests
            for peer in self._peers.all.values()
            if peer.voter
        )

    def _judges(self) -> list[Peer]:
        return [peer for peer in self._members() if peer.voter and not peer.condition]

    def _members(self) -> list[Peer]:
        peers = self._peers
        return [
            one for one in peers.all.values() if one.member and peers.answers(one, self._now_ns)
        ]

    # ------------------------------------------------------------------ reports

    def on_report(self, peer: Peer, index: int, fingerprint: bytes) -> None:
        """Handle the fingerprint in an acknowledgement (`Quarantine.report`)."""
        peer.condition = Condition(fingerprint[0]) if len(fingerprint) == 1 else Condition.INTACT
        peer.is_unchecked = digest_of(fingerprint) == UNCHECKED
        if peer.is_unchecked:
            fingerprint = results_of(fingerprint)
        if peer.condition:
            self.withdraw(peer.node)
        elif index <= self._applier.applied.index:
            self._compare(peer.node, index, fingerprint)
        elif (standing := self._standing(peer.node)).early is None:
            standing.early = index, fingerprint

    def on_answer(self, node: int, index: int, fingerprint: bytes) -> None:
        """Add a fingerprint to the case, if it belongs there."""
        if self._case is not None and self._case.index == index:
            self._case.answers[node] = fingerprint

    def withdraw(self, node: int) -> None:
        """Drop the open reports of a peer, because its state may be replaced."""
        if (standing := self._standings.get(node)) is not None:
            standing.differs_at = standing.early = None
        if self._case is not None:
            self._case.answers.pop(node, None)

    def on_tie(self, tie: Tie) -> None:
        """Note what the leader knows of a tie."""
        self._tie, self._tie_until_ns = tie, self._now_ns + self._config.election_max_ns

    def _compare(self, node: int, index: int, theirs: bytes) -> None:
        mine = self._applier.fingerprints.at(index)
        if mine is None or self._quarantine.condition:
            return
        standing = self._standing(node)
        standing.has_digests = bool(digest_of(mine) and digest_of(theirs))
        standing.differs_at = index if contradict(mine, theirs) else None
        if standing.differs_at is None:
            standing.state_index = max(standing.state_index, index)
        if results_of(mine) == results_of(theirs):
            standing.results_index = max(standing.results_index, index)
        self.on_answer(node, index, theirs)

    # ------------------------------------------------------------------ cases

    def step(self) -> None:
        """Judge the contradictions so far; call while this node leads."""
        is_disputed = False
        for node, standing in self._standings.items():
            if standing.early is not None and standing.early[0] <= self._applier.applied.index:
                early, standing.early = standing.early, None
                self._compare(node, *early)
            is_disputed |= standing.differs_at is not None
        if is_disputed or self._case is not None or self._is_trusted:
            self._judge()

    def _judge(self) -> None:
        members = [] if self._quarantine.condition else self._members()
        differing = [peer for peer in members if self.differs(peer.node)]
        if self._is_trusted:
            self._overrule(members, differing)
        if not differing or (case := self._current_case(differing)) is None:
            self._case, self._tie = None, Tie.NONE
            return
        for peer in members:  # an older build cannot be asked, but equal results stay equal
            if not peer.compares and self._standing(peer.node).results_index >= case.index:
                case.answers[peer.node] = results_of(case.answers[self._node])
        losers = self._outvoted(case.answers)
        is_late = self._now_ns - case.opened_ns >= self._config.election_max_ns
        if is_late or all(peer.node in case.answers for peer in self._judges()):
            self.on_tie(Tie.NONE if losers or self._is_trusted else self._tie_in(case.answers))
        elif losers:
            self._tie = Tie.NONE
        if self._now_ns >= case.due_ns or self._node in losers:
            case.due_ns = self._now_ns + self._config.heartbeat_ns
            self._announce(case, members, losers)

    def _current_case(self, differing: list[Peer]) -> _Case | None:
        """Return the open case. Begin a new one if nobody is on the way to its entry."""
        case = self._case
        if case is not None and (
            self._now_ns - case.opened_ns < 2 * self._config.election_max_ns
            or any(peer.applied_index < case.index for peer in self._judges())
        ):
            return case
        index = max(self._standing(peer.node).differs_at or 0 for peer in differing)
        mine = self._applier.fingerprints.at(index)
        self._case = None if mine is None else _Case(index, self._now_ns, {self._node: mine})
        return self._case

    def _outvoted(self, answers: dict[int, bytes]) -> set[int]:
        """Return the replicas whose results or records differ from those of a majority."""
        voters, losers = self._configurations.voters, set[int]()
        for part in (results_of, digest_of):
            known = {n: part(one) for n, one in answers.items() if part(one) and n not in losers}
            for value, count in Counter(known[n] for n in known if n in voters).items():
                if count >= self._configurations.quorum:
                    losers |= {node for node in known if known[node] != value}
        return losers

    def _tie_in(self, answers: dict[int, bytes]) -> Tie:
        votes = [one for node, one in answers.items() if node in self._configurations.voters]
        results = Counter(map(results_of, votes))
        if len(results) > 1 and max(results.values()) < self._configurations.quorum:
            return Tie.RESULTS
        return Tie.RECORDS if len({*map(digest_of, votes)} - {b""}) > 1 else Tie.NONE

    def _announce(self, case: _Case, members: list[Peer], losers: set[int]) -> None:
        term, mine = self._core.term(), case.answers[self._node]
        if self._node in losers:
            self._quarantine.outvote(case.index)
            return
        for peer in members:
            if peer.node in losers and peer.compares:
                self._send(peer.node, Mismatch(term, case.index, mine))
            elif peer.node in losers and not self._config.alerts_only:  # an older build exits
                self._send(peer.node, Mismatch(term, case.index, results_of(mine)))
            elif peer.compares:
                self._send(peer.node, Compare(term, case.index, self.tie))

    def _overrule(self, members: list[Peer], differing: list[Peer]) -> None:
        """Let the other replicas take this node's state, one after the other."""
        damaged = [peer for peer in members if peer.condition]
        wrong = [peer for peer in damaged or differing if peer.compares]
        if wrong and self._now_ns - self._ordered_ns >= self._config.heartbeat_ns:
            self.trust()
            self._ordered_ns = self._now_ns
            index = self._standing(wrong[0].node).differs_at or 0
            mine = self._applier.fingerprints.at(index) or b""
            self._send(wrong[0].node, Order(self._core.term(), OrderKind.HEAL, index, mine))
