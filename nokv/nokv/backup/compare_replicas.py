"""Compares the stored records of a shard's nodes, to find one whose disk has changed them."""

from __future__ import annotations

import asyncio
from statistics import multimode
from typing import Final, NamedTuple

from nokv.client.cluster.core import Core
from nokv.errors import NokvError
from nokv.wire.rpc import DigestReply, MakeDigest

DIGEST_S: Final = 600.0
"""Time limit for a node to read all its records."""

LAG_ENTRIES_MAX: Final = 10_000
"""A node that lags by more entries may take long to reach a new one."""


class Comparison(NamedTuple):
    """The nodes whose records are not known to be right, each with the reason."""

    differing: dict[int, str]
    """Those outside the largest group with equal records; all, if no group is the largest."""
    skipped: dict[int, str]


async def compare(core: Core) -> Comparison:
    """Let all nodes compute the digest of their records at one new checkpoint, and compare them.

    Raises:
        NokvError: the shard has no leader.
    """
    status = await core.router.leader_status(core.config.deadline_s)
    near = {one.node for one in status.peers if one.connected and one.lag_entries < LAG_ENTRIES_MAX}
    others = [one.node for one in status.members if one.node != status.node]
    skipped = {node: "it is down or behind" for node in others if node not in near}
    digests: dict[int, bytes] = {}

    async def ask(node: int, checkpoint: int) -> int:
        try:
            connection = await core.router.connection(core.router.find_node(node))
            reply = await connection.call(MakeDigest(checkpoint), timeout_s=DIGEST_S)
        except NokvError as error:
            skipped[node] = error.message
            return 0
        assert isinstance(reply, DigestReply), reply
        digests[node] = reply.digest
        return reply.number

    if near and (checkpoint := await ask(status.node, 0)):
        await asyncio.gather(*(ask(node, checkpoint) for node in others if node in near))
    return Comparison(outvoted(digests), skipped)


def outvoted(digests: dict[int, bytes]) -> dict[int, str]:
    """Return `Comparison.differing` for the digests of nodes."""
    most = multimode(digests.values())
    if len(most) > 1:
        return dict.fromkeys(digests, "the nodes have different records, and none has a majority")
    right = ", ".join(str(node) for node in sorted(digests) if digests[node] in most)
    reason = f"its records differ from those of nodes {right}, which repair it: see nokv status"
    return {node: reason for node, digest in digests.items() if digest not in most}
