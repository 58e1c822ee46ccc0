"""Ends an expired private copy. One with work that is not merged goes to the trash."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from nokv.client import AsyncClient
from nokv.client.cluster.calls import change
from nokv.client.paths import decode_name
from nokv.client.reserved import DRAFT, SCRATCH
from nokv.client.versions.copy_trash import has_unmerged_work
from nokv.errors import Immutable, NotFound, NotPermitted, PermissionDenied, ResultTooLarge
from nokv.server.worker.second_opinion import at_two_replicas
from nokv.types.commands import RemoveTree
from nokv.types.runs import START_PREFIX
from nokv.types.trash import Trash
from nokv.types.values import At, Caller


async def end_copy(fs: AsyncClient, path: str, parent: At, name: bytes, view: int) -> None:
    """Remove or trash the copy at `path`, which has this parent, name and view."""
    is_scratch = any(one.fullmatch(decode_name(name)) for one in (DRAFT, SCRATCH))
    there = replace(parent, path=(name,), follow=False)
    start = f"{START_PREFIX}{view}"
    has_work = partial(has_unmerged_work, fs.core, fs.core.options, path, there, view, start)
    if not is_scratch and any(await at_two_replicas(fs, has_work)):
        owner = await fs.lstat(path.rpartition("/")[0])
        for caller in Caller(owner.uid, owner.gid), Caller():  # a token sees only its own entries
            # The trash takes no flagged files, and no huge number of workspaces.
            with suppress(Immutable, NotPermitted, PermissionDenied, ResultTooLarge):
                await change(fs.core, fs.core.options._replace(caller=caller), Trash(parent, name))
                return
    await change(fs.core, fs.core.options, RemoveTree(parent, name))
    with suppress(NotFound):
        await fs.snapshots.delete(start)
