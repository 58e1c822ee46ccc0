"""Applies committed entries to the state machine in time slices, and commits it regularly.

Only entries that are synced in this node's own log are applied, so the machine's durable position
is never ahead of the log. The machine applies an entry as an iterator. If the time slice ends in
the middle of an entry, replication continues first. Until the entry is complete there is no read,
commit or digest.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from nokv_replication.errors import Fatal, OutcomeUnknown, ReplicationError
from nokv_replication.frames import EntryKind, decode_entry, way_past
from nokv_replication.ports import Clock, Machine
from nokv_replication.raft.fingerprints import Fingerprints
from nokv_replication.raft.histogram import Histogram
from nokv_replication.storage.log import Log
from nokv_replication.storage.skipped_entries import Skips
from nokv_replication.types import (
    Applied,
    Committed,
    Counters,
    GroupConfig,
    Outcome,
    ProposeDone,
    Times,
)

_PAYLOADS_PER_LOOK = 16
"""The clock is read once per this many payloads."""


class _Waiters(NamedTuple):
    """The callbacks that wait for an entry, in the order of its payloads."""

    term: int
    callbacks: list[ProposeDone]
    since_ns: int


@dataclass(eq=False, repr=False)
class Applier:
    """The state machine of one group, and the callbacks that wait for its results."""

    _machine: Machine
    _log: Log
    _config: GroupConfig
    _clock: Clock
    _counters: Counters
    skips: Skips
    _is_lost: bool = False
    """Whether the machine is not the one that belongs to the log. Then nothing is applied."""

    def __post_init__(self) -> None:
        self.latency = Histogram()
        """Time from an entry's oldest proposal until it is applied, counted once per proposal."""
        self.commits = Histogram()
        """Durations of the machine's durable commits."""
        self.busy_ns = 0
        """Time spent on applying entries."""
        self.applied: Applied = self._machine.open()
        """Position after the last entry that was applied completely."""
        if self._is_lost:
            self.applied = Applied(self._log.base_index, self._log.base_term)
        else:
            self.skips.opened(self.applied)
        self.durable_index = self.applied.index
        """Applied index of the machine's last commit; never above `applied.index`."""
        self._stepper: Iterator[bytes] | None = None
        self._next = self.applied
        self._next_waiters: _Waiters | None = None
        self._next_results = 0
        self._next_payloads = 0
        self._uncommitted_bytes = 0
        # When the oldest uncommitted entry was applied.
        self._uncommitted_since_ns = 0
        # Proposals in the log that are not applied yet, by index.
        self._waiters: dict[int, _Waiters] = {}
        self.waiting = 0
        """Proposals in the log whose callbacks were not called yet."""
        self._results: list[tuple[ProposeDone, Outcome]] = []
        self.forget_fingerprints()

    # ------------------------------------------------------------------ results

    def wait(self, index: int, term: int, callbacks: list[ProposeDone], since_ns: int) -> None:
        """Register the callbacks for the entry at `index`.

        `since_ns`: monotonic time at which the oldest of the proposals arrived.
        """
        self._waiters[index] = _Waiters(term, callbacks, since_ns)
        self.waiting += len(callbacks)

    def abandon(self, error: ReplicationError) -> None:
        """Fail all waiting proposals, because their outcome is not known here."""
        waiters, self._waiters = self._waiters, {}
        groups = [one.callbacks for one in waiters.values()]
        if self._next_waiters is not None:
            groups.append(self._next_waiters.callbacks[self._next_results :])
            self._next_waiters = None
        for callbacks in groups:
            self.waiting -= len(callbacks)
            self._counters.failed_unknown += len(callbacks)
            self._results.extend((done, error) for done in callbacks)

    def deliver(self) -> None:
        """Call back with the results so far; the callbacks may propose, but must not step."""
        if self._results:
            results, self._results = self._results, []
            for done, outcome in results:
                done(outcome)

    # ------------------------------------------------------------------ applying

    @property
    def between_entries(self) -> bool:
        """Return whether no entry is partly applied."""
        return self._stepper is None

    def run(self, limit_index: int, on_entry: Callable[[int], None]) -> None:
        """Apply entries up to `limit_index` for one time slice.

        `on_entry(applied_index)` is called after each entry, when reads may run.
        """
        if self._stepper is None and self.applied.index >= limit_index:
            return
        started_ns = self._clock.monotonic_ns()
        self._run(limit_index, on_entry, started_ns + self._config.apply_slice_ns)
        self.busy_ns += self._clock.monotonic_ns() - started_ns

    def _run(self, limit_index: int, on_entry: Callable[[int], None], deadline_ns: int) -> None:
        while True:
            if self._stepper is None:
                if self.applied.index >= limit_index:
                    return
                self._begin(self.applied.index + 1)
            try:
                ended = self._pull(deadline_ns)
            except Exception as error:
                index = self._next.index
                error.add_note(
                    f"applying entry {index} failed; if it fails on every node: {way_past(index)}"
                )
                raise
            if not ended:
                return
            self._end()
            on_entry(self.applied.index)
            if self._clock.monotonic_ns() >= deadline_ns:
                return

    def _begin(self, index: int) -> None:
        assert index <= self._log.synced_index
        term = self._log.term_at(index)
        command = self._log.entry(index)
        waiters = self._waiters.pop(index, None)
        skip = self.skips.at(index)
        if skip is not None:
            self.skips.check(skip, term, command)
            last, payloads = self.applied, []
            self._next = Applied(index, term, last.config, last.times, (*last.skips, skip))
            self._give_up(waiters, "an operator made the group skip this entry")
            waiters = None
        else:
            payloads = self._decode(command, index, term)
            if waiters is not None and waiters.term != term:
                self._give_up(waiters, "another leader's entry replaced this one")
                waiters = None
        self._next_payloads, self._next_results = len(payloads), 0
        self._next_waiters = waiters
        self._uncommitted_bytes += len(command)
        self._stepper = iter(self._machine.apply(self._next, self._next.times, payloads))

    def _decode(self, command: bytes, index: int, term: int) -> list[bytes]:
        """Set the position after this entry; return its payloads for the machine."""
        entry, last = decode_entry(command, index), self.applied
        if entry.cluster_ns < last.times.cluster_ns or entry.wall_ns < last.times.wall_ns:
            message = f"time falls at entry {index}: from {last.times} to {entry.times}"
            raise Fatal(message)
        payloads, config = entry.payloads, last.config
        if entry.kind == EntryKind.MEMBERS:
            assert len(payloads) == 1
            config, payloads = payloads[0], []
        self._next = Applied(index, term, config, entry.times, last.skips)
        return payloads

    def _give_up(self, waiters: _Waiters | None, why: str) -> None:
        if waiters is not None:
            self.waiting -= len(waiters.callbacks)
            self._counters.failed_unknown += len(waiters.callbacks)
            lost = OutcomeUnknown(why)
            self._results.extend((done, lost) for done in waiters.callbacks)

    def _pull(self, deadline_ns: int) -> bool:
        """Continue the current entry; return whether it is complete."""
        assert self._stepper is not None
        waiters = self._next_waiters
        callbacks = waiters.callbacks if waiters is not None else None
        assert callbacks is None or len(callbacks) == self._next_payloads
        index, at = self._next.index, self._next_results
        results = self._results
        for result in self._stepper:
            if callbacks is not None:
                results.append((callbacks[at], Committed(index, result)))
            at += 1
            if not at % _PAYLOADS_PER_LOOK and self._clock.monotonic_ns() >= deadline_ns:
                self._account(at, callbacks)
                return False
        self._account(at, callbacks)
        assert at == self._next_payloads, "a machine yields one result per payload"
        return True

    def _account(self, results: int, callbacks: list[ProposeDone] | None) -> None:
        if callbacks is not None:
            self.waiting -= results - self._next_results
            self._counters.proposals_committed += results - self._next_results
        self._next_results = results

    def _end(self) -> None:
        self._stepper = None
        waiters, self._next_waiters = self._next_waiters, None
        if waiters is not None:
            took_ns = self._clock.monotonic_ns() - waiters.since_ns
            self.latency.observe(took_ns, len(waiters.callbacks))
        if self.applied.index == self.durable_index:
            self._uncommitted_since_ns = self._clock.monotonic_ns()
        self.applied = self._next
        self._counters.entries_applied += 1
        self._note_fingerprint()

    def entry(self, index: int) -> tuple[int, Times, list[bytes]] | None:
        """Return term, times and payloads that the machine got for an entry still in the log."""
        if not self._log.first_index <= index <= self.applied.index:
            return None
        term = self._log.term_at(index)
        if self.skips.at(index) is not None:
            return term, Times(0, 0), []
        entry = decode_entry(self._log.entry(index), index)
        return term, entry.times, [] if entry.kind == EntryKind.MEMBERS else entry.payloads

    # ------------------------------------------------------------------ committing

    def commit_due_ns(self) -> int | None:
        """Return when the machine's next commit is due, or None if there is nothing to commit."""
        if self.applied.index == self.durable_index:
            return None
        if self._uncommitted_bytes >= self._config.commit_bytes:
            return 0
        return self._uncommitted_since_ns + self._config.commit_interval_ns

    def commit_if_due(self) -> bool:
        """Commit the machine if the interval or the size limit is reached; between entries only."""
        due_ns = self.commit_due_ns()
        if due_ns is None or self._stepper is not None or self._clock.monotonic_ns() < due_ns:
            return False
        self.commit()
        return True

    def uncommitted_ns(self) -> int:
        """Return how long the oldest uncommitted entry has waited, or 0 if all are committed."""
        if self.applied.index == self.durable_index:
            return 0
        return self._clock.monotonic_ns() - self._uncommitted_since_ns

    def commit(self) -> None:
        """Commit the machine now; call between entries only."""
        assert self._stepper is None
        started_ns = self._clock.monotonic_ns()
        index = self._machine.commit()
        self.commits.observe(self._clock.monotonic_ns() - started_ns)
        assert self.durable_index <= index <= self.applied.index
        self.durable_index = index
        self._uncommitted_bytes = 0
        self._counters.machine_commits += 1

    def installed(self, applied: Applied) -> None:
        """Continue from an image that replaced the state; call between entries only.

        Proposals in the entries that the image covers fail: their outcome is not known here.
        """
        assert self._stepper is None
        self.abandon(OutcomeUnknown("a state image replaced the entries before it"))
        assert applied.index >= self.applied.index, "an image never goes back"
        self.applied = self._next = applied
        self.durable_index = applied.index
        self._uncommitted_bytes = 0
        self.skips.opened(applied)
        self.forget_fingerprints()

    # ------------------------------------------------------------------ fingerprints

    def forget_fingerprints(self) -> None:
        """Remember only the present fingerprint; call between entries only."""
        self.fingerprints = Fingerprints()
        self._note_fingerprint()

    def _note_fingerprint(self) -> None:
        self._fingerprint = self._machine.fingerprint() + self._machine.digest()
        self.fingerprints.note(self.applied.index, self._fingerprint)

    def fingerprint(self) -> bytes:
        """Return the fingerprint at `applied.index`."""
        return self._fingerprint
