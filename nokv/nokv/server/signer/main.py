"""The signer process. The supervisor starts it when a client first asks for it.

It has no port: shard 0's process passes its connections on, as for a further shard.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from nokv._guard import EXIT_REFUSED, refuse_optimised
from nokv.concurrency.unused_memory import free_regularly
from nokv.errors import ConfigError
from nokv.objects.stores.open import open_plain
from nokv.server import logs
from nokv.server.config import NodeConfig
from nokv.server.datadir import SIGNER_FOLDER, NodeFile, read_identity
from nokv.server.net.admin_auth import AdminAuth
from nokv.server.net.handoff import HandoffReceiver, Port
from nokv.server.net.own_node import OwnNode
from nokv.server.net.revoked_file import RevokedFile
from nokv.server.net.rpc import RpcServer
from nokv.server.net.token_auth import Tokens
from nokv.server.process import ProcessSpec, die_with_parent
from nokv.server.signer.service import SignerService
from nokv.server.signer.store import SignerStore
from nokv.server.tls import CurrentTls
from nokv.types.reads import GetVolume, VolumeReply
from nokv.wire.rpc import SIGNER

log = logging.getLogger("nokv.signer")

STOP_S: Final = 1.0
"""How long open requests may take at the end. Clients repeat the others at another node."""


async def _serve(config: NodeConfig, identity: NodeFile, tls: CurrentTls) -> None:
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    volume = identity.cluster.volume
    node = OwnNode(config, identity, tls.client, "nokv signer")
    ask = partial(node.read, 0, GetVolume(), VolumeReply)
    plain = open_plain(volume, kms_key=identity.cluster.kms_key or "", ask=ask)
    store = SignerStore(plain, volume.volume, config.worker.grace_ms / 1000)
    tokens = Tokens(node.tokens, time.monotonic, config.auth.clients_max)
    data_dir, has_tls = Path(config.data_dir), tls.tls is not None
    admins = AdminAuth(data_dir, identity, node.admin_secrets, is_writer=False, has_tls=has_tls)
    admins.is_behind = lambda: not node.has_read
    admins.watch()
    service = SignerService(config, identity, store, node, admins)
    server = RpcServer(config.rpc, service, tls.tls, time.monotonic, SIGNER, tokens, admins)
    server.clients = service.clients
    revoked = RevokedFile(data_dir, server.clients)
    revoked.watch()
    taking: set[asyncio.Task[None]] = set()

    def take(_port: Port, sock: socket.socket, first: bytes) -> None:
        tls.reload()
        if tls.tls is not None:
            server.use_tls(tls.tls)
        task = loop.create_task(server.adopt(sock, first))
        taking.add(task)
        task.add_done_callback(taking.discard)

    folder = Path(config.data_dir, SIGNER_FOLDER)
    folder.mkdir(mode=0o700, exist_ok=True)  # noqa: ASYNC240 - quick
    receiver = HandoffReceiver(folder, take)
    receiver.open()
    free_regularly()
    await stop.wait()
    receiver.close()
    revoked.close()
    await server.stop(STOP_S)
    await node.close()
    await store.close()


def main() -> int:
    """Run a signer process for the supervisor and return the exit code."""
    refuse_optimised()
    spec = msgspec.json.decode(sys.stdin.buffer.readline(), type=ProcessSpec)
    die_with_parent(spec.parent)
    config = spec.config
    identity = read_identity(Path(config.data_dir))
    logs.configure(
        config.logging.level, config.logging.format, node=identity.node, process="signer"
    )
    logging.getLogger("botocore").setLevel(logging.WARNING)  # its details contain credentials
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        tls = CurrentTls(config.tls, identity.cluster.cluster, identity.node)
    except ConfigError as error:
        log.error("the signer does not start: %s", error)
        return EXIT_REFUSED
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(config, identity, tls))
    return 0
