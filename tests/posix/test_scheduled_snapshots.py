"""A real cluster takes scheduled snapshots, which undo `rm -rf` on a mount."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace

import nokv
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount]


def test_rm_rf_is_undone_on_two_shards(tmp_path: Path) -> None:
    with (
        LocalCluster.start(1) as cluster,
        nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs,
        Namespace(cluster.addresses, tmp_path) as namespace,
    ):

        def listed() -> dict[str, str]:
            lines = namespace.nokv("snapshot", "schedule", "list", "--json").splitlines()
            return {row["path"]: row["state"] for row in map(json.loads, lines)}

        fs.shards.mkdir("/far", fs.shards.add())
        for path in "/team", "/far/old":
            fs.workspaces.create(path)
            namespace.nokv("snapshot", "schedule", "set", path, "--minutely", "1", "--daily", "7")
        fs.rename("/far/old", "/far/team")
        data = b"".join(b"%d\n" % number for number in range(1, 100_001))
        for path in "/team", "/far/team":
            fs.publish(f"{path}/results", {"numbers": data})
        assert fs.schedules.set("/far", daily=1).snapshots
        fs.schedules.remove("/far")
        while not all(row.snapshots for row in fs.schedules.list()):
            time.sleep(0.5)
        far, near = (row.snapshots[-1] for row in fs.schedules.list())

        namespace.mount()
        namespace.shell("rm -rf $M/team/* $M/far/team")
        assert listed() == {"/team": "active", "/far/team": "gone"}
        assert "/far/team" in namespace.run(sys.executable, "-m", "nokv", "doctor").stdout
        namespace.nokv("rollback", "/team", near)
        namespace.nokv("clone", "--at", far, "/far/team", "/far/team")
        namespace.shell("for t in team far/team; do seq 100000 | cmp - $M/$t/results/numbers; done")
        namespace.unmount()
        namespace.nokv("snapshot", "schedule", "remove", "/team")
        assert listed() == {"/far/team": "active"}
