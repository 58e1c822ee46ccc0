"""The space that returns after nine of each ten small files are removed, on one node."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

import nokv
from bench.harness.run import Bench
from bench.scale.commands import PER_DIRECTORY, SAMPLE_BYTES, Figures, measure
from nokv.concurrency.tasks import in_parallel
from nokv.types.gc import GetWaiting, WaitingReply

SETTINGS: Final = {"worker.grace_ms": 3000, "worker.rewrite_bytes_per_s": 0}
"""Only `nokv gc run` rewrites, so that its time includes all packs."""


async def _await_collector(addresses: str) -> None:
    async with nokv.connect(addresses) as fs:
        while (await fs.core.read(GetWaiting(), WaitingReply)).drops:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def run(bench: Bench, _rows: Sequence[str], count: int) -> Figures:
    """Measure `nokv gc status` of all files, and `nokv gc run` after the removal."""
    starts = range(0, count, PER_DIRECTORY)
    directories = [range(start, min(count, start + PER_DIRECTORY)) for start in starts]
    with ExitStack() as stack:
        cluster, folder = bench.cluster(stack, 1, settings=SETTINGS), bench.scratch(stack)
        async with nokv.connect(cluster.addresses) as fs:
            for one in directories:
                await fs.publish(f"/{one[0]}", {str(n): os.urandom(SAMPLE_BYTES) for n in one})
        figures = measure(bench, "space", cluster, folder)
        async with nokv.connect(cluster.addresses) as fs:
            for one in directories:
                await in_parallel([f"/{one[0]}/{n}" for n in one if n % 10], fs.unlink, 256)
            await fs.workspaces.forget_history("/")
        await _await_collector(cluster.addresses)
        figures["packs", "s"] = measure(bench, "packs", cluster, folder)["packs", "s"]
        await _await_collector(cluster.addresses)
        objects = (cluster.folder.path / "store" / "blocks").rglob("*")
        stored_bytes = sum(one.stat().st_size for one in objects if one.is_file())
    live_bytes = len(range(0, count, 10)) * SAMPLE_BYTES
    return figures | {("packs-stored", "times the live bytes"): stored_bytes / live_bytes}
