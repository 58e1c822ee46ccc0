"""List, hold and end the moments of a volume's history. Read one with `Options.at_version`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace

from nokv.client.cluster.calls import change, query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.paths import AnyPath
from nokv.client.paths import at as address
from nokv.errors import (
    InvalidArgument,
    NotPermitted,
    NotSupported,
    PermissionDenied,
    SessionExpired,
    VersionNotPinned,
)
from nokv.paging import Pages
from nokv.types.formats import HISTORY_FORMAT
from nokv.types.moments import (
    ChangeHistory,
    GetHistorySetting,
    HistoryChange,
    HistorySetting,
    HoldMoment,
    ListMoments,
    ListRetained,
    MomentsReply,
    RecordMoment,
    ReleaseMoment,
    Retained,
    RetainedReply,
    SetHistory,
)
from nokv.types.reads import PRESENT
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.values import At


async def list_moments(core: Core, options: Options, at: At) -> MomentsReply:
    """Return what an address was at each moment that the caller may read, oldest first."""
    options = options._replace(at_version=PRESENT, snapshot="")

    async def read(there: Core) -> MomentsReply:
        found = MomentsReply((), more=False, after=0, is_on=False)
        if await there.speaks(HISTORY_FORMAT):
            async for page in Pages(
                lambda after: query(there, options, ListMoments(at, after), MomentsReply), 0
            ):
                found = replace(page, rows=found.rows + page.rows)
        return found

    return await on_shard(core, options, at, read)


@asynccontextmanager
async def holding(core: Core, options: Options, at: At, version: int) -> AsyncIterator[None]:
    """Keep a moment of an address and the workspaces below it during the block.

    It still ends with the session, by `change_history`, and if a node's disk is nearly full.
    """
    there, deadline_s = await core.shards.core(shard_of(version)), options.deadline_s

    def release(held: Result) -> ReleaseMoment:
        return ReleaseMoment(held.version)

    for _ in range(2):
        session = await there.session(deadline_s)
        held = await there.acquire(
            session, HoldMoment(at, version), deadline_s, release, options.caller
        )
        if held is not None:
            break
    else:
        raise SessionExpired("the session has ended twice")
    try:
        yield
    finally:
        if (releasing := there.undo(session, release(held))) is not None:
            await asyncio.wait([releasing], timeout=deadline_s)


async def list_retained(core: Core, options: Options) -> list[Retained]:
    """Return the history of each workspace in all shards; nothing if the volume keeps none."""
    found = []
    async for there in core.shards.answering():
        found += await retained_in(there, options)
    return found


async def retained_in(core: Core, options: Options) -> list[Retained]:
    """Return the same for one shard."""
    if not await core.speaks(HISTORY_FORMAT):
        return []
    views: dict[int, Retained] = {}
    async for page in Pages(
        lambda after: query(core, options, ListRetained(after), RetainedReply), b""
    ):
        for row in page.rows:
            if known := views.get(row.view):
                size_bytes, files = known.size_bytes + row.size_bytes, known.files + row.files
                views[row.view] = replace(known, size_bytes=size_bytes, files=files)
            else:
                views[row.view] = replace(row, path=await _path_of_view(core, row.path))
    return list(views.values())


async def _path_of_view(core: Core, path: bytes) -> bytes:
    """Return the path that programs use. Placed directories of a shard share one history."""
    if core.shard and path == b"/":
        placed = (await core.shards.placed()).values()
        paths = (one.path for one in placed if one.shard == core.shard and one.path)
        return min(
            paths,
            key=lambda one: (one.startswith(b"/.nokv/"), one),
            default=b"(shard %d)" % core.shard,
        )
    return await core.shards.path_of(core.shard, path) if path.startswith(b"/") else path


async def change_history(core: Core, options: Options, path: AnyPath, how: HistoryChange) -> None:
    """End the history of a workspace, or switch it off or on."""
    await _need_format(core)
    await change(core, options, ChangeHistory(address(path), how))
    if how == HistoryChange.ON:
        return
    rows = (await list_moments(core, options, address(path))).rows
    for root in {At(one.attr.view, one.attr.inode) for one in rows if one.attr}:
        # An earlier workspace at this path, such as the one that a restore has brought back.
        with suppress(InvalidArgument, NotPermitted, PermissionDenied, VersionNotPinned):
            for newest in (await list_moments(core, options, root)).rows[-1:]:
                await change(core, options, ChangeHistory(root, how, newest.version))


async def keeps_history(core: Core) -> bool:
    """Return the volume's setting."""
    if not await core.speaks(HISTORY_FORMAT):
        return False
    return (await core.read(GetHistorySetting(), HistorySetting)).is_on


async def set_history(
    core: Core, *, is_on: bool, minute_s: float = 60, hour_s: float = 3600
) -> None:
    """Set whether all shards keep a history; for operators. Tests shorten minute and hour."""
    op = SetHistory(is_on, round(minute_s * 1e9), round(hour_s * 1e9))
    async for there in core.shards.every():
        await _need_format(there)
        await there.propose(op, (), core.config.deadline_s)


async def record_now(core: Core) -> None:
    """Record the current state of all shards at once, as tests need it; for operators."""
    async for there in core.shards.every():
        await there.propose(RecordMoment(), (), core.config.deadline_s)


async def _need_format(core: Core) -> None:
    if not await core.speaks(HISTORY_FORMAT):
        raise NotSupported("this cluster is too old to keep a history", hint="upgrade all nodes")
