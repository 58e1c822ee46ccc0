"""Mounts of each kind and release read files whose pack was rewritten and deleted meanwhile."""

from __future__ import annotations

import os
import subprocess

import pytest
from tests.cluster.builds import unpack_released
from tests.cluster.test_continuous import wait_until
from tests.cluster.test_gc import SETTINGS, bodies
from tests.posix.conftest import Namespace

import nokv
from nokv.cli.main import main
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

SCRIPT = """
cd $M; for n in $(seq 20); do ls -l known > /dev/null; : < known/b; done
exec 3< open/b; echo ready; read line; cat - known/b <&3
"""
"""Learns the map of one file and keeps another one open. It reads both after a line of input."""


@pytest.mark.parametrize(
    ("release", "options"),
    [
        (0, ""),
        (0, "--cache-metadata"),
        (0, "--write-back"),
        (12, ""),
        (18, "--cache-metadata"),
        (18, "--write-back"),
        (22, "--cache-metadata"),
    ],
)
def test_known_and_open_files_remain_readable(release, options, tmp_path, check_log):
    files = {name: os.urandom(5000).hex().encode() for name in "abc"}
    settings = SETTINGS | {"worker.rewrite_bytes_per_s": 0}
    with (
        LocalCluster.start(1, settings=settings) as cluster,
        Namespace(cluster.addresses, tmp_path) as space,
    ):
        check_log(space.log)
        with nokv.connect_sync(cluster.addresses) as fs:
            fs.workspaces.create("/w")
            for top in ("/w/open", "/w/known"):
                others = bodies(cluster)
                fs.publish(top, files)
                fs.unlink(f"{top}/a")
                fs.unlink(f"{top}/c")
        (known,) = bodies(cluster) - others
        if release:
            space.set_variable("PYTHONPATH", unpack_released(tmp_path, release)["PYTHONPATH"])
        space.mount("--subdir", "/w", *options.split())
        pipe = subprocess.PIPE
        with space.start("sh", "-ec", SCRIPT, stdin=pipe, stdout=pipe) as reader:
            assert reader.stdout.readline() == "ready\n"
            assert main(["gc", "run", f"--config={cluster.folder.first_path}/node.toml"]) == 0
            wait_until(lambda: not known.exists())
            assert reader.communicate("\n")[0].encode() == 2 * files["b"]
        space.unmount()
