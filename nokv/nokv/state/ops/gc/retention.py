"""Which ended holds the earlier states still need, for continuous backup and its drills.

An earlier state needs a hold that had not ended yet, or that one of its snapshots or clones kept.
So the deletion of such a pin leaves a record, until no retained state has that pin.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import Drop
from nokv.state.store.txn import Txn
from nokv.types.gc import EndedPinsReply, ForgetPins, ListEndedPins, Reason, Why
from nokv.types.limits import PAGE_MAX
from nokv.types.results import Done
from nokv.types.streams import Retention
from nokv.types.values import Caller

_PIN_BYTES = keys.U64X2.size


def retained_for(rows: Rows, drop: Drop, retention: Retention, now_ns: int) -> Reason | None:
    """Return why an earlier state needs the objects of a row, or None."""
    if not (retention.keep_ns or retention.versions) or not drop.body:
        return None
    if drop.history and not drop.objects:
        return None
    return next(filter(None, (_reason(*one, retention, now_ns) for one in _uses(rows, drop))), None)


def _uses(rows: Rows, drop: Drop) -> Iterator[tuple[int, int, int]]:
    """Yield (first version, ending version, its time) for a row, and for its deleted pins."""
    yield drop.born, drop.death, drop.cluster_ns
    start, end = keys.ended_pin(drop.view, drop.born), keys.ended_pin(drop.view, drop.death)
    for key, value in rows.scan(Family.META, start, end):
        yield _span(key, value)


def _span(key: bytes, value: bytes) -> tuple[int, int, int]:
    ended, ended_ns = keys.U64X2.unpack(value)
    return int.from_bytes(key[-8:]), ended, ended_ns


def _reason(first: int, end: int, end_ns: int, retention: Retention, now_ns: int) -> Reason | None:
    for version in retention.versions:
        if first <= version < end:
            return Reason(Why.DRILL, at=version)
    if retention.keep_ns and now_ns - end_ns <= retention.keep_ns:
        return Reason(Why.HISTORY, at=min(end_ns + retention.keep_ns, 2**63 - 1))
    return None


def list_ended_pins(txn: Txn, _caller: Caller, request: ListEndedPins) -> EndedPinsReply:
    """Answer `ListEndedPins`."""
    prefix, now_ns = keys.ENDED_PIN_PREFIX, txn.counters.cluster_ns
    found = txn.scan(Family.META, prefix + request.after[:_PIN_BYTES], keys.after_prefix(prefix))
    rows = [(key.removeprefix(prefix), value) for key, value in islice(found, PAGE_MAX + 1)]
    free = [one for one in rows[:PAGE_MAX] if not _reason(*_span(*one), request.retention, now_ns)]
    more = len(rows) > PAGE_MAX
    return EndedPinsReply(tuple(map(b"".join, free)), more, rows[-1][0] if more else b"")


def forget_pins(ctx: Context, op: ForgetPins) -> Done:
    """Delete records of deleted pins, unless another pin of that version was deleted since."""
    if len(op.pins) > PAGE_MAX:
        raise InvalidArgument("more than {} pins", PAGE_MAX)
    for one in op.pins:
        key = keys.ENDED_PIN_PREFIX + one[:_PIN_BYTES]
        if ctx.txn.get(Family.META, key) == one[_PIN_BYTES:]:
            ctx.txn.delete_row(Family.META, key)
    return Done()


HANDLERS: dict[type, Callable[[Context, Any], Any]] = {ForgetPins: forget_pins}
