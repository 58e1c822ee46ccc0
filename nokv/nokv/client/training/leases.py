"""Snapshots that last as long as a job needs them, and expire if it dies."""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from typing import Final

from nokv.client import reserved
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
    NokvError,
    NotFound,
    NotPermitted,
    PermissionDenied,
    ResultTooLarge,
    SnapshotGone,
)

log = logging.getLogger("nokv.client")

TTL_S: Final = 600.0
"""How long a renewed snapshot outlives its client."""

RENEWALS: Final = 8
"""Renewals within one time to live, so that some may fail."""

SPARE_S: Final = 3600.0
"""A dataset's snapshot always has this much more than a week, so that renewals are rare."""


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
    own = [
        one
        for one in await snapshots.list(path)
        if one.name.startswith(prefix) and one.path == plain_path(path)
    ]
    if own:
        last, probe = max(own, key=lambda one: one.version), f"probe-{os.urandom(16).hex()}"
        await take(core, options, path, probe, TTL_S)
        try:
            with suppress(NotFound, SnapshotGone, ResultTooLarge):
                now = await snapshots.get(probe)
                is_same = (now.view, now.inode, now.maker) == (last.view, last.inode, last.maker)
                if is_same and not await _differ(core, options, last.name, probe):
                    await keep_dataset(core, options, last.name)
                    return last.name
        finally:
            await release(core, options, probe)
    name = prefix + os.urandom(16).hex()
    op = temporary_snapshot(at(path), name, path, LEASE_S + 2 * SPARE_S)
    await send_snapshot(core, options, op)
    return name


async def _differ(core: Core, options: Options, since: str, until: str) -> bool:
    """Return whether two snapshots differ. Unlike `Compare`, this works for any reader."""
    return await anext(Comparison(core, options).diff(since, until, expand=False), None) is not None


async def keep_dataset(core: Core, options: Options, name: str) -> bool:
    """Keep a snapshot for at least another week. Return False if the caller may not renew it.

    Raises:
        SnapshotGone: it was deleted or has expired.
    """
    snapshots = Snapshots(core, options)
    try:
        left_s = (await snapshots.get(name)).left_s
        if left_s is not None and left_s < LEASE_S + SPARE_S:
            await snapshots.renew(name, ttl_s=LEASE_S + 2 * SPARE_S)
    except NotFound:
        message = f"snapshot {name!r} of the dataset does not exist: it may have expired"
        hint = "to go on with the present files, leave the dataset out of the state that you load"
        raise SnapshotGone(message, hint=hint) from None
    except (NotPermitted, PermissionDenied):
        return False
    return True
