"""Asks the cluster about the workspace of a write-back mount, at its start and after its end."""

from __future__ import annotations

import logging
from typing import Final

from nokv.client.inner import Core, Options, change, expect, join, shown_path, write_back_of
from nokv.errors import ConfigError, UsageError, quoted
from nokv.types.commands import DelegateWrites, ReturnWrites
from nokv.types.results import WritesDelegated
from nokv.types.values import At
from nokv_fuse.live.mount_root import Top

SESSION_S: Final = 12.0
"""The time to live of a write-back mount's session. Others wait so long for a dead holder, and once
more if the leader changes meanwhile. Both fit into the 30 s that clients wait by default."""

_LOG: Final = logging.getLogger("nokv.mount")


def too_old() -> ConfigError:
    """Return the error for a cluster without write-back."""
    hint = "upgrade all nodes, or leave out --write-back; nokv member list shows their formats"
    return ConfigError("this cluster is too old for write-back", hint=hint)


async def check_workspace(core: Core, options: Options, top: Top, *, force: bool) -> None:
    """Check that a mount may write back its root. `force` clears the mark of an incomplete one.

    Raises:
        ConfigError: the cluster is too old, or the workspace is incomplete.
        UsageError: the root is not that of a workspace or clone.
    """
    path = shown_path(join(top.path))
    found = await write_back_of(core, options, top.at)
    if found is None:
        raise too_old()
    if not found.is_root:
        copy = f"; or copy this directory: nokv clone {quoted(path)} /NAME" if top.path else ""
        hint = f"create one: nokv workspace create /NAME{copy}; then mount with --subdir /NAME"
        raise UsageError(f"--write-back needs a workspace, and {path} is not one", hint=hint)
    if not await is_incomplete(core, options, top.at):
        return
    if not force:
        message = f"{path} is incomplete: a mount ended before all its changes were stored"
        hint = "check its files in a mount without --write-back; to clear the mark, add --force"
        raise ConfigError(message, hint=hint)
    await _recall(core, options, top.at, clear=True)
    _LOG.warning("%s was incomplete and may lack changes; the mark is cleared", path)


async def is_incomplete(core: Core, options: Options, root: At) -> bool:
    """Return whether a workspace is incomplete. Wait for a holder, which may have died."""
    found = await write_back_of(core, options, root)
    if found is None or found.is_incomplete or not found.is_held:
        return found is not None and found.is_incomplete
    text = "waiting for the mount that holds the workspace to store its changes"
    _LOG.warning("%s; if it has died, this takes up to %g s", text, SESSION_S)
    return await _recall(core, options, root, clear=False)


async def _recall(core: Core, options: Options, root: At, *, clear: bool) -> bool:
    """Take the delegation and return it at once. Return whether the workspace is incomplete."""
    result = await change(core, options, DelegateWrites(root, 0, clear))
    granted = expect(result.value, WritesDelegated)
    await change(core, options, ReturnWrites(root, granted.token))
    return granted.is_incomplete
