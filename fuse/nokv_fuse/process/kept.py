"""Serves a mount that has a keeper: records it, reloads it, and takes it over."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import traceback
from collections.abc import Callable
from dataclasses import asdict, dataclass, field

from nokv.client.inner import Core
from nokv.objects.interface import Data
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.fs.operations import Operations
from nokv_fuse.fs.snapshots import SnapshotDirectory
from nokv_fuse.handover import rows, sessions
from nokv_fuse.handover.ledger import Ledger, Tables
from nokv_fuse.handover.recording import Recorder
from nokv_fuse.handover.restoring import Restorer, shards_of
from nokv_fuse.kernel.device import Device
from nokv_fuse.process.link import Link
from nokv_fuse.process.reloading import PREPARED, Reloader


@dataclass
class Kept:
    """The parts of a server that concern its predecessor and its successor."""

    link: Link
    ledger: Ledger
    settings: str
    """For `rows.Start`."""
    is_stopping: Callable[[], bool] = lambda: False
    restorer: Restorer | None = None
    """None in the first process."""
    has_lost: bool = False
    """Whether a crash has lost changes of write-back."""
    touched: set[object] = field(default_factory=set)
    _reloader: Reloader | None = None

    async def inherit(
        self, core: Core, tables: Tables, wait_s: float, *, is_reload: bool
    ) -> Tables:
        """Return the last tables of the predecessor, once it can change nothing any more."""
        cores = {shard: await core.shards.core(shard) for shard in shards_of(tables)}
        if is_reload:
            with socket.socket(fileno=os.dup(2)) as peer:
                peer.send(PREPARED)
                peer.setblocking(False)  # noqa: FBT003
                if not await asyncio.get_running_loop().sock_recv(peer, 1):
                    raise SystemExit(1)
            tables = self.ledger.read()
            cores = {shard: await core.shards.core(shard) for shard in shards_of(tables)}
        else:
            ends = (sessions.end(cores[one.shard], one, wait_s) for one in tables.risks.sessions)
            await asyncio.gather(*ends)
        self.restorer = Restorer(tables, cores, is_reload)
        return tables

    def bind(
        self,
        device: Device,
        live: Operations,
        snapshots: SnapshotDirectory | None,
        squash: str,
        metrics: Metrics,
    ) -> Binding:
        """Take the mount over or pass it to the keeper, and return what answers its requests."""
        link, restorer, core, touched = self.link, self.restorer, live.requests.core, self.touched

        def start() -> rows.Start:
            top, addresses = live.tree.top, [node.address for node in core.router.nodes]
            settings = self.settings
            if (file := core.router.credential.file) is not None:
                settings = json.dumps(json.loads(settings) | {"token": asdict(file)})
            return rows.Start(settings, core.router.cluster, addresses, top.path, top.snapshot)

        recorder = Recorder(self.ledger, start, touched, live, snapshots)
        if restorer is not None:
            try:
                restorer.restore(live, snapshots)
            except Exception:  # noqa: BLE001 - a clean exit would end the predecessor's sessions
                traceback.print_exc()
                os._exit(1)
            link.take_over()
            link.made, recorder.loss = device.made, restorer.loss
            for node in restorer.old_pages:
                device.invalidate(node)
        recorder.sessions.update({one.shard: one for one in sessions.of(core)})
        recorder.checkpoint()
        core.shards.on_session = recorder.note_session
        core.router.credential.on_change = recorder.checkpoint
        if restorer is None:
            link.mounted(device.made, self.ledger.files, resends=device.agreed.resends)
        record, send = recorder.record, device.reply

        def reply(unique: int, data: Data, error: int) -> bool:
            if touched:
                record()
            return send(unique, data, error)

        binding = Binding(live, reply, snapshots, squash, metrics, device.agreed.skipped)
        was_reloaded = restorer is not None and restorer.is_reload
        self._reloader = Reloader(
            link, device, binding, live, recorder, self.is_stopping, was_reloaded
        )
        binding.reload, binding.loss = self._reloader.ask, recorder.loss
        self.has_lost, self.restorer = recorder.loss is not None, None
        metrics.keeper, metrics.restarts, metrics.reloads = link.keeper, link.restarts, link.reloads
        return binding

    def ending(self) -> None:
        """Note that the directory is unmounted."""
        if self._reloader is not None:
            self._reloader.cancel()
        self.link.ending()
