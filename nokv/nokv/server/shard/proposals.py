"""Proposes the commands of clients, holds back those that meet a delegation, and answers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from nokv.errors import Delegated, NokvError, NotLeader, NotReady, Unavailable
from nokv.server.net.fair_share import Share
from nokv.server.net.rpc import error_reply
from nokv.server.net.token_auth import DEFAULT_LIMITS, LimitsOf
from nokv.server.net.turns import Turns
from nokv.server.shard.access import as_token, check_stated
from nokv.server.shard.command_order import Order, Turn
from nokv.server.shard.delegation_recalls import Recalls
from nokv.server.shard.error_mapping import proposal_error
from nokv.server.shard.lock_recalls import LockRecalls
from nokv.state.machine import StateMachine
from nokv.types.clients import ClientRecord
from nokv.types.commands import Atomic, Command, DelegateWrites, Merge, OpenSession
from nokv.types.delegations import Delegate
from nokv.types.formats import CLIENTS_FORMAT, STATE_FORMAT, TOKEN_CLIENTS_FORMAT
from nokv.types.locks import CacheLock, SetLock
from nokv.types.s3 import Prune, Removal
from nokv.types.values import Caller
from nokv.wire.codec import decode_command, encode_command, result_codec
from nokv.wire.rpc import Outcome as WireOutcome
from nokv.wire.rpc import ResponseBody, ResultsReply
from nokv_replication import Committed, Outcome

PATIENCE_S: Final = 0.1
"""How long the outcomes of a batch wait for its commands that are held back."""

IN_LOG_MAX: Final = 1024
"""While so many commands have no outcome, further batches wait outside the log. Reads and renewals
wait for all that is in it. Those of tokens do not count, or they could keep the operator out."""

_GRANTS: Final = (Delegate, DelegateWrites)
_MEET_LOCKS: Final = (SetLock, Merge)
_WAITED: Final = "the command waited for a mount that caches or changes its files"


class Client(Protocol):
    """An open `Propose` (`nokv.server.net.rpc.Call`)."""

    @property
    def open(self) -> bool:
        """Whether the client still waits for the answer."""
        ...

    @property
    def connection(self) -> object:
        """The same object for all requests of one connection."""
        ...

    def answer(self, body: ResponseBody) -> None:
        """Answer the request, unless it has expired."""
        ...


class Proposals:
    """The commands of clients that have no outcome yet.

    Args:
        machine: applies them.
        recalls: knows when a held command can succeed.
        propose: replicates a command, and calls the function with its outcome.
        now_s: the monotonic clock.
        leader_address: returns where clients should go if this node does not lead.
        wait_s: returns how long the answer to an applied command must wait for other clients.
        limits_of: returns how many sessions one token may have.
    """

    def __init__(
        self,
        machine: StateMachine,
        recalls: Recalls,
        propose: Callable[[bytes, Callable[[Outcome], None]], None],
        now_s: Callable[[], float],
        leader_address: Callable[[], str],
        wait_s: Callable[[Command, Client], float],
        limits_of: LimitsOf = lambda _: DEFAULT_LIMITS,
        is_watched: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self.limits_of = limits_of
        self.machine: Final = machine
        self.recalls = recalls
        self.locks: Final = LockRecalls(machine, lambda: self.recalls.leads, now_s)
        self.propose: Final = propose
        self.now_s: Final = now_s
        self.leader_address: Final = leader_address
        self.wait_s: Final = wait_s
        self.order: Final = Order()
        self.is_watched: Final = is_watched
        """Whether this node serves a watch of an inode with this number."""
        self.in_log = 0
        self._queue: Final = Turns(now_s, lambda: self.in_log < IN_LOG_MAX)
        """The batches of clients without a token."""
        self.grants = 0
        """Requests for a delegation that have no outcome yet."""
        self.stalled: Final[dict[_Batch, float]] = {}
        """Batch -> since when some of its commands wait outside the log."""

    def submit(
        self,
        call: Client,
        commands: Sequence[bytes],
        check: Callable[[Command], None],
        caller: Caller | None = None,
        share: Share | None = None,
        client: Callable[[], ClientRecord | None] = lambda: None,
    ) -> None:
        """Propose a batch and answer it. `check` raises the error of a command to refuse.

        `caller` is that of the connection's token, which replaces the one of each command. Its
        `share` decides when each one is proposed. `client` returns the record for a new session.
        """
        steps = self._steps(
            _Batch(self, call, len(commands), share), commands, check, caller, client
        )
        if share is not None:
            share.propose(call, steps)
            return

        def propose_all() -> None:
            for _ in steps if call.open else ():
                pass

        self._queue.add(call, propose_all)

    def leave_log(self) -> None:
        """Note that a command has its outcome."""
        if self.in_log == IN_LOG_MAX:
            asyncio.get_running_loop().call_soon(self._queue.resume)
        self.in_log -= 1

    def _steps(
        self,
        batch: _Batch,
        commands: Sequence[bytes],
        check: Callable[[Command], None],
        caller: Caller | None,
        client: Callable[[], ClientRecord | None],
    ) -> Iterator[None]:
        """Propose the commands, and yield between them."""
        recalls, last = self.recalls, -1
        for position, data in enumerate(commands):
            if position:
                yield
            try:
                command, payload = decode_command(data), data
                if caller is None:
                    check_stated(command.caller)
                else:
                    has_limit = self.machine.format >= TOKEN_CLIENTS_FORMAT
                    limit = self.limits_of(caller).clients if has_limit else 0
                    command, payload = as_token(command, caller, limit)
                check(command)
                if type(command.op) is OpenSession and self.machine.format >= CLIENTS_FORMAT:
                    command = replace(command, op=replace(command.op, client=client()))
                    payload = encode_command(command)
                if type(command.op) is CacheLock and self.locks.is_recalled(command.op):
                    command = replace(command, op=replace(command.op, is_recalled=True))
                    payload = encode_command(command)
                if is_grant := type(command.op) in _GRANTS:
                    recalls.check(command.op)
            except NokvError as error:
                batch.refuse(position, error)
                continue
            if last >= 0 and batch.is_refused(last):
                # Keep the order: an earlier command was refused because of a full queue or a new
                # leader.
                batch.refuse(position, NotReady("an earlier command in the batch was refused"))
                continue
            # Older nodes refuse unknown fields, even unused ones, so encode the command again
            # without them.
            if self.machine.format < STATE_FORMAT:
                payload = encode_command(command)
            elif type(command.op) is Atomic and any(map(self._ends_watch, command.op.ops)):
                never = int(Removal.NEVER)
                ops = (
                    replace(op, removal=never) if self._ends_watch(op) else op
                    for op in command.op.ops
                )
                command = replace(command, op=replace(command.op, ops=tuple(ops)))
                payload = encode_command(command)
            if is_grant or self.grants or recalls.may_hold_back:
                batch.propose_in_order(position, command, payload)
            else:
                batch.propose(position, command, payload)
            last = position

    def _ends_watch(self, op: object) -> bool:
        """Return whether an operation may prune a watched directory. The state has no watches."""
        return type(op) is Prune and op.removal == Removal.IF_UNUSED and self.is_watched(op.inode)

    def tick(self) -> None:
        """Refuse the waiting commands whose client has left, or needs other outcomes of the batch.

        One of those may be what lets a holder return its delegation. The client sends the refused
        commands again.
        """
        self._queue.forget_oldest(lambda call: not call.open)
        before_s = self.now_s() - PATIENCE_S
        for batch, since_s in list(self.stalled.items()):
            if not batch.call.open or (batch.has_outcomes and since_s <= before_s):
                batch.refuse_waiting()
        self.locks.tick()


class _Batch:
    """Collects the outcomes of one `Propose` in the order of its commands."""

    __slots__ = ("_all", "_left", "_outcomes", "_share", "_turns", "_waiting", "_waits", "call")

    def __init__(self, proposals: Proposals, call: Client, count: int, share: Share | None) -> None:
        self._all = proposals
        self._share = share
        self.call: Final = call
        self._left = count
        self._outcomes: list[WireOutcome | None] = [None] * count
        self._waits: dict[int, float] = {}
        """Position -> seconds for which the outcome must wait (`Proposals.wait_s`)."""
        self._turns: dict[int, Turn] = {}
        """By position, the commands that others may have to follow."""
        self._waiting: dict[int, Callable[..., None]] = {}
        """Position of a command that is held back, or follows another one -> what resumes it."""

    @property
    def has_outcomes(self) -> bool:
        """Whether any command has its outcome."""
        return self._left < len(self._outcomes)

    def is_refused(self, position: int) -> bool:
        """Return whether a command has ended without a result."""
        outcome = self._outcomes[position]
        return outcome is not None and outcome.error is not None

    def refuse(self, position: int, error: NokvError) -> None:
        """Record an error for a command that was not replicated or whose outcome is unknown."""
        leader = self._all.leader_address() if isinstance(error, NotLeader) else ""
        self._settle(position, WireOutcome(b"", error_reply(error, leader)))

    def propose(self, position: int, command: Command, payload: bytes) -> None:
        """Propose a command now."""
        proposals, share = self._all, self._share
        cost_s = 0.0 if share is None else share.begin(type(command.op), len(payload))

        def done(outcome: Outcome) -> None:
            if share is None:
                proposals.leave_log()
            else:
                share.end(cost_s)
            if not isinstance(outcome, Committed):
                self.refuse(position, proposal_error(outcome))
            elif type(command.op) in _MEET_LOCKS and self._recall(
                position, command, payload, outcome
            ):
                return
            elif not (position in self._turns and self._hold(position, command, payload, outcome)):
                if wait_s := proposals.wait_s(command, self.call):
                    self._waits[position] = wait_s
                self._settle(position, WireOutcome(proposals.machine.first_answer(outcome.result)))

        proposals.in_log += share is None
        proposals.propose(payload, done)

    def _recall(self, position: int, command: Command, payload: bytes, outcome: Committed) -> bool:
        """Recall the cached locks that a command has met. Return whether it waits for them here."""
        result, locks = result_codec.decode(outcome.result), self._all.locks
        met = () if result.fields is None else result.fields.cached_locks
        if met and result.code == Delegated.code:
            locks.hold(self.call, met, self._wait(position, self._again, command, payload))
            return True
        locks.recall(met)
        return False

    # ------------------------------------------------------------ while there are delegations

    def propose_in_order(self, position: int, command: Command, payload: bytes) -> None:
        """Propose a command that may be held back, after those that it depends on."""
        turn = self._turns[position] = Turn(command)
        self._all.order.add(turn)
        self._all.grants += turn.kind in _GRANTS
        self._follow(position, command, payload)

    def _follow(self, position: int, command: Command, payload: bytes) -> None:
        earlier = self._all.order.before(self._turns[position])
        if earlier is None:
            self.propose(position, command, payload)
        else:
            earlier.followers.append(self._wait(position, self._followed, command, payload))

    def _followed(
        self, position: int, command: Command, payload: bytes, *, is_applied: bool
    ) -> None:
        if not self._resume(position):
            return
        if is_applied:
            self._follow(position, command, payload)
        else:
            self.refuse(position, NotReady("an earlier command for this path was refused"))

    def _hold(self, position: int, command: Command, payload: bytes, outcome: Committed) -> bool:
        """Return whether a command waits for recalls. If so, propose it again after their end."""
        recalls = self._all.recalls
        if not recalls.has_held_back:
            return False
        result = result_codec.decode(outcome.result)
        if result.code == Delegated.code:
            turn, again = self._turns[position], self._wait(position, self._again, command, payload)
            turn.holds += 1
            recalls.hold(result.version, again, is_repeated=turn.holds > 1)
        return result.code == Delegated.code

    def _again(self, position: int, command: Command, payload: bytes) -> None:
        """Propose a command that was held back, if its client still waits and this node leads."""
        if not self._resume(position):
            return
        if self.call.open and self._all.recalls.leads:
            self.propose(position, command, payload)
        else:
            self.refuse(position, NotReady(_WAITED))

    def _wait(
        self, position: int, then: Callable[..., None], command: Command, payload: bytes
    ) -> Callable[..., None]:
        """Note that a command waits outside the log, and return the function that resumes it."""
        self._all.stalled.setdefault(self, self._all.now_s())
        resume = self._waiting[position] = partial(then, position, command, payload)
        return resume

    def _resume(self, position: int) -> bool:
        """End the wait of a command. Return False if it was refused meanwhile."""
        was_waiting = self._waiting.pop(position, None) is not None
        if not self._waiting:
            self._all.stalled.pop(self, None)
        return was_waiting

    def refuse_waiting(self) -> None:
        """Refuse the commands that wait outside the log."""
        for position, resume in list(self._waiting.items()):
            self._all.recalls.forget(resume)
            self._resume(position)
            self.refuse(position, NotReady(_WAITED))

    # ------------------------------------------------------------ outcomes

    def _settle(self, position: int, outcome: WireOutcome) -> None:
        assert self._outcomes[position] is None, "a command got two outcomes"
        self._outcomes[position] = outcome
        if (turn := self._turns.get(position)) is not None:
            self._all.order.remove(turn)
            self._all.grants -= turn.kind in _GRANTS
            for follower in turn.followers:  # later, because a long chain would be a deep recursion
                asyncio.get_running_loop().call_soon(
                    partial(follower, is_applied=outcome.error is None)
                )
        self._left -= 1
        if not self._left:
            self._answer()

    def _answer(self) -> None:
        """Answer the batch. If only some outcomes must wait, the client asks for those again."""
        waits, outcomes = self._waits, [one for one in self._outcomes if one is not None]
        if waits and len(waits) < len(outcomes):
            later = WireOutcome(b"", error_reply(Unavailable("the answer waits for other clients")))
            outcomes = [later if at in waits else one for at, one in enumerate(outcomes)]
            waits = {}
        reply = ResultsReply(tuple(outcomes))
        if waits:
            asyncio.get_running_loop().call_later(max(waits.values()), self.call.answer, reply)
        else:
            self.call.answer(reply)
