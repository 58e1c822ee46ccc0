"""`nokv csi`: the processes of the driver for Kubernetes."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv._guard import need_extra
from nokv.cli import output
from nokv.cli.arguments import add_action, count, filled, set_command, size_bytes
from nokv.cli.connection import connect_to, find_cluster
from nokv.cli.mount.mount import MEMORY_BYTES, check_memory
from nokv.errors import UsageError
from nokv.types.values import Caller

if TYPE_CHECKING:
    from nokv_csi.volume_ids import Connect

NAME: Final = "nokv.csi"
VOLUMES_MAX: Final = 16
ROOT_BYTES_MAX: Final = 31
"""Leaves room for a name in the 128 bytes that the specification allows for an id."""


def add_csi(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv csi`."""
    parser.epilog = "The Helm chart runs these processes."
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)

    controller = add_action(actions, "controller", "create and delete volumes and snapshots")
    _add_identity(controller)
    controller.add_argument(
        "--root",
        dest="parent",  # `root` would confine the client
        type=_root,
        default="/volumes",
        metavar="PATH",
        help="the directory of the namespace that gets new volumes (default: /volumes)",
    )
    set_command(controller, _controller)

    node = add_action(actions, "node", "answer the kubelet of this machine")
    _add_identity(node)
    node.add_argument(
        "--node-id", required=True, metavar="NAME", help="the name of this node in Kubernetes"
    )
    node.add_argument(
        "--mounter", type=filled, required=True, metavar="SOCKET", help="the mounter's --socket"
    )
    node.add_argument(
        "--max-volumes",
        type=count,
        default=VOLUMES_MAX,
        metavar="N",
        help=f"the scheduler's limit of volumes on this node; 0: none (default: {VOLUMES_MAX})",
    )
    node.set_defaults(run=_node)

    _add_mounter(add_action(actions, "mounter", "run the mounts of this machine's volumes"))

    secrets = add_action(
        actions, "secrets", "create a cluster's Secrets, and renew its certificates"
    )
    secrets.add_argument(
        "prefix", type=_name, metavar="NAME", help="the prefix of the Secrets' names"
    )
    secrets.add_argument("--gateway", action="store_true", help="also create the S3 gateways' key")
    secrets.set_defaults(run=_secrets)

    unblock = add_action(actions, "unblock", "replace nodes that are outdated and not ready")
    unblock.add_argument("nodes", type=_name, metavar="NAME", help="their StatefulSet")
    unblock.set_defaults(run=_unblock)


def _add_identity(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--endpoint",
        type=_endpoint,
        required=True,
        metavar="URL",
        help="the socket to listen at, such as unix:///csi/csi.sock",
    )
    parser.add_argument(
        "--name", type=_name, default=NAME, help=f"the driver's name (default: {NAME})"
    )


def _add_mounter(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--socket",
        type=Path,
        required=True,
        help="where the node plugin reaches it; its records are kept in the same directory",
    )
    parser.add_argument(
        "--memory",
        type=size_bytes,
        default=MEMORY_BYTES,
        metavar="SIZE",
        help="the --memory of each mount, which needs up to 150 MiB more (default: 256MiB)",
    )
    parser.add_argument(
        "--cache-dir",
        dest="disk",
        metavar="DIR",
        help="the disk cache of the volumes that ask for one (default: none)",
    )
    parser.add_argument(
        "--cache-size",
        dest="disk_bytes",
        type=size_bytes,
        metavar="SIZE",
        help="limit of that cache, for all volumes together (default: as for nokv mount)",
    )
    parser.add_argument(
        "--variables",
        type=Path,
        metavar="DIR",
        help="a mounted Secret: each new mount gets its present keys as variables",
    )
    parser.add_argument(
        "--metrics",
        default="",
        metavar="ADDRESS",
        help="serve /metrics of all mounts, and /healthz; a host other than loopback means all"
        " addresses, as in 0.0.0.0:9567",
    )
    set_command(parser, _mounter)


def _endpoint(text: str) -> str:
    """Argument type: refuse TCP, because the driver does not know who calls it."""
    if not text.startswith("unix:///"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a Unix socket: write unix:///PATH")
    return text


def _name(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,61}[A-Za-z0-9])?", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a domain name of up to 63 characters")
    return text


def _root(text: str) -> str:
    path = text.rstrip("/")
    if not re.fullmatch(r"(/[\w-][\w.-]*)+", path, re.ASCII) or len(path) > ROOT_BYTES_MAX:
        message = f"{text!r} is not a plain path below / of up to {ROOT_BYTES_MAX} characters"
        raise argparse.ArgumentTypeError(message)
    return path


def _start_logging() -> None:
    from nokv.host.log_lines import line_handler

    logging.basicConfig(handlers=[line_handler()])
    logging.getLogger("nokv.csi").setLevel(logging.INFO)


def _connector(options: argparse.Namespace) -> Connect:
    """Return what connects as root. Raise ConfigError at once if the settings are wrong."""
    connect = partial(connect_to, options, options.timeout, caller=Caller())
    connect()
    return connect


def _controller(options: argparse.Namespace) -> int:
    need_extra("csi")
    from nokv_csi.controller import Controller
    from nokv_csi.grpc_server import serve

    _start_logging()
    controller = Controller(_connector(options), options.parent)
    asyncio.run(serve(options.endpoint, options.name, controller))
    return 0


def _node(options: argparse.Namespace) -> int:
    need_extra("csi")
    from nokv_csi.grpc_server import serve
    from nokv_csi.node import Node

    _start_logging()
    node = Node(options.node_id, options.mounter, options.max_volumes)
    asyncio.run(serve(options.endpoint, options.name, node))
    return 0


def _mounter(options: argparse.Namespace) -> int:
    from nokv.host.mounts import check
    from nokv.objects.cache.disk import find_cache
    from nokv_csi.mounter import serve
    from nokv_csi.staged_volume import Settings

    check_memory(options.memory)  # a mount would refuse it only when a pod waits
    if os.geteuid():
        raise UsageError("the mounter binds mounts, which needs root", hint="make it privileged")
    check()
    folder, n_bytes = find_cache(options.disk, options.disk_bytes)
    cache = [f"--cache-dir={folder}"] if folder else []
    cache += [f"--cache-size={n_bytes}"] if n_bytes else []
    arguments = (
        f"--cluster={find_cluster(options)[0]}",
        f"--timeout={options.timeout}",
        "mount",
        f"--memory={options.memory}",
    )
    _start_logging()
    settings = Settings(_connector(options), arguments, tuple(cache), options.variables)
    asyncio.run(serve(options.socket, settings, options.metrics))
    return 0


def _secrets(options: argparse.Namespace) -> int:
    need_extra("server")
    from nokv_csi.secrets import provide

    for name in provide(options.prefix, gateway=options.gateway):
        output.note(f"wrote the Secret {name}")
    output.note("the Secrets are up to date")
    return 0


def _unblock(options: argparse.Namespace) -> int:
    from nokv_csi.rollout import unblock

    for name in unblock(options.nodes):
        output.note(f"deleted the pod {name}, which was outdated and not ready")
    return 0
