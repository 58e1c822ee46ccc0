"""This build and release 0.3.0 use one cache directory at the same time."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.cluster.builds import unpack_released
from tests.unit.client.loopback import served

import nokv

pytestmark = pytest.mark.long

SIZES = (*range(110_000, 110_012), 5000, 600_000, 5_000_000)

EPOCHS = f"""
import asyncio, random, sys, nokv
from nokv.objects.cache import disk, files_eviction
disk.SLOW_S = disk.QUEUE_S = files_eviction.LOCK_S = 60  # a busy machine is no slow disk
files_eviction.FREE_SHARE = 10_000

async def main():
    config = nokv.ClientConfig(cache_bytes=0)
    async with nokv.connect(sys.argv[1], cache_dir=sys.argv[2], config=config) as fs:
        cache = fs.core.storage.disk
        print(nokv.__file__, flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            before = cache.misses
            for size in {SIZES}:
                assert await fs.read_bytes(f"/d/{{size}}") == random.Random(size).randbytes(size)
            await cache.settle(60)
            print(cache.misses - before, flush=True)

asyncio.run(main())
"""


def misses(*clients: subprocess.Popen[str]) -> int:
    """Let clients read and compare all files at the same time."""
    for one in clients:
        print(file=one.stdin, flush=True)
    return sum(int(one.stdout.readline()) for one in clients)


def test_each_build_reads_and_repairs_the_files_of_the_other(tmp_path: Path) -> None:
    released = unpack_released(tmp_path / "released", 22)
    (bucket := tmp_path / "bucket").mkdir()
    with served(bucket) as address, ExitStack() as stack:
        with nokv.connect_sync(address) as fs:
            fs.publish("/d", {f"{size}": random.Random(size).randbytes(size) for size in SIZES})
        command = [sys.executable, "-c", EPOCHS, address, tmp_path / "cache"]
        how = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "cwd": tmp_path}
        old = stack.enter_context(subprocess.Popen(command, env=os.environ | released, **how))
        new = stack.enter_context(subprocess.Popen(command, **how))
        assert str(tmp_path) in old.stdout.readline()
        assert str(tmp_path) not in new.stdout.readline()
        for fillers in [old], [new], [old, new]:
            assert misses(*fillers) > 0
            assert misses(old, new) == 0
            for file in (tmp_path / "cache").glob("*/*-*"):
                data = bytearray(file.read_bytes())
                data[::50_000] = bytes(byte ^ 1 for byte in data[::50_000])
                file.write_bytes(data)
        assert misses(new) > 0
        for file in (tmp_path / "cache").glob("*/*-*"):
            file.unlink()
        assert misses(new) > 0
        assert misses(old) == 0
