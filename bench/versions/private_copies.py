"""Private copies of the SDK, and what `nokv run` costs.

`python -m bench runs` runs it.
"""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from bench.harness import workloads
from bench.harness.report import Row
from nokv.client.fs import AsyncClient

TITLE: Final = "Private copies"

SYNC: Final = "fdatasync"
COPIES: Final = 100
WORKTREE_FILES: Final = 10_000
"""git copies each file, so a million of them would take minutes."""


async def rows(fs: AsyncClient, addresses: str, repeats: int) -> list[Row]:
    """Return how long copies take to start, accept and discard, and the processor time of a run."""
    found: list[Row] = []
    for files in (WORKTREE_FILES, 1_000_000):
        found += await _copies(fs, files, repeats)
    found.append(await asyncio.to_thread(_processor, addresses, repeats))
    return found


async def _copies(fs: AsyncClient, files: int, repeats: int) -> list[Row]:
    tree = f"/copied-{files}"
    await workloads.fill(fs, tree, files)
    start, accept, many = (
        Row(f"{what}, {files:,} files", unit, SYNC, 3, goal=goal)
        for what, unit, goal in (
            ("start of a copy", "ms", ""),
            ("accept", "ms", ""),
            (f"{COPIES} copies at once", "s", "1"),
        )
    )
    for _ in range(repeats):
        begun = time.perf_counter()
        run = await fs.runs.start(tree)
        start.values.append((time.perf_counter() - begun) * 1000)
        await fs.create(f"{run.copy}/new-{os.urandom(4).hex()}")
        begun = time.perf_counter()
        await fs.runs.accept(run.name)
        accept.values.append((time.perf_counter() - begun) * 1000)
        begun = time.perf_counter()
        runs = await asyncio.gather(*[fs.runs.start(tree, f"c{n}") for n in range(COPIES)])
        many.values.append(time.perf_counter() - begun)
        for run in runs:
            await fs.runs.discard(run.name)
    return [start, accept, many]


def git(repo: Path, *words: str) -> None:
    """Run git in a repository."""
    who = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "gc.auto=0")
    subprocess.run(["git", "-C", repo, *who, *words], check=True, capture_output=True)


def make_repository(repo: Path) -> Path:
    """Create a repository with one commit of WORKTREE_FILES empty files, and return its path."""
    for number in range(WORKTREE_FILES):
        file = repo / f"dir-{number // 1000:04d}" / f"file-{number % 1000:04d}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    git(repo, "init")
    git(repo, "add", ".")
    git(repo, "commit", "-m", "all")
    return repo


def _processor(addresses: str, repeats: int) -> Row:
    """Compare `nokv run -- true` with `nokv stat`. This needs root, or user namespaces."""
    row = Row("processor time of nokv run -- true, less nokv stat", "ms", SYNC, 3, goal="150")
    tree = f"/copied-{WORKTREE_FILES}"
    with tempfile.TemporaryDirectory() as on:

        def spent(*words: str) -> float:
            before = resource.getrusage(resource.RUSAGE_CHILDREN)
            command = [sys.executable, "-m", "nokv", *words]
            environment = os.environ | {"NOKV_CLUSTER": addresses}
            subprocess.run(command, env=environment, check=True, capture_output=True)
            after = resource.getrusage(resource.RUSAGE_CHILDREN)
            return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

        for _ in range(3 * repeats):
            plain = spent("stat", tree)
            run = spent("run", "--from", tree, "--on", on, "--", "true")
            row.values.append((run - plain) * 1000)
    return row
