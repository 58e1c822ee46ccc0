"""Coordinates the digests of checkpoints with the worker process.

A checkpoint is a replicated command. Each replica commits exactly after it, then postpones the next
commit until its worker has opened a read transaction, for at most HOLD_S. The digests of all
replicas therefore describe the same state. The worker verifies the entry that it sees in the store.
"""

from __future__ import annotations

import logging
import socket
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from nokv.errors import NotFound, Overloaded
from nokv.server import checkpoint_channel
from nokv.server.net.rpc import Call
from nokv.server.shard.machine import MachinePort
from nokv.wire.rpc import DigestReply

log = logging.getLogger("nokv.digest")

HOLD_S: Final = 1.0
KEPT_MAX: Final = 16
"""Number of digests retained for later requests."""
WAITING_MAX: Final = 1024


class Digests:
    """The shard's end of the channel to the worker."""

    def __init__(
        self, port: MachinePort, end: socket.socket | None, now_s: Callable[[], float]
    ) -> None:
        self._port = port
        self._end = end
        self._now_s = now_s
        self._worker_listens = False
        """Commits do not wait for a worker that was too late, until it sends its next message."""
        self._open: OrderedDict[int, checkpoint_channel.CheckpointMade] = OrderedDict()
        self._made: OrderedDict[int, DigestReply] = OrderedDict()
        self._missed: OrderedDict[int, str] = OrderedDict()
        """Checkpoints that have no digest on this node, with the reason."""
        self._waiting: list[tuple[int, Call]] = []
        self.on_damage: Callable[[str], None] = lambda _: None
        self.made_total = 0
        self.missed_total = 0
        if end is not None:
            checkpoint_channel.send(end, checkpoint_channel.ShardStarted())

    @property
    def latest(self) -> int:
        """Number of the newest checkpoint with a digest; 0 before the first."""
        return next(reversed(self._made), 0)

    def reached(self, number: int, applied_index: int, version: int) -> None:
        """Notify the worker of a committed checkpoint and postpone the next commit."""
        if self._end is None or not self._worker_listens:
            self._miss(number, "no worker is connected")
            return
        made = checkpoint_channel.CheckpointMade(number, applied_index, version)
        self._open[number] = made
        if len(self._open) > KEPT_MAX:
            self._miss(next(iter(self._open)), "too many newer checkpoints are pending")
        if not checkpoint_channel.send(self._end, made):
            self._worker_listens = False
            self._miss(number, "the worker does not read its messages")
            return
        until_s = self._now_s() + HOLD_S
        self._port.hold_until = lambda: self._holds(number, until_s)

    def _holds(self, number: int, until_s: float) -> bool:
        if self._now_s() < until_s:
            return True
        self._worker_listens = False
        self._miss(number, "the worker did not open it in time")
        return False

    def state_replaced(self) -> None:
        """Give up all pending checkpoints, because their state was replaced."""
        for number in list(self._open):
            self._miss(number, "a state image replaced the state")

    def tick(self) -> None:
        """Stop postponing commits when the time is over, even if no commit is due."""
        hold = self._port.hold_until
        if hold is not None and not hold():
            self._port.hold_until = None

    def readable(self) -> None:
        """Process the worker's messages."""
        assert self._end is not None, "readable without a channel"
        for message in checkpoint_channel.receive(self._end):
            self._worker_listens = True
            if isinstance(message, checkpoint_channel.WorkerReady):
                for number in list(self._open):
                    self._miss(number, "the worker restarted")
            elif isinstance(message, checkpoint_channel.CheckpointOpened):
                if message.number == next(reversed(self._open), None):
                    self._port.hold_until = None
            elif isinstance(message, checkpoint_channel.CheckpointDigested):
                self._digested(message)
            elif isinstance(message, checkpoint_channel.CheckpointMissed):
                self._miss(message.number, message.reason)

    def _digested(self, message: checkpoint_channel.CheckpointDigested) -> None:
        made = self._open.pop(message.number, None)
        if made is None:
            return
        self.made_total += 1
        if message.damage:
            self.on_damage(message.damage)
        reply = DigestReply(
            made.number, made.version, made.applied_index, message.families, message.digest
        )
        self._made[made.number] = reply
        while len(self._made) > KEPT_MAX:
            self._made.popitem(last=False)
        waiting, self._waiting = self._waiting, []
        for number, call in waiting:
            if number == made.number:
                call.answer(reply)
            elif call.open:
                self._waiting.append((number, call))

    def _miss(self, number: int, reason: str) -> None:
        self.missed_total += 1
        log.info("checkpoint %d has no digest on this node: %s", number, reason)
        if number == next(reversed(self._open), None):
            self._port.hold_until = None
        self._open.pop(number, None)
        self._missed[number] = reason
        while len(self._missed) > KEPT_MAX:
            self._missed.popitem(last=False)
        waiting, self._waiting = self._waiting, []
        for wanted, call in waiting:
            if call.open:
                self.answer(wanted, call)

    def answer(self, number: int, call: Call) -> None:
        """Answer with a checkpoint's digest, now or once it exists; 0 means the latest one."""
        number = number or self.latest
        found = self._made.get(number)
        if found is not None:
            call.answer(found)
            return
        reason = self._missed.get(number)
        if reason is not None:
            call.fail(NotFound(f"checkpoint {number} has no digest on this node: {reason}"))
            return
        if number <= self.latest:
            call.fail(
                NotFound(f"the digest of checkpoint {number} is no longer stored on this node")
            )
            return
        self._waiting = [(wanted, other) for wanted, other in self._waiting if other.open]
        if len(self._waiting) >= WAITING_MAX:
            call.fail(Overloaded("too many requests are waiting for digests"))
            return
        self._waiting.append((number, call))
