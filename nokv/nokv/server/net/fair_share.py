"""Leaves at least half of a shard's time to others, however much one token sends.

The process measures the time that it spends on each token. While others are active, a token then
pauses so that this is at most a quarter of all. Sockets, the log and the store's commits serve
everybody at once and are not measured: the second quarter is for these. An operator can give a
token another share.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from nokv.server.net.token_auth import DEFAULT_LIMITS, LimitsOf
from nokv.types.commands import Command
from nokv.types.values import Caller

BURST_S: Final = 0.04
"""A token may catch up on its part of this much time."""
QUIET_S: Final = 0.1
"""A client counts as active for so long after a read or command. Work for tokens does not count."""
TURN_S: Final = 0.005
"""After so much work for a token, the process reads its sockets."""
COST_S_MAX: Final = 5.0
"""Longer work counts as this, because the process was probably suspended."""

FLIGHT_S: Final = 0.01
"""The expected cost of a token's commands that may be in the log and not yet applied."""
FLIGHT_ALONE_S: Final = 0.1
"""The same, while nobody else is active."""
COMMAND_S: Final = 0.002
"""The expected cost of a kind of command that the token has not sent yet."""
BYTE_S: Final = 2e-7
"""The least expected cost of each byte of a command."""
FORGET_S: Final = 10.0

Later = Callable[[float, Callable[[], None]], object]
"""Calls a function after so many seconds."""


@dataclass(slots=True)
class _Meter:
    free_s: float = -math.inf
    """When the pause for the work so far ends."""
    turn_s: float = 0.0

    def add(self, cost_s: float, now_s: float, percent: int, *, is_alone: bool) -> None:
        begun_s = now_s - cost_s
        free_s = begun_s - BURST_S if is_alone else max(self.free_s, begun_s - BURST_S)
        self.free_s = free_s + 100 / percent * min(cost_s, COST_S_MAX)
        self.turn_s += cost_s


class Shares:
    """The shares of all tokens at one process. `may_read` tells whether the state can be read."""

    def __init__(
        self,
        now_s: Callable[[], float],
        later: Later,
        may_read: Callable[[], bool],
        limits_of: LimitsOf = lambda _: DEFAULT_LIMITS,
    ) -> None:
        self.now_s: Final = now_s
        self.later: Final = later
        self.may_read: Final = may_read
        self._limits_of = limits_of
        self.spent_s = 0.0
        """The measured time of all tokens."""
        self.by_name: Final[dict[str, Share]] = {}
        """By the token's name, which an heir has in all its grants."""
        self.unread: Final[dict[Share, None]] = {}
        """Those whose reads wait for the end of an entry."""
        self._last: Share | None = None
        self._last_s = self._other_s = -math.inf
        """When that one was active, and when anybody else was; without `spent_s`."""

    def of(self, caller: Caller | None) -> Share | None:
        """Return the share of a caller's token. It outlasts the token's connections."""
        if caller is None or caller.grant is None:
            return None
        if (found := self.by_name.get(caller.grant.name)) is None:
            for name in [name for name, one in self.by_name.items() if one.is_idle]:
                del self.by_name[name]
            found = self.by_name[caller.grant.name] = Share(self)
        found.percent = self._limits_of(caller).share_percent
        return found

    def note(self, share: Share | None) -> None:
        """Record a read or command of a token; None: of a client without one."""
        if share is not self._last:
            self._last, self._other_s = share, self._last_s
        self._last_s = self.now_s() - self.spent_s

    def is_alone(self, share: Share) -> bool:
        """Return whether nobody else is active."""
        other_s = self._other_s if share is self._last else self._last_s
        return self.now_s() - self.spent_s > other_s + QUIET_S

    def measured(
        self, results: Iterator[bytes], commands: Callable[[], Sequence[Command]]
    ) -> Iterator[bytes]:
        """Yield the results of an entry. Then charge its commands to their tokens."""
        costs, begun_s = list[float](), self.now_s()
        for result in results:
            costs.append(self.now_s() - begun_s)
            yield result
            begun_s = self.now_s()
        factor = 1 + (self.now_s() - begun_s) / (sum(costs) or 1)  # storing the entry's changes
        kinds: dict[tuple[str, type], list[float]] = defaultdict(list)
        for command, cost_s in zip(commands(), costs, strict=True):
            if command.caller.grant is not None:
                kinds[command.caller.grant.name, type(command.op)].append(cost_s)
        for (name, kind), own in kinds.items():
            if (share := self.by_name.get(name)) is not None:
                share.applied(kind, len(own), sum(own) * factor)

    def read_now(self) -> None:
        """Answer the reads that were due during an entry."""
        while self.unread:
            self.unread.popitem()[0].run_reads()


