"""A directory is removed by mistake, and then the nodes and their S3 server are lost.

The commands are those of protect.md and restore.md. The writers' record is the judge.
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import count

import pytest

from nokv import connect_sync
from nokv.local.folder import ClusterFolder
from nokv.server.datadir import read_identity
from nokv.testing.minio import MinIO
from nokv.testing.programs import program

pytestmark = [pytest.mark.job, pytest.mark.cluster, pytest.mark.s3]


class Writer:
    """Creates, overwrites and removes files in one directory, and records what it has."""

    def __init__(self, top):
        self.top, self.files = top, {}
        self.lock, self.steps = threading.Lock(), threading.Semaphore(0)

    def run(self, stop):
        with connect_sync() as fs:
            for step in count():
                with self.lock:
                    path = f"{self.top}/{step % 23}"
                    if step % 5 == 4 and self.files.pop(path, None):
                        fs.unlink(path)
                    else:
                        self.files[path] = os.urandom(100 + 30_000 * (step % 3))
                        fs.write_bytes(path, self.files[path])
                self.steps.release()
                if stop.wait(0.05):
                    return


def nokv(*arguments):
    subprocess.run([sys.executable, "-m", "nokv", *map(str, arguments)], check=True)


def contents():
    with connect_sync() as fs:
        paths = [f"/{top}/{name}" for top in fs.listdir("/") for name in fs.listdir(f"/{top}")]
        return {path: fs.read_bytes(path) for path in paths}


def lose(home):
    for folder in [ClusterFolder(one.parent) for one in home.rglob("cluster.json")]:
        for member in folder.members:
            folder.signal(member.node, signal.SIGKILL)
            folder.wait_gone(member.node)
        shutil.rmtree(folder.path)


def mirror(main, other):
    variables = {"RCLONE_CONFIG": os.devnull}
    for remote, server in ("MAIN", main), ("OTHER", other):
        settings = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": server.endpoint}
        settings |= {"ACCESS_KEY_ID": server.access_key, "SECRET_ACCESS_KEY": server.secret_key}
        variables |= {f"RCLONE_CONFIG_{remote}_{name}": one for name, one in settings.items()}
    command = "sync", "--checksum", "--fast-list", "main:bucket/prefix", "other:replica/copy"
    subprocess.run([program("rclone"), *command], env=variables, check=True)


def test_the_mirror_has_the_moment_before_the_accident(tmp_path, monkeypatch):
    def up(server, store, *arguments):
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        nokv("up", "--free-ports", "--store", store, "--endpoint", server.endpoint, *arguments)

    def work():
        for writer in 30 * writers:
            assert writer.steps.acquire(timeout=60)
        mirror(main, other)

    monkeypatch.setenv("XDG_DATA_HOME", str(home := tmp_path / "home"))
    writers, stop = [Writer("/near"), Writer("/far")], threading.Event()
    with MinIO(tmp_path / "other") as other, ExitStack() as second:
        with MinIO(tmp_path / "main") as main, ExitStack() as first:
            first.callback(lose, home)
            up(main, "s3://bucket/prefix", "--shards", 2)
            gone = read_identity(home / "nokv/local/node-1/data").cluster.cluster
            nokv("backup", "continuous", "on", "--keep", "24h")
            nokv("mkdir", "--shard", 1, "/far")
            nokv("mkdir", "/near")
            expected = {"/team/results": os.urandom(5_000_000)}
            with connect_sync() as fs:
                fs.publish("/team", {"results": expected["/team/results"]})
            pool = first.enter_context(ThreadPoolExecutor())
            for writer in writers:
                first.callback(pool.submit(writer.run, stop).result)
            first.callback(stop.set)
            work()
            with writers[0].lock, writers[1].lock:
                moment = datetime.now(UTC)
                expected |= writers[0].files | writers[1].files
            nokv("rm", "-r", "/team")
            nokv("backup", "status", "--wait")
            work()

        second.callback(lose, home)
        up(other, "s3://replica/copy", "--restore", "bucket:latest", "--until", moment)
        assert contents() == expected
        nokv("volume", "adopt", "--gone", gone, "--abandon")
        with connect_sync() as fs:
            for path in ("/near/0", "/far/new"):
                expected[path] = os.urandom(100_000)
                fs.write_bytes(path, expected[path])
        nokv("gc", "run")
        nokv("backup", "status", "--wait")
        lose(home)
        up(other, "s3://replica/copy", "--restore", "bucket:latest", "--nodes", 1)
        assert contents() == expected
