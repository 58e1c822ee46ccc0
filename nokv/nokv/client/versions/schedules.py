"""`fs.schedules`: set, list and remove schedules of snapshots."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from nokv.client.arguments import checked_methods
from nokv.client.cluster.calls import query
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.paths import AnyPath, at, components, plain_path, shown_path
from nokv.client.reads import Part
from nokv.client.versions.retention import warn_if_ordinary
from nokv.errors import InvalidArgument, NotFound, NotSupported
from nokv.paging import Pages
from nokv.types.formats import SCHEDULE_FORMAT
from nokv.types.limits import SNAPSHOTS_MAX
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.schedules import (
    PERIODS_NS,
    ListSchedules,
    RemoveSchedule,
    ScheduleInfo,
    SchedulesReply,
    SetSchedule,
)
from nokv.types.shards import shard_of


@checked_methods
class Schedules(Part):
    """The schedules by which the cluster takes snapshots: `fs.schedules`."""

    async def set(
        self, path: AnyPath, *, minutely: int = 0, hourly: int = 0, daily: int = 0, weekly: int = 0
    ) -> ScheduleInfo:
        """Let the cluster take snapshots of a directory, beginning now. Return the schedule.

        It takes one in each of the shortest periods that have a count, unless the directory is
        unchanged or empty. `hourly=24` retains a snapshot for each of the last 24 hours that have
        one. A second call replaces all counts, which apply from the next snapshot on.

        It warns unless the directory is a workspace, because the snapshots of an ordinary
        directory also retain files that are deleted outside it.

        Raises:
            InvalidArgument: no count is above 0, or one is out of range.
            NotPermitted: the caller does not own the directory, or root has set its schedule.
            Forbidden: the client has an access token.
            ResultTooLarge: the counts of all schedules would exceed a limit of snapshots.
            NotSupported: some nodes run an older version.
        """
        op = SetSchedule(at(path), plain_path(path), (minutely, hourly, daily, weekly))
        for name, count in zip(PERIODS_NS, op.counts, strict=True):
            if type(count) is not int or not 0 <= count < SNAPSHOTS_MAX:
                message = f"{name} must be a number from 0 to {SNAPSHOTS_MAX - 1}, got {count!r}"
                raise InvalidArgument(message)

        async def send(core: Core) -> ScheduleInfo:
            if not await core.speaks(SCHEDULE_FORMAT):
                message = "this cluster is too old for scheduled snapshots"
                raise NotSupported(message, hint="upgrade all nodes")
            await core.propose(op, (), self._options.deadline_s, self._options.caller)
            return await self._find(path, await self._of_shard(core))

        row = await on_shard(self._core, self._options, op, send)
        await warn_if_ordinary(self._core, self._options, row.path_text, row.view, row.inode)
        return row

    async def list(self, path: AnyPath | None = None) -> tuple[ScheduleInfo, ...]:
        """Return all schedules that the caller may see, or those at or below `path`, by path."""
        base = self._core.root if path is None else components(plain_path(path))
        base = inside(base, self._core.root)
        rows = [
            row
            async for core in self._core.shards.answering()
            for row in await self._of_shard(core)
            if components(row.path)[: len(base)] == base
        ]
        return tuple(sorted(rows, key=lambda row: row.path))

    async def remove(self, path: AnyPath) -> ScheduleInfo:
        """Remove a schedule and return it. Its snapshots remain until you delete them.

        If a removed directory had this path too, its schedule is removed first.

        Raises:
            NotFound: the directory has no schedule.
            NotPermitted: only root and the user who set the schedule may do this.
            Forbidden: the client has an access token.
        """
        rows = await self.list()
        gone = [row for row in rows if not row.inode and row.path == plain_path(path)]
        found = gone[0] if gone else await self._find(path, rows)
        await self._do_in(shard_of(found.number), RemoveSchedule(found.number))
        return found

    async def _find(self, path: AnyPath, rows: tuple[ScheduleInfo, ...]) -> ScheduleInfo:
        attr = (await self._ask(GetAttr(at(path)), AttrReply)).attr
        for row in rows:
            if (row.view, row.inode) == (attr.view, attr.inode):
                return row
        message = f"{shown_path(plain_path(path))} has no schedule"
        raise NotFound(message, hint="list them: nokv snapshot schedule list")

    async def _of_shard(self, core: Core) -> tuple[ScheduleInfo, ...]:
        async def read(after: int) -> SchedulesReply:
            return await query(core, self._options, ListSchedules(after), SchedulesReply)

        if not await core.speaks(SCHEDULE_FORMAT):
            return ()
        rows, path_of = [], partial(core.shards.path_of, core.shard)
        async for page in Pages(read, 0, lambda page: page.rows[-1].number):
            for row in page.rows:
                rows += [replace(row, path=await path_of(row.path)) if row.inode else row]
        return tuple(rows)
