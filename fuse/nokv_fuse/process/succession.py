"""Serves a mount that has a keeper: records it, reloads it, and takes it over."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import traceback
from dataclasses import asdict, dataclass, field

from nokv.client.inner import Core
from nokv.objects.interface import Data
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import Metrics
from nokv_fuse.handover import rows, sessions
from nokv_fuse.handover.ledger import Ledger, Tables
from nokv_fuse.handover.recording import Recorder
from nokv_fuse.handover.restoring import Restorer, shards_of
from nokv_fuse.kernel.device import Device
from nokv_fuse.modes import Mount
from nokv_fuse.process.keeper_channel import KeeperChannel
from nokv_fuse.process.reloading import PREPARED, Reloader
from nokv_fuse.process.signals import Stopper


@dataclass
class Succession:
    """The parts of a server that concern its predecessor and its successor."""

    channel: KeeperChannel
    ledger: Ledger
    settings: str
    """For `rows.Start`."""
    stopper: Stopper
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
        mount: Mount,
        squash: str,
        metrics: Metrics,
    ) -> Binding:
        """Take the mount over or pass it to the keeper, and return its binding."""
        channel, restorer, touched = self.channel, self.restorer, self.touched
        core = mount.live.requests.core

        def start() -> rows.Start:
            top, addresses = mount.live.tree.top, [node.address for node in core.router.nodes]
            settings = self.settings
            if (file := core.router.credential.file) is not None:
                settings = json.dumps(json.loads(settings) | {"token": asdict(file)})
            return rows.Start(settings, core.router.cluster, addresses, top.path, top.snapshot)

        recorder = Recorder(self.ledger, start, touched, mount)
        if restorer is not None:
            try:
                restorer.restore(mount)
            except Exception:  # noqa: BLE001 - a clean exit would end the predecessor's sessions
                traceback.print_exc()
                os._exit(1)
            channel.take_over()
            channel.made, recorder.loss = device.made, restorer.loss
            for node in restorer.old_pages:
                device.invalidate(node)
        recorder.sessions.update({one.shard: one for one in sessions.of(core)})
        recorder.checkpoint()
        core.shards.on_session = recorder.note_session
        core.router.credential.on_change = recorder.checkpoint
        if restorer is None:
            channel.mounted(device.made, self.ledger.files, resends=device.agreed.resends)

        def reply(unique: int, data: Data, error: int) -> bool:
            if touched:
                recorder.record()
            return device.reply(unique, data, error)

        binding = Binding(mount.fs, reply, mount.snapshots, squash, metrics, device.agreed.skipped)
        was_reloaded = restorer is not None and restorer.is_reload
        self._reloader = Reloader(
            channel, device, binding, mount, recorder, self.stopper, was_reloaded
        )
        binding.on_reload, binding.loss = self._reloader.ask, recorder.loss
        self.has_lost, self.restorer = recorder.loss is not None, None
        metrics.keeper = channel.keeper
        metrics.restarts, metrics.reloads = channel.restarts, channel.reloads
        return binding

    def ending(self) -> None:
        """Note that the directory is unmounted."""
        if self._reloader is not None:
            self._reloader.cancel()
        self.channel.ending()
