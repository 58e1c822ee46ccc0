"""`nokv up` and `nokv down`: a cluster of several nodes on this machine."""

from __future__ import annotations

import argparse
import asyncio
import fcntl
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

from nokv._guard import need_extra
from nokv._signals import heeded
from nokv.cli import output
from nokv.cli.admin.restore_options import add_restore_options, choices_of, print_replayed
from nokv.cli.arguments import add_flag
from nokv.cli.connection import read_secret
from nokv.cli.deployed import ignore_certificate
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.mount_paths import mounts_of
from nokv.errors import (
    ConfigError,
    DeadlineExceeded,
    NokvError,
    NotReady,
    ObjectStoreError,
    UsageError,
    quoted,
)
from nokv.settings.default_cluster import default_folder, find, is_locked
from nokv.types.shards import SHARDS_MAX
from nokv.types.streams import NEWEST

if TYPE_CHECKING:
    from nokv.local.cluster import LocalCluster
    from nokv.local.folder import ClusterFolder, NodePorts, Store

RPC_PORT: Final = 7101
"""RPC port of node 1. The other nodes use the following ports."""
PEER_PORT: Final = 7201
HTTP_PORT: Final = 7301

NODES: Final = 3

PARENT_POLL_S: Final = 0.25
UPGRADE_S: Final = 10.0
"""How long to wait for the newest state format. It normally takes a second after all connect."""
SLOW_S: Final = 30.0
"""After this time `up` says what it waits for."""
EXITED_S: Final = 10.0
"""How long to wait for another node to report that an exited one was removed."""
ENDING_S: Final = 2.0
"""How long the last process of a stopped node may still hold its data directory."""
SHIP_S: Final = 10.0
"""How long `down` waits for continuous backup."""
STORE_FORMS: Final = (
    "local:/directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix"
)
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_started: Final[dict[tuple[Path, int], subprocess.Popen[bytes]]] = {}
"""Nodes started by this process. They continue after it ends.

Keeping the objects avoids ResourceWarnings. If a program calls `up` and `down` in one process,
`down` collects their exit status.
"""


def parse_store(text: str, endpoint: str = "", region: str = "") -> Store:
    """Return the store that `--store` names; for '' the default one.

    Without `endpoint`, the AWS settings of this process may name one. They may also ask for
    virtual-hosted addresses, which the endpoint then records.

    Raises:
        ConfigError: the text names no store.
        InvalidArgument: a container or its endpoint is invalid.
    """
    from nokv.local.folder import Store, lasting_path
    from nokv.server.config import full_path

    if not text:
        return Store()
    if text.startswith("local:"):
        directory = full_path(text.removeprefix("local:"), "--store local:")
        return Store("local", str(lasting_path(Path(directory))))
    bucket, _, prefix = text.partition("://")[2].partition("/")
    prefix = prefix.strip("/") and prefix.strip("/") + "/"
    if text.startswith("az://"):
        from nokv.objects.azure.settings import account_of, check_container
        from nokv.objects.interface import volume_prefix

        account_of(endpoint := endpoint.strip().rstrip("/"))
        return Store("azure", check_container(bucket), endpoint, volume_prefix(prefix))
    if text.startswith("gs://") and bucket:
        from nokv.objects.s3.bucket_urls import GOOGLE

        return Store("s3", bucket, endpoint or GOOGLE, prefix, region)
    if text.startswith("s3://") and bucket:
        from nokv.objects.s3.bucket_urls import with_bucket
        from nokv.objects.s3.settings import AwsSettings

        try:
            settings = AwsSettings()
        except ObjectStoreError:
            if not endpoint:  # otherwise the first request reports it
                raise
        else:
            endpoint = endpoint or settings.endpoint
            if settings.wants_virtual_hosts:
                endpoint = with_bucket(endpoint, bucket)
        return Store("s3", bucket, endpoint, prefix, region)
    raise ConfigError(f"invalid store: {text!r}", hint=f"write {STORE_FORMS}")


