"""Snapshots that last as long as a job needs them, and expire if it dies."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from nokv.client import reserved
from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import AnyPath, at, plain_path
from nokv.client.versions.diff import Comparison
from nokv.client.versions.snapshots import (
    LEASE_S,
    Snapshots,
    send_snapshot,
    temporary_snapshot,
)
from nokv.errors import (
    AlreadyExists,
    NokvError,
    NotFound,
    NotPermitted,
    PermissionDenied,
    ResultTooLarge,
    SnapshotGone,
)
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.views import SnapshotReply

log = logging.getLogger("nokv.client")

TTL_S: Final = 600.0
"""How long a renewed snapshot outlives its client."""

RENEWALS: Final = 8
"""Renewals within one time to live, so that some may fail."""

SPARE_S: Final = 3600.0
"""A dataset's snapshot always has this much more than a week, so that renewals are rare."""

ROUND_S: Final = 2.0
"""Clients that compare one directory at the same time share a snapshot in each such period."""

ROUNDS: Final = 8
"""The rounds that a client tries if other clocks are ahead of its own."""

SHARED_TTL_S: Final = 60.0
"""The life of that snapshot, which no client deletes."""


async def take(core: Core, options: Options, path: AnyPath, name: str, ttl_s: float) -> None:
    """Create a snapshot, and renew it until `stop_renewing` or until the client closes."""
    await send_snapshot(core, options, temporary_snapshot(at(path), name, path, ttl_s))

    async def renew() -> None:
        while True:
            await asyncio.sleep(ttl_s / RENEWALS)
            try:
                await Snapshots(core, options).renew(name, ttl_s=ttl_s)
            except NotFound:
                return
            except NokvError as error:
                log.info("snapshot %s was not renewed: %s", name, error)

    task = core.renewing[name] = asyncio.create_task(renew())
    task.add_done_callback(lambda _: core.renewing.pop(name))
    core.cancel_at_close(task)


def stop_renewing(core: Core, name: str) -> None:
    """Let a snapshot of `take` expire."""
    if name in core.renewing:
        core.renewing[name].cancel()


async def release(core: Core, options: Options, name: str) -> None:
    """Delete a snapshot of `take`. If that fails, it expires."""
    stop_renewing(core, name)
    with suppress(NokvError):
        await Snapshots(core, options).delete(name)


async def snapshot_dataset(core: Core, options: Options, path: AnyPath) -> str:
    """Return the name of a snapshot with a directory's present state, which lasts for a week.

    Jobs share one while the directory is unchanged. Otherwise a sweep or a job that restarts often
    would reach the limit of snapshots.
    """
    snapshots, prefix = Snapshots(core, options), f"dataset-{reserved.owner_of(core.caller)}-"
    async with _probe(core, options, path) as now:
        own = [
            one
            for one in await snapshots.list(path)
            if one.name.startswith(prefix) and one.path == plain_path(path)
        ]
        if last := max(own, key=lambda one: one.version, default=None):
            with suppress(NotFound, SnapshotGone, ResultTooLarge):
                if _is_alike(last, now) and (
                    last.version >= now.version
                    or not await _differ(core, options, last.name, now.name)
                ):
                    await keep_dataset(core, options, last)
                    return last.name
        # Clients with the same probe choose the same name. No later snapshot gets it.
        name, ttl_s = prefix + _digest(now.snapshot, now.created_wall_ns), LEASE_S + 2 * SPARE_S
        made = await _create_or_get(core, options, path, name, ttl_s)
        if not _is_alike(made, now) or made.version < now.version:
            made = await _create_or_get(core, options, path, prefix + os.urandom(16).hex(), ttl_s)
        return made.name


@asynccontextmanager
async def _probe(core: Core, options: Options, path: AnyPath) -> AsyncIterator[SnapshotReply]:
    """Yield a snapshot that was made during this call. Thousands of ranks cannot each have one."""
    name = "probe-" + _digest(reserved.owner_of(core.caller), plain_path(path))
    try:
        await take(core, options, path, name, TTL_S)
    except AlreadyExists:
        if shared := await _shared_probe(core, options, path, name):
            yield shared
            return
        await take(core, options, path, name := f"probe-{os.urandom(16).hex()}", TTL_S)
    try:
        yield await Snapshots(core, options).get(name)
    finally:
        await release(core, options, name)


async def _shared_probe(
    core: Core, options: Options, path: AnyPath, prefix: str
) -> SnapshotReply | None:
    """Return the snapshot of the next round; None if clocks differ, or its name is misused."""
    first = int(time.time() / ROUND_S) + 1
    for number in range(first, first + ROUNDS):
        try:
            await Snapshots(core, options).get(name := f"{prefix}-{number}")
        except NotFound:  # so it will have all that the caller has written
            await asyncio.sleep(min(ROUND_S, number * ROUND_S - time.time()))
            made = await _create_or_get(core, options, path, name, SHARED_TTL_S)
            attr = (await ask(core, options, GetAttr(at(path)), AttrReply)).attr
            is_own = (made.view, made.inode, made.maker) == (attr.view, attr.inode, core.caller.uid)
            return made if is_own else None
    return None


async def _create_or_get(
    core: Core, options: Options, path: AnyPath, name: str, ttl_s: float
) -> SnapshotReply:
    with suppress(AlreadyExists):
        await send_snapshot(core, options, temporary_snapshot(at(path), name, path, ttl_s))
    return await Snapshots(core, options).get(name)


def _is_alike(one: SnapshotReply, other: SnapshotReply) -> bool:
    return (one.view, one.inode, one.maker) == (other.view, other.inode, other.maker)


def _digest(*parts: object) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


async def _differ(core: Core, options: Options, since: str, until: str) -> bool:
    """Return whether two snapshots differ. Unlike `Compare`, this works for any reader."""
    return await anext(Comparison(core, options).diff(since, until, expand=False), None) is not None


async def find_dataset(core: Core, options: Options, name: str) -> SnapshotReply:
    """Return the snapshot of a dataset, or raise SnapshotGone."""
    try:
        return await Snapshots(core, options).get(name)
    except NotFound:
        raise _gone(name) from None


async def keep_dataset(core: Core, options: Options, snapshot: SnapshotReply) -> bool:
    """Keep a snapshot for at least another week. Return False if the caller may not renew it.

    Raises:
        SnapshotGone: it was deleted or has expired.
    """
    now = await find_dataset(core, options, snapshot.name)
    if (now.snapshot, now.created_wall_ns) != (snapshot.snapshot, snapshot.created_wall_ns):
        raise _gone(snapshot.name)
    try:
        if now.left_s is not None and now.left_s < LEASE_S + SPARE_S:
            await Snapshots(core, options).renew(now.name, ttl_s=LEASE_S + 2 * SPARE_S)
    except NotFound:
        raise _gone(now.name) from None
    except NotPermitted, PermissionDenied:
        return False
    return True


def _gone(name: str) -> SnapshotGone:
    message = f"snapshot {name!r} of the dataset does not exist: it may have expired"
    hint = "to go on with the present files, leave the dataset out of the state that you load"
    return SnapshotGone(message, hint=hint)
