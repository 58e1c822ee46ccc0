"""`nokv init`, `serve`, `start` and `config`: set up and run one node."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from nokv._guard import need_extra
from nokv.cli.admin.restore_options import add_restore_options, choices_of
from nokv.cli.admin.up_down import add_kms_key, new_store
from nokv.cli.arguments import add_action, size_bytes
from nokv.errors import DataDirectoryError, UsageError

if TYPE_CHECKING:
    from nokv.server.config import NodeConfig
    from nokv.server.datadir import MemberAddress


def _add_config(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--config",
        type=Path,
        default=Path("node.toml"),
        metavar="FILE",
        help="settings of the node (default: node.toml)",
    )


def _add_settings(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        dest="settings",
        metavar="KEY=VALUE",
        help="override a setting, such as rpc.listen=127.0.0.1:7101; may be repeated",
    )


def _overrides(options: argparse.Namespace) -> dict[str, str]:
    found = {}
    for text in options.settings:
        key, equals, value = text.partition("=")
        if not equals:
            raise UsageError(f"invalid setting: {text}", hint="write --set KEY=VALUE")
        found[key] = value
    return found


def _add_members(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--member",
        action="append",
        default=[],
        metavar="NUMBER=PEER,RPC",
        help="an initial member, such as 2=127.0.0.1:7202,127.0.0.1:7102; repeat for each",
    )


def _members(options: argparse.Namespace) -> list[MemberAddress]:
    from nokv.server.datadir import MemberAddress

    members = []
    for text in options.member:
        number, _, addresses = text.partition("=")
        peer, comma, rpc = addresses.partition(",")
        if not (number.isdecimal() and comma):
            raise UsageError(f"invalid member: {text}", hint="write NUMBER=PEER,RPC")
        members.append(MemberAddress(int(number), peer, rpc))
    return members


# ---------------------------------------------------------------- init


def add_init(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv init`."""
    from nokv.cli.admin.up_down import add_store

    _add_config(parser)
    _add_settings(parser)
    parser.add_argument("--node", type=int, required=True, help="number of this node")
    parser.add_argument(
        "--join",
        type=Path,
        metavar="FILE",
        help="join an existing cluster, with the file that its --join-file wrote",
    )
    _add_members(parser)
    parser.add_argument(
        "--join-file",
        type=Path,
        metavar="FILE",
        help="write the file with which the other nodes join",
    )
    add_store(parser)
    add_kms_key(parser)
    parser.add_argument(
        "--inline-max",
        type=size_bytes,
        metavar="BYTES",
        help="store files up to this size in the metadata instead of the object store",
    )
    parser.set_defaults(run=_init)


def _init(options: argparse.Namespace) -> int:
    from nokv.admin import init
    from nokv.admin.store import find_region, is_claimed
    from nokv.objects.volume_marker import CLAIMED_HINT
    from nokv.server.config import load
    from nokv.server.datadir import IDENTITY_FILE, MemberAddress

    overrides = _overrides(options)
    if options.join is not None:
        if options.member or options.store or options.kms_key or options.join_file:
            raise UsageError("--join cannot be combined with --member, --store or --join-file")
        made = init.join(options.config, options.join, node=options.node, overrides=overrides)
        print(f"node {made.node} of cluster {made.cluster.cluster} is initialised")
        if made.node not in {member.node for member in made.cluster.members}:
            here = init.added_as(options.config, overrides)
            print("start it with nokv serve, then run this as root on the machine of a member:")
            print(
                f"nokv member add {made.node} --incarnation {made.incarnation}"
                f" --peer {here.peer} --rpc {here.rpc} --wait"
            )
        return 0
    if not options.store:
        raise UsageError("--store is missing", hint="write --store s3://bucket/prefix")
    members = _members(options)
    store = new_store(options)
    store = store._replace(region=find_region(store))
    config = load(options.config, overrides)
    if not os.path.lexists(Path(config.data_dir, IDENTITY_FILE)) and is_claimed(store):
        raise UsageError(f"{options.store} is the store of another volume", hint=CLAIMED_HINT)
    spec = init.StoreSpec(**store._asdict())
    if options.inline_max is not None:
        spec = init.StoreSpec(**store._asdict(), inline_max=options.inline_max)
    made = init.init_cluster(
        options.config,
        node=options.node,
        members=members or [MemberAddress(options.node, config.peer.address, config.rpc.address)],
        store=spec,
        join_file=options.join_file,
        overrides=overrides,
    )
    print(f"node {made.node} of the new cluster {made.cluster.cluster} is initialised")
    if options.join_file is not None:
        print(f"copy {options.join_file} to the other nodes: nokv init --join FILE --node NUMBER")
    return 0


# ---------------------------------------------------------------- serve


