"""A client that watches all changes while faults happen, and one that replays them afterwards."""

from __future__ import annotations

import asyncio

from tests.simulation.whole.cluster import Cluster
from tests.simulation.whole.loop import CURRENT

import nokv
from nokv.errors import NokvError

END = "/the-end"
TAKE_S = 60.0
"""After the last change, a watch must report it within this time."""
Changes = list[tuple[int, str, int]]
"""(version, kind, inode) of each change."""


async def follow(cluster: Cluster) -> Changes:
    """Return all changes since the beginning, up to the creation of `END`."""
    found: Changes = []
    config = nokv.ClientConfig(agent="watcher", deadline_s=300.0)  # outlasts each outage
    async with cluster.connect(cluster.addresses, config=config) as fs:
        CURRENT.set(cluster.clients[fs])
        async with fs.watch("/", since=0) as watch:
            async for one in watch:
                found.append((one.cursor, one.kind, one.inode))
                if one.path == END:
                    break
    return found


async def compare(cluster: Cluster, watching: asyncio.Task[Changes]) -> list[str]:
    """Check that a watch reported each change once, whatever happened to its node."""
    async with cluster.connect(cluster.addresses, config=nokv.ClientConfig()) as fs:
        await fs.create(END)
    try:
        async with asyncio.timeout(TAKE_S):
            seen, again = await watching, await follow(cluster)
    except TimeoutError:
        return ["A watch did not report the last change."]
    except NokvError as error:
        return [f"A watch failed: {error}"]
    if seen == again:
        return []
    missing, more = sorted(set(again) - set(seen)), sorted(set(seen) - set(again))
    return [f"A watch missed {missing[:5]} and reported {more[:5]}: {len(seen)} changes."]