def add_store(parser: argparse.ArgumentParser, text: str = "") -> None:
    """Add the options that select an object store."""
    parser.add_argument(
        "--store",
        default="",
        metavar="STORE",
        help=text
        or f"{STORE_FORMS}; a new local directory is closed to other"
        " users of this machine: chmod 755 lets them read file bodies",
    )
    parser.add_argument(
        "--endpoint", default="", help="URL of an S3-compatible service, or of an Azure account"
    )
    parser.add_argument("--region", default="", help="region of the bucket")


def add_kms_key(parser: argparse.ArgumentParser) -> None:
    """Add the option that names the key of a new or restored volume."""
    parser.add_argument(
        "--kms-key",
        default="",
        type=str.strip,
        metavar="KEY",
        help="the KMS key with which S3 encrypts new objects; change it with nokv volume encrypt",
    )


def new_store(options: argparse.Namespace) -> Store:
    """Return the store that the options of `add_store` and `add_kms_key` describe."""
    store = parse_store(options.store, options.endpoint, options.region)
    return store._replace(kms_key=options.kms_key)


def _add_directory(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--dir",
        type=Path,
        metavar="DIR",
        help="directory of the cluster (default: ~/.local/share/nokv/local, or nokv/local in"
        " XDG_DATA_HOME)",
    )


# ---------------------------------------------------------------- up


