"""The shard's part of continuous backup: decides when shipping is due, and serves log and images.

Only the worker uses the bucket (`worker/continuous_backup.py`), so no commit waits for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from nokv.errors import NotReady
from nokv.server.net.rpc import Call
from nokv.server.shard.backups import BackupImages
from nokv.server.shard.machine import MachinePort
from nokv.state.ops.backup import keep_of, switch_of
from nokv.state.store.families import Family
from nokv.types.commands import (
    Checkpoint,
    ExpireSession,
    OpenSession,
    SessionMarks,
    Swept,
    TrimEvents,
)
from nokv.types.delegations import Delegate, EndRecalls
from nokv.types.streams import BEHIND_S, LogEntry, held_for
from nokv.wire.rpc import ImageOpened, LogPage, ReportStream, StreamStatus
from nokv_replication import DiskFailed, Group, LogDamaged, Times

log = logging.getLogger("nokv.backup")

GATHER_S: Final = 2.0
"""How long a change waits for others to share its segment."""
QUIET_S: Final = 3600.0
"""The same for entries that change nothing that a restore keeps."""
REPORT_S: Final = 1.0
"""How long the worker's report waits for work."""
STOP_S: Final = 5.0
"""How long a stopping leader waits for the bucket."""
COMMIT_S: Final = 1.0
"""The part of that time in which its last commands may commit."""
PAGE_BYTES: Final = 256 * 1024
_ENTRY_BYTES: Final = 512
"""Counted for each entry of a page, which limits the time to read one."""
_WAITING_MAX: Final = 4096
_QUIET: Final = frozenset(
    (SessionMarks, OpenSession, ExpireSession, Swept, TrimEvents, Checkpoint, Delegate, EndRecalls)
)


