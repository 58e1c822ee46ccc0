"""A mount lists a very large directory with bounded memory."""

from __future__ import annotations

import pytest
from tests.posix.conftest import Namespace
from tests.posix.loads import LARGE, MIB, memory_kib

import nokv

pytestmark = [pytest.mark.fuse, *LARGE]


def test_a_directory_of_a_million_entries(address: str, mount: Namespace) -> None:
    with nokv.connect_sync(address) as fs:
        fs.mkdir(path := f"{mount.top}/million")
        for start in range(0, 1_000_000, 1000):
            fs.bulk_create(path, [f"{name:07}" for name in range(start, start + 1000)])
    before = memory_kib(mount)
    script = "cd $M/million; ls -f | sort -u | wc -l; find . -type f -size 0 | wc -l"
    assert mount.shell(script, timeout_s=1500).split() == ["1000002", "1000000"]
    assert memory_kib(mount) - before < 250 * MIB
