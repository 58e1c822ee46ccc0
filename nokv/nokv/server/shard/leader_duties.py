"""Run the leader's background work: expiry, session progress, reaping, trimming, format changes.

The leader proposes each step as an internal command. A deposed leader's proposals fail, and the
next leader starts again from the replicated state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from nokv.errors import Delegated
from nokv.server.config import SessionsConfig
from nokv.server.shard.history_duty import HistoryDuty
from nokv.server.shard.session_expiry import SessionAges
from nokv.state.machine import StateMachine
from nokv.state.views.flatten import Search
from nokv.types.commands import (
    COMMAND_FORMAT,
    Checkpoint,
    Command,
    ExpireSession,
    InitVolume,
    Op,
    RaiseFormat,
    Reap,
    ReserveNames,
    RestoreVolume,
    SessionMarks,
    TrimEvents,
)
from nokv.types.delegations import EndRecalls
from nokv.types.encryption import SetKmsKey
from nokv.types.formats import FIRST_STATE_FORMAT, STATE_FORMAT, needed_format
from nokv.types.limits import COMMAND_BYTES_MAX
from nokv.types.moments import SetHistory
from nokv.types.mount_caches import SetMountCaches
from nokv.types.results import Reaped, Result
from nokv.types.schedules import RunSchedule
from nokv.types.streams import SetStreaming
from nokv.types.trash import ExpireTrash
from nokv.types.values import Caller, Marks
from nokv.types.views import ExpireSnapshots, Flatten
from nokv.wire.codec import encode_command, failure_of, result_codec
from nokv_replication import Committed, Outcome, Refused

log = logging.getLogger("nokv.leader")

MS: Final = 1_000_000
TICK_MS: Final = 100
REAP_BURST_MS: Final = 100
"""Background work may save up its unused share of this much time."""
REAP_ALONE_MAX: Final = 10
"""Below this many client commands between two ticks, background work is not throttled."""
TRIM_PERIOD_NS: Final = 1_000 * MS
FLATTEN_PERIOD_NS: Final = 10_000 * MS
"""How often all views are checked for flattening while none needs it. Each tick checks some."""

LEASES_PERIOD_NS: Final = 1_000 * MS
"""How often leases of snapshots and the retention of the trash are checked."""

SCHEDULES_PERIOD_NS: Final = 10_000 * MS
"""How often the leader looks for schedules of snapshots that are due."""
SCHEDULES_AGAIN_NS: Final = 300_000 * MS
"""The pause before a schedule that has failed runs again."""

EXPIRE_IN_FLIGHT_MAX: Final = 64
_PROGRESS_BYTES: Final = COMMAND_BYTES_MAX // 4
"""Size limit for the session progress in one command; the rest goes into the next one."""

Propose = Callable[[bytes, Callable[[Outcome], None]], None]


class LeaderDuties:
    """The background work of one node; runs between `start_leading` and `step_down`."""

    def __init__(
        self,
        *,
        machine: StateMachine,
        ages: SessionAges,
        propose: Propose,
        cluster_ns: Callable[[], int],
        config: SessionsConfig,
        init_volume: Callable[[], InitVolume],
        common_format: Callable[[], int] = lambda: FIRST_STATE_FORMAT,
        disks_full: Callable[[], bool] = lambda: False,
        disks_low: Callable[[], bool] = lambda: False,
        is_new: bool = False,
        has_worker: bool = True,
        kms_key: str = "",
    ) -> None:
        self._kms_key = kms_key
        """The key of `nokv init`, which the first state format cannot hold."""
        self._is_new = is_new
        """Whether this is shard 0 of an initial member, which turns on a new volume's defaults."""
        self._has_worker = has_worker
        self._machine = machine
        self._ages = ages
        self._propose_bytes = propose
        self._cluster_ns = cluster_ns
        self._config = config
        self._init_volume = init_volume
        self._common_format = common_format
        """Returns the newest state format that every member supports; 0 while a member is
        disconnected."""
        self._disks_full = disks_full
        """Returns whether the disks are too full for any command, even one that frees space."""
        self._disks_low = disks_low
        """Returns whether the disks are too full for commands that grow the state, such as
        `Flatten`."""
        self.active = False
        self._leadership = 0
        """Number of the current leadership. Outcomes of proposals from older terms are ignored.
        """
        self._marks: dict[int, Marks] = {}
        """Newest progress of each session that was not proposed yet."""
        self._last_drop = 0, 0
        """The number of the next drop, and the version at which that was first seen."""
        self._progress_due_ns = self._trim_due_ns = self._leases_due_ns = 0
        self._schedules_due_ns = self._flatten_due_ns = 0
        self._schedules: dict[int, int] = {}
        """The schedules that are due, each with the time of its next attempt."""
        self._search = Search()
        """The current search for a view to flatten; each tick continues it."""
        self.history = HistoryDuty(machine)
        self._busy: set[str] = set()
        """Duties with a proposal in flight; each may have one."""
        self._expiring = 0
        self._reserved = False
        """Whether this leader has looked for the reserved directory."""
        self._silence_end_ns: int | None = None
        """Cluster time at which a restored volume may start to serve."""
        self.expired_total = 0
        self._reap_room = 1
        """Records that background work may still remove before the next tick, if clients are
        active."""
        self._shares = False
        """Whether clients were active between the last two ticks."""
        self._refilled_ns = 0
        self._seen_version = self._seen_steps = 0
        """Values at the last tick."""
        self.reaps_total = self.reaped_total = 0
        self.marks_total = self.flatten_steps_total = 0
        self.snapshots_expired_total = 0
        self.trash_expired_total = 0

    def start_leading(self) -> None:
        """Start leading. Call it after this node has applied an entry of its own term."""
        now_ns = self._cluster_ns()
        self.active = True
        self._leadership += 1
        self._ages.start_leading(now_ns)
        self._marks.clear()
        self._busy.clear()
        self._expiring = 0
        self._reserved = False
        self._progress_due_ns = now_ns
        self._trim_due_ns = now_ns
        self._leases_due_ns = now_ns
        self._schedules_due_ns, self._schedules = now_ns, {}
        self._flatten_due_ns = now_ns
        self._silence_end_ns = None
        self._search = Search()
        self.start_volume()

    def step_down(self) -> None:
        """Stop all background work at once."""
        self.active = False
        self._leadership += 1
        self.history = HistoryDuty(self._machine)
        self._marks.clear()

    # ------------------------------------------------------------ ticks

    def tick(self) -> None:
        """Do the work that is due.

        Call it every TICK_MS between entries; full disks postpone everything.
        """
        if not self.active or self._disks_full():
            return
        now_ns = self._cluster_ns()
        self.start_volume()
        self._expire(now_ns)
        self._end_silence(now_ns)
        if 0 < self._machine.next_token_end() <= now_ns:
            # Any entry shows the time to all nodes, and this one harms nothing.
            self._propose("tokens", ExpireSnapshots(self._config.reap_limit), self._leases_ended)
        if now_ns >= self._progress_due_ns:
            self._progress_due_ns = now_ns + self._config.marks_interval_ms * MS
            self._log_progress()
        self._refill(now_ns)
        if self._machine.pending_work():
            self._reap()
        if now_ns >= self._flatten_due_ns and not self._disks_low():
            self._flatten(now_ns)
        if now_ns >= self._leases_due_ns:
            self._leases_due_ns = now_ns + LEASES_PERIOD_NS
            self._end_leases(now_ns)
            self._empty_trash(now_ns)
        self._run_schedules(now_ns)
        self._keep_history(now_ns)
        self._raise_format()
        self._reserve_names(self._machine.format)
        self._record_kms_key(self._machine.format)
        if now_ns >= self._trim_due_ns:
            self._trim_due_ns = now_ns + TRIM_PERIOD_NS
            self._trim(now_ns)

    @property
    def waits_for_time(self) -> bool:
        """Whether cluster time must advance even if clients send no commands."""
        origin = self._machine.origin()
        silent = origin is not None and not origin.ready
        kept = self._machine.has_leases() or self._machine.has_trash()
        return self._ages.live > 0 or silent or kept or self._machine.has_timed_tokens()

    def start_volume(self) -> None:
        """Initialise the volume if that has not happened yet."""
        if self._machine.initialised():
            return
        op = self._init_volume()
        if needed_format(op) <= self._machine.format:  # a further shard first raises its format
            self._propose("init", op)

    def _raise_format(self) -> None:
        """Raise the state format to the newest one that all members support, which is final."""
        in_force = self._machine.format
        if in_force == STATE_FORMAT or "format" in self._busy:
            return
        common = self._common_format()
        if common > in_force:
            log.info("the state format rises", extra={"fields": {"from": in_force, "to": common}})
            self._propose("format", RaiseFormat(common))
            if "format" in self._busy:
                # In the same entry: clients that see the new format find the directory.
                self._reserve_names(common)
                self._record_kms_key(common)
                if self._is_new:
                    self._turn_on_defaults(in_force, common)

    def _turn_on_defaults(self, old_format: int, new_format: int) -> None:
        if self._has_worker and old_format < SetStreaming.SINCE <= new_format:
            self._propose("stream", SetStreaming(is_on=True, if_unset=True))
        is_first_start = old_format == FIRST_STATE_FORMAT and self._machine.origin() is None
        if is_first_start and new_format >= SetMountCaches.SINCE:
            self._propose("caches", SetMountCaches(is_on=True))
        if is_first_start and new_format >= SetHistory.SINCE and self._config.start_history:
            self._propose("history", SetHistory(is_on=True))

    def _reserve_names(self, state_format: int) -> None:
        """Create the reserved directory if it is missing, once after each election."""
        if not self._machine.initialised() and "init" not in self._busy:  # there is no root yet
            return
        if state_format >= ReserveNames.SINCE and not self._reserved:
            self._reserved = True
            if not self._machine.has_reserved():
                self._propose("reserve", ReserveNames())

    def _record_kms_key(self, state_format: int) -> None:
        """Put the key into the state, because a restore takes it from the backup."""
        if self._kms_key and state_format >= SetKmsKey.SINCE and self._machine.kms_key() is None:
            self._propose("key", SetKmsKey(self._kms_key, if_unset=True))

    def _end_silence(self, now_ns: int) -> None:
        """Let a restored volume serve once its silence is over and all old sessions have expired.

        Clients cannot renew sessions during the silence, so each session expires after its time to
        live.
        """
        origin = self._machine.origin()
        if origin is None or origin.ready:
            return
        if self._silence_end_ns is None:
            self._silence_end_ns = now_ns + origin.silence_ns
        if now_ns >= self._silence_end_ns and not self._ages.live:
            self._propose("restore", RestoreVolume(self._init_volume().owner_epoch))

    def _expire(self, now_ns: int) -> None:
        for session in self._ages.take_overdue(now_ns, EXPIRE_IN_FLIGHT_MAX - self._expiring):
            self._expiring += 1
            log.info("session expires", extra={"fields": {"session": f"{session:016x}"}})
            done = partial(self._expired, self._leadership, session)
            self._propose_bytes(_internal(ExpireSession(session)), done)

    def _expired(self, leadership: int, session: int, outcome: Outcome) -> None:
        if leadership != self._leadership:
            return
        self._expiring -= 1
        if isinstance(outcome, Committed):
            self.expired_total += 1
        elif isinstance(outcome, Refused):
            self._ages.proposal_failed(session)

    # ------------------------------------------------------------ marks

    def take_progress(self, marks: Marks) -> None:
        """Queue a session's progress for replication, if it can protect or free something.

        Only applied progress counts; `RenewReply.marks_number` reports its number to the client.
        """
        applied = self._machine.marks_of(marks.session)
        if applied is None or marks.number <= applied.number:
            return
        pending = self._marks.get(marks.session)
        if pending is not None and marks.number <= pending.number:
            return
        is_same = (marks.watermark, marks.leases) == (applied.watermark, applied.leases)
        if is_same and applied.floor >= min(marks.floor, self._garbage_version()):
            self._marks.pop(marks.session, None)
            return
        self._marks[marks.session] = marks

    def _garbage_version(self) -> int:
        """Return a version by which all queued garbage had died. A higher floor frees no more."""
        counters = self._machine.counters
        if self._last_drop[0] != counters.next_drop:
            self._last_drop = counters.next_drop, counters.version
        return self._last_drop[1] if counters.drops else 0

    def _log_progress(self) -> None:
        if not self._marks or "marks" in self._busy:
            return
        frames: list[Marks] = []
        room = _PROGRESS_BYTES
        for marks in self._marks.values():
            size_bytes = 64 + 40 * len(marks.leases)
            if frames and size_bytes > room:
                break
            frames.append(marks)
            room -= size_bytes
        for marks in frames:
            del self._marks[marks.session]
        self.marks_total += len(frames)
        self._propose("marks", SessionMarks(tuple(frames)))

    # ------------------------------------------------------------ reaping and trimming

    def _refill(self, now_ns: int) -> None:
        """Add the share of background work for the time since the last tick."""
        version, steps = self._machine.version, self.reaps_total + self.flatten_steps_total
        others = version - self._seen_version - (steps - self._seen_steps)
        self._shares = others > REAP_ALONE_MAX
        self._seen_version, self._seen_steps = version, steps
        rate = self._config.reap_busy_per_s
        self._reap_room += rate * max(0, now_ns - self._refilled_ns) // 1_000_000_000
        self._reap_room = min(self._reap_room, rate * REAP_BURST_MS // 1000)
        self._refilled_ns = now_ns

    def _reap(self) -> None:
        """Propose a step of reaping, unless clients are active and the share is used up."""
        if self._reap_room > 0 or not self._shares:
            self._propose("reap", Reap(self._config.reap_limit), self._reaped)

    def _reaped(self, result: Result) -> None:
        self.reaps_total += 1
        assert isinstance(result.value, Reaped)
        self.reaped_total += result.value.removed
        self._reap_room = max(self._reap_room - result.value.removed, -self._config.reap_limit)
        if result.value.more and self.active and not self._disks_full():
            self._reap()

    def _flatten(self, now_ns: int) -> None:
        """Propose a step of flattening for a view that depends on too many others.

        It uses the same share as reaping.
        """
        if "flatten" in self._busy or (self._reap_room <= 0 and self._shares):
            return
        search = self._search
        view = self._machine.flatten_due(search)
        if search.over:
            self._search = Search()
        if view:
            self._flatten_step(view, self._config.reap_limit)
        elif search.over:
            self._flatten_due_ns = now_ns + FLATTEN_PERIOD_NS

    def _flatten_step(self, view: int, left: int) -> None:
        """Flatten up to `left` records in several commands, because each origin costs a read."""
        cost = self._machine.flatten_cost(view)
        limit = max(1, min(left, self._config.reap_limit // cost))

        def done(result: Result) -> None:
            assert isinstance(result.value, Reaped)
            self.flatten_steps_total += 1
            used = result.value.removed * cost
            self._reap_room = max(self._reap_room - used, -self._config.reap_limit)
            has_room = (self._reap_room > 0 or not self._shares) and not self._disks_low()
            if result.value.more and left > limit and self.active and has_room:
                self._flatten_step(view, left - limit)

        self._propose("flatten", Flatten(view, limit), done)

    def _end_leases(self, now_ns: int) -> None:
        """Delete the snapshots whose lease has expired. Reads already reject them."""
        if 0 < self._machine.first_lease_end() <= now_ns:
            self._propose("leases", ExpireSnapshots(self._config.reap_limit), self._leases_ended)

    def _leases_ended(self, result: Result) -> None:
        assert isinstance(result.value, Reaped)
        self.snapshots_expired_total += result.value.removed
        if result.value.more:
            self._leases_due_ns = 0

    def _run_schedules(self, now_ns: int) -> None:
        """Run the next schedule of snapshots that is due. One that fails delays no other."""
        if now_ns >= self._schedules_due_ns:
            self._schedules_due_ns = now_ns + SCHEDULES_PERIOD_NS
            due = self._machine.due_schedules(now_ns)
            self._schedules = {number: self._schedules.get(number, 0) for number in due}
        number = next((one for one, at_ns in self._schedules.items() if at_ns <= now_ns), 0)

        def done(_: Result) -> None:
            self._schedules.pop(number, None)

        if number and not self._disks_low():
            self._schedules[number] = now_ns + SCHEDULES_AGAIN_NS
            self._propose(f"snapshot schedule {number}", RunSchedule(number), done)

    def _keep_history(self, now_ns: int) -> None:
        if "history" not in self._busy and self._machine.initialised():
            op = self.history.next_command(now_ns, disks_low=self._disks_low())
            if op is not None:
                self._propose("history", op)

    def _empty_trash(self, now_ns: int) -> None:
        """Delete the trash whose retention has expired."""
        if self._machine.trash_due(now_ns):
            self._propose("trash", ExpireTrash(self._config.reap_limit), self._trash_emptied)

    def _trash_emptied(self, result: Result) -> None:
        assert isinstance(result.value, Reaped)
        self.trash_expired_total += result.value.removed
        if result.value.more:
            self._leases_due_ns = 0

    def _trim(self, now_ns: int) -> None:
        """Delete some events that are too old or exceed the size limit; the next tick continues."""
        config = self._config
        old_ns = now_ns - config.events_keep_ms * MS
        limit = config.reap_limit
        below, more = self._machine.events_to_trim(old_ns, config.events_keep_bytes, limit)
        if more:
            self._trim_due_ns = now_ns
        if below:
            self._propose("trim", TrimEvents(below, limit))

    def end_recalls(self, op: EndRecalls, then: Callable[[], None]) -> None:
        """Propose the end of recalls unless one is in flight, and call `then` after it."""
        self._propose("recalls", op, lambda _: then())

    # ------------------------------------------------------------ checkpoints

    def checkpoint(self, on_done: Callable[[int | None], None]) -> None:
        """Propose a checkpoint.

        Calls `on_done` with its number once it is applied here, or None if it failed.
        """
        number = self._machine.version + 1
        self._propose_bytes(
            _internal(Checkpoint(number)),
            lambda outcome: on_done(number if isinstance(outcome, Committed) else None),
        )

    # ------------------------------------------------------------ proposing

    def _propose(self, duty: str, op: Op, then: Callable[[Result], None] | None = None) -> None:
        """Propose an internal command, unless this duty already has one in flight."""
        if duty in self._busy:
            return
        self._busy.add(duty)
        leadership = self._leadership

        def done(outcome: Outcome) -> None:
            if leadership != self._leadership:
                return
            self._busy.discard(duty)
            if not isinstance(outcome, Committed):
                return
            result = result_codec.decode(outcome.result)
            if result.code == Delegated.code:  # a later tick proposes it again
                self._reserved &= duty != "reserve"
            elif result.code:
                log.warning("%s failed: %s", duty, failure_of(result))
            elif then is not None:
                then(result)

        self._propose_bytes(_internal(op), done)


def _internal(op: Op) -> bytes:
    """Encode an internal command."""
    data = encode_command(Command(COMMAND_FORMAT, 0, 0, 0, Caller(), op))
    assert len(data) <= COMMAND_BYTES_MAX, "an internal command exceeds the size limit"
    return data
