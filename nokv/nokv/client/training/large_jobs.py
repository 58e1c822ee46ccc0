"""What the ranks of a large job do differently, because all need the leader at the same moment."""

from __future__ import annotations

import os
import random
from typing import Final

from nokv.client.cluster.core import ClientConfig, Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.paths import at

RANKS_PER_TTL_S: Final = 32
"""So many ranks add a second to the time to live, which bounds the rate of all their renewals."""

TTL_S_MAX: Final = 600.0
"""The collector and a restore wait so long for a dead rank."""

PREPARED_RANKS_MIN: Final = 256
"""The handshakes of fewer ranks take the leader less than a second."""

PREPARED_PER_S: Final = 140
"""All ranks of a job are prepared after a second for each so many."""


def job_ranks() -> int:
    """Return the number of ranks that the launcher of this process has started."""
    size = os.environ.get("WORLD_SIZE") or os.environ.get("SLURM_NTASKS", "")
    return int(size) if size.isdecimal() and len(size) < 8 else 1


def job_config(ranks: int, *, has_token: bool = False) -> ClientConfig:
    """Return the settings of one of so many ranks.

    With a token, sessions remain short. Dead ones count towards its limit of clients, so a
    restarted job would wait for them.
    """
    usual = ClientConfig()
    ttl_s = usual.session_ttl_s
    if not has_token:
        ttl_s = max(ttl_s, min(ranks / RANKS_PER_TTL_S, TTL_S_MAX))
    return ClientConfig(deadline_s=usual.deadline_s + ranks // 100, session_ttl_s=ttl_s)


def preparing_delay_s(ranks: int, rng: random.Random) -> float | None:
    """Return when a rank should call `prepare_save`; None in a small job.

    The first part of the time is left to the start of the job.
    """
    if ranks < PREPARED_RANKS_MIN:
        return None
    return rng.uniform(0.4, 1) * ranks / PREPARED_PER_S


async def prepare_save(core: Core, path: str) -> None:
    """Connect to the leader of a path's shard, open a session, and lease upload numbers."""

    async def prepare(there: Core) -> None:
        session = await there.session(core.options.deadline_s)
        await session.uploads.fill(core.options.deadline_s)

    await on_shard(core, core.options, at(path), prepare, ask=True)
