"""`nokv certs`: create a certificate authority, and certificates for nodes and clients."""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.cli.admin import certs_revoke
from nokv.cli.arguments import add_action
from nokv.errors import UsageError, quoted

if TYPE_CHECKING:
    from nokv.admin.certs import Minted


def add_certs(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv certs`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    init = add_action(actions, "init", "create the certificate authority of a cluster")
    named = init.add_mutually_exclusive_group(required=True)
    named.add_argument("--cluster", metavar="ID", help="the cluster's ID, which `nokv init` prints")
    named.add_argument(
        "--config", type=Path, metavar="FILE", help="settings of an initialised node of the cluster"
    )
    init.set_defaults(run=_init)
    node = add_action(actions, "node", "create the certificate of a node")
    node.add_argument(
        "number",
        type=_number,
        metavar="NUMBER",
        help="the number of the node, or `any` for a certificate that is valid for every node",
    )
    node.add_argument(
        "--host",
        action="append",
        metavar="NAME",
        help="a DNS name or IP address for programs that verify host names; may be repeated",
    )
    node.set_defaults(run=_node)
    client = add_action(actions, "client", "create the certificate of a client")
    client.add_argument("name", metavar="NAME", help="the name of the person or program")
    client.set_defaults(run=_client)
    cache = add_action(actions, "cache", "create the certificate of a shared cache")
    cache.add_argument("hosts", nargs="+", metavar="HOST", help="its name in NOKV_SHARED_CACHE")
    cache.set_defaults(run=_cache)
    certs_revoke.add_actions(actions)
    for action in (init, node, client, cache):
        action.add_argument(
            "--dir",
            type=Path,
            default=Path("certs"),
            metavar="DIR",
            help="the directory of the authority and all certificates (default: certs)",
        )
        action.add_argument(
            "--days",
            type=int,
            metavar="N",
            help="validity in days (default: 3650 for the authority, 365 for others)",
        )


def _number(text: str) -> int | None:
    try:
        return None if text == "any" else int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"write a number or `any`, got {text!r}") from None


def _days(options: argparse.Namespace, default: int) -> int:
    days: int | None = options.days
    return default if days is None else days


def _init(options: argparse.Namespace) -> int:
    from nokv.admin import certs

    cluster = options.cluster or _cluster_of(options.config)
    if not re.fullmatch("[0-9a-f]{32}", cluster):
        message = f"a cluster's id is 32 lower-case hex digits, got {cluster!r}"
        raise UsageError(message, hint="use the one that nokv init printed, or --config node.toml")
    made = certs.make_authority(options.dir, cluster, _days(options, certs.CA_DAYS))
    _print_result(made)
    print(f"keep {made.key} secret and off the nodes: it can create a certificate for any node")
    print(f"next: nokv certs node NUMBER --dir {quoted(str(options.dir))}")
    return 0


def _node(options: argparse.Namespace) -> int:
    from nokv.admin import certs

    hosts = options.host or certs.HOSTS
    made = certs.make_node(options.dir, options.number, hosts, _days(options, certs.LEAF_DAYS))
    _print_result(made)
    whose = "each node" if options.number is None else f"node {options.number}"
    print(f"set this in node.toml of {whose}, with the paths on that machine:\n")
    print("[tls]")
    for name in ("ca", "cert", "key"):
        print(f"{name} = {json.dumps(str(getattr(made, name).absolute()))}")
    return 0


def _client(options: argparse.Namespace) -> int:
    from nokv.admin import certs

    made = certs.make_client(options.dir, options.name, _days(options, certs.LEAF_DAYS))
    _print_result(made)
    print("set these for the client, with the paths on its machine:\n")
    for name in ("ca", "cert", "key"):
        print(f"export NOKV_TLS_{name.upper()}={quoted(str(getattr(made, name).absolute()))}")
    return 0


def _cache(options: argparse.Namespace) -> int:
    from nokv.admin import certs

    made = certs.make_cache(options.dir, options.hosts, _days(options, certs.LEAF_DAYS))
    _print_result(made, "a shared cache")
    print("set this for its clients, with the path on their machines:\n")
    print(f"export NOKV_SHARED_CACHE_CA={quoted(str(made.ca.absolute()))}")
    return 0


def _print_result(made: Minted, other: str = "the authority") -> None:
    who = made.identity.uri if made.identity is not None else other
    print(f"wrote {made.cert} and {made.key}: {who}, valid until {made.expires:%Y-%m-%d}")


def _cluster_of(config: Path) -> str:
    from nokv.server.config import load
    from nokv.server.datadir import read_identity

    return read_identity(Path(load(config).data_dir)).cluster.cluster
