"""An operator's machines: late resources at boot, expiring clients, and commands on a node."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from unittest import mock

import pytest
from tests.cluster.test_tls import nokv
from tests.unit.server.test_init import init_first

from nokv.admin import certs
from nokv.cli import deployed
from nokv.client import connect
from nokv.client.cluster import certificate
from nokv.client.cluster.credential import Credential
from nokv.client.cluster.token_renewal import greeted
from nokv.client.sync import connect_sync
from nokv.local.cluster import LocalCluster, probe
from nokv.local.folder import CERTS
from nokv.local.ports import free_ports
from nokv.wire.tls import TlsFiles

pytestmark = [pytest.mark.cluster, pytest.mark.more]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster.start(1, tls=True) as made:
        yield made


@pytest.fixture(autouse=True)
def on_node(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(deployed, "NODE_CONFIG", cluster.folder.first_path / "node.toml")
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ, XDG_DATA_HOME=str(tmp_path)):
        os.environ.pop("NOKV_CLUSTER", None)
        yield


def client(cluster, name, days):
    made = certs.make_client(cluster.folder.path / CERTS, name, days)
    return TlsFiles(str(made.cert.with_name("ca.crt")), str(made.cert), str(made.key))


def program(*words):
    command = [sys.executable, "-m", "nokv", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize("cause", ["address", "port", "disk", "clock", "key", "wrong key"])
def test_a_node_is_restarted_if_the_cause_can_pass(tmp_path, monkeypatch, cause):
    certs.make_authority(tmp_path, init_first(tmp_path).cluster.cluster)
    if cause == "clock":
        dates = [dt.datetime.now(dt.UTC) + dt.timedelta(days) for days in (1, 99)]
        monkeypatch.setattr(certs, "_validity", lambda _: dates)
    made = certs.make_node(tmp_path, 1)
    files = f"tls.ca={tmp_path}/ca.crt", f"tls.cert={made.cert}", f"tls.key={made.key}"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = {
            "address": ["peer.listen=192.0.2.1:7201"],  # RFC 5737: no machine has it
            "port": [f"peer.listen=127.0.0.1:{taken.getsockname()[1]}"],
            "disk": [f"data_dir={tmp_path}/late"],
            "key": [f"tls.key={tmp_path}/late"],
            "wrong key": [f"tls.key={tmp_path}/ca.key"],
        }.get(cause, [])
        all_settings = *files, "worker.enabled=false", *settings
        done = program("serve", "--config=node1.toml", *[f"--set={one}" for one in all_settings])
    assert done.returncode == (2 if cause == "wrong key" else 1), done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("command", "code"), [("ls /", 2), ("console --listen 127.0.0.1:0", 1), ("mcp --root /", 1)]
)
def test_only_services_expect_a_late_certificate(cluster, command, code):
    os.environ.update(cluster.folder.environment, NOKV_TLS_CA="late.crt")
    done = program(*command.split())
    assert (done.returncode, "late.crt" in done.stderr) == (code, True)


def test_commands_find_the_node_of_their_machine(cluster, capfd, tmp_path):
    deployed.NODE_CONFIG.with_name("environment").write_text("AWS_SECRET_ACCESS_KEY=k\nOTHER=1")
    for name in [one for one in os.environ if one.startswith("AWS_") and "METADATA" not in one]:
        del os.environ[name]
    (tmp_path / "d").mkdir()
    assert nokv(capfd, "token", "cluster").out.strip() == cluster.folder.token
    for command in (
        "status", "status --clients", "member list", "shard list", "volume show", "gc status",
        "gc pending", "publish d /d", "workspace create /w", "quota set /w --entries 9",
        "backup status --wait", "backup create --name b", "backup list", "backup verify b",
        "backup verify bucket:latest", "fsck", "certs revoked", "token list", "doctor",
    ):  # fmt: skip
        with mock.patch.dict(os.environ):
            done = nokv(capfd, *command.split())
            assert done.code == 0, (command, done)
            assert (os.environ["AWS_SECRET_ACCESS_KEY"], os.getenv("OTHER")) == ("k", None)


def test_the_rights_of_the_node_go_to_nothing_else(cluster, capfd):
    for command in ("console", "mcp --root /", "run --from /w --on . true"):
        assert nokv(capfd, *command.split()).code == 2
    assert nokv(capfd, "token", "list", "--cluster", cluster.addresses).code == 2
    os.environ["NOKV_TOKEN"] = "f" * 64
    assert nokv(capfd, "ls", "/").code == 2
    assert "NOKV_TLS_KEY" not in os.environ


@pytest.mark.usefixtures("cluster")
def test_a_shell_on_a_node_goes_on_with_the_new_secret(capfd):
    os.environ["NOKV_TOKEN"] = nokv(capfd, "token", "cluster").out.strip()
    new = nokv(capfd, "token", "rotate").out
    assert nokv(capfd, "ls", "/").code != 0
    assert nokv(capfd, "token", "cluster").out == new
    os.environ["NOKV_TOKEN"] = new.strip()
    assert nokv(capfd, "token", "list").code == nokv(capfd, "ls", "/").code == 0


def test_a_local_cluster_ignores_the_certificate_of_the_shell(cluster):
    os.environ.update(cluster.folder.environment)
    try:
        done = program("up", "--dir=rescue", "--nodes=1", "--shards=2", "--free-ports")
        assert done.returncode == 0, done.stderr
        script = "\n".join([*done.stdout.splitlines()[1:], f"{sys.executable} -m nokv mkdir /a"])
        subprocess.run(["sh", "-ec", script], check=True)
        assert program("status", "--dir=rescue").returncode == 0
    finally:
        assert program("down", "--dir=rescue").returncode == 0


def test_a_node_reports_the_expiry_of_a_client(cluster, capfd):
    with connect_sync(cluster.addresses, tls=client(cluster, "gpu-17", 2)):
        rows = map(json.loads, nokv(capfd, "status", "--clients", "--json").out.splitlines())
        (end_s,) = [one["certificate_expires_s"] for one in rows if one["certificate"] == "gpu-17"]
        assert round((end_s - time.time()) / 86_400) == 2
        findings = map(json.loads, nokv(capfd, "doctor", "--json").out.splitlines())
        assert [one["level"] for one in findings if "gpu-17" in one["text"]] == ["warning"]
    page = probe(cluster.members[0].http_address, "/metrics")[1].decode()
    assert float(page.partition('expires_seconds{client="gpu-17"}')[2].split()[0]) == end_s


@pytest.mark.allow_logs("client-old.crt")
def test_a_running_client_switches_to_a_renewed_certificate(cluster, monkeypatch):
    monkeypatch.setattr(certificate, "CHECK_S", 0.05)
    old, new = client(cluster, "old", 2), client(cluster, "new", 365)

    async def main():
        async with asyncio.timeout(60), connect(cluster.addresses, tls=old) as fs:
            shutil.copy(new.cert, old.cert)
            shutil.copy(new.key, old.key)
            await fs.write_bytes("/renewed", b"before")
            while b'client="new"' not in probe(cluster.members[0].http_address, "/metrics")[1]:
                await fs.stat("/renewed")
            assert await fs.read_bytes("/renewed") == b"before"
            async with greeted(fs.core.router, Credential(b""), 30) as other:  # as for a new token
                assert other.tls is fs.core.router.tls

    asyncio.run(main())


def test_the_kernel_watches_the_connections_of_clients(cluster):
    with connect_sync(cluster.addresses, tls=client(cluster, "idle", 365)):
        timers, end_s = set(), time.monotonic() + 60
        while timers != {"02"}:  # keepalive; another one runs until an answer is acknowledged
            assert time.monotonic() < end_s
            with open("/proc/net/tcp", encoding="ascii") as table:
                rows = [row for row in map(str.split, table) if row[3] == "01"]
            timers = {row[5][:2] for row in rows if row[1][-4:] == f"{cluster.members[0].rpc:04X}"}


def test_a_gateway_reports_the_expiry_of_its_certificate(cluster):
    made = certs.make_node(cluster.folder.path / CERTS, 9, days=2)
    metrics = f"127.0.0.1:{free_ports(1)[0]}"
    command = f"""-m nokv gateway serve --cluster {cluster.addresses} --listen 127.0.0.1:0
        --metrics {metrics} --key-file key --tls-cert {made.cert} --tls-key {made.key}"""
    with subprocess.Popen([sys.executable, *command.split()], stderr=subprocess.PIPE) as gateway:
        try:
            assert any(b"node-9.crt" in line for line in gateway.stderr)
            end_s = probe(metrics, "/metrics")[1].partition(b"\nnokv_tls_expires_seconds")[2]
            assert round((float(end_s.split()[0]) - time.time()) / 86_400) == 2
        finally:
            gateway.terminate()


def test_commands_on_a_compute_node_connect_like_its_mounts(cluster, capfd, tmp_path, monkeypatch):
    (settings := tmp_path / "etc").mkdir()
    monkeypatch.setattr(deployed, "NODE_CONFIG", settings / "node.toml")
    variables = cluster.folder.environment | {"NOKV_CLUSTER": cluster.addresses}
    lines = (f"{name}={value}\n" for name, value in variables.items())
    (settings / "environment").write_text("".join(lines))
    for command, code in (
        ("locks /", 0),
        (f"ls / --cluster {cluster.addresses}", 0),
        ("status --clients", 2),
    ):
        with mock.patch.dict(os.environ):
            assert nokv(capfd, *command.split()).code == code
