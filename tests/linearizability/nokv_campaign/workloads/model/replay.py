"""Finds one order of all calls in which each answer is the reference model's.

The model applies the committed log, which proposes the order of the changes. The history decides
whether that order is possible:

- The model advances only when a call returns whose answer it has not given since the call began.
  So each call gets the earliest possible point, which leaves the most room for later ones.
- It never passes a command of a call that has not begun.
- A command may alter the namespace only as its call demands, and only one command of a call may.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from copy import copy
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv.types.commands import Command
from nokv.types.shards import shard_of
from nokv.wire.codec import decode_command
from nokv_campaign import applied_log
from nokv_campaign.applied_log import Entry
from nokv_campaign.histories import HistoryError
from nokv_campaign.record import PROCESSES
from nokv_campaign.workloads.model.calls import CHANGES, DONE, Call, History, read_history
from nokv_campaign.workloads.model.oracle import Oracle
from nokv_campaign.workloads.workload import Finding
from nokv_model.model import Model

SHOWN: Final = 4
"""A report has so many of the last changes, of the model's answers, and of wrong objects."""
FORGET_ENTRIES: Final = 100
"""After so many log entries, the model forgets its past, which would slow each command down."""
FORGET_NS: Final = 20 * 10**9
"""It keeps contents for so long after their end, because an open file may still lease them."""


class _Violation(Exception):
    """Carries a Finding."""


class _Step(NamedTuple):
    entry: Entry
    command: Command | None
    """None: only the time passes, which may end leases."""
    call: Call | None


def check(history: Path) -> list[Finding]:
    """Return the first answer in a recorded history that differs from the model's."""
    recorded = read_history(history)
    try:
        log = applied_log.read(history.with_name(applied_log.FOLDER), shard_of(*recorded.top))
        if not log:
            raise HistoryError(f"the folder {applied_log.FOLDER} beside it lacks the committed log")
        _Replay(recorded, log).run()
    except applied_log.Disagreement as error:
        return [Finding(str(error))]
    except _Violation as violation:
        return list(violation.args)
    return []


def _steps(history: History, log: list[Entry]) -> Iterator[_Step]:
    shard = shard_of(*history.top)
    for entry in log:
        yield _Step(entry, None, None)
        for command in map(decode_command, entry.payloads):
            yield _Step(entry, command, history.senders.get((shard, command.session, command.seq)))


