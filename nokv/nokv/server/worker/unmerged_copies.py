"""Ends an expired private copy. One with work that is not merged goes to the trash."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from nokv.client import AsyncClient
from nokv.client.cluster.calls import change
from nokv.client.paths import decode_name
from nokv.client.reserved import DRAFT, SCRATCH
from nokv.client.versions.snapshots import differs, send_snapshot, temporary_snapshot
from nokv.errors import Immutable, NotFound, NotPermitted, PermissionDenied, ResultTooLarge
from nokv.server.worker.second_opinion import at_two_replicas
from nokv.types.commands import RemoveTree
from nokv.types.merges import BASE_PREFIX
from nokv.types.runs import START_PREFIX
from nokv.types.shards import shard_of
from nokv.types.trash import Trash
from nokv.types.values import At, Caller

COMPARE_S: Final = 600.0
"""Lease of the snapshot with which a copy is compared."""


async def end_copy(fs: AsyncClient, path: str, parent: At, name: bytes, view: int) -> None:
    """Remove or trash the copy at `path`, which has this parent, name and view."""
    is_scratch = any(one.fullmatch(decode_name(name)) for one in (DRAFT, SCRATCH))
    there = replace(parent, path=(name,), follow=False)
    if not is_scratch and any(await at_two_replicas(fs, partial(_has_work, fs, path, there, view))):
        owner = await fs.lstat(path.rpartition("/")[0])
        for caller in Caller(owner.uid, owner.gid), Caller():  # a token sees only its own entries
            # The trash takes no flagged files, and no huge number of workspaces.
            with suppress(Immutable, NotPermitted, PermissionDenied, ResultTooLarge):
                await change(fs.core, fs.core.options._replace(caller=caller), Trash(parent, name))
                return
    await change(fs.core, fs.core.options, RemoveTree(parent, name))
    with suppress(NotFound):
        await fs.snapshots.delete(f"{START_PREFIX}{view}")


async def _has_work(fs: AsyncClient, path: str, there: At, view: int) -> bool:
    """Return whether a copy may differ from the state of its last merge, or else its first one."""
    held = (one for one in await fs.snapshots.list(path) if one.view == view and one.left_s is None)
    bases = (one.name for one in held if one.name.startswith(BASE_PREFIX))
    since, now = next(bases, f"{START_PREFIX}{view}"), f"expiring-{os.urandom(8).hex()}"
    core, options = await fs.core.shards.core(shard_of(view)), fs.core.options
    with suppress(NotFound, ResultTooLarge):
        await send_snapshot(fs.core, options, temporary_snapshot(there, now, path, COMPARE_S))
        try:
            return await differs(core, options, since, now)
        finally:
            await fs.snapshots.delete(now)
    return True
