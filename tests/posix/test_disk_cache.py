"""A mount with the disk cache."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace

from nokv.local.cluster import LocalCluster
from nokv.objects.cache.default_place import is_suitable

pytestmark = [pytest.mark.fuse, pytest.mark.mount]


def test_what_a_mount_wrote_is_read_from_the_disk(
    namespace: Namespace, check_log: Callable[..., None]
) -> None:
    check_log(namespace.log)
    options = ("--cache-dir", "/mnt/kept", "--cache-size", "64MiB")
    namespace.mount(*options)
    namespace.shell("seq 1000000 | tee /mnt/original > $M/kept")
    namespace.unmount()
    namespace.mount(*options)
    namespace.shell("cmp /mnt/original $M/kept")
    found = json.loads(namespace.nokv("stats", str(namespace.directory), "--json"))
    assert found["store_attempts"] == 1  # volume.json
    assert (found["cache"]["misses"], found["cache"]["limit_bytes"]) == (0, 64 << 20)
    assert found["cache"]["hit_bytes"] >= found["read_bytes"] > 0
    namespace.unmount()


def test_a_full_disk_costs_only_speed(namespace: Namespace) -> None:
    namespace.shell("mkdir /mnt/small; mount -t tmpfs -o size=6m small /mnt/small")
    namespace.mount("--cache-dir", "/mnt/small")
    namespace.shell("seq 2000000 | tee /mnt/original > $M/full")
    namespace.unmount()
    namespace.shell("! cat /dev/zero > /mnt/small/other")
    namespace.mount("--cache-dir", "/mnt/small")
    namespace.shell("cmp /mnt/original $M/full")
    namespace.unmount()


def test_the_cache_must_not_be_inside_the_mount(namespace: Namespace) -> None:
    own = str(namespace.directory)
    assert namespace.run(*NOKV, "mount", own, "--cache-dir", f"{own}/cache").returncode == 2


@pytest.fixture
def space(tmp_path: Path) -> Iterator[Namespace]:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as made:
        yield made


def test_the_default_cache_keeps_what_is_read(space: Namespace, tmp_path: Path) -> None:
    if not is_suitable(tmp_path):
        pytest.skip("needs temporary files on a local disk")

    def shell(script: str) -> str:
        unset = "unset NOKV_CACHE_DIR NOKV_CACHE_SIZE KUBERNETES_SERVICE_HOST"
        start = f"{unset}; export XDG_CACHE_HOME={tmp_path}"
        return space.shell(f'nokv() {{ {shlex.join(NOKV)} "$@"; }}; {start}; {script}')

    def status() -> dict[str, int]:
        return json.loads(shell("nokv cache status --json"))

    mount, read = f"nokv mount $M --daemon --log {space.log}", "cmp /mnt/original $M/default/f"
    write = "mkdir $M/default; seq 1000000 | tee /mnt/original > $M/default/f"
    shell(f"{mount} --cache-size 64MiB; {write}; nokv umount $M")
    shell(f"{mount} --cache-dir=; {read}; nokv umount $M")
    assert (status()["used_bytes"], status()["limit_bytes"]) == (0, 64 << 20)
    shell(f"{mount}; nokv mount --reload $M; {read}; nokv umount $M")
    assert (before := status())["used_bytes"]
    shell(f"nokv run --from /default --on $M -- {read}")
    assert status()["hits"] > before["hits"]
    shell("nokv cache clear; nokv warm /default; nokv snapshot create / --name default")
    shell(f"{mount} --snapshot default --readers 1; {read}; nokv umount $M")
    assert (bool(status()["hits"]), status()["misses"]) == (True, 0)
