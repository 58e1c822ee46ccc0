"""The workspace that a run creates in a user's cluster, and removes again."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import nokv
from nokv.client.fs import AsyncClient
from nokv.errors import ConfigError, NokvError, NotFound, PermissionDenied
from nokv.types.limits import INLINE_BYTES_CAP
from nokv_campaign.clients import PATIENT
from nokv_campaign.record import MAYBE
from nokv_campaign.runs import Run
from nokv_campaign.workloads import WORKLOADS

QUICK: Final = nokv.ClientConfig(deadline_s=10.0, store_deadline_s=10.0, agent="campaign")
"""For the first requests, which show a wrong address."""


async def create(run: Run) -> None:
    """Create the workspace, and check that this machine can store a file in it.

    Raises:
        NokvError: the cluster or its bucket refuses, or does not answer.
    """
    async with nokv.connect(run.options.cluster, config=QUICK, cache_dir="") as quick:
        fs = quick.within(PATIENT.deadline_s)
        run.will_create(await _parent(fs))
        try:
            await fs.workspaces.create(run.workspace)
        except MAYBE:
            raise
        except NokvError as error:
            run.has_removed()
            if isinstance(error, PermissionDenied):
                hint = "run it as a user who may, or with a token that may write to a workspace"
                raise error.reworded(hint=hint) from None
            raise
        if WORKLOADS[run.options.workload].needs_store:
            probe = f"{run.workspace}/probe"
            await fs.write_bytes(probe, bytes(INLINE_BYTES_CAP + 1))
            await fs.unlink(probe)


async def _parent(fs: AsyncClient) -> str:
    """Return the root directory, or the first one in which an access token may write."""
    token = await fs.tokens.own()
    if token is None:
        return "/"
    for scope in token.scopes:
        if scope.kind == "write" and scope.place:
            return scope.place
    message = f"the token {token.name} may not write anywhere"
    raise ConfigError(message, hint="create one with: nokv token create NAME --write WORKSPACE")


async def remove(run: Run) -> None:
    """Delete the workspace, and all snapshots of its directories. Raises NokvError."""
    async with nokv.connect(run.options.cluster, config=PATIENT) as fs:
        await _delete_snapshots(fs, run.workspace)  # A token sees them only until the next step.
        with suppress(NotFound):
            await fs.workspaces.delete(run.workspace)
        await _delete_snapshots(fs, run.workspace)  # The command of a killed client may come late.


async def _delete_snapshots(fs: AsyncClient, workspace: str) -> None:
    for snapshot in await fs.snapshots.list(workspace):
        with suppress(NotFound):  # It has expired.
            await fs.snapshots.delete(snapshot.name)
