"""A mount with the disk cache."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from tests.posix.conftest import NOKV, Namespace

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