class Share:
    """One token's used time and waiting work, which the limits of open requests bound."""

    def __init__(self, shares: Shares) -> None:
        self._all = shares
        self.percent = DEFAULT_LIMITS.share_percent
        self._work = _Meter()
        self._intake = _Meter()
        """The part for reading requests. Only this delays pings and renewals of sessions."""
        self._takes: Final[OrderedDict[Callable[[], None], None]] = OrderedDict()
        self._reads: Final[OrderedDict[object, Callable[[], None]]] = OrderedDict()
        self._batches: Final[OrderedDict[object, Iterator[None]]] = OrderedDict()
        self._costs: Final[dict[type, float]] = {}
        self._flight_s = 0.0
        self._is_due = False

    @property
    def is_idle(self) -> bool:
        """Whether it can be forgotten."""
        is_busy = self._takes or self._reads or self._batches
        return not is_busy and self._work.free_s < self._all.now_s() - FORGET_S

    def take(self, take: Callable[[], None], *, is_urgent: bool = False) -> bool:
        """Let a connection read its requests, now or later. Return whether it has."""
        if self._takes or not self._may(self._intake):
            self._takes[take] = None
            if is_urgent:
                self._takes.move_to_end(take, last=False)
            self._wake_later()
            return False
        self._run(take, self._intake)
        return True

    def read(self, call: object, serve: Callable[[], None]) -> None:
        """Answer a read, now or later."""
        self._reads[call] = serve
        if not self._is_due:
            self.run_reads()

    def read_later(self, key: object, serve: Callable[[], None]) -> None:
        """Read the state, but not before the caller has returned."""
        self._reads[key] = serve
        self._wake_later()

    def propose(self, call: object, steps: Iterator[None]) -> None:
        """Propose the commands of a batch, one in each step, now or later."""
        self._batches[call] = steps
        if not self._is_due:
            self._run(self._run_batches)
            self._wake_later()

    def forget(self, call: object) -> None:
        """Drop the waiting work of a request that has ended."""
        self._reads.pop(call, None)
        self._batches.pop(call, None)

    def begin(self, kind: type, n_bytes: int) -> float:
        """Count a command as proposed. Return its expected cost, for `end`."""
        cost_s = max(self._costs.get(kind, COMMAND_S), n_bytes * BYTE_S)
        self._flight_s += cost_s
        return cost_s

    def end(self, cost_s: float) -> None:
        """Note that a command has its outcome."""
        self._flight_s -= cost_s
        if self._batches:
            self._wake_later()

    def applied(self, kind: type, count: int, cost_s: float) -> None:
        """Charge commands of one kind. The expected cost rises at once, and falls slowly."""
        self._costs[kind] = max(cost_s / count, self._costs.get(kind, COMMAND_S) / 2)
        self._charge(cost_s)

    def run_reads(self) -> None:
        """Answer as many reads as the share allows."""
        while self._reads and self._may(self._work):
            if not self._all.may_read():
                self._all.unread[self] = None
                break
            self._run(self._reads.popitem(last=False)[1])
        self._wake_later()

    def _run_batches(self) -> None:
        if not self._may(self._work):
            return
        end_s, limit_s = self._all.now_s() + TURN_S, self._flight_max_s
        while self._batches and self._flight_s < limit_s and self._all.now_s() < end_s:
            call, steps = next(iter(self._batches.items()))
            if next(steps, self) is self:
                self.forget(call)

    @property
    def _flight_max_s(self) -> float:
        return FLIGHT_ALONE_S if self._all.is_alone(self) else FLIGHT_S

    def _pause_s(self, meter: _Meter) -> float:
        left_s = meter.free_s - self._all.now_s()
        return 0.0 if left_s <= 0 or self._all.is_alone(self) else left_s

    def _may(self, meter: _Meter) -> bool:
        return meter.turn_s < TURN_S and not self._pause_s(meter)

    def _run(self, work: Callable[[], None], also: _Meter | None = None) -> None:
        """Do and charge work, without that which it has charged itself."""
        shares = self._all
        begun_s = shares.now_s() - shares.spent_s
        work()
        self._charge(max(0.0, shares.now_s() - shares.spent_s - begun_s), also)

    def _charge(self, cost_s: float, also: _Meter | None = None) -> None:
        shares = self._all
        shares.spent_s += cost_s
        now_s, is_alone = shares.now_s(), shares.is_alone(self)
        self._work.add(cost_s, now_s, self.percent, is_alone=is_alone)
        if also is None:
            shares.note(self)
        else:
            also.add(cost_s, now_s, self.percent, is_alone=is_alone)

    def _wake_later(self) -> None:
        if self._is_due:
            return
        pauses = [self._pause_s(self._intake)] if self._takes else []
        has_reads = self._reads and self not in self._all.unread
        if has_reads or (self._batches and self._flight_s < self._flight_max_s):
            pauses.append(self._pause_s(self._work))
        if pauses:
            self._is_due, pause_s = True, min(*pauses, QUIET_S / 4)
            self._all.later(pause_s and max(pause_s, 0.001), self._wake)  # timers count in ms

    def _wake(self) -> None:
        self._intake.turn_s = 0.0
        while self._takes and self._may(self._intake):
            self._run(self._takes.popitem(last=False)[0], self._intake)
        self._work.turn_s, self._is_due = 0.0, False
        if self._batches:
            self._run(self._run_batches)
        self.run_reads()
