"""The mark of a directory that has lost changes of a write-back mount.

See docs/guides/write-back.md.
"""

from __future__ import annotations

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.errors import NotPermitted
from nokv.types.formats import WRITE_BACK_FORMAT
from nokv.types.values import At
from nokv.types.write_back import GetWriteBack, WriteBackReply


async def write_back_of(core: Core, options: Options, at: At) -> WriteBackReply | None:
    """Return the write-back state of the view that has an address; None: its shard is too old."""

    async def read(there: Core) -> WriteBackReply | None:
        if not await there.speaks(WRITE_BACK_FORMAT):
            return None
        return await query(there, options, GetWriteBack(at), WriteBackReply)

    return await on_shard(core, options, at, read, ask=True)


def incomplete(path: str, way_out: str) -> NotPermitted:
    """Return the error for making something from such a directory that cannot inherit the mark."""
    message = "{} is incomplete: a mount ended before all its changes were stored"
    return NotPermitted(message, path, hint=f"check its files, then {way_out}")
