"""Replaces a member of a cluster, as an operator does."""

from __future__ import annotations

from nokv.client.admin import Admin
from nokv.server.datadir import MemberAddress


async def replace(
    admin: Admin, old: int, new: MemberAddress, incarnation: int, timeout_s: float
) -> None:
    """Make a running node a voter of all shards, and remove another. Repeat it after an error."""
    await admin.add(new.node, incarnation, new.peer, new.rpc)
    await admin.wait_and_promote(new.node, timeout_s)
    for shard in await admin.shards():
        await admin.join(new.node, shard.number, timeout_s)
    for number in await admin.shards_on(old):
        await admin.leave(old, number)
    await admin.remove(old)
