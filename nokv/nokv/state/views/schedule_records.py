"""Read and write the records of snapshot schedules."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Schedule, decode_schedule
from nokv.state.views import snapshots

Taken = list[tuple[str, int]]


def schedules_of(source: Source) -> Iterator[Schedule]:
    """Yield all schedules by their numbers. SNAPSHOTS_MAX limits how many there are."""
    end = keys.after_prefix(keys.SCHEDULE_PREFIX)
    return (decode_schedule(row) for _, row in source.scan(Family.META, keys.SCHEDULE_PREFIX, end))


def store_schedule(ctx: Context, schedule: Schedule) -> None:
    """Write the record of a schedule."""
    ctx.txn.set_row(Family.META, keys.schedule(schedule.number), ctx.txn.encode(schedule))


def taken_by(source: Source, schedule: Schedule) -> Taken:
    """Return its snapshots, without those that users have deleted or renewed."""
    found = ((one, snapshots.stored(source, one[0])) for one in schedule.taken)
    return [one for one, snapshot in found if snapshot is not None and snapshot.automatic]


def note_repack(ctx: Context, births: dict[int, int]) -> None:
    """Mark the snapshots that must be taken again, because else they retain an old pack for ever.

    `births` has the oldest birth of the moved extents in each view.
    """

    def retains(name: str) -> bool:
        snapshot = snapshots.need_snapshot(ctx.txn, name, ctx.cluster_ns)
        views = births.keys() & {snapshot.view, *(one.view for one in snapshot.nested)}
        return any(births[view] <= snapshot.version for view in views)

    for schedule in list(schedules_of(ctx.txn)):
        names = [name for name, _ in taken_by(ctx.txn, schedule)]
        if names and retains(names[-1]) and not any(map(retains, names[:-1])):
            store_schedule(ctx, replace(schedule, repacked=names[-1]))