class _Replay:
    def __init__(self, history: History, log: list[Entry]) -> None:
        self._history = history
        self._steps = _steps(history, log)
        self._next = next(self._steps, None)
        self._model = Model()
        self._oracle = Oracle(self._model, history.top)
        self._namespace = self._oracle.namespace(self._model)
        self._entry = 0
        self._begun: set[Call] = set()
        self._applied: set[Call] = set()
        self._recent: deque[Call] = deque(maxlen=SHOWN)
        self._unexplained: dict[Call, list[Any]] = {}
        """The calls whose answer the model has not given yet, and the answers that it gave."""
        self._unlisted: dict[Call, set[str]] = {}
        """For each listing of the bucket, what it lacks of the objects named when it began."""

    def run(self) -> None:
        while self._history.top not in self._model.state.forest.inodes and self._advance():
            pass
        for call in self._history.events:
            if call not in self._begun:
                self._begin(call)
                continue
            while call in self._unexplained:
                if not self._advance():
                    raise self._differs(call)
        while self._advance():
            pass

    def _begin(self, call: Call) -> None:
        self._begun.add(call)
        if call.end != "ok" or call.argument[0] == "die":
            return
        if call.argument[0] == "objects":
            self._unlisted[call] = self._oracle.objects() - set(call.answer)
        else:
            self._unexplained[call] = []
            self._compare(call)

    def _compare(self, call: Call) -> None:
        """Explain a read or a refusal by the present state, if possible."""
        if call.answer != DONE:
            answers, earlier = self._oracle.answers(call.argument), self._unexplained[call]
            if call.answer in answers:
                del self._unexplained[call]
            elif answers[0] not in earlier:
                earlier.append(answers[0])

    def _advance(self) -> bool:
        """Take the next step of the log. Return False if it cannot have happened yet."""
        if self._next is None:
            return False
        entry, command, call = self._next
        if call and call not in self._begun:
            return False
        self._next, self._entry = next(self._steps, None), entry.number
        if command:
            self._apply(command, call)
        else:
            self._model.apply(entry.wall_ns, entry.cluster_ns, [])
            self._namespace = self._oracle.namespace(self._model)
            if not entry.number % FORGET_ENTRIES:
                self._model.state.forget(entry.cluster_ns - FORGET_NS)
        if call:
            self._check_listings(call.call_ns)
        for waiting in list(self._unexplained):
            self._compare(waiting)
        return True

    def _apply(self, command: Command, call: Call | None) -> None:
        model, oracle, before = self._model, self._oracle, self._namespace
        is_due = call and call.argument[0] in CHANGES and call not in self._applied
        answer, wanted = oracle.tried(call.argument) if call and is_due else ("", model)
        model.apply(model.wall_ns, model.cluster_ns, [command])
        self._namespace = oracle.namespace(model)
        if self._namespace == before:
            if call in self._unexplained and call.answer == DONE != answer:
                self._unexplained[call].append(answer)
            return
        effect = f"{type(command.op).__name__} in log entry {self._entry}"
        if call is None:
            raise _Violation(Finding(f"{effect} changed the namespace, but no call asked for it."))
        if not is_due:
            raise self._violation(call, f"{effect} changed the namespace once too often.")
        if call.end != "info" and call.answer != DONE:
            raise self._violation(call, f"But it took effect, by {effect}.")
        if answer != DONE:
            raise self._violation(call, f"The model answers {answer!r} at {effect}.")
        left, asked = self._namespace, oracle.namespace(wanted)
        for have, want in (left.tree, asked.tree), (left.snapshots, asked.snapshots):
            if have != want:
                raise self._violation(call, f"{effect} leaves {have}. The model has {want}.")
        self._applied.add(call)
        self._recent.append(call)
        self._unexplained.pop(call, None)

    def _check_listings(self, now_ns: int) -> None:
        """Check that earlier listings have each object that was named before and after them."""
        for call in [one for one in self._unlisted if one.return_ns < now_ns]:
            if lost := self._unlisted.pop(call) & self._oracle.objects():
                raise self._wrong_objects(call, lost, set())

    # ------------------------------------------------------------ reports

    def _differs(self, call: Call) -> _Violation:
        answers = self._unexplained[call]
        if call.argument[0] == "collected" and isinstance(call.answer, list):
            named, stored = self._oracle.objects(), set(call.answer)
            return self._wrong_objects(call, named - stored, stored - named)
        shown = " or ".join(map(repr, answers[:SHOWN]))
        reason = f"The model answers {shown}" if answers else "It has had no effect"
        return self._violation(call, f"{reason}, up to log entry {self._entry}.")

    def _wrong_objects(self, call: Call, lost: set[str], extra: set[str]) -> _Violation:
        call = copy(call)
        call.answer = f"{len(lost)} missing, {len(extra)} too many"
        names = ", ".join(sorted(lost or extra)[:SHOWN])
        return self._violation(call, f"The model {'names' if lost else 'does not name'} {names}.")

    def _violation(self, call: Call, reason: str) -> _Violation:
        asked = " ".join(map(str, call.argument)).strip()
        answer = "no answer" if call.end == "info" else repr(call.answer)
        text = (
            f"The first answer that differs from the model's: client c{call.process // PROCESSES}"
            f" called `{asked}` at {call.call_ns / 1e9:.3f} s, and got {answer}. {reason}"
        )
        context = tuple(one.operation for one in self._recent if one is not call)
        return _Violation(Finding(text, (call.operation,), context))
