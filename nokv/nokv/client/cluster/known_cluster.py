"""The facts that a client learns at its start. With them, a copy of it starts without a node."""

from __future__ import annotations

from typing import NamedTuple

from nokv.client.cluster.node_routing import Router
from nokv.types.reads import VolumeReply
from nokv.types.sources import Source
from nokv.types.values import Caller


class KnownCluster(NamedTuple):
    """Fields of a started `Router`, and the sources of imports for a client with keys."""

    addresses: tuple[str, ...]
    cluster: str
    volume: VolumeReply | None
    formats: dict[int, int]
    """The state format by shard. The client connects to other shards as usual."""
    sharded: bool
    caller: Caller | None
    sources: tuple[Source, ...]

    @classmethod
    def of(cls, router: Router, beside: Router, sources: tuple[Source, ...]) -> KnownCluster:
        """Return the facts of the router of shard 0, and of that of any shard."""
        formats = {one.shard: one.format for one in (router, beside)}
        addresses = tuple(node.address for node in router.nodes)
        facts = router.cluster, router.volume, formats, router.sharded, router.caller
        return cls(addresses, *facts, sources)

    def give_to(self, router: Router) -> None:
        """Let a new router connect only at its first request."""
        router.connections.cluster = self.cluster
        router.volume, router.caller = self.volume, self.caller
        router.format, router.sharded = self.formats[router.shard], self.sharded
        router.is_lazy = True
