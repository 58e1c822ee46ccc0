"""The background work beside the leader of shard 0 that concerns the other shards.

Clients place and remove directories in several steps (docs/reference/rules.md: Shards). If one dies
in between, this finishes what it began. It may run at any time, also twice at once, because it
never ends a tree. It also passes on the volume's setting of history, and decides when nothing is
left of a removed shard.
"""

from __future__ import annotations

import logging
import random
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Final, TypeVar

from msgspec.structs import astuple, replace

from nokv.client.cluster.node_routing import Router
from nokv.client.shard_placement import adding_at
from nokv.errors import DeadlineExceeded, NokvError, NotFound, NotSupported, Unavailable
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import shard_prefix, volume_prefix
from nokv.server.worker.garbage_collector import Node, Second
from nokv.types.commands import Op
from nokv.types.moments import GetHistorySetting, HistorySetting, SetHistory
from nokv.types.reads import AttrReply, GetAttr, Lookup, Read
from nokv.types.results import Result
from nokv.types.shards import (
    Displace,
    EndShard,
    ListedShard,
    ListPlaced,
    MakeTree,
    Placed,
    PlacedReply,
)
from nokv.types.trash import ListTrash, TrashPage
from nokv.types.values import At, Caller
from nokv.types.views import ListSnapshots, SnapshotsReply
from nokv.wire.rpc import Query
from nokv.wire.sessionless import proposal, result_of

log = logging.getLogger("nokv.shards")

CALL_S: Final = 10.0
"""Deadline of one call to another shard."""

V = TypeVar("V")

Reach = Callable[[ListedShard], AbstractAsyncContextManager[Node]]
"""Connects to the leader of a shard."""


class ShardKeeper:
    """Finishes half-done placing, and ends removed shards."""

    def __init__(
        self,
        node: Node,
        store: ObjectStore,
        volume: str,
        reach: Reach,
        second: Second | None = None,
    ) -> None:
        self._second = second
        self._node = node
        self._store = store
        self._volume = volume
        self._reach = reach

    async def keep(self) -> None:
        """Do one round. Raises an error of a shard after all others had their turn."""
        found = await self._node.read(ListPlaced(), PlacedReply)
        if self._second is not None and any(one.ending for one in found.shards):
            await self._second.confirm(ListPlaced(), found, lambda one: one.shards)
        failed: NokvError | None = None
        for shard in found.shards:
            entries = [one for one in found.placed if one.shard == shard.number]
            if not entries and not shard.ending:
                continue
            try:
                if await self._visit(shard, entries):
                    await self._node.run(EndShard(shard.number))
                    log.info("shard %d has ended", shard.number)
            except NokvError as error:
                failed = error
        if failed is not None:
            raise failed

    async def _visit(self, shard: ListedShard, entries: list[Placed]) -> bool:
        """Finish the entries of a shard. Return whether it was removed and has nothing left."""
        try:
            async with self._reach(shard) as other:
                for entry in entries:
                    await self._finish(other, entry)
                with suppress(NotSupported):
                    await self._pass_on_history(other, is_ending=shard.ending)
                return shard.ending and await self._is_empty(other, shard.number)
        except Unavailable, DeadlineExceeded:
            if shard.ending:
                # If adding it was not finished, it has no data, and its group may never begin.
                with suppress(NotFound):
                    await self._node.read(GetAttr(adding_at(shard.number)), AttrReply)
                    return True
            raise

    async def _pass_on_history(self, other: Node, *, is_ending: bool) -> None:
        """Give a shard the setting of shard 0. No path leads to the history of a removed one."""
        setting = await self._node.read(GetHistorySetting(), HistorySetting)
        wanted = replace(setting, is_on=setting.is_on and not is_ending)
        differs = wanted != await other.read(GetHistorySetting(), HistorySetting)
        if differs and setting == await self._node.read(GetHistorySetting(), HistorySetting):
            await other.run(SetHistory(*astuple(wanted)))

    async def _finish(self, other: Node, entry: Placed) -> None:
        """Make the tree of an entry, or remove the entry of a tree that has ended."""
        try:
            await other.read(Lookup(At(), b"%d" % entry.number), AttrReply)
        except NotFound:
            log.info("finishing the placed directory %d", entry.number)
        else:
            return
        try:
            await other.run(MakeTree(entry.number, entry.mode, entry.uid, entry.gid))
        except NotFound:
            await self._node.run(Displace(entry.number))

    async def _is_empty(self, other: Node, shard: int) -> bool:
        """Whether a removed shard has no trash, no snapshots and no objects."""
        if (await other.read(ListTrash(limit=1), TrashPage)).rows:
            return False
        if (await other.read(ListSnapshots(limit=1), SnapshotsReply)).rows:
            return False
        prefix = shard_prefix(self._volume, shard)
        page = await self._store.list(volume_prefix(self._volume), prefix, 1)
        return not any(info.name.startswith(prefix) for info in page.objects)


class _Leader:
    """A shard's leader, on any node."""

    def __init__(self, router: Router) -> None:
        self._router = router

    async def read(self, request: Read, kind: type[V]) -> V:
        reply = await self._router.query(Query(Caller(), request), CALL_S)
        if not isinstance(reply.value, kind):
            message = f"a node answered {type(request).__name__} with {reply.value!r:.100}"
            raise Unavailable(message)
        return reply.value

    async def run(self, op: Op) -> Result:
        return result_of(await self._router.call_leader(proposal(op), CALL_S))


def reach_from(
    address: str, cluster: str, secret: str, tls: ssl.SSLContext | None, rng: random.Random
) -> Reach:
    """Return how to reach the leader of a shard, beginning with the node at `address`."""

    @asynccontextmanager
    async def reach(shard: ListedShard) -> AsyncIterator[Node]:
        router = Router(
            [address, *(member.rpc for member in shard.members)],
            cluster=cluster,
            agent="worker",
            rng=rng,
            tls=tls,
            token=secret.encode(),
            shard=shard.number,
        )
        try:
            await router.start(CALL_S)
            yield _Leader(router)
        finally:
            await router.close()

    return reach
