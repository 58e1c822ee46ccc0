"""Asks the nodes about continuous backup, and waits for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.errors import NotSupported, Unavailable
from nokv.types.formats import RETENTION_FORMAT, STREAM_FORMAT
from nokv.types.streams import BEHIND_S, AfterCopy, SetKeep, SetStreaming, Switch
from nokv.wire.codec import expect
from nokv.wire.rpc import GetStream, StreamStatus
from nokv.wire.sessionless import proposal, result_of

if TYPE_CHECKING:
    from nokv.client.cluster.core import Core

PAUSE_S: Final = 0.005
PAUSE_MAX_S: Final = 0.1


class BackupStatus(NamedTuple):
    """The continuous backup of one shard."""

    shard: int
    is_on: bool = False
    is_restorable: bool = False
    """Whether the bucket is known to have a state of this shard."""
    lag_s: float = 0.0
    """The age of the oldest change that the bucket lacks; 0 if it has every change."""
    problem: str = ""
    """Why the backup fails, or empty."""
    copies: tuple[str, ...] = ()
    """Clusters that were restored from it. Their files remain in the bucket while they exist."""
    earliest_ns: int = 0
    """A restore reaches each moment from this one on, in ns since 1970; 0 if that is unknown."""
    keep_s: float = 0.0
    """For how long a moment remains within reach."""

    @property
    def needs_attention(self) -> bool:
        """Whether the backup fails, or is far behind."""
        return bool(self.problem) or self.lag_s >= BEHIND_S


async def backup_status(core: Core) -> AsyncIterator[BackupStatus]:
    """Yield the status of each shard, as its leader knows it."""
    switch = await read_switch(core)
    async for shard in core.shards.every():
        if not switch.number:
            yield BackupStatus(shard.shard)
            continue
        one = await stream_status(shard)
        is_stored = one.switch == switch and one.shipped_index > 0
        yield BackupStatus(
            shard.shard,
            switch.is_on,
            is_stored,
            one.lag_ms / 1000,
            one.problem,
            one.copies,
            one.upkeep.earliest_ns if is_stored else 0,
            one.upkeep.retention.keep_ns / 1e9,
        )


async def stream_status(core: Core, *, flush: bool = False, check: bool = False) -> StreamStatus:
    """Return the status of a shard, in a cluster whose switch has been set."""
    reply = await core.router.call_leader(GetStream(flush, check=check), core.config.deadline_s)
    return expect(reply, StreamStatus)


async def read_switch(core: Core) -> Switch:
    """Return whether continuous backup is on."""
    first = await core.shards.core(0)
    return (await stream_status(first)).switch if await first.speaks(STREAM_FORMAT) else Switch()


async def set_switch(core: Core, *, is_on: bool) -> None:
    """End the present stream, and begin a new one if `is_on`. Needs the admin secret."""
    first = await core.shards.core(0)
    if not await first.speaks(STREAM_FORMAT):
        raise NotSupported(
            "this cluster is too old for continuous backup", hint="upgrade all nodes"
        )
    # Without a session, because nodes that refuse writes open none.
    command = proposal(SetStreaming(is_on))
    result_of(await first.router.call_leader(command, core.config.deadline_s))


async def set_keep(core: Core, keep_ns: int) -> None:
    """Set how far a restore can reach back. Needs the admin secret."""
    async for shard in core.shards.every():
        if not await shard.speaks(RETENTION_FORMAT):
            raise NotSupported(
                "this cluster is too old to keep a history", hint="upgrade all nodes"
            )
    first = await core.shards.core(0)
    await first.propose(SetKeep(keep_ns), (), core.config.deadline_s)


async def flush(
    core: Core, shards: Iterable[int] | None = None, *, check: bool = False
) -> list[AfterCopy]:
    """Wait until the bucket has all that some shards, by default all, have acknowledged.

    With `check`, the workers also list their streams, and repair them. Returns the last change of
    each shard. Does nothing while continuous backup is off. Raises Unavailable after the client's
    deadline.
    """
    switch = await read_switch(core)
    if not switch.is_on:
        return []
    if shards is None:
        shards = [0, *(one.number for one in await core.shards.listed())]
    return [await _flush(await core.shards.core(n), switch.number, check=check) for n in shards]


async def back_up_copy(core: Core, source: int, target: int) -> None:
    """Let each restore have the present state of shard `target`, if it has a later one of `source`.

    Shard 0 has the ways to both, so it counts on both sides. Raises as `flush`.
    """
    for change in await flush(core, {0, target}):
        for number in {0, source} - {change.shard}:
            shard = await core.shards.core(number)
            if await shard.speaks(RETENTION_FORMAT):
                await shard.propose(change, (), core.config.deadline_s, local=True)


async def _flush(core: Core, number: int, *, check: bool) -> AfterCopy:
    loop = asyncio.get_running_loop()
    end_s, pause_s = loop.time() + core.config.deadline_s, PAUSE_S
    check = check and await core.speaks(RETENTION_FORMAT)
    status = await stream_status(core, flush=True, check=check)
    index, wall_ns, asked = status.due_index, status.due_wall_ns, status.check_due * check
    while status.switch.number < number or (
        status.switch.is_on and (status.shipped_index < index or status.upkeep.checked < asked)
    ):
        if loop.time() > end_s:
            what = (
                "lacks the latest changes" if status.shipped_index < index else "is not confirmed"
            )
            message = f"the continuous backup of shard {core.shard} {what}"
            reason = status.problem and f": {status.problem}"
            raise Unavailable(message + reason, hint="see nokv backup status")
        await asyncio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, PAUSE_MAX_S)
        is_lost = status.check_due < asked  # with its leader
        status = await stream_status(core, flush=status.due_index < index, check=is_lost)
    return AfterCopy(core.shard, index, wall_ns)
