"""Warn of snapshots that never expire, and retain data from outside their directories."""

from __future__ import annotations

import warnings
from contextlib import suppress

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.errors import NokvError, quoted
from nokv.types.display import shown
from nokv.types.shards import shard_of
from nokv.types.values import ROOT_INODE
from nokv.types.views import ListViews, ViewsReply


async def is_ordinary(core: Core, options: Options, view: int, inode: int) -> bool:
    """Return whether a directory is only a part of its view. A snapshot pins the whole view."""
    if not view:
        return inode != ROOT_INODE
    home = await core.shards.core(shard_of(view))
    rows = (await query(home, options, ListViews(view - 1, 1), ViewsReply)).rows
    return any(row.view == view and row.root != inode for row in rows)


def retention_of(path: str) -> tuple[str, str]:
    """Return the warning for such a directory, and the remedy."""
    text = f"{shown(path)} is not a workspace, so its snapshots also retain files"
    return (
        f"{text} that are deleted outside it, without a time limit",
        f"run nokv workspace convert {quoted(path)}, then delete its earlier snapshots",
    )


async def warn_if_ordinary(core: Core, options: Options, path: str, view: int, inode: int) -> None:
    """Warn after a schedule or hold was set on such a directory."""
    with suppress(NokvError):  # the command has succeeded
        if await is_ordinary(core, options, view, inode):
            warnings.warn("; ".join(retention_of(path)), stacklevel=1)