class Streaming:
    """The continuous backup of one replica."""

    def __init__(
        self, group: Group, port: MachinePort, shard: int, now_s: Callable[[], float]
    ) -> None:
        self._group = group
        self._port = port
        self._machine = port.machine
        self._shard = shard
        self._now_s = now_s
        self.images: Final = BackupImages(port.open_image, 0, now_s)
        self._opening: tuple[Call, ImageOpened] | None = None
        """A request whose image waits until the voters agree on its state."""
        self._is_shipping = False
        self._own_index = 0.0
        """The last entry that this node may have acknowledged; infinite while it leads."""
        self._report = ReportStream()
        self._parked: Call | None = None
        self._parked_s = 0.0
        self._changed_index = self._due_index = 0
        self._changed_wall_ns = self._due_wall_ns = self._check_due = 0
        self._due_s = now_s()
        self._waiting: deque[tuple[int, float]] = deque()
        """(last index, first time) of the changes that the bucket lacks, for each second."""

    def start_leading(self) -> None:
        """Begin to ship. The last leader may have left any entry unshipped."""
        self._is_shipping, self._own_index = True, inf
        self._note_change()
        self._waiting = deque([(self._changed_index, self._now_s())])
        self.flush()

    def step_down(self) -> None:
        """Ship what this node has acknowledged, because no other one may ever lead."""
        self._own_index = min(self._own_index, self._machine.applied().index + 1)
        self.flush()

    def applied(self) -> None:
        """Note the last entry, if it is a change."""
        index = self._machine.applied().index
        if index > self._own_index or all(type(one.op) in _QUIET for one in self._machine.commands):
            return
        waiting, since_s = self._waiting, self._now_s()
        self._note_change()
        self._is_shipping = True
        is_open = waiting and waiting[-1][0] > self._due_index and since_s < waiting[-1][1] + 1
        if is_open or len(waiting) == _WAITING_MAX:
            since_s = waiting.pop()[1]
        waiting.append((self._changed_index, since_s))

    def _note_change(self) -> None:
        self._changed_index = self._machine.applied().index
        self._changed_wall_ns = self._machine.counters.wall_ns

    def order_check(self) -> None:
        """Let the worker check the stream in the bucket now."""
        self._check_due = max(self._check_due, self._machine.applied().term << 32) + 1
        self.wake()

    def tick(self) -> None:
        """Answer the worker's report if shipping is due, or if it has waited long enough."""
        self.images.tick()
        self._release_image()
        now_s = self._now_s()
        if not self._serves():
            self._waiting.clear()  # the silence after a restore is no lag
        if now_s > self._due_s + QUIET_S:
            self._note_change()
            self.flush()
        elif self._lag_s() >= GATHER_S and self._waiting[0][0] > self._due_index:
            self.flush()
        elif now_s >= self._parked_s + REPORT_S:
            self.wake()

    def flush(self) -> None:
        """Let the worker ship all changes now."""
        self._due_index, self._due_s = self._changed_index, self._now_s()
        self._due_wall_ns = self._changed_wall_ns
        self.wake()

    def wake(self) -> None:
        """Answer the worker's report."""
        call, self._parked = self._parked, None
        if call is not None:
            call.answer(self.status())

    def report(self, call: Call, body: ReportStream) -> None:
        """Take the worker's report, and answer it when there is work."""
        self.wake()
        if body.switch.number < self._report.switch.number:  # from a new worker
            body = ReportStream(self._report.switch)
        is_new = body.switch != self._report.switch
        self._report, self._parked, self._parked_s = body, call, self._now_s()
        status, waiting = self.status(), self._waiting
        if is_new and not waiting:  # a new stream lacks everything
            waiting.append((self._changed_index, self._now_s()))
        is_off = not status.switch.is_on
        while waiting and (is_off or waiting[0][0] <= status.shipped_index):
            waiting.popleft()
        self._is_shipping = self._own_index == inf or self._lacks(self._changed_index)
        if self._lacks(self._due_index):
            self.wake()

    def _lacks(self, index: int) -> bool:
        status = self.status()
        return status.is_shipping and status.switch.is_on and status.shipped_index < index

    def _lag_s(self) -> float:
        return self._now_s() - self._waiting[0][1] if self._waiting and self._is_shipping else 0.0

    def status(self) -> StreamStatus:
        """Return the progress, as far as the worker has reported it."""
        report = self._report
        switch = report.switch if self._shard else switch_of(self._port.kv)
        return StreamStatus(
            switch,
            self._is_shipping,
            self._machine.applied().index,
            report.shipped_index if switch == report.switch else 0,
            self._due_index,
            round(self._lag_s() * 1000) if switch.is_on else 0,
            report.problem or report.upkeep.warning,
            report.copies,
            self._machine.format,
            self._group.apply_ns,
            self._machine.counters.wall_ns,
            self._due_wall_ns,
            keep_of(self._port.kv),
            self._check_due,
            report.upkeep,
        )

    def _serves(self) -> bool:
        return self._port.origin is None or self._port.origin.ready

    def problem(self) -> str:
        """Return what is wrong with the backup, or retains space, for operators; or nothing."""
        status = self.status()
        if status.lag_ms >= BEHIND_S * 1000:
            text = f"continuous backup is {status.lag_ms // 1000} s behind, so collection waits"
            return text + (status.problem and f": {status.problem}")
        is_stopped = not status.upkeep.is_collecting
        held = held_for(status.copies, is_stopped=is_stopped) if status.copies else ""
        return "; ".join(filter(None, (status.upkeep.warning, held)))

    async def finish(self) -> None:
        """Wait until the bucket has every change, or log that it has not. For a stopping node."""
        end_s = self._now_s() + STOP_S
        while self._is_committing() and self._now_s() < end_s - STOP_S + COMMIT_S:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        while self._serves() and self._lacks(self._changed_index):
            if self._now_s() > end_s:
                reason = self._report.problem or "the worker or the store did not answer in time"
                log.warning("continuous backup may lack the last changes: %s", reason)
                return
            self.flush()
            await asyncio.sleep(0.01)

    def _is_committing(self) -> bool:
        status = self._group.status()
        return status.leads and status.applied_index < status.last_index

    def read_log(self, first_index: int) -> LogPage:
        """Return a page of applied entries."""
        entries, size, index = list[LogEntry](), 0, first_index
        while size < PAGE_BYTES and (found := self._entry(index)):
            term, times, commands = found
            entries.append(LogEntry(term, times.wall_ns, times.cluster_ns, tuple(commands)))
            size += _ENTRY_BYTES + sum(map(len, commands))
            index += 1
        fingerprint = self._group.fingerprint_at(index - 1) or b""
        return LogPage(tuple(entries), fingerprint, self._newest_event())

    def _entry(self, index: int) -> tuple[int, Times, list[bytes]] | None:
        try:
            return self._group.applied_entry(index)
        except (LogDamaged, DiskFailed) as error:
            log.warning("continuous backup takes an image instead of entry %d: %s", index, error)
            return None

    def open_image(self, call: Call) -> None:
        """Open an image of the present state. Call it between entries."""
        machine, origin = self._machine, self._port.origin
        if self._port.volume is None or self._port.commit() < machine.applied().index:
            call.fail(NotReady("the state cannot be committed yet"))
            return
        self.images.close(0)
        self.images.reached(0, 0, lambda: None)
        state = machine.applied().index, machine.counters.wall_ns, machine.format
        opened = ImageOpened(*state, self._newest_event(), origin.version if origin else 0)
        self._opening = call, opened
        self._release_image()

    def _release_image(self) -> None:
        if self._opening is None:
            return
        call, opened = self._opening
        if self._group.may_copy(opened.index):
            call.answer(opened)
        elif self._group.condition or not call.open:
            self.images.close(0)
            call.fail(NotReady("the voters have not confirmed this node's state"))
        else:
            return
        self._opening = None

    def _newest_event(self) -> int:
        for key, _ in self._port.kv.scan(Family.EVENT, b"", b"\xff" * 9, reverse=True):
            return int.from_bytes(key)
        return self._machine.counters.first_event
