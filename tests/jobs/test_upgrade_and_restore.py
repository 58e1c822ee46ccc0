"""An operator upgrades the latest release, and loses all nodes before or after that.

The commands are those of upgrade.md and restore.md. `diff -r` judges the result.
"""

import email
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.cluster.builds import released_before, unpack_released

from nokv.local.cluster import LocalCluster
from nokv.local.folder import ClusterFolder
from nokv.server.datadir import read_identity
from nokv.types.formats import STATE_FORMAT

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.s3]


@pytest.mark.parametrize("upgraded", [(), (1, 2, 3)], ids=["released", "upgraded"])
def test_the_bucket_alone_restores_the_files(upgraded, s3, tmp_path, monkeypatch):
    released = unpack_released(tmp_path / "released", released_before(STATE_FORMAT)[-1])
    store = "--store", f"s3://job-{len(upgraded)}/volume", "--endpoint", s3.endpoint
    source = shutil.copytree(Path(email.__file__).parent, tmp_path / "source")

    def nokv(*arguments, build=None):
        command = [sys.executable, "-m", "nokv", *map(str, arguments)]
        subprocess.run(command, env=os.environ | (build or {}), cwd=tmp_path, check=True)

    def up(machine, *arguments, build=None):
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / machine))
        nokv("up", "--free-ports", *store, *arguments, build=build)
        (found,) = (tmp_path / machine).rglob("cluster.json")
        return ClusterFolder(found.parent)

    def work(name, build=None):
        (source / name).write_bytes(os.urandom(3_000_000))
        min(source.glob("*.py")).unlink()
        nokv("publish", "--replace", "--no-trash", source, "/data", build=build)
        nokv("backup", "status", "--wait", build=build)

    def lose(folder):
        for member in folder.members:
            folder.signal(member.node, signal.SIGKILL)
            folder.wait_gone(member.node)
        shutil.rmtree(folder.path)

    with ExitStack() as stack:
        stack.callback(lose, folder := up("old", build=released))
        work("first", released)
        nokv("snapshot", "create", "/data", "--name", "first", build=released)
        shutil.copytree(source, tmp_path / "first")
        gone = read_identity(folder.node_path(1) / "data").cluster.cluster
        for node in upgraded:
            folder.signal(node, signal.SIGTERM)
            folder.wait_gone(node)
            nokv("up")
            work(f"node-{node}")
        if upgraded:
            LocalCluster(folder).wait_upgraded()
        work("last", released)

    with ExitStack() as stack:
        stack.callback(lose, up("new", "--restore", "bucket:latest"))
        nokv("volume", "adopt", "--gone", gone)
        nokv("get", "-r", "/data", "restored")
        nokv("get", "-r", "--at", "first", "/data", "restored-first")
        subprocess.run(["diff", "-r", "source", "restored"], cwd=tmp_path, check=True)
        subprocess.run(["diff", "-r", "first", "restored-first"], cwd=tmp_path, check=True)
        work("adopted")
        nokv("backup", "verify", "bucket:latest")
