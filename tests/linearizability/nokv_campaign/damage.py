"""Damages the state of one node, and watches how the cluster repairs it."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from nokv.client.cluster.status import look
from nokv.errors import DeadlineExceeded, NokvError, Unavailable
from nokv.server.damage_file import damage_path, read_damage
from nokv.server.datadir import state_path
from nokv_campaign.cluster import ADMIN_S, Cluster
from nokv_campaign.flips import flip_any

REPAIR_S: Final = 120.0
"""Limit for a scan and a repair. Other faults may delay the image."""
POLL_S: Final = 0.1
FLIPS_MAX: Final = 20
"""If so many bits in a row pass the scans, the scans do not work."""


class DamagedNode:
    """One node's replica of the shard that the clients use."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.events: Final[list[str]] = []
        """Each flipped bit, and its consequences."""
        self._cluster = cluster
        self._node = node
        self._shard = cluster.run.options.shards - 1
        self._data_dir = cluster.local.folder.node_path(node) / "data"
        self._file = state_path(self._data_dir, self._shard) / "data.mdb"
        self._mark = self._file.with_name("flipped")
        """Disappears with its directory when an image replaces the state."""

    def flip_until_replaced(self) -> None:
        """Flip one bit after the other, until an image has replaced the state.

        A bit that passes the scan could still harm a later write, so only an image ends the fault.

        Raises:
            NokvError: a node has ended, or the damage was not found or not repaired.
        """
        for _ in range(FLIPS_MAX):
            self._cluster.stop(self._node)
            self._cluster.local.folder.wait_gone(self._node)
            # As if a day had passed. Otherwise a second repair needs an operator.
            damage_path(self._data_dir, self._shard).unlink(missing_ok=True)
            self._mark.touch()
            # No scan reads LMDB's free list, so an earlier bit may have broken it.
            span = flip_any(self._file, self._cluster.damage_rng, with_free=not self.events)
            self.events.append(str(span))
            self._cluster.start(self._node)
            if asyncio.run(self._is_replaced()):
                return
            if span.is_record:
                raise Unavailable(f"its scan has missed a flipped bit in a {span}")
        raise Unavailable(f"its scans have missed {FLIPS_MAX} flipped bits")

    async def _is_replaced(self) -> bool:
        """Let the node lead, and wait until it has a new state or has passed its scan."""
        with suppress(NokvError):  # It may not lead, or another fault is in the way.
            operator = self._cluster.local.admin(ADMIN_S)
            async with operator, operator.of_shard(self._shard) as group:
                await group.transfer(self._node)
            if self._mark.exists():
                self.events[-1] += ", led"
        end_s = time.monotonic() + REPAIR_S
        while problem := await self._problem():
            if time.monotonic() > end_s:
                raise DeadlineExceeded(f"it was not repaired within {REPAIR_S:g} s: {problem}")
            await asyncio.sleep(POLL_S)
        is_replaced = not self._mark.exists()
        if reason := read_damage(self._data_dir, self._shard).reason:
            self.events[-1] += f", repaired ({reason})"
        else:
            self.events[-1] += ", caught up by an image" if is_replaced else ", passed the scan"
        return is_replaced

    async def _problem(self) -> str:
        """Return why the node does not count as healthy yet, or an empty string."""
        local = self._cluster.local
        for node in local.nodes:
            if not local.is_running(node):
                raise Unavailable(f"node {node} has ended:\n{local.folder.log_tail(node)}")
        for one in await look(self._cluster.addresses, "", self._shard, local.folder.token):
            if one.status and one.status.node == self._node and (health := one.status.health):
                return health.damage or ("" if health.scanned_ns else "it has not scanned")
        return "it does not answer"
