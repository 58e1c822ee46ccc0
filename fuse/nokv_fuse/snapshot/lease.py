"""Renews the lease of a snapshot while it is mounted."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from nokv.client import AsyncClient
from nokv.errors import NotFound, SnapshotGone
from nokv.types.views import SnapshotReply
from nokv_fuse.values import FAILURES

LEASE_S: Final = 3600.0
"""A lease that ends earlier is renewed for this time."""
RENEW_S: Final = 600.0

_LOG: Final = logging.getLogger("nokv.mount")


async def renew(fs: AsyncClient, snapshot: SnapshotReply) -> None:
    """Extend a lease that ends soon.

    Raises:
        SnapshotGone: the snapshot was deleted, or its lease has ended.
    """
    message = f"snapshot {snapshot.name!r} was deleted or has expired"
    try:
        found = await fs.snapshots.get(snapshot.name)
        if found.snapshot != snapshot.snapshot:
            raise SnapshotGone(message)
        if found.left_s is not None and found.left_s < LEASE_S:
            await fs.snapshots.renew(snapshot.name, ttl_s=LEASE_S)
    except NotFound:
        raise SnapshotGone(message) from None


@asynccontextmanager
async def leased(fs: AsyncClient, snapshot: SnapshotReply | None) -> AsyncIterator[None]:
    """Renew the lease of a snapshot, if one is given, during the block."""
    if snapshot is None:
        yield
        return
    await renew(fs, snapshot)
    renewing = asyncio.create_task(keep_renewing(fs, snapshot, RENEW_S))
    try:
        yield
    finally:
        renewing.cancel()


async def keep_renewing(fs: AsyncClient, snapshot: SnapshotReply, pause_s: float) -> None:
    """Renew the lease of a snapshot until it ends, for the first time after `pause_s`."""
    while True:
        await asyncio.sleep(pause_s)
        pause_s = RENEW_S
        try:
            await renew(fs, snapshot)
        except SnapshotGone as error:
            _LOG.error("%s: programs get the error 'Stale file handle'", error)
            return
        except FAILURES as error:
            _LOG.warning("the lease of snapshot %r was not renewed: %s", snapshot.name, error)
