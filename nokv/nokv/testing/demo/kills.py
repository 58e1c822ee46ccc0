"""Kills of the leader during a publish, and checks that they happened at the intended moment.

Both kills are fault points of the publishing client (`FaultPoint`). The publish waits meanwhile, so
the state at the time of the kill is certain.
"""

from __future__ import annotations

import time
from typing import Final

from nokv.client import ClientConfig
from nokv.local.cluster import LocalCluster
from nokv.objects.interface import ObjectStore
from nokv.testing.evidence import list_session
from nokv.testing.harness import Harness, Sent


class Kill:
    """Base class: kills the leader once, and records the circumstances."""

    config = ClientConfig()
    """The settings of the publishing client."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster: Final = cluster
        self.client: Harness | None = None
        """The publishing client; set before the publish begins."""
        self.node = 0
        """The killed node; 0: none yet."""
        self.moment_s = 0.0
        """The time of the kill, by the monotonic clock."""
        self.counts = False
        """Whether the kill hit the intended moment."""
        self.evidence = ""
        """Why the kill counts, or why it does not."""
        self.sent: Sent | None = None
        """The last command of the publish, which made it visible."""

    async def __call__(self, point: str) -> None:
        """Handle a fault point of the client."""
        assert self.client is not None
        if point == "sent":
            self.sent = await self.client.newest_command()
        if not self.node:
            await self.consider(point)

    async def consider(self, point: str) -> None:
        """Kill the leader if this is the intended moment."""
        raise NotImplementedError

    async def kill_leader(self) -> bool:
        """Kill the leader. Return False if no node leads."""
        assert self.client is not None
        status = await self.client.leader_status()
        if status is None:
            self.evidence = "there was no leader at that moment"
            return False
        self.node = status.node
        self.moment_s = time.monotonic()
        self.cluster.kill(status.node)
        return True


class KillWhileUploading(Kill):
    """Kills after the first stored objects. Counts if others were stored later."""

    config = ClientConfig(parallel=1)
    """A tree of small files has few objects. Stored at once, none would be left."""

    def __init__(self, cluster: LocalCluster, store: ObjectStore) -> None:
        super().__init__(cluster)
        self._store = store
        self._between = (0, 0)
        """Number of stored objects before and after the kill."""

    async def __call__(self, point: str) -> None:
        """Handle a fault point. When the last command is sent, all objects are stored."""
        await super().__call__(point)
        if point == "sent" and self.node:
            before, after = self._between
            total = await self._stored()
            self.counts = after < total
            self.evidence = f"{before} to {after} of {total} objects were stored"

    async def consider(self, point: str) -> None:
        """Kill the leader as soon as an object is stored."""
        if point == "uploaded" and (before := await self._stored()) and await self.kill_leader():
            self._between = before, await self._stored()

    async def _stored(self) -> int:
        assert self.client is not None
        session = self.client.core.session_now
        assert session is not None
        return len(await list_session(self._store, self.client.core.volume.volume, session.id))


class KillWhileProposed(Kill):
    """Kills a leader that has proposed the publish and cannot have answered it.

    The followers are paused (SIGSTOP) before the command is sent, so it cannot be committed. When
    the leader has accepted the command, it is killed, and the followers continue. The entry may be
    in their sockets, so it may or may not survive. In both cases the client's retry must result in
    exactly one publish.
    """

    async def consider(self, point: str) -> None:
        """Pause the followers at `publish`, and kill the leader at `sent`."""
        assert self.client is not None
        if point == "publish":
            status = await self.client.leader_status()
            self._paused = [
                node
                for node in self.cluster.nodes
                if status is not None and node != status.node and self.cluster.is_running(node)
            ]
            for node in self._paused:
                self.cluster.pause(node)
        elif point == "sent":
            assert self.sent is not None
            try:
                if not await self.kill_leader():
                    return
                session = self.client.core.session_now
                open_commands = session.stream.open_commands() if session is not None else []
                self.counts = len(self._paused) == 2 and self.sent.data in open_commands
                self.evidence = "proposed by the leader, not answered"
                if not self.counts:
                    self.evidence = "the publish was answered before"
            finally:
                for node in self._paused:
                    self.cluster.resume(node)
