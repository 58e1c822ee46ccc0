"""Scans the state of a shard, records damage and repairs, and explains them to operators.

Replication quarantines and repairs a damaged replica (`nokv_replication.raft.quarantine`).
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nokv.errors import ChangeRefused, Internal, NokvError, NotReady
from nokv.kv.errors import RecordDamaged
from nokv.kv.image import refuse_damage
from nokv.kv.scan import Finding
from nokv.server.config import NodeConfig
from nokv.server.damage_file import REPEATED_NS, DamageRecord, read_damage, write_damage
from nokv.server.datadir import state_path
from nokv.server.net.rpc import Call
from nokv.server.scan_process import ScanFailed, ScanProcess
from nokv.server.shard.machine import MachinePort
from nokv.types.shards import node_of
from nokv.wire.rpc import Pong, StateHealth
from nokv_replication import Condition, Group, Role, Tie
from nokv_replication.ports import Clock

log = logging.getLogger("nokv.damage")

PAUSE_FACTOR: Final = 100
"""The pause after a scan is at least so many times its duration."""
FIRST_SCAN_S: Final = 30.0
"""How long a node keeps clients away for its first scan."""
RETRY_S: Final = 60.0
"""The pause after a scan without a result."""
SHOWN_WAIT_S: Final = 600
"""Deletions that wait so long are a problem."""
SCANNING: Final = "starting: it scans its state"
QUARANTINED: Final = "this node's state is damaged: ask another node"


class Integrity:
    """The checks of one replica. Call `watch` before anything but `condition` and `outvoted`."""

    def __init__(
        self,
        config: NodeConfig,
        shard: int,
        clock: Clock,
        start_scan: Callable[[Path], ScanProcess],
    ) -> None:
        self._config = config.damage
        self._data_dir = Path(config.data_dir)
        self._shard = shard
        self._clock = clock
        self._start_scan = start_scan
        self._record = read_damage(self._data_dir, shard)
        self._scan: ScanProcess | None = None
        self._begun_s = self._due_s = self._first_end_s = 0.0
        self._scanned_ns = 0
        self._scan_problem = ""
        self._is_disputed = False
        self._trusting: list[Call] = []
        self.deletions_wait_s = 0
        """For how long the worker has found no peer to confirm a deletion."""

    def watch(self, group: Group, port: MachinePort) -> None:
        """Begin with a replica that was just opened."""
        self._group, self._port = group, port
        if not port.machine.applied().index:  # there is nothing to scan yet
            self._scanned(0.0)
        elif not self._config.scan_pause_ms:  # only an old store needs one, to get its digest
            self._due_s = inf if port.kv.digest else 0.0
        elif not (self.damage or self._config.alerts_only):
            self._first_end_s = self._now_s() + FIRST_SCAN_S
        group.set_unchecked(self.is_starting)

    def _now_s(self) -> float:
        return self._clock.monotonic_ns() / 1e9

    # ------------------------------------------------------------ verdicts

    @property
    def damage(self) -> str:
        """What is wrong with the state, or empty."""
        return self._record.damage

    @property
    def condition(self) -> Condition:
        """The condition of the state that this node reports to Raft."""
        if not self.damage or self._config.alerts_only:
            return Condition.INTACT
        return Condition.DAMAGED | Condition.KEPT if self._record.is_repeated else Condition.DAMAGED

    def outvoted(self, reason: str, is_ordered: bool) -> Condition:  # noqa: FBT001 - a callback
        """Record a verdict of the leader."""
        self._note(reason)
        if is_ordered and self._record.is_repeated:
            self._store(replace(self._record, is_repeated=False))
        return self.condition

    def found(self, reason: str) -> None:
        """Record damage that this node has found itself."""
        self._note(reason)
        self._group.set_condition(self.condition)

    def found_in_image(self, reason: str) -> None:
        """Do the same for an image that is being read. Raises ImageDamaged to end it."""
        self.found(reason)
        if self.condition:
            refuse_damage(reason)

    def found_in_read(self, error: RecordDamaged) -> NokvError:
        """Do the same for a client's read, and return its answer."""
        self.found(error.what)
        if self._group.is_quarantined:
            return NotReady(QUARANTINED)
        return Internal(f"this node's state is damaged: {error.what}", hint="see nokv status")

    def _note(self, reason: str) -> None:
        if not self.damage:
            log.error("this node's state is damaged: %s", reason)
            self._store(self._record.with_damage(reason, self._clock.wall_ns()))

    def _store(self, record: DamageRecord) -> None:
        self._record = record
        if not self._config.alerts_only or not record.damage:  # a false alert must not last
            write_damage(self._data_dir, self._shard, record)

    def state_replaced(self) -> None:
        """Forget the old state. The image was verified on its way."""
        self.close()
        self._scanned(0.0)
        self._fail_trusting("an image has just replaced the state of this node")
        if self.damage:
            log.warning("the damaged state is repaired")
            self._store(replace(self._record, repaired_ns=self._clock.wall_ns()))

    # ------------------------------------------------------------ scans

    def tick(self, *, has_room: bool) -> None:
        """Start a scan if one is due, or take its result."""
        was_disputed = self._is_disputed
        self._is_disputed = self._group.tie != Tie.NONE or self._group.is_doubted
        if self._is_disputed and not was_disputed and self._config.scan_pause_ms:
            self._due_s = 0.0
        is_due = self._now_s() >= self._due_s and not self.condition
        try:
            if not has_room and (self._scan or is_due or self._trusting):
                raise ScanFailed("the disk is nearly full")  # an open snapshot makes the store grow
            if self._scan is None and (is_due or self._trusting):
                self._begun_s, self._due_s = self._now_s(), inf
                self._scan = self._start_scan(state_path(self._data_dir, self._shard))
            if self._scan and self._port.between_entries and (found := self._scan.poll()):
                self._scan = None
                self._take(found)
        except (ScanFailed, OSError) as error:
            self.close()
            self._scan_problem = f"its state cannot be scanned: {error}"
            log.warning("%s", self._scan_problem)
            self._plan(RETRY_S)
            self._fail_trusting(self._scan_problem)
        self._group.set_unchecked(self.is_starting)

    def _take(self, found: Finding) -> None:
        took_s = self._now_s() - self._begun_s
        log.debug("the state was scanned", extra={"fields": {"s": round(took_s, 3)}})
        self._scanned(took_s)
        if found.correction is not None and (self._trusting or not self._port.kv.digest):
            self._port.kv.correct_digest(found.correction)
            self._port.commit()
            self._group.digest_changed()
        elif found.damage:
            self.found(found.damage)
        if self._trusting and found.correction is not None:
            self._trust()
        self._fail_trusting(f"the state of this node cannot be used: {found.damage}")

    def _scanned(self, took_s: float) -> None:
        self._scanned_ns, self._scan_problem = self._clock.wall_ns(), ""
        pause_s = self._config.scan_pause_ms / 1000 or inf
        self._plan(max(pause_s, PAUSE_FACTOR * took_s))

    def _plan(self, pause_s: float) -> None:
        self._due_s, self._first_end_s = self._now_s() + pause_s, 0.0

    def close(self) -> None:
        """End a running scan, whose result would be about another state."""
        scan, self._scan = self._scan, None
        if scan is not None:
            scan.cancel()

    # ------------------------------------------------------------ the operator's trust

    def trust(self, call: Call) -> None:
        """Take the rows as they are for the right state, after a scan. Raises ChangeRefused."""
        if Condition.LOST in self._group.condition:
            message = f"the state of this node cannot be opened: {self.damage}"
            raise ChangeRefused(message, hint="trust another node, or restore a backup")
        self._trusting = [*(one for one in self._trusting if one.open), call]

    def _trust(self) -> None:
        log.warning("an operator trusts this node's state")
        self._store(DamageRecord())
        self._group.set_condition(self.condition)
        self._group.trust()
        calls, self._trusting = self._trusting, []
        for call in calls:
            call.answer(Pong())

    def _fail_trusting(self, reason: str) -> None:
        calls, self._trusting = self._trusting, []
        for call in calls:
            call.fail(ChangeRefused(reason, hint="trust another node, or restore a backup"))

    # ------------------------------------------------------------ for clients and operators

    @property
    def is_starting(self) -> bool:
        """Whether clients should use another node, if they can, until the first scan has ended."""
        return bool(self._first_end_s) and self._now_s() < self._first_end_s

    def check_open(self) -> None:
        """Raise NotReady during a quarantine."""
        if self._group.is_quarantined:
            raise NotReady(QUARANTINED)

    def not_ready(self) -> str:
        """Return why clients should not use this node, or an empty string."""
        if self._group.is_quarantined:
            return f"quarantined: {self._about_damage()}"
        is_held = self._group.tie == Tie.RESULTS or self._group.is_doubted
        if is_held and not self._config.alerts_only:
            return self._about_dispute()
        return ""

    def problem(self) -> str:
        """Return what an operator should know of the state, or an empty string."""
        waits = self.deletions_wait_s >= SHOWN_WAIT_S and not self.damage
        waiting = (
            f"deletions have waited for {self.deletions_wait_s // 60} min, because no other intact"
            " voter answers at its RPC address: run nokv doctor on this machine"
        )
        found = self._about_damage(), self._about_dispute(), self._scan_problem, waiting * waits
        return "; ".join(filter(None, found))

    def _trust_command(self, node: object) -> str:
        return f"nokv member trust {node}" + (f" --shard {self._shard}" if self._shard else "")

    def _about_damage(self) -> str:
        record = self._record
        if not record.damage:
            if not self.health().repaired_ns:
                return ""
            return (
                f"its damaged state was repaired ({record.reason}). Check this machine's disk and"
                f" memory: nokv doctor --dir {shlex.quote(str(self._data_dir))}"
            )
        status, found = self._group.status(), f"its state is damaged ({record.reason})"
        if self._config.alerts_only:
            return f"{found}. To repair it, restart the node without damage.alerts_only"
        if not self._group.is_quarantined or status.role == Role.LEADER:
            first = "Start all voters, restore" if len(self._group.members) > 1 else "Restore"
            return (
                f"{found}, and no intact voter can repair it, so nothing is deleted. {first} a"
                " backup (nokv backup restore --help), or accept this state:"
                f" {self._trust_command(node_of(status.node))}"
            )
        if record.is_repeated:
            return (
                f"{found}, for the second time in a day. Replace the node (nokv member --help), or"
                f" repair it once more: {self._trust_command(node_of(status.leader or 0) or 'N')}"
            )
        return f"{found}. An intact leader of this build repairs it: watch nokv status"

    def _about_dispute(self) -> str:
        if self._group.is_doubted:
            return "its results differ from the leader's, whose build is older: finish the upgrade"
        if (tie := self._group.tie) == Tie.NONE:
            return ""
        return (
            f"the voters have different {tie.name.lower()}, and none has a majority. Start all"
            f" voters. If that does not help, keep the state of node N: {self._trust_command('N')}"
        )

    def health(self) -> StateHealth:
        """Return the state's part of the node's status."""
        record, tie = self._record, self._group.tie
        is_recent = self._clock.wall_ns() - record.repaired_ns < REPEATED_NS
        return StateHealth(
            scanned_ns=self._scanned_ns,
            damage=record.damage,
            is_distrusted=bool(self.condition),
            is_quarantined=self._group.is_quarantined,
            is_repeated=bool(record.damage) and record.is_repeated,
            repaired_ns=record.repaired_ns if is_recent else 0,
            tie="" if tie == Tie.NONE else tie.name.lower(),
            deletions_wait_s=self.deletions_wait_s,
        )