def add_serve(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv serve`."""
    _add_config(parser)
    _add_settings(parser)
    parser.add_argument("--lifeline", type=int, default=-1, help=argparse.SUPPRESS)
    parser.set_defaults(run=_serve, is_service=True)


def _serve(options: argparse.Namespace) -> int:
    need_extra("server")
    from nokv.server.run import serve

    if options.lifeline >= 0:
        from nokv.local.exit_with_parent import follow

        follow(options.lifeline)
    return serve(options.config, _overrides(options))


# ---------------------------------------------------------------- start


def add_start(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv start`."""
    from nokv.cli.admin.up_down import add_store

    parser.epilog = (
        "Run the same command on every node, each time it starts. NOKV_CLUSTER_ID (32 hex digits)"
        " names the cluster; NOKV_CLUSTER_TOKEN (64) is its admin secret."
        " A node finds itself among the members by"
        " its peer address. With an empty data directory it creates the cluster together with the"
        " others, or replaces the member at its address while the others have a majority."
    )
    _add_config(parser)
    _add_settings(parser)
    _add_members(parser)
    add_store(parser)
    add_kms_key(parser)
    parser.add_argument(
        "--restore",
        default="",
        metavar="BACKUP",
        help="if the cluster is new, begin with this backup: NAME, NAME/CLUSTER, file:PATH, or"
        " bucket:latest for the continuous one",
    )
    add_restore_options(parser)
    parser.set_defaults(run=_start, is_service=True)


def _start(options: argparse.Namespace) -> int:
    need_extra("server")
    import asyncio

    from nokv.admin import init, start
    from nokv.client.cluster.node_routing import waiting_log
    from nokv.server import logs
    from nokv.server.config import load
    from nokv.server.startup_probes import Waiting

    if not (options.store and options.member):
        hint = "write --store s3://bucket/prefix, and --member NUMBER=PEER,RPC for each node"
        raise UsageError("--store or --member is missing", hint=hint)
    stops = (signal.SIGTERM, signal.SIGINT)
    for number in stops:  # every step can be repeated, so there is nothing to clean up
        signal.signal(number, lambda *_: os._exit(0))
    config = load(options.config, _overrides(options))
    store = new_store(options)
    wanted = start.Wanted(
        os.environ.get(start.CLUSTER_ENV, "").strip(),
        os.environ.pop(start.TOKEN_ENV, "").strip(),
        tuple(_members(options)),
        init.StoreSpec(**store._asdict()),
        options.restore,
        choices_of(options),
    )
    here = start.own_member(config, wanted)
    if not start.is_prepared(config, wanted):
        logs.configure(config.logging.level, config.logging.format, node=here.node, process="start")
        waiting_log.disabled = True  # its repeated lines would bury the reason
        asyncio.run(start.prepare(config, wanted, Waiting(config.http).because))
    # A new program has neither the token in its environment nor the memory of a restore. Its
    # supervisor receives the signals that arrive meanwhile.
    signal.pthread_sigmask(signal.SIG_BLOCK, stops)
    serve = ["serve", f"--config={options.config}", *[f"--set={one}" for one in options.settings]]
    os.execv(sys.executable, [sys.executable, "-m", "nokv", *serve])  # noqa: S606


# ---------------------------------------------------------------- config


def add_config(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv config`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    check = add_action(actions, "check", "find errors in a node's configuration")
    check.add_argument("file", nargs="?", type=Path, metavar="FILE", help="same as --config")
    _add_config(check)
    _add_settings(check)
    check.set_defaults(run=_check)
    example = add_action(actions, "example", "print an example of node.toml with all settings")
    example.set_defaults(run=lambda _: _print("node.toml"))
    unit = add_action(actions, "unit", "print a systemd unit that runs a node")
    unit.set_defaults(run=lambda _: _print("nokv.service"))
    mount = add_action(actions, "mount-unit", "print a systemd unit that mounts the namespace")
    mount.set_defaults(run=lambda _: _print("nokv-mount@.service", "nokv_fuse"))


def _print(name: str, package: str = "nokv.server") -> int:
    """Print a file from a package."""
    from importlib.resources import files

    sys.stdout.write((files(package) / name).read_text(encoding="utf-8"))
    return 0


def _check(options: argparse.Namespace) -> int:
    from nokv.server.config import load, warnings

    path = options.file or options.config
    config = load(path, _overrides(options))
    found = [*warnings(config), _check_certificate(config) if config.tls.enabled else ""]
    for warning in filter(None, found):
        print(f"warning: {warning}", file=sys.stderr)
    print(f"{path} is valid: data in {config.data_dir}, clients at {config.rpc.listen}")
    return 0


def _check_certificate(config: NodeConfig) -> str:
    """Check a node's certificate as `nokv serve` does. Return a warning, or an empty string."""
    from nokv.server.datadir import read_identity
    from nokv.server.tls import checked_contexts, load_tls

    try:
        identity = read_identity(Path(config.data_dir))
    except DataDirectoryError as error:
        checked_contexts(config.tls)
        return f"cannot check that {config.tls.cert} is this node's: {error.message}"
    tls = load_tls(config.tls, identity.cluster.cluster, identity.node)
    assert tls is not None, "TLS is configured"
    return tls.warning()
