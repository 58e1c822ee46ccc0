"""`nokv doctor`: check this machine, a node's configuration and a cluster, or a bucket."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv.cli import deployed, output
from nokv.cli.admin.up_down import add_kms_key, add_store, new_store
from nokv.cli.arguments import add_cluster, add_flag
from nokv.cli.connection import admin_secret, cluster_around, node_token, use_certificate
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import NokvError, UsageError
from nokv.settings import default_cluster

if TYPE_CHECKING:
    from nokv.cli.admin.doctor_local import Finding
    from nokv.server.config import NodeConfig

MARKS: Final = {"ok": "ok  ", "warning": "WARN", "failure": "FAIL"}


def add_doctor(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv doctor`."""
    add_cluster(parser)
    parser.add_argument(
        "--config",
        type=Path,
        metavar="FILE",
        help="also check the settings of this node, and its cluster if none is named",
    )
    add_flag(
        parser, "--production",
        "with --config: also check the production checklist, and exit with 1 at any warning",
    )  # fmt: skip
    parser.add_argument(
        "--dir", type=Path, metavar="DIR", help="measure the disk of this directory"
    )
    add_store(parser, "check only this bucket: s3://bucket/prefix or az://container/prefix")
    add_kms_key(parser)
    add_flag(
        parser, "--thorough",
        "check all that NoKV assumes of that bucket, with about 1,400 requests and 70 MiB each way",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object per finding")
    parser.set_defaults(run=_doctor)


def _doctor(options: argparse.Namespace) -> int:
    findings: list[Finding] = []

    def on_finding(finding: Finding) -> None:
        findings.append(finding)
        if options.json:
            output.line(finding._asdict())
            return
        print(f"{MARKS[finding.level]}  {finding.subject}: {finding.text}")
        if finding.advice:
            print(f"      {finding.advice}")
        sys.stdout.flush()

    if not options.store and (settings := options.config or deployed.own_node(options)):
        options.config = settings
        deployed.use_bucket_keys(settings)
    if options.production and not options.config:
        hint = "run it on each node, with --config /etc/nokv/node.toml"
        raise UsageError("--production needs --config", hint=hint)
    if options.store:
        _check_store(options, on_finding)
    elif options.thorough or options.endpoint or options.region or options.kms_key:
        raise UsageError("--store is missing", hint="add --store s3://bucket/prefix")
    else:
        _check_installation(options, on_finding)
    failing = {"failure", "warning"} if options.production else {"failure"}
    return EXIT_FAILED if any(one.level in failing for one in findings) else 0


def _check_store(options: argparse.Namespace, on_finding: Callable[[Finding], None]) -> None:
    import asyncio

    from nokv.admin import store_checks
    from nokv.cli.admin.doctor_local import Finding
    from nokv.cli.signals import cancelled_by_signals

    def show(one: store_checks.Finding) -> None:
        on_finding(Finding(one.level, one.subject, output.shown(one.text), one.advice))

    async def check() -> None:
        place = new_store(options)
        with cancelled_by_signals():
            await store_checks.run(place, place.kms_key, show, is_thorough=options.thorough)

    if options.config or options.dir:
        raise UsageError("--store checks only the bucket", hint="leave out --config and --dir")
    if {"?", "@"} & set(options.store + options.endpoint):  # other errors would repeat them
        hint = "write s3://bucket/prefix or az://container/prefix, and put keys into variables"
        raise UsageError("--store and --endpoint must not contain credentials", hint=hint)
    asyncio.run(check())


def _check_installation(options: argparse.Namespace, on_finding: Callable[[Finding], None]) -> None:
    from nokv.cli.admin import doctor_boot, doctor_cluster, doctor_local, doctor_run

    for finding in doctor_local.machine():
        on_finding(finding)
    if sys.platform == "linux":
        for finding in (*doctor_local.mounts(), *doctor_run.findings()):
            on_finding(finding)
    directory: Path | None = options.dir
    config = None
    if options.config is not None:
        for finding in doctor_local.configuration(options.config):
            on_finding(finding)
        config = doctor_local.settings(options.config)
    if directory is None and config is not None:
        directory = Path(config.data_dir)
    try:
        for finding in doctor_local.disk(directory or Path.cwd(), named=directory is not None):
            on_finding(finding)
    except FileNotFoundError:
        text = "not checked: the working directory was removed"
        on_finding(doctor_local.Finding("warning", "disk", text, "name a directory with --dir"))
    for finding in (
        *doctor_boot.order(),
        *doctor_boot.certificates(),
        *doctor_boot.automatic_restarts(),
    ):
        on_finding(finding)
    if deployed.is_unnamed(options):
        doctor_boot.use_cluster_of_mounts()
    if config is not None:
        use_certificate(config.tls)
        for finding in doctor_local.node_process(Path(config.data_dir)):
            on_finding(finding)
    named = options.cluster or os.environ.get("NOKV_CLUSTER", "")
    if named:
        every_ms, own = (config.backup.every_ms, _cluster_id(config)) if config else (0, "")
        token = node_token(config) if config else ""
        doctor_cluster.run(named, on_finding, cluster_id=own, backup_every_ms=every_ms, token=token)
    elif options.config is None:
        _check_default_cluster(on_finding)
    elif config is not None:
        _check_cluster_of(config, on_finding)
    for finding in doctor_boot.running_mounts():  # after the cluster, for which they may wait
        on_finding(finding)
    if config is not None and config.tls.enabled:
        _check_clients(options.config, config, on_finding)
    if options.production and config is not None:
        from nokv.cli.admin import doctor_production

        for finding in doctor_production.findings(config, options.config.absolute().parent):
            on_finding(finding)


def _check_clients(path: Path, config: NodeConfig, on_finding: Callable[[Finding], None]) -> None:
    """Warn of connected clients whose certificates expire soon."""
    import asyncio

    from nokv.cli.admin.doctor_local import Finding
    from nokv.cli.admin.status_clients import expiring
    from nokv.client.cluster.connected import ask_all, merged
    from nokv.wire.tls import connect_context

    answers = []
    with suppress(OSError):  # other checks report it
        if default_cluster.is_locked(Path(config.data_dir) / "lock"):
            secret = admin_secret(argparse.Namespace(config=path.absolute(), cluster=None))
            asking = ask_all(config.rpc.address, _cluster_id(config), secret, connect_context())
            answers = asyncio.run(asking)
    for text in expiring(merged(answers).clients):
        on_finding(Finding("warning", "clients", text, "make another: nokv certs client"))


def _cluster_id(config: NodeConfig) -> str:
    """Return the id of a node's cluster; empty if another check reports why it has none."""
    from nokv.server.datadir import read_identity

    try:
        return read_identity(Path(config.data_dir)).cluster.cluster
    except NokvError, OSError:
        return ""


def _check_cluster_of(config: NodeConfig, on_finding: Callable[[Finding], None]) -> None:
    """Check the cluster of a node, unless the node has never run."""
    from nokv.cli.admin import doctor_cluster
    from nokv.cli.admin.doctor_local import Finding, has_run

    data_dir = Path(config.data_dir)
    if not (default_cluster.is_locked(data_dir / "lock") or has_run(data_dir)):
        advice = "start it, or name other nodes with --cluster or NOKV_CLUSTER"
        on_finding(Finding("ok", "cluster", "not checked: this node does not run", advice))
        return
    addresses, own = cluster_around(config)
    every_ms, token = config.backup.every_ms, node_token(config)
    doctor_cluster.run(addresses, on_finding, cluster_id=own, backup_every_ms=every_ms, token=token)


def _check_default_cluster(on_finding: Callable[[Finding], None]) -> None:
    """Check the cluster started by `nokv up`, if it runs."""
    from nokv.cli.admin import doctor_cluster
    from nokv.cli.admin.doctor_local import Finding

    local = default_cluster.find()
    if local is None:
        advice = "set NOKV_CLUSTER, or start a local cluster: nokv up"
        on_finding(Finding("ok", "cluster", "not checked: no cluster is named", advice))
    elif not local.running:
        error = default_cluster.stopped()
        on_finding(Finding("warning", "cluster", error.message, error.hint))
    else:
        doctor_cluster.run(local.addresses, on_finding, cluster_id=local.cluster_id)
