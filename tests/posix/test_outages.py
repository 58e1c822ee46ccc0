"""A mount waits for a bucket that refuses, and can be stopped while nothing answers."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.client.loopback import served

from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.fuse

SAVE = "seq 100000 > $M/f; sync $M/f"
UNTIL_REFUSED = f"""until {" ".join(NOKV)} stats $M --json | grep -q 'store_failures": *[1-9]'
    do :; done"""
JOB = """
import os, sys
log = os.open(os.environ["M"] + "/job.log", os.O_WRONLY | os.O_CREAT)
os.fsync(log)
print("open", file=sys.stderr)
input()
os.write(log, bytes(100_000))
print("written", file=sys.stderr)
sys.stdin.read()
"""


def set_bucket(namespace: Namespace, bucket: Path, mode: str) -> None:
    namespace.shell(f"mountpoint -q {bucket} || mount --bind {bucket} {bucket}")
    namespace.shell(f"mount -o remount,bind,{mode} {bucket}")


@pytest.mark.more
@pytest.mark.parametrize("is_reloaded", [False, True])
def test_the_first_write_waits_for_a_bucket_that_refuses(tmp_path: Path, *, is_reloaded) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    with served(bucket) as address, Namespace(address, tmp_path) as namespace:
        namespace.mount()
        set_bucket(namespace, bucket, "ro")
        if is_reloaded:
            namespace.nokv("mount", "--reload", str(namespace.directory))
        with namespace.start("sh", "-ec", SAVE) as program:
            namespace.shell(UNTIL_REFUSED, timeout_s=60)
            set_bucket(namespace, bucket, "rw")
            assert program.wait(60) == 0
        namespace.unmount()
        namespace.mount()
        namespace.shell("seq 100000 | cmp - $M/f")
        namespace.unmount()


@pytest.mark.more
def test_keys_that_never_could_write_fail_without_waiting(tmp_path: Path) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    with served(bucket) as address, Namespace(address, tmp_path) as namespace:
        set_bucket(namespace, bucket, "ro")
        namespace.mount("--wait", "0")
        assert namespace.run("sh", "-ec", SAVE, timeout_s=60).returncode
        namespace.unmount()


@pytest.mark.cluster
@pytest.mark.parametrize(
    "options",
    [
        pytest.param((), marks=pytest.mark.more),
        pytest.param(("--subdir", "/w", "--write-back"), marks=pytest.mark.mount),
        pytest.param(("--snapshot", "s"), marks=pytest.mark.mount),
    ],
)
def test_an_idle_mount_is_unmounted_without_its_cluster(tmp_path: Path, options) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        namespace.nokv("workspace", "create", "/w")
        namespace.nokv("snapshot", "create", "/w", "--name", "s")
        namespace.mount("--wait", "0", *options)
        cluster.kill(1)
        namespace.shell("umount --internal-only $M; ! findmnt $M", timeout_s=60)


@pytest.mark.cluster
@pytest.mark.mount
@pytest.mark.parametrize("gone", ["cluster", "bucket"])
@pytest.mark.parametrize("options", [(), ("--write-back",)])
def test_after_the_second_signal_a_mount_names_what_it_loses(tmp_path: Path, gone, options) -> None:
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        namespace.nokv("workspace", "create", "/w")
        (bucket,) = {one.parent for one in cluster.folder.path.rglob("volume.json")}
        command = *NOKV, "mount", str(namespace.directory), "--wait", "200", "--subdir", "/w"
        with namespace.start(*command, *options, **pipes) as mount:
            assert "is ready" in mount.stdout.readline()
            with namespace.start(sys.executable, "-c", JOB, **pipes) as program:
                assert program.stderr.readline() == "open\n"
                set_bucket(namespace, bucket, "ro")
                program.stdin.write("\n")
                program.stdin.flush()
                assert program.stderr.readline() == "written\n"
                if gone == "cluster":
                    cluster.kill(1)
                namespace.signal(signal.SIGTERM)
                assert any("is in use" in line for line in mount.stderr)
                namespace.signal(signal.SIGTERM)
                assert mount.wait(90) == 1
            assert any("ERROR" in line and "/job.log" in line for line in mount.stderr)
