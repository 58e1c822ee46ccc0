"""Decides when the workspace of a local checkout expires: a week after its last copy.

Its mtime records the last use. A wrong clock costs only an upload, because no copy needs it.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from nokv.client import AsyncClient
from nokv.client.cluster.calls import change
from nokv.errors import NotFound, NotPermitted, Stale
from nokv.types.commands import TIME_NOW, SetAttr
from nokv.types.values import At, Attr

KEPT_NS: Final = 7 * 86_400 * 10**9
RENEWED_NS: Final = 3600 * 10**9


async def renew_or_expire(fs: AsyncClient, path: str, workspace: Attr) -> bool:
    """Renew a workspace that has copies. Return whether it has expired."""
    idle_ns = time.time_ns() - workspace.mtime_ns
    if idle_ns > RENEWED_NS and await fs.snapshots.list(path):
        with suppress(NotFound, NotPermitted, Stale):
            touch = SetAttr(At(workspace.view, workspace.inode), mtime_ns=TIME_NOW)
            await change(fs.core, fs.core.options, touch)
        return False
    return idle_ns > KEPT_NS
