"""No call uses an old size, or a path that has stopped leading to its file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace

from nokv import connect_sync
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.fuse

PROGRAM = f"{sys.executable} {Path(__file__).with_name('moved.py')}"


@pytest.mark.parametrize(
    ("options", "uid"),
    [
        ("--no-cache-metadata", 0),
        pytest.param("--cache-metadata", 0, marks=pytest.mark.mount),
        pytest.param("--no-cache-metadata", 1000, marks=pytest.mark.mount),
        pytest.param("--cache-metadata --squash=all", 65534, marks=pytest.mark.mount),
    ],
)
def test_calls_after_a_move(namespace: Namespace, tmp_path: Path, options: str, uid: int) -> None:
    namespace.mount(*options.split())
    namespace.shell(f"{PROGRAM} $M/{tmp_path.name} /{tmp_path.name} {uid}")
    namespace.unmount()


ABOVE_THE_SHARD = """
import os, nokv
with nokv.connect_sync() as fs:
    fs.write_bytes("/0/v/x", b"")
    for number, call in enumerate((os.stat, os.unlink, os.utime)):
        os.stat(path := f"/mnt/nokv/{number}/v/x")
        fs.rename(f"/{number}", f"/{number + 1}")
        try:
            call(path)
        except FileNotFoundError:
            continue
        raise AssertionError(call)
    os.chdir("/mnt/nokv/3/v")
    fs.rename("/3/v", "/w")
    os.unlink("x")
"""


@pytest.mark.mount
@pytest.mark.cluster
def test_moves_in_and_above_another_shard(tmp_path: Path) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            fs.mkdir("/0")
            fs.shards.mkdir("/0/v", fs.shards.add())
        namespace.mount()
        namespace.shell(f"{PROGRAM} $M/0/v/a /0/v/a 0; {sys.executable} -c '{ABOVE_THE_SHARD}'")
        namespace.unmount()


@pytest.mark.mount
@pytest.mark.cluster
def test_moves_with_a_token(tmp_path: Path) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            fs.workspaces.create("/w")
            secret = fs.tokens.create("t", write="/w", user="1000:1000").secret
        namespace.shell(
            f"NOKV_TOKEN={secret} {sys.executable} -m nokv mount $M --daemon --log {namespace.log}"
        )
        namespace.shell(f"{PROGRAM} $M/w/a /w/a 1000")
        namespace.unmount()
