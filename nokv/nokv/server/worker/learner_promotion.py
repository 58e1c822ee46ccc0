"""Gets a node that `nokv start` added as a learner its vote in every shard."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from nokv.client.admin import Admin
from nokv.errors import NokvError
from nokv.server.config import NodeConfig
from nokv.server.datadir import JOINING_FILE, NodeFile, sync_directory
from nokv.server.keyring import read_keyring
from nokv.server.tls import CurrentTls

log = logging.getLogger("nokv.worker")

STEP_S: Final = 10.0
"""Time limit for one step, after which the worker logs why it waits and tries again."""
PAUSE_S: Final = 0.5


async def finish_joining(config: NodeConfig, identity: NodeFile, tls: CurrentTls) -> None:
    """Repeat the steps of `nokv member promote` until all are done, if the node is joining."""
    marker = Path(config.data_dir, JOINING_FILE)
    addresses = [member.rpc for member in identity.cluster.members]
    addresses.append(config.rpc.address)  # it knows the members that have come since
    logged = ""
    while marker.exists():  # noqa: ASYNC240 - quick
        try:
            token = read_keyring(config.data_dir, identity).current
            async with Admin(addresses, token, timeout_s=STEP_S, tls=tls.client()) as admin:
                await _get_votes(admin, identity.node)
        except NokvError as error:
            if str(error) != logged:
                log.info("this node is not a voter of all shards yet: %s", error)
            logged = str(error)
            await asyncio.sleep(PAUSE_S)
        else:
            marker.unlink()  # noqa: ASYNC240 - quick
            sync_directory(marker.parent)
            log.info("this node is a voter of all shards")


async def _get_votes(admin: Admin, node: int) -> None:
    await admin.check_learner(node, STEP_S)
    await admin.wait_and_promote(node, STEP_S)
    failure: NokvError | None = None
    for shard in await admin.shards():
        try:
            if not shard.ending:
                await admin.join(node, shard.number, STEP_S)
        except NokvError as error:  # the other shards need not wait for this one
            failure = error
    if failure is not None:
        raise failure
