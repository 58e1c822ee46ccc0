"""Looks into a loopback cluster while its clients merge."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import pytest
from tests.unit.client.loopback import Cluster

from nokv.client import AsyncClient
from nokv.server.net.rpc import Call
from nokv.state.store.families import Family
from nokv.state.store.records import decode_drop
from nokv.types.commands import Collected, Merge, MergeSteps
from nokv.types.views import Flatten, SnapshotCreate
from nokv.wire.codec import decode_command
from nokv.wire.rpc import Propose


def count_merges(cluster: Cluster) -> int:
    """Return how many `Merge` commands have arrived, without dry runs."""
    return sum(isinstance(one.op, Merge) and not one.op.dry_run for one in cluster.commands)


@contextmanager
def before_merges(
    cluster: Cluster,
    change: Callable[[], Awaitable[object]],
    times: int = 1,
    *,
    early: bool = False,
) -> Iterator[list[asyncio.Task[None]]]:
    """Hold each of the next `Merge` commands back until `change` has run in another session.

    With `early`, a replacement is held back at its first steps instead.
    """
    kinds = (Merge, MergeSteps) if early else Merge
    propose = cluster.propose
    tasks: list[asyncio.Task[None]] = []

    async def later(call: Call, body: Propose) -> None:
        try:
            await change()
        finally:
            propose(call, body)

    def hold(call: Call, body: Propose) -> None:
        ops = [decode_command(command).op for command in body.commands]
        if len(tasks) < times and any(isinstance(op, kinds) for op in ops):
            tasks.append(asyncio.create_task(later(call, body)))
        else:
            propose(call, body)

    cluster.propose = hold
    try:
        yield tasks
    finally:
        cluster.propose = propose
        for task in tasks:
            task.result()


async def flatten(cluster: Cluster, fs: AsyncClient, path: str) -> None:
    """Do the work of the leader and the collector until a view inherits nothing."""
    view = (await fs.stat(path)).view
    cluster.reap()
    cluster.internal(Flatten(view, 65_536))
    rows = cluster.machine._txn.present.scan(Family.DROP, b"", b"\xff")
    flat = tuple((int.from_bytes(key), 0) for key, row in rows if decode_drop(row).flat)
    cluster.internal(Collected(flat))
    cluster.internal(Flatten(view, 65_536))
    assert cluster.machine._txn.present.view(view).origin is None


async def temporary_snapshots(cluster: Cluster, fs: AsyncClient) -> set[str]:
    """Return the snapshots that merges have made for planning, and that still exist."""
    ops = [command.op for command in cluster.commands]
    made = {op.name for op in ops if isinstance(op, SnapshotCreate) and op.is_temporary}
    return made & {snapshot.name for snapshot in await fs.snapshots.list()}


@contextmanager
def step_limit(steps: int | None) -> Iterator[None]:
    """Let clients put only so many steps into one command."""
    with pytest.MonkeyPatch.context() as patch:
        if steps is not None:
            for name, module in list(sys.modules.items()):
                if name.startswith("nokv.client.versions.merging") and hasattr(
                    module, "MERGE_STEPS_MAX"
                ):
                    patch.setattr(module, "MERGE_STEPS_MAX", steps)
        yield
