"""Continues the mount of an earlier process, after a crash or for a reload."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from nokv.client import AsyncClient, ClientConfig, connect
from nokv.errors import Unavailable
from nokv.host.mounts import Made
from nokv.monitoring.http import Answer
from nokv.objects.cache.default_place import is_suitable
from nokv.objects.cache.disk import CacheSettings, DiskCache
from nokv.types.values import At, Caller
from nokv.wire.secret import TokenFile
from nokv_fuse.files.memory import reuse_blocks
from nokv_fuse.handover.ledger import Ledger, Tables
from nokv_fuse.kernel.device import Agreed, Device
from nokv_fuse.live.mount_root import Top
from nokv_fuse.process import keeper
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.process.serve import answer, metrics_server, serve_when_possible
from nokv_fuse.process.signals import BUSY_POLL_S, Stopper
from nokv_fuse.process.succession import Succession
from nokv_fuse.settings import LATER_FIELDS, Settings, agent_of, limits_of, raise_file_limit
from nokv_fuse.snapshot.lease import keep_renewing
from nokv_fuse.values import FAILURES, ROOT_NODE

CONNECT_S: Final = 10.0
"""How long one attempt of a successor waits for the cluster."""


_LOG: Final = logging.getLogger("nokv.mount")


async def take_over(channel: KeeperChannel, ledger: Ledger, connection: int, errors: int) -> int:
    """Serve the mount of an earlier process until its end, and return the exit code.

    `errors`: for a reload, what becomes standard error after it; else -1.
    """
    tables, is_reload = ledger.read(), errors >= 0
    start = json.loads(tables.start.settings)
    later = {name: start[name] for name in LATER_FIELDS if name in start}
    later.setdefault("has_read_only_keys", True)  # 0.5.0 has not tried them
    how, directory = Settings(**start["how"], **later), start["directory"]
    made, agreed = Made(connection, start["device"]), Agreed(*start["agreed"])
    stopper = Stopper(directory, made.device, None, channel)
    succession = Succession(channel, ledger, tables.start.settings, stopper)
    pages: dict[str, Callable[[], Answer]] = {}
    tasks: list[asyncio.Task[None]] = []
    if not is_reload:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, keeper.HANDLED)
    reuse_blocks()
    end_s = time.monotonic() + how.wait_s
    while True:
        try:
            fs, tables = await _inherit(succession, tables, start, is_reload=is_reload)
            break
        except FAILURES as error:
            if is_reload:
                raise
            if time.monotonic() >= end_s:
                _LOG.error("the mount cannot go on: %s", error)
                return keeper.GIVEN_UP
            await asyncio.sleep(BUSY_POLL_S)
    root = tables.nodes[ROOT_NODE]
    top = Top(tables.start.path, At(root.view, root.inode), tables.start.snapshot)
    device = Device("", directory, made=made, agreed=agreed)
    del tables  # they need as much memory as the nodes

    def ready() -> None:
        if is_reload:
            os.dup2(errors, 2)
            os.close(errors)
        stopper.connection = device
        signal.pthread_sigmask(signal.SIG_UNBLOCK, keeper.HANDLED)
        tasks.append(asyncio.create_task(serve_when_possible(metrics_server(how.metrics, pages))))
        if top.snapshot is not None:
            tasks.append(asyncio.create_task(keep_renewing(fs, top.snapshot, 0.0)))

    try:
        ended = await answer(
            fs,
            device,
            top,
            ready,
            how,
            pages=pages,
            is_immutable=start["is_frozen"],
            succession=succession,
            stopper=stopper,
        )
    finally:
        for task in tasks:
            task.cancel()
        await fs.close()
    if succession.has_lost or ended.has_lost_changes:
        _LOG.error("some changes of %s were lost", how.subdir)
        return 1
    return 0


async def _inherit(
    succession: Succession, tables: Tables, start: dict[str, Any], *, is_reload: bool
) -> tuple[AsyncClient, Tables]:
    """Connect to the cluster of the mount, and return its last tables."""
    how = Settings(**start["how"])
    raise_file_limit()
    limits = limits_of(how.wait_s, write_back=how.write_back)
    config = ClientConfig(
        deadline_s=start["deadline_s"], agent=agent_of(start["directory"]), **limits
    )
    # A mount that 0.5.0 has started has no id, so each of its successors derives the same one.
    derived = hashlib.sha256(
        f"{config.agent} {start['device']} {os.getppid()}".encode()
    ).hexdigest()
    config = replace(config, client_id=start.get("client_id", derived[:12]))
    addresses = dict.fromkeys([*how.cluster.split(","), *tables.start.addresses])
    limit_s = min(CONNECT_S, how.wait_s)
    try:
        async with asyncio.timeout(limit_s):
            fs = await connect(
                [one.strip() for one in addresses],
                config=config,
                caller=Caller(),
                cluster_id=tables.start.cluster,
                token=TokenFile(**start["token"]) if "token" in start else "",
                cache_dir=start["cache_dir"],
                cache_size=how.cache_size,
            )
    except TimeoutError:
        message = f"no node of the cluster answered within {limit_s:g} s"
        raise Unavailable(message) from None
    try:
        if "default_cache" in start and not fs.core.volume.kms_key:
            cache = CacheSettings(start["default_cache"], None)
            fs.core.storage.disk = DiskCache(cache, is_suitable)
        if is_reload:  # a program that cannot use the store must not replace one that can
            await fs.core.object_store()
        return fs, await succession.inherit(fs.core, tables, limit_s, is_reload=is_reload)
    except BaseException:
        await fs.close()
        raise
