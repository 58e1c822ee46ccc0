"""Where an address leaves this shard (docs/reference/rules.md: Shards)."""

from __future__ import annotations

from nokv.errors import CrossesShard
from nokv.types.shards import Routed


class Border(CrossesShard):
    """The address leads to another shard."""

    def __init__(self, to: Routed) -> None:
        hint = "upgrade this client: it does not know shards"  # others ask where to go on
        super().__init__("the address goes on in shard {}", to.shard, hint=hint)
        self.to = to
