"""Which moments a shard keeps, and how they end (docs/reference/rules.md: Recent states)."""

from __future__ import annotations

from collections.abc import Container, Iterator

from msgspec.structs import replace

from nokv.state.context import JOB_MOMENT, Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows, Source
from nokv.state.store.records import Moments, StoredMoment
from nokv.state.store.txn import Txn
from nokv.types.moments import HOURS, MINUTES


def recent(history: Moments, now_ns: int) -> list[int]:
    """Return the newest moment, and those that were current in the last minutes, ascending."""
    first_ns = (now_ns // history.minute_ns - MINUTES + 1) * history.minute_ns
    newest = history.kept[-MINUTES - 1 :]
    return [one.version for one in newest if one.until_ns is None or one.until_ns >= first_ns]


def _is_hourly(moment: StoredMoment, hour_ns: int, now_ns: int) -> bool:
    hour = ((moment.until_ns or 0) - 1) // hour_ns
    return hour * hour_ns >= moment.cluster_ns and hour > now_ns // hour_ns - HOURS


def expired(txn: Txn, now_ns: int) -> set[int]:
    """Return the moments that are neither recent, nor hourly, nor held."""
    history = txn.history
    over = {one.version for one in history.kept if not _is_hourly(one, history.hour_ns, now_ns)}
    over.difference_update(recent(history, now_ns))
    return over and over - {version for version, _ in holds_of(txn)}


def is_due(txn: Txn, now_ns: int) -> bool:
    """Whether files have changed since the newest moment, and this minute has none yet."""
    history = txn.history
    if not history.is_on or not history.kept:
        return history.is_on
    newest = history.kept[-1]
    if now_ns // history.minute_ns <= newest.cluster_ns // history.minute_ns:
        return False
    if history.is_outdated or history.next_drop != txn.counters.next_drop:
        return True
    later = newest.version + 2  # `RecordMoment` takes two versions, and the moment has the first
    events = txn.scan(Family.EVENT, keys.pack(later), b"\xff" * 9)
    return txn.counters.first_event >= later or next(events, None) is not None


def end(ctx: Context, versions: Container[int]) -> None:
    """End moments in all views."""
    history = ctx.txn.history
    for version in (one.version for one in history.kept if one.version in versions):
        ctx.add_job(JOB_MOMENT, 0, version)
    kept = tuple(one for one in history.kept if one.version not in versions)
    if kept != history.kept:
        ctx.txn.set_history(replace(history, kept=kept))


def end_all(ctx: Context) -> None:
    """End all moments of the shard."""
    end(ctx, ctx.txn.moment_versions)


def holds_of(rows: Rows) -> Iterator[tuple[int, int]]:
    """Yield (moment, view) of each hold. The moment may have ended nevertheless."""
    prefix = keys.MOMENT_HOLD_PREFIX
    for _, value in rows.scan(Family.META, prefix, keys.after_prefix(prefix)):
        yield keys.U64X2.unpack(value)


def holds_of_session(rows: Rows, session_id: int) -> list[bytes]:
    """Return the keys of a session's holds."""
    start, stop = keys.moment_hold(session_id, 0), keys.moment_hold(session_id, 2**64 - 1)
    return [key for key, _ in rows.scan(Family.META, start, stop)]


def views_around(source: Source, view: int) -> Iterator[int]:
    """Yield a view and the existing ones that contain it, or did so, innermost first."""
    while (record := source.view(view)) is not None:
        yield view
        if record.holder is None:
            return
        view = record.holder[0]


def dispensable(txn: Txn, view: int, holds: Container[tuple[int, int]], now_ns: int) -> list[int]:
    """Return the oldest moments of a view, up to the first recent or held one."""
    first_recent = min(recent(txn.history, now_ns), default=0)
    around, found = list(views_around(txn, view)), []
    for version in txn.moments(view):
        if version >= first_recent or any((version, one) in holds for one in around):
            break
        found.append(version)
    return found
