"""Keep states in snapshots."""

from __future__ import annotations

import os

from nokv.client.fs import AsyncClient
from nokv.client.versions.snapshots import LEASE_S
from nokv.types.formats import TRASH_FORMAT


async def extend(fs: AsyncClient, name: str) -> None:
    """Renew a snapshot for the default time, unless that would shorten its lease or end a hold."""
    left_s = (await fs.snapshots.get(name)).left_s
    if left_s is not None and left_s <= LEASE_S:
        await fs.snapshots.renew(name)


async def keep_replaced(fs: AsyncClient, path: str, entries: int) -> tuple[bool, str]:
    """Return whether a publish can move the entries of a directory to the trash.

    If the cluster is too old for that, keep them in a snapshot, and return its name too.
    """
    if (trash := await fs.core.speaks(TRASH_FORMAT)) or not entries:
        return trash, ""
    name = f"replaced-{os.urandom(4).hex()}"
    await fs.snapshots.create(path, name)
    return False, name
