"""Apply each entry a second time, on a machine without caches, and compare the two.

Each replica has answered other reads and was started at another time, so its caches differ. If an
entry's effect depends on a cache, the replicas diverge.

    machine = add_cold_twin(StateMachine(kv))
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from tests.machine.cache_audit import audit

from nokv.state.machine import StateMachine
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import Position
from nokv.state.store.txn import Txn
from nokv.types.commands import Command

Rows = Iterable[tuple[bytes, bytes | None]]
Changes = dict[tuple[Family, bytes], bytes | None]


class Diverged(AssertionError):
    """An entry has another effect without caches."""


def add_cold_twin(machine: StateMachine) -> StateMachine:
    """Check all further entries of a machine, also after `reload`. Return the same machine.

    Its `apply` then raises Diverged, or the audit's Outdated. The twin never writes to the store.
    """
    machine.apply = partial(_apply_twice, machine)
    return machine


def _apply_twice(
    warm: StateMachine, position: Position, wall_ns: int, cluster_ns: int, payloads: Sequence[bytes]
) -> Iterator[bytes]:
    entry = position, wall_ns, cluster_ns, payloads
    overlay = _Overlay(warm._kv)
    # Tests may change the counters in memory, which only the next entry stores.
    overlay.write(Family.META, [(keys.COUNTERS, warm._txn.encode(warm.counters))])
    cold = _ColdMachine(overlay)
    audit(warm._txn, cold._txn)
    cold_answers, cold_changes = list(cold.apply(*entry)), overlay.changes()

    answers, earlier_effects = [], len(warm.effects)
    recorder = warm._txn._kv = _Recorder(warm._kv)
    for answer in type(warm).apply(warm, *entry):
        answers.append(answer)
        yield answer
    warm._txn._kv = warm._kv

    for what, with_caches, without in (
        ("results", answers, cold_answers),
        ("rows", recorder.changes.items(), cold_changes.items()),
        ("effects", warm.effects[earlier_effects:], cold.effects),
    ):
        if with_caches != without:
            raise Diverged(
                f"other {what} without caches for entry {position.index}: {warm.commands}\n"
                f"only with caches: {[one for one in with_caches if one not in without]}\n"
                f"only without: {[one for one in without if one not in with_caches]}"
            )


class _ColdMachine(StateMachine):
    """Applies no series, and loads a new `Txn` from the store for each command.

    So no cache outlives a command, including those that this module does not know.
    """

    def reload(self) -> None:
        super().reload()
        _disable_caches(self._txn)

    def _apply_all(self, commands: Sequence[Command], *rest: Any) -> Iterator[tuple[bytes, bytes]]:
        for number, command in enumerate(commands):
            if number:
                self._txn.flush()
                self._txn = Txn(self._kv, self._counters)
                _disable_caches(self._txn)
            yield self._apply_one(command, *rest)


class _AlwaysEmpty(dict):
    def __setitem__(self, key: object, value: object) -> None:
        """Drop the value."""


def _disable_caches(txn: Txn) -> None:
    """Let the known caches remain empty within a command too."""
    txn.shown = txn.walks = txn.parents = txn.ancestors = _AlwaysEmpty()


class _Overlay:
    """Reads a store, and keeps all writes to itself."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._rows: dict[Family, dict[bytes, bytes | None]] = defaultdict(dict)

    def get(self, family: Family, key: bytes) -> bytes | None:
        rows = self._rows[family]
        return rows[key] if key in rows else self._kv.get(family, key)

    def scan(self, family: Family, start: bytes, end: bytes, *, reverse: bool = False) -> Rows:
        stored = self._kv.scan(family, start, end, reverse=reverse)
        own = {key: value for key, value in self._rows[family].items() if start <= key < end}
        if not own:
            return stored
        rows = sorted((dict(stored) | own).items(), reverse=reverse)
        return (row for row in rows if row[1] is not None)

    def write(self, family: Family, items: Rows) -> None:
        self._rows[family].update(items)

    def changes(self) -> Changes:
        """Return the rows that differ from those of the store."""
        return {
            (family, key): value
            for family, rows in self._rows.items()
            for key, value in rows.items()
            if value != self._kv.get(family, key)
        }


class _Recorder:
    """Writes to a store, and notes the rows that this changes."""

    def __init__(self, kv: KV) -> None:
        self._kv, self.get, self.scan = kv, kv.get, kv.scan
        self.changes: Changes = {}

    def write(self, family: Family, items: Rows) -> None:
        rows = list(items)
        for key, value in rows:
            if value != self.get(family, key):
                self.changes[family, key] = value
        self._kv.write(family, rows)
