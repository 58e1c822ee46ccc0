"""Finds out whether all users of a mount may read its snapshot.

The cluster refuses a snapshot to users who cannot reach its directory in the live tree. The kernel
knows nothing of that, so it may only check the permissions alone if nobody is refused.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import Final

from nokv.client import AsyncClient
from nokv.client.inner import components
from nokv.errors import NokvError, Stale, TooManyLinks
from nokv.host import mounts
from nokv.types.limits import DEPTH_MAX, GROUPS_MAX
from nokv.types.values import ACCESS_LIST, At, Attr, Caller
from nokv.types.views import SnapshotReply
from nokv_fuse.cluster import Requests
from nokv_fuse.kernel.callers import NOBODY
from nokv_fuse.live.mount_root import options_of
from nokv_fuse.snapshot.filesystem import SnapshotFilesystem
from nokv_fuse.values import ACL_BITS

CHECK_S: Final = 60.0
"""How often a mount checks that its snapshot still exists, and is open to all."""


async def is_open_to_all(fs: AsyncClient, snapshot: SnapshotReply, wait_s: float) -> bool:
    """Return whether a snapshot exists, and everybody who sees this process's mounts may read it.

    Raises:
        OSError: the cluster does not answer.
    """
    live, in_snapshot = (Requests(fs.core, options_of(one, wait_s)) for one in (None, snapshot))
    is_shared = mounts.is_shared()
    own = Caller(os.geteuid(), os.getegid(), tuple(os.getgroups()[:GROUPS_MAX]))
    try:
        at = At(snapshot.view, snapshot.inode)
        await in_snapshot.attributes(at, Caller(NOBODY, NOBODY) if is_shared else own)
        above = await _ancestors(live, snapshot) if is_shared else []
    except NokvError:
        return False
    # A mode or an ACL may shut out a single group or user.
    return all(one.mode & 0o111 == 0o111 and not one.acls & ACL_BITS[ACCESS_LIST] for one in above)


async def _ancestors(live: Requests, snapshot: SnapshotReply) -> list[Attr]:
    """Return the directory of a snapshot and those above it; if it is gone, those of its path."""
    with suppress(Stale):
        found = [(await live.attributes(At(snapshot.view, snapshot.inode))).attr]
        while (at := At(found[-1].view, found[-1].inode)) != At():
            if len(found) > DEPTH_MAX:
                raise TooManyLinks
            found.append((await live.attributes(At(at.view, at.inode, (b"..",)))).attr)
        return found
    path = components(snapshot.path)
    return [(await live.attributes(At(path=path[:n]))).attr for n in range(len(path) + 1)]


async def watch_access(
    fs: AsyncClient,
    snapshot: SnapshotReply,
    wait_s: float,
    mounted: SnapshotFilesystem,
    *,
    is_checked: bool = True,
) -> None:
    """Guard a mount while its snapshot is not open to all. Runs until it is cancelled."""
    while True:
        await asyncio.sleep(CHECK_S if is_checked else 0)
        is_checked = True
        with suppress(OSError):
            mounted.guard(is_guarded=not await is_open_to_all(fs, snapshot, wait_s))
