"""Linearizable reads without leases: ReadIndex (Raft thesis, section 6.4).

A read is correct under these rules:

1. Its leader has committed an entry of its own term.
2. The read index is the commit index as of a moment after the read arrived and before the probe was
   sent.
3. A follower confirms only its current term, durably.
4. A quorum confirmed this very probe while the leader still led that term.
5. The reader's applied index has reached the read index.

Each rule is one small method here or in `Group`. The tests plant a bug for each that drops it.

One probe serves all reads that arrived before it was sent. A follower asks its leader for a
confirmed index and waits until it has applied that index itself.

A probe first goes only to the voters that completed the previous round. The others receive it if
those have not answered after `GroupConfig.quorum_first_ns`.
"""

from collections.abc import Callable

import msgspec

from nokv_replication.errors import NotLeader, Overloaded, ReplicationError, TooFarBehind
from nokv_replication.frames import Body, Probe, ReadAnswer, ReadAsk
from nokv_replication.types import NEVER_NS, Counters, GroupConfig, ReadDone

Send = Callable[[int, Body], None]

_ROUNDS_PER_RACE = 64
"""One of this many probes goes to all voters at once, to find the fastest ones again."""


class _Round(msgspec.Struct):
    term: int
    index: int
    repeat_ns: int
    local: list[ReadDone]
    remote: list[tuple[int, int]]
    confirmed: list[int]
    """In the order of arrival."""


class _Asked(msgspec.Struct):
    term: int
    leader: int
    started_ns: int
    reads: list[ReadDone]