def add_up(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv up`."""
    _add_directory(parser)
    parser.add_argument("--nodes", type=int, help=f"number of nodes, 1 to 7 (default: {NODES})")
    parser.add_argument(
        "--shards",
        type=int,
        default=1,
        metavar="NUMBER",
        help="add shards until the volume has this many (default: 1; see nokv shard)",
    )
    add_store(parser)
    add_kms_key(parser)
    parser.add_argument(
        "--restore", default="", metavar="BACKUP",
        help="begin a new cluster with this backup of the volume in --store, such as bucket:latest",
    )  # fmt: skip
    add_restore_options(parser)
    add_flag(
        parser, "--free-ports", "use any free ports instead of 7101, 7201, 7301 and the following"
    )
    add_flag(
        parser, "--ephemeral",
        "run in the foreground on free ports; delete everything when the parent process ends",
    )  # fmt: skip
    add_flag(
        parser, "--require-token",
        "refuse clients without a token: set [auth] required in a new cluster (see nokv token)",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object")
    parser.set_defaults(run=_up)


def _up(options: argparse.Namespace) -> int:
    if options.nodes is not None and not 1 <= options.nodes <= 7:
        raise UsageError(
            f"invalid number of nodes: {options.nodes}", hint="a local cluster has 1 to 7 nodes"
        )
    if not 1 <= options.shards <= SHARDS_MAX + 1:  # their numbers begin with 0
        raise UsageError(
            f"invalid number of shards: {options.shards}", hint=f"give 1 to {SHARDS_MAX + 1}"
        )
    need_extra("server")
    from nokv.server.config import setting_variables

    if ignored := setting_variables(os.environ):
        output.warn(f"the nodes ignore {', '.join(ignored)}; edit their node.toml instead")
    if options.restore and (options.ephemeral or not options.store):
        message = "--restore needs --store, and does not work with --ephemeral"
        raise UsageError(message, hint="name the store of the volume that you restore")
    if not options.restore and (options.until != NEWEST or options.no_kms_key):
        raise UsageError(
            "--until and --no-kms-key need --restore", hint="add --restore bucket:latest"
        )
    foreign = ignore_certificate(None if options.ephemeral else options.dir or default_folder())
    if options.restore:  # the original's token does not fit the new cluster
        foreign += [name for name in ("NOKV_TOKEN", "NOKV_TOKEN_FILE") if os.environ.pop(name, "")]
    if options.ephemeral:
        if options.dir is not None:
            raise UsageError(
                "--dir does not work with --ephemeral", hint="it uses a temporary directory"
            )
        return _ephemeral(options, foreign)
    path: Path = options.dir or default_folder()
    store = new_store(options)
    joining, is_complete = _restore(path, store, options) if options.restore else ([], True)
    with _interruptible() as check_interrupt:
        folder = _start(path, store, options, check_interrupt)
        for member in joining:
            _join(folder, member, options, check_interrupt)
    _announce(folder, foreign, as_json=options.json)
    if not folder.owns_store:
        _warn_of_store(folder)
    if not is_complete:
        output.warn("the cluster runs, but the restore is incomplete, as listed above")
    return 0 if is_complete else EXIT_FAILED


def _restore(path: Path, store: Store, options: argparse.Namespace) -> tuple[list[NodePorts], bool]:
    """Restore one node. Return the nodes that should join it, and whether it has everything."""
    from nokv.admin.store import find_region
    from nokv.local.restoring import restore_first

    with _alone(path):
        if (path / "cluster.json").exists():
            hint = "start it without --restore, or choose another directory with --dir"
            raise ConfigError(f"{path} already contains a cluster", hint=hint)
        ports = _ports(range(1, (options.nodes or NODES) + 1), free=options.free_ports)
        _check_ports(ports)
        store, settings = store._replace(region=find_region(store)), _settings(options)
        source, choices = options.restore, choices_of(options)
        made = asyncio.run(restore_first(path, ports[0], store, source, settings, choices))
    with redirect_stdout(sys.stderr):
        print_replayed(
            made.reached, made.missing, made.identity.cluster.volume.volume, made.until_ns
        )
    for text in made.notes:
        output.warn(text)
    if made.had_tokens and not options.require_token:
        output.warn("the original had access tokens, but these nodes accept clients without one")
    named = f" --config {quoted(str(path / 'node-1/node.toml'))}" if options.dir else ""
    output.note(
        f"this is the new cluster {made.identity.cluster.cluster}, which frees no space yet",
        f"if the original is permanently gone: nokv volume adopt{named}",
    )
    options.nodes = None
    return ports[1:], made.is_complete


def _join(
    folder: ClusterFolder,
    member: NodePorts,
    options: argparse.Namespace,
    check_interrupt: Callable[[], None],
) -> None:
    """Add a node to the running cluster, and wait a while for it to become a voter."""
    from nokv.local.cluster import POLL_S, READY_S
    from nokv.local.restoring import add_learner, is_joining

    asyncio.run(add_learner(folder, member, _settings(options)))
    _started[folder.path, member.node] = folder.spawn(member.node)
    end_s = time.monotonic() + READY_S
    while is_joining(folder) and folder.pid(member.node) and time.monotonic() < end_s:
        check_interrupt()
        time.sleep(POLL_S)
    _wait_ready(folder, check_interrupt)


def _start(
    path: Path, store: Store, options: argparse.Namespace, check_interrupt: Callable[[], None]
) -> ClusterFolder:
    """Start the nodes that are not running and wait until all are ready.

    On an error, stop them again. Nodes that are merely slow continue to start, and a majority of an
    existing cluster continues without a node that has exited.
    """
    folder: ClusterFolder | None = None
    idle: list[int] = []
    is_new = False
    try:
        with _alone(path):
            is_new = not (path / "cluster.json").exists()
            folder = _found_or_made(path, store, options)
            idle = [member.node for member in folder.members if not folder.pid(member.node)]
            if idle:
                _claim_store(folder, is_new=is_new)
            for node in idle:
                _reap(folder, node)
                if folder.node_path(node).exists():  # that of a removed node may be deleted
                    _started[folder.path, node] = folder.spawn(node)
        _wait_ready(folder, check_interrupt)
        lost = [one.node for one in folder.members if one not in folder.present]
        for node in lost:
            text = f"{folder.node_path(node)} is missing, so node {node} does not run"
            output.warn(text, f"if it is permanently lost: nokv member remove {node}")
        if not lost:
            _wait_upgraded(folder, check_interrupt)
        if options.shards > 1:
            asyncio.run(_add_shards(folder, options.shards))
    except DeadlineExceeded, NotReady:
        raise
    except BaseException as error:
        if folder is not None and not is_new and isinstance(error, ConfigError) and _serves(folder):
            error.hint = f"the other nodes run; {error.hint}"
        elif folder is not None and idle:
            stopped = folder.stop(idle)
            for node in idle:
                _reap(folder, node)
            if stopped:
                sys.stderr.write(f"nokv: stopped {output.plural(len(stopped), 'node')} again\n")
        raise
    return folder


def _serves(folder: ClusterFolder) -> bool:
    from nokv.local.cluster import members_if_ready

    return any(members_if_ready(member.http_address) for member in folder.present)


def _claim_store(folder: ClusterFolder, *, is_new: bool) -> None:
    """Mark the object store as this cluster's. If it refuses, remove a new cluster again."""
    try:
        folder.claim_store()
    except BaseException:
        if is_new:
            remove(folder)
        raise


@contextmanager
def _interruptible() -> Iterator[Callable[[], None]]:
    """Record Ctrl-C, SIGTERM and SIGHUP. Yield a function that raises KeyboardInterrupt for them.

    This way no signal interrupts between the start of a node and the record of its process id.
    """
    received: list[int] = []
    before = {
        number: signal.signal(number, lambda number, _: received.append(number))
        for number in heeded(*STOP_SIGNALS)
    }

    def check() -> None:
        if received:
            raise KeyboardInterrupt

    try:
        yield check
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _reap(folder: ClusterFolder, node: int) -> None:
    """Collect the exit status of a stopped node, if this process started it."""
    process = _started.pop((folder.path, node), None)
    if process is not None:
        process.wait()


@contextmanager
def _alone(path: Path) -> Iterator[None]:
    """Lock a directory (flock(2)), so that a second `up` waits and finds the first one's nodes.

    Directories created for the lock are removed if they remain empty.
    """
    made = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        with suppress(OSError):
            for folder in made:
                if folder.exists():
                    folder.rmdir()
        os.close(fd)


def _found_or_made(path: Path, store: Store, options: argparse.Namespace) -> ClusterFolder:
    """Return the cluster in a directory, ready to start. Create it in an empty directory.

    Raises:
        ConfigError: the existing cluster differs from the requested one, or a port is in use.
    """
    from nokv.admin.store import find_region
    from nokv.local.folder import ClusterFolder, create
    from nokv.objects.s3.bucket_urls import without_bucket

    if not (path / "cluster.json").exists():
        if any(path.glob("node-*/data/node.json")):
            message = f"{path} has nodes, but no cluster.json"
            hint = "if their first nokv up was killed, delete the folders node-*; or use --dir"
            raise ConfigError(message, hint=hint)
        ports = _ports(range(1, (options.nodes or NODES) + 1), free=options.free_ports)
        _check_ports(ports)
        store = store._replace(region=find_region(store))
        return create(path, ports, store=store, settings=_settings(options))
    folder = ClusterFolder(path)
    folder.check_place()
    region = store.region or folder.store.region
    if without_bucket(store.endpoint) == without_bucket(folder.store.endpoint):
        store = store._replace(endpoint=folder.store.endpoint)  # a volume keeps its style
    if store.kms_key:
        output.note("an existing volume keeps its KMS key", "change it: nokv volume encrypt KEY")
    if options.store and folder.store.place != store._replace(region=region).place:
        message = f"the cluster in {path} uses another object store: {_place(folder.store)}"
        raise ConfigError(message, hint="choose another directory with --dir")
    if options.require_token and not _requires_token(folder):
        message = f"the cluster in {path} accepts clients without a token"
        hint = "add [auth] required = true to each node-*/node.toml, then: nokv down, nokv up"
        raise ConfigError(message, hint=hint)
    nodes = len(folder.members)
    if options.nodes not in {None, nodes}:
        message = f"the cluster in {path} has {output.plural(nodes, 'node')}, not {options.nodes}"
        raise ConfigError(message, hint="omit --nodes, or choose another directory with --dir")
    idle = [member for member in folder.members if not folder.pid(member.node)]
    try:
        _check_ports(idle)
    except ConfigError as error:
        if not options.free_ports:
            raise
        if len(idle) < nodes:
            raise ConfigError(error.message, hint="stop the other nodes first: nokv down") from None
        folder.change_ports(_ports([member.node for member in idle], free=True))
    return folder


def _settings(options: argparse.Namespace) -> dict[str, bool]:
    """Return the settings of a new cluster's nodes."""
    return {"auth.required": True} if options.require_token else {}


def _secret(folder: ClusterFolder) -> str:
    return read_secret(folder.first_path / "data")


def _requires_token(folder: ClusterFolder) -> bool:
    from nokv.server.config import load

    with suppress(ConfigError):  # the node reports it
        return load(folder.first_path / "node.toml", environ={}).auth.required
    return False


def _warn_of_store(folder: ClusterFolder) -> None:
    """Warn if the object store is unusable. Nodes run without it, but files cannot be written."""
    from nokv.cli.admin.doctor_cluster import check_store

    try:
        finding = asyncio.run(check_store(folder.addresses, _secret(folder)))
    except NokvError as error:
        output.warn(f"the object store was not checked: {output.shown(str(error))}")
        return
    if finding.level == "failure":
        text = f"{finding.subject} cannot be used: {finding.text}"
        output.warn(output.shown(text), output.shown(finding.advice))


def _ports(nodes: Sequence[int], *, free: bool) -> list[NodePorts]:
    """Return the default ports of the nodes, or any free ones."""
    from nokv.local.folder import NodePorts
    from nokv.local.ports import free_ports

    if free:
        ports = iter(free_ports(3 * len(nodes)))
        return [NodePorts(node, next(ports), next(ports), next(ports)) for node in nodes]
    return [
        NodePorts(node, PEER_PORT + node - 1, RPC_PORT + node - 1, HTTP_PORT + node - 1)
        for node in nodes
    ]


def _check_ports(members: Sequence[NodePorts]) -> None:
    """Check that the ports of the nodes are free.

    Raises:
        ConfigError: a port is in use.
    """
    from nokv.local.ports import is_free

    for member in members:
        for port in (member.peer, member.rpc, member.http):
            if not is_free(port):
                message = f"port {port} of node {member.node} is in use"
                raise ConfigError(message, hint="use other ports: nokv up --free-ports")


def _wait_ready(folder: ClusterFolder, check_interrupt: Callable[[], None]) -> None:
    """Wait until all nodes are ready. Stop and forget those that were removed from the cluster.

    Raises:
        ConfigError: a node exited.
        NotReady: another cluster has adopted the volume.
        DeadlineExceeded: a node was not ready in time.
        KeyboardInterrupt: raised by `check_interrupt`.
    """
    from nokv.backup.lost_clusters import ADOPTED
    from nokv.local.cluster import POLL_S, READY_S, ROUND_PROBE_S, members_if_ready, probe

    start_s = running_s = time.monotonic()
    note_s = start_s + SLOW_S
    left = present = folder.present or list(folder.members)
    while True:
        check_interrupt()
        for member in list(left):
            if members := members_if_ready(member.http_address):
                for gone in [one for one in folder.members if one.node not in members]:
                    _forget(folder, gone.node)
                left = [one for one in left if one != member and one in folder.members]
        if not left:
            return
        exited = [member.node for member in left if not folder.pid(member.node)]
        if not exited:
            running_s = time.monotonic()
        elif (
            len(left) < len(present)  # a ready node counts it as a member
            or len(exited) == len(left)
            or time.monotonic() > running_s + EXITED_S
        ):
            message = _exit_of(folder, exited[0])
            raise ConfigError(message, hint=f"see its log: {folder.log_path(exited[0])}")
        reason = probe(left[0].http_address, "/readyz", ROUND_PROBE_S)[1].decode().strip()
        if ADOPTED in reason:
            raise NotReady(reason, hint="the nodes run, for nokv volume reclaim; or: nokv down")
        if time.monotonic() > start_s + READY_S:
            message = f"node {left[0].node} is not ready after {READY_S:g} s: {reason or 'silent'}"
            raise DeadlineExceeded(message, hint=_hint_if_slow(folder, left[0].node))
        if time.monotonic() > note_s:
            note_s = math.inf
            text = f"node {left[0].node} is not ready yet: {reason or 'silent'}"
            output.note(text, _hint_if_slow(folder, left[0].node))
        time.sleep(POLL_S)


def _hint_if_slow(folder: ClusterFolder, node: int) -> str:
    """Return where to look for the reason why a node is not ready."""
    from nokv.server.config import load

    hint = f"see nokv status, and its log: {folder.log_path(node)}"
    with suppress(OSError):
        reserve_bytes = load(folder.node_path(node) / "node.toml", {}).disk.reserve_bytes
        if shutil.disk_usage(folder.path).free < reserve_bytes:
            hint = f"nodes need {output.size(reserve_bytes)} of free disk space; {hint}"
    return hint


def _forget(folder: ClusterFolder, node: int) -> None:
    folder.stop([node])
    _reap(folder, node)
    folder.drop(node)
    text = f"node {node} was removed from the cluster; you can delete {folder.node_path(node)}"
    sys.stderr.write(f"nokv: {text}\n")


def _wait_upgraded(folder: ClusterFolder, check_interrupt: Callable[[], None]) -> None:
    """Wait until the cluster uses the newest state format. Print a note if old nodes prevent it."""
    from nokv.local.cluster import POLL_S, state_formats

    end = time.monotonic() + UPGRADE_S
    while time.monotonic() < end:
        check_interrupt()
        found = [state_formats(member.http_address) for member in folder.members]
        if all(in_force == newest > 0 for in_force, newest in found):
            return
        if len({newest for _, newest in found if newest}) > 1:
            text = "some nodes run an older version of nokv, so new features are not available yet"
            sys.stderr.write(f"nokv: {text}\nhint: restart them: nokv down, then nokv up\n")
            return
        time.sleep(POLL_S)


async def _add_shards(folder: ClusterFolder, count: int) -> None:
    from nokv.client.connect import connect

    async with connect(folder.addresses, token=_secret(folder)) as fs:
        finished = sum(not (one.ending or one.adding) for one in await fs.shards.list())
        for _ in range(finished, count):
            await fs.shards.add()


def _announce(folder: ClusterFolder, foreign: list[str], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(describe(folder)), flush=True)
        return
    nodes = output.plural(len(folder.present), "node runs", "nodes run")
    print(f"{nodes}; the files are in {folder.path}")
    if foreign:
        print("unset", *foreign)
    print(f"export NOKV_CLUSTER={folder.addresses}")
    if _requires_token(folder):
        settings = quoted(str(folder.first_path / "node.toml"))
        print(f"export NOKV_TOKEN=$(nokv token admin --config {settings})")
    sys.stdout.flush()


def describe(folder: ClusterFolder) -> dict[str, Any]:
    """Return the description of a local cluster that `--json` prints."""
    return {
        "cluster": folder.addresses,
        "directory": str(folder.path),
        "store": folder.store.place,
        "nodes": [
            {
                "node": member.node,
                "pid": folder.pid(member.node),
                "rpc": member.rpc_address,
                "http": member.http_address,
                "log": str(folder.log_path(member.node)),
            }
            for member in folder.members
        ],
    }


def _ephemeral(options: argparse.Namespace, foreign: list[str]) -> int:
    """Run a temporary cluster until a signal arrives or the parent process ends."""
    parent = os.getppid()
    _on_signals(_interrupt)
    from nokv.local.cluster import LocalCluster

    store = new_store(options)
    given = store if options.store or store.kms_key else None
    try:
        nodes, settings = options.nodes or NODES, _settings(options)
        with LocalCluster.start(nodes, store=given, settings=settings) as cluster:
            cluster.folder.claim_store()
            if options.shards > 1:
                asyncio.run(_add_shards(cluster.folder, options.shards))
            _announce(cluster.folder, foreign, as_json=options.json)
            _watch(cluster, parent)
    except KeyboardInterrupt:
        return 0
    finally:
        _on_signals(signal.SIG_IGN)
    return 0


def _watch(cluster: LocalCluster, parent: int) -> None:
    """Wait until the parent ends. A test may kill nodes, so only the end of the last one fails."""
    running = list(cluster.nodes)
    while os.getppid() == parent:
        for node in [one for one in running if not cluster.is_running(one)]:
            running.remove(node)
            if not running:
                raise ConfigError(_exit_of(cluster.folder, node))
            complain(ConfigError(_exit_of(cluster.folder, node)))
        time.sleep(PARENT_POLL_S)


def _exit_of(folder: ClusterFolder, node: int) -> str:
    """Return that a node has exited, with its error or else the last lines of its log."""
    lines = folder.log_tail(node, 3).splitlines()
    with suppress(IndexError, KeyError, TypeError, ValueError):
        if (last := json.loads(lines[-1]))["level"] == "critical":
            return f"node {node} exited: {last['message']}"
    errors = [number for number, line in enumerate(lines) if line.startswith("nokv: ")]
    return " | ".join([f"node {node} exited", *lines[max(errors, default=0) :]])


def _on_signals(handler: Callable[[int, FrameType | None], None] | signal.Handlers) -> None:
    for number in heeded(*STOP_SIGNALS):
        signal.signal(number, handler)


def _interrupt(number: int, frame: FrameType | None) -> None:
    del number, frame
    raise KeyboardInterrupt


# ---------------------------------------------------------------- down


def add_down(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv down`."""
    _add_directory(parser)
    add_flag(parser, "--remove", "also delete the cluster with all its files")
    parser.set_defaults(run=_down)


def _is_other_named(folder: ClusterFolder) -> bool:
    """Return whether NOKV_CLUSTER has ports, but none of the cluster in a folder."""
    named = os.environ.get("NOKV_CLUSTER", "")
    ours, theirs = (set(re.findall(r":(\d+)", one)) for one in (folder.addresses, named))
    return bool(theirs) and not ours & theirs


def _down(options: argparse.Namespace) -> int:
    from nokv.local.folder import ClusterFolder
    from nokv.server.datadir import LOCK_FILE, lock

    folder = ClusterFolder(options.dir or default_folder())
    if not options.dir and _is_other_named(folder):
        if options.remove:
            text = f"this would delete the cluster in {folder.path}, but NOKV_CLUSTER names another"
            raise UsageError(text, hint="name the one to delete with --dir")
        output.note("NOKV_CLUSTER names another cluster", "to stop that one, name it with --dir")
    ignore_certificate(folder.path)
    is_shipped = (options.remove and folder.owns_store) or _ship(folder)
    stopped = folder.stop()
    for member in folder.members:
        _reap(folder, member.node)
    for data in folder.path.glob("node-*/data") if options.remove else ():
        if is_locked(data / LOCK_FILE):  # `nokv serve` has started it; or it is ending
            os.close(lock(data, ENDING_S))
    print(_stopped(len(stopped), len(folder.members), folder.path))
    for directory in mounts_of(folder.addresses):
        hint = f"unmount it: nokv umount {quoted(directory)}" if options.remove else ""
        output.note(f"{directory} is still mounted, and programs there wait for the nodes", hint)
    if options.remove:
        store = folder.store
        if (
            (own := folder.path / "store").is_dir()
            and not Path(store.bucket).exists()
            and store.kind == "local"
        ):
            store = store._replace(bucket=str(own))  # the folder was moved
        remove(folder)
        rest = "; other files remain in it" if folder.path.exists() else ""
        print(f"removed {'the cluster in ' if rest else ''}{folder.path}{rest}")
        if not folder.owns_store:
            print(
                f"its objects remain in {_place(store)}: a new cluster needs another place."
                " If this one was restored, they also belong to its original"
            )
        _note_cache()
    return 0 if is_shipped or options.remove else EXIT_FAILED


def _note_cache() -> None:
    """Name the user's disk cache, which remains because other clusters share it."""
    from nokv.objects.cache.default_place import find_default, is_default
    from nokv.objects.cache.disk import find_cache
    from nokv.objects.cache.files_eviction import CacheFolder

    with suppress(OSError):
        settings = find_default(None) if is_default(None) else find_cache(None, None)
        if not (settings and settings.directory):
            return
        cache = CacheFolder(settings.directory, None)
        if cache.path.exists() and (used_bytes := cache.measure().used_bytes):
            text = f"{output.size(used_bytes)} of file contents remain in the cache {cache.path}"
            output.note(text, "delete them: nokv cache clear")


def _ship(folder: ClusterFolder) -> bool:
    """Wait for the continuous backup of a running cluster. If it fails, warn and return False."""
    from nokv.client.cluster.continuous_backup import flush
    from nokv.client.cluster.core import ClientConfig
    from nokv.client.connect import connect
    from nokv.wire.tls import files_from_environment

    async def ship() -> None:
        config, tls = ClientConfig(deadline_s=SHIP_S), files_from_environment(folder.environment)
        async with connect(folder.addresses, config=config, tls=tls, token=_secret(folder)) as fs:
            await flush(fs.core, check=True)

    running = [member for member in folder.members if folder.pid(member.node)]
    if 2 * len(running) > len(folder.members) and _serves(folder):
        try:
            asyncio.run(ship())
        except NokvError as error:
            output.warn(f"the bucket may lack the last changes: {output.shown(error.message)}")
            return False
    return True


def _place(store: Store) -> str:
    """Return a store in the form that `parse_store` reads, with its endpoint."""
    if store.kind == "local":
        return f"local:{store.bucket}"
    at = f" at {store.endpoint}" if store.endpoint else ""
    return f"{'az' if store.kind == 'azure' else 's3'}://{store.bucket}/{store.prefix}{at}"


def _stopped(stopped: int, nodes: int, path: Path) -> str:
    """Return the message that `nokv down` prints."""
    if not stopped:
        return f"no node was running in {path}"
    idle = nodes - stopped
    rest = f"; {output.plural(idle, 'was', 'were')} not running" if idle else ""
    return f"stopped {output.plural(stopped, 'node')} in {path}{rest}"


def _is_shared(folder: ClusterFolder) -> bool:
    """Return whether another cluster, not declared gone, may need the store in a folder."""
    from nokv.backup.format import MARK
    from nokv.objects.layout import BACKUPS, GONE

    store = folder.path / "store"
    restored = {path.stem.removeprefix(MARK) for path in store.glob(f"{BACKUPS}**/{MARK}*")}
    gone = {path.stem for path in store.glob(f"{GONE}*/*")}
    try:
        own = find(folder.path) if gone else None
    except ConfigError:
        own = None
    may_be_adopted = bool(gone) and (own is None or own.cluster_id in gone)
    return may_be_adopted or bool(restored - gone)


def remove(folder: ClusterFolder) -> None:
    """Delete a cluster's files, and its folder if nothing else is in it."""
    is_shared = folder.owns_store and _is_shared(folder)
    started = [lock.parent for lock in folder.path.glob("node-*/running")]  # also removed nodes
    for path in {*started, *(folder.node_path(member.node) for member in folder.members)}:
        shutil.rmtree(path, ignore_errors=True)
    store = folder.path / "store"
    if is_shared:
        text = f"{store} remains, because a restored cluster keeps its file contents there"
        output.note(text, "delete it only if all restored clusters are gone")
    elif folder.owns_store:
        shutil.rmtree(store, ignore_errors=True)
    (folder.path / "cluster.json").unlink(missing_ok=True)
    if not any(folder.path.iterdir()) and not (folder.path.is_symlink() or folder.path.is_mount()):
        folder.path.rmdir()
