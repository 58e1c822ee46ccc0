"""The other shards of a node, as shard 0's process sees them.

Shard 0's state lists the shards with their nodes. Each node begins and deletes its own part: the
directory `shard-N`, for which the supervisor runs a process. Each of these processes reports every
second whether it is ready.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from random import Random
from typing import Final

from msgspec.structs import replace

from nokv.errors import DataDirectoryError
from nokv.host.paths import exists
from nokv.server.config import NodeConfig
from nokv.server.datadir import (
    IDENTITY_FILE,
    MemberAddress,
    NodeFile,
    create,
    further_shards,
    home,
    lock,
    read_identity,
    refusal,
    sync_directory,
)
from nokv.server.shard.machine import MachinePort
from nokv.types.shards import NODE_MAX, ListedShard, node_of

log = logging.getLogger("nokv.shard")

SILENT_S: Final = 5.0
"""A process without a report for so long does not answer."""


class Hosting:
    """Begins and deletes the other shards of a node, and knows whether they are ready.

    Args:
        is_confirmed: whether a leader has confirmed the state since the process started. Before, it
            may be older than the directories that follow it.
        on_change: called when the supervisor must start or stop a shard's process.
    """

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeFile,
        port: MachinePort,
        rng: Random,
        now_s: Callable[[], float],
        is_confirmed: Callable[[], bool],
        on_change: Callable[[], None],
    ) -> None:
        self._data_dir = Path(config.data_dir)
        self._segment_bytes = config.log.segment_bytes
        self._identity = identity
        self._port = port
        self._rng = rng
        self._now_s = now_s
        self._is_confirmed = is_confirmed
        self._on_change = on_change
        self._changing: asyncio.Task[None] | None = None
        self._reports: dict[int, tuple[float, str]] = {}
        """Shard -> when it reported last, and why it is not ready."""
        self._metrics: dict[int, tuple[float, str]] = {}
        """Shard -> when it sent its metrics last, and these."""
        self._started = False
        """Whether all shards have been ready since the node started."""

    # ------------------------------------------------------------ whether they are ready

    def on_report(self, shard: int, reason: str, metrics: str = "") -> None:
        """Take the report of a shard's process: see `nokv.server.net.handoff.report`."""
        self._reports[shard] = self._now_s(), reason
        if metrics:
            self._metrics[shard] = self._now_s(), metrics

    def metrics(self) -> list[tuple[int, str]]:
        """Return the metrics of the shards that have sent them lately."""
        old_s = self._now_s() - SILENT_S
        return [
            (shard, metrics)
            for shard, (heard_s, metrics) in sorted(self._metrics.items())
            if heard_s > old_s
        ]

    def problems(self) -> dict[int, str]:
        """Return the shards of this node that are not ready, with the reasons."""
        old_s = self._now_s() - SILENT_S
        found = {}
        for shard in further_shards(self._data_dir):
            heard_s, reason = self._reports.get(shard, (old_s, "its process has not started yet"))
            if reason or heard_s < old_s:
                silent = reason or "its process does not answer"
                found[shard] = refusal(self._data_dir, shard) or silent
        return found

    def starting(self) -> str:
        """Return which shard the node still waits for after its start; later an empty string."""
        problems = {} if self._started else self.problems()
        self._started = not problems
        return next((f"shard {shard}: {reason}" for shard, reason in problems.items()), "")

    # ------------------------------------------------------------ which there are

    def keep(self) -> None:
        """Begin or delete one part of a shard, if shard 0's state says so."""
        if not self._port.between_entries or not self._is_confirmed():
            return
        self.starting()  # the start may be over before anybody asks
        if self._changing is not None and not self._changing.done():
            return
        mine = {
            shard.number: (shard, member.node)
            for shard in self._port.machine.shards()
            for member in shard.members
            if node_of(member.node) == self._identity.node
        }
        folders = {
            int(folder.name.removeprefix("shard-")): folder
            for folder in self._data_dir.glob("shard-*")
        }
        for shard, folder in folders.items():
            if shard and not (shard in mine and _is_of(folder, mine[shard][1])):
                self._change(self._delete(shard))
                return
        for shard in mine.keys() - folders.keys():
            self._change(self._begin(*mine[shard]))
            return

    def _change(self, change: Coroutine[None, None, None]) -> None:
        self._changing = asyncio.get_running_loop().create_task(self._logged(change))

    async def _logged(self, change: Coroutine[None, None, None]) -> None:
        try:
            await change
        except (DataDirectoryError, OSError) as error:
            log.warning("cannot begin or delete a shard: %s", error)

    async def _begin(self, shard: ListedShard, member: int) -> None:
        """Create the directory of a shard, and have its process started."""
        # The group exists if a node has joined it, and then it adds this one.
        joins = any(one.node > NODE_MAX for one in shard.members)
        addresses = tuple(
            [
                MemberAddress(one.node, one.peer, one.rpc)
                for one in shard.members
                if not joins or one.node != member
            ]
        )
        cluster = replace(self._identity.cluster, members=addresses)
        incarnation = self._rng.randrange(1, 1 << 63)
        identity = NodeFile(node=member, incarnation=incarnation, cluster=cluster)
        rng = Random(self._rng.getrandbits(64))  # for another thread
        await asyncio.to_thread(
            create, self._data_dir, identity, self._segment_bytes, rng, shard.number
        )
        log.info("this node begins a shard", extra={"fields": {"shard": shard.number}})
        self._on_change()

    async def _delete(self, shard: int) -> None:
        """Have a shard's process stopped, and then delete the shard's directory."""
        folder = home(self._data_dir, shard)
        if exists(folder / IDENTITY_FILE):
            (folder / IDENTITY_FILE).unlink()
            sync_directory(folder)
            self._reports.pop(shard, None)
            self._on_change()
            return
        try:
            fd = lock(folder)
        except DataDirectoryError:  # its process is still ending
            return
        await asyncio.to_thread(shutil.rmtree, folder)
        os.close(fd)
        log.info("this node has deleted a shard", extra={"fields": {"shard": shard}})


def _is_of(folder: Path, member: int) -> bool:
    """Return whether a directory may have the part of this member.

    It has none if it was half begun or half deleted. Only people may delete a damaged one.
    """
    try:
        return read_identity(folder).node == member
    except DataDirectoryError:
        return exists(folder / IDENTITY_FILE)
