"""Compares the nodes of a cluster after the faults."""

from __future__ import annotations

import asyncio

from tests.simulation.whole.cluster import Cluster

from nokv.kv.digest import combine, digest
from nokv.server.shard.machine import MachinePort
from nokv.state.check.invariants import check as check_invariants

SAME_STATE_S = 60.0
"""All nodes must reach one state within this time."""


async def compare_replicas(cluster: Cluster) -> list[str]:
    """Check the state of each shard."""
    found = []
    for shard in cluster.shards:
        ports = [part.port for (_, other), part in cluster.parts.items() if other == shard]
        found += await _compare_nodes(ports)
    return found


async def _compare_nodes(ports: list[MachinePort]) -> list[str]:
    """Check the state of all nodes when they have applied the same entries."""
    try:
        async with asyncio.timeout(SAME_STATE_S):
            while len({port.machine.applied().index for port in ports}) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    except TimeoutError:
        return ["The nodes did not apply the same entries."]
    found = []
    if len({combine(digest(port.kv)) for port in ports}) > 1:
        found.append("The nodes have different states.")
    try:
        check_invariants(ports[0].kv)
    except AssertionError as error:
        found.append(f"The state is damaged: {error}")
    return found
