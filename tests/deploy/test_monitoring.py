"""The alerts and the board of `deploy/monitoring` fit what nodes and mounts report."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from tests.posix.conftest import Namespace
from tests.unit.client.loopback import served
from tests.unit.frame.test_docs import headings

import nokv
from nokv.local.cluster import LocalCluster, probe
from nokv.local.ports import free_ports
from nokv.wire.tls import files_from_environment

ROOT = Path(__file__).parents[2]
ALERTS = ROOT / "deploy" / "monitoring" / "alerts.yaml"
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
BOARD = json.loads(ALERTS.with_name("board.json").read_text())
QUERIES = [target["expr"] for panel in BOARD["panels"] for target in panel.get("targets", ())]
USED = set(re.findall(r"nokv_\w+", f"{[rule['expr'] for rule in RULES]} {BOARD}"))
"""tests/csi checks those that begin with nokv_csi."""


def promtool(*arguments, text=None):
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed: sh deploy/system-packages.sh promtool")
    done = subprocess.run(
        ["promtool", *arguments], input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def sampled(address):
    """Return the names that have samples at an address, and the page."""
    status, page = probe(address, "/metrics")
    assert status == 200
    return set(re.findall(r"^(\w+)[ {]", page.decode(), re.MULTILINE)), page.decode()


@pytest.mark.more
def test_each_alert_fires_for_its_cause():
    cases = Path(__file__).with_name("alerts_test.yaml")
    promtool("test", "rules", cases)
    assert set(re.findall(r'alertname="(\w+)"', cases.read_text())) == {r["alert"] for r in RULES}


def test_each_alert_links_to_its_remedy():
    for rule in RULES:
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert anchor in headings((ROOT / page).read_text()), rule["alert"]


def test_the_queries_of_the_board_are_valid(tmp_path):
    queries = [query.replace("$__rate_interval", "1m") for query in QUERIES]
    rules = [{"record": f"query:{n}", "expr": query} for n, query in enumerate(queries)]
    (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules")
    assert len(queries) > 10


@pytest.mark.more
@pytest.mark.cluster
def test_nodes_report_the_metrics():
    with LocalCluster.start(2, tls=True) as cluster:
        leader = cluster.members[cluster.leader() - 1]
        files = files_from_environment(cluster.folder.environment)
        with nokv.connect_sync(leader.rpc_address, tls=files):
            names, page = sampled(f"127.0.0.1:{leader.http}")
    assert {name for name in USED if not re.match("nokv_(mount|csi|gateway)_", name)} <= names
    promtool("check", "metrics", text=page)


@pytest.mark.more
@pytest.mark.fuse
@pytest.mark.skipif(os.geteuid() or not Path("/dev/fuse").exists(), reason="mounting needs root")
def test_mounts_report_the_metrics(tmp_path):
    metrics = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "bucket").mkdir()
    with served(tmp_path / "bucket") as address, Namespace(address, tmp_path) as namespace:
        namespace.mount("--metrics", metrics)
        namespace.shell("! cat $M/absent")
        names, page = sampled(metrics)
        namespace.unmount()
    assert {name for name in USED if name.startswith("nokv_mount_")} <= names
    promtool("check", "metrics", text=page)