class Reads:
    """The reads of one node: queued, being confirmed, or waiting for apply."""

    def __init__(self, config: GroupConfig, counters: Counters, send: Send) -> None:
        self._config = config
        self._counters = counters
        self._send = send
        self._nonce = 0
        self._arrived: list[ReadDone] = []
        self._arrived_remote: list[tuple[int, int]] = []
        # Requests of followers, queued or in a round.
        self._remote_count = 0
        self._rounds: dict[int, _Round] = {}
        self._asked: dict[int, _Asked] = {}
        # (read index, reads) that are confirmed and wait until that index is applied.
        self._confirmed: list[tuple[int, list[ReadDone]]] = []
        self._count = 0
        # The voters that completed the latest round.
        self._fastest: list[int] = []

    @property
    def arrived(self) -> bool:
        """Return whether reads wait for the next probe or request."""
        return bool(self._arrived or self._arrived_remote)

    @property
    def idle(self) -> bool:
        """Return whether no read is queued or being confirmed."""
        return not (self._arrived or self._arrived_remote or self._rounds or self._asked)

    @property
    def waiting_for_apply(self) -> bool:
        """Return whether a confirmed read waits for apply."""
        return bool(self._confirmed)

    def add(self, done: ReadDone) -> None:
        """Queue a read of this node; if the queue is full it fails at once with `Overloaded`."""
        if self._count >= self._config.reads_max:
            self._counters.reads_failed += 1
            done(Overloaded("too many reads are waiting at this node; retry later"))
            return
        self._count += 1
        self._arrived.append(done)

    def add_remote(self, peer: int, nonce: int) -> bool:
        """Queue a follower's request; return False if the queue is full."""
        if self._remote_count >= self._config.reads_max:
            return False
        self._remote_count += 1
        self._arrived_remote.append((peer, nonce))
        return True

    # ------------------------------------------------------------------ leader

    def forget(self, peer: int) -> None:
        """Drop the requests from `peer`, and fail those to it, after the connection was lost.

        The peer's next process numbers its requests from one again. It would take the answer to an
        old request for the answer to a later one, and read stale data.
        """
        for remote in (self._arrived_remote, *(round_.remote for round_ in self._rounds.values())):
            kept = [question for question in remote if question[0] != peer]
            self._remote_count -= len(remote) - len(kept)
            remote[:] = kept
        for nonce in [n for n, asked in self._asked.items() if asked.leader == peer]:
            self._fail(self._asked.pop(nonce).reads, NotLeader(None))

    def start_round(self, term: int, commit_index: int, peers: list[int], now_ns: int) -> None:
        """Send a probe for all queued reads.

        The caller reads `commit_index` now, after those reads arrived (rule 2).
        """
        self._nonce += 1
        self._counters.read_probes += 1
        wait_ns, fastest = self._config.heartbeat_ns, self._fastest
        if fastest and self._nonce % _ROUNDS_PER_RACE and set(peers).issuperset(fastest):
            peers, wait_ns = fastest, self._config.quorum_first_ns
        self._rounds[self._nonce] = _Round(
            term, commit_index, now_ns + wait_ns, self._arrived, self._arrived_remote, []
        )
        self._arrived, self._arrived_remote = [], []
        for peer in peers:
            self._send(peer, Probe(term, self._nonce))

    def repeat_overdue(self, voters: Callable[[], list[int]], now_ns: int) -> None:
        """Send the probes of overdue rounds to all voters that have not confirmed them.

        A broken connection loses probes, and a voter that was asked first may have stalled.
        """
        for nonce, round_ in self._rounds.items():
            if now_ns >= round_.repeat_ns:
                round_.repeat_ns = now_ns + self._config.heartbeat_ns
                for peer in voters():
                    if peer not in round_.confirmed:
                        self._send(peer, Probe(round_.term, nonce))

    def on_probe_ok(self, peer: int, term: int, nonce: int) -> None:
        """Count a follower's confirmation of one round."""
        round_ = self._rounds.get(nonce)
        if round_ is not None and round_.term == term and peer not in round_.confirmed:
            round_.confirmed.append(peer)

    def confirm(self, term: int, voters: frozenset[int], quorum: int) -> int:
        """Complete the rounds that a quorum of `voters` confirmed.

        Returns the largest index that was sent to a follower, 0 if there was none.
        """
        answered = 0
        finished = [
            nonce
            for nonce, round_ in self._rounds.items()
            if self._is_confirmed(round_, voters, quorum)
        ]
        for nonce in finished:
            round_ = self._rounds.pop(nonce)
            assert round_.term == term
            self._fastest = round_.confirmed[: quorum - 1]
            if round_.local:
                self._confirmed.append((round_.index, round_.local))
            self._remote_count -= len(round_.remote)
            for peer, asked in round_.remote:
                self._send(peer, ReadAnswer(term, asked, ok=True, index=round_.index))
                answered = max(answered, round_.index)
        return answered

    @staticmethod
    def _is_confirmed(round_: _Round, voters: frozenset[int], quorum: int) -> bool:
        return len(voters.intersection(round_.confirmed)) + 1 >= quorum

    # ------------------------------------------------------------------ follower

    def ask(self, term: int, leader: int, now_ns: int) -> None:
        """Request a read index from the leader for all queued reads."""
        self._nonce += 1
        self._asked[self._nonce] = _Asked(term, leader, now_ns, self._arrived)
        self._arrived = []
        self._send(leader, ReadAsk(term, self._nonce))

    def on_answer(self, peer: int, answer: ReadAnswer) -> None:
        """Handle the leader's answer; a refusal fails the reads of that request."""
        asked = self._asked.get(answer.nonce)
        if asked is None or asked.leader != peer:
            return
        del self._asked[answer.nonce]
        if answer.ok:
            self._confirmed.append((answer.index, asked.reads))
        else:
            self._fail(asked.reads, NotLeader(None))

    def expire(self, now_ns: int) -> None:
        """Fail requests without an answer for an election timeout: the leader may be gone."""
        if not self._asked:
            return
        limit_ns = self._config.election_max_ns
        late = [n for n, asked in self._asked.items() if now_ns - asked.started_ns >= limit_ns]
        for nonce in late:
            self._fail(self._asked.pop(nonce).reads, NotLeader(None))

    def next_deadline_ns(self) -> int:
        """Return when `expire` or `repeat_overdue` is due, or `NEVER_NS`."""
        due_ns = NEVER_NS
        for asked in self._asked.values():
            due_ns = min(due_ns, asked.started_ns + self._config.election_max_ns)
        for round_ in self._rounds.values():
            due_ns = min(due_ns, round_.repeat_ns)
        return due_ns

    # ------------------------------------------------------------------ completion

    def finish(self, applied_index: int) -> None:
        """Run the confirmed reads whose index is applied (rule 5); call between entries only."""
        if not self._confirmed:
            return
        waiting = []
        for index, reads in self._confirmed:
            if not self._may_serve(index, applied_index):
                waiting.append((index, reads))
                continue
            self._count -= len(reads)
            self._counters.reads += len(reads)
            for done in reads:
                done(index)
        self._confirmed = waiting

    @staticmethod
    def _may_serve(index: int, applied_index: int) -> bool:
        return applied_index >= index

    def step_down(self, leader: int | None) -> None:
        """Fail the reads that only a leader can confirm."""
        for round_ in self._rounds.values():
            self._fail(round_.local, NotLeader(leader))
            self._refuse(round_.remote, round_.term)
        self._rounds.clear()

    def refuse_arrived(self, leader: int | None, term: int) -> None:
        """Fail the queued reads, because no leader is reachable."""
        reads, self._arrived = self._arrived, []
        self._fail(reads, NotLeader(leader))
        self.refuse_remote(term)

    def refuse_remote(self, term: int) -> None:
        """Refuse the queued requests of followers, because this node does not lead."""
        remote, self._arrived_remote = self._arrived_remote, []
        self._refuse(remote, term)

    def _refuse(self, remote: list[tuple[int, int]], term: int) -> None:
        self._remote_count -= len(remote)
        for peer, nonce in remote:
            self._send(peer, ReadAnswer(term, nonce, ok=False, index=0))

    def refuse_unreachable(self) -> None:
        """Fail reads that wait for entries which no peer can send any more."""
        confirmed, self._confirmed = self._confirmed, []
        for _, reads in confirmed:
            self._fail(reads, TooFarBehind("this node lacks entries that its peers have dropped"))

    def stop(self, error: ReplicationError) -> None:
        """Fail all reads of this node."""
        groups = [self._arrived]
        groups += [round_.local for round_ in self._rounds.values()]
        groups += [asked.reads for asked in self._asked.values()]
        groups += [reads for _, reads in self._confirmed]
        self._arrived = []
        self._rounds.clear()
        self._asked.clear()
        self._confirmed.clear()
        for reads in groups:
            self._fail(reads, error)

    def _fail(self, reads: list[ReadDone], error: ReplicationError) -> None:
        self._count -= len(reads)
        self._counters.reads_failed += len(reads)
        for done in reads:
            done(error)
