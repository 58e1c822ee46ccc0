"""Merges into trees of two sizes, beside `git merge`. `python -m bench merges` runs it."""

from __future__ import annotations

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Final

from bench.harness import workloads
from bench.harness.report import Row
from bench.versions.private_copies import SYNC, WORKTREE_FILES, git, make_repository
from nokv.client.fs import AsyncClient
from nokv.types.limits import MERGE_STEPS_MAX

TITLE: Final = "Merges"

SIZES: Final = (WORKTREE_FILES, 1_000_000)
CHANGES: Final = 100
AGENTS: Final = 20


async def rows(fs: AsyncClient, directory: Path, repeats: int) -> list[Row]:
    """Return how long merges take. The sizes take turns, and each target has a change too."""
    for files in SIZES:
        await workloads.fill(fs, f"/merged-{files}", files)
    by_size = [Row(f"{CHANGES} changes into {files:,} files", "ms", SYNC, 3) for files in SIZES]
    for turn in range(repeats):
        for row, files in zip(by_size, SIZES, strict=True):
            copy = await _changed_copy(fs, f"/merged-{files}", turn)
            await fs.write_bytes(f"/merged-{files}/own-{turn}", b"of the target")
            row.values.append(await _merge_ms(fs, [copy]))
    ratio = Row("the large tree / the small one", "x", SYNC, 3, goal="2")
    ratio.values = [
        large / small for small, large in zip(*(r.values for r in by_size), strict=True)
    ]
    tree = f"/merged-{SIZES[-1]}"
    together = Row(f"{AGENTS} copies at once, {CHANGES} changes each", "ms", SYNC, 3)
    largest = Row(f"{MERGE_STEPS_MAX:,} new files, the most for one command", "ms", SYNC, 3)
    for turn in range(repeats):
        first = repeats + turn * AGENTS
        numbers = range(first, first + AGENTS)
        copies = [await _changed_copy(fs, tree, n) for n in numbers]
        together.values.append(await _merge_ms(fs, copies))
        run = await fs.runs.start(tree)
        many = {f"f{number}": b"new" for number in range(MERGE_STEPS_MAX - 1)}
        await fs.publish(f"{run.copy}/many-{turn}", many)
        largest.values.append(await _merge_ms(fs, [run.name]))
    return [*by_size, ratio, together, largest, await asyncio.to_thread(_git, directory, repeats)]


def _path(turn: int, number: int) -> str:
    """Return a file that no other turn changes. Both sizes have the first ten directories."""
    index = turn * CHANGES + number
    return f"dir-{index % 10 + index // 10_000 * 10:04d}/file-{index // 10 % 1000:04d}"


async def _changed_copy(fs: AsyncClient, tree: str, turn: int) -> str:
    """Start a copy, and edit, rename, remove and add files in it, as many of each."""
    run = await fs.runs.start(tree)
    for number in range(CHANGES):
        path = f"{run.copy}/{_path(turn, number)}"
        match number % 4:
            case 0:
                await fs.write_bytes(path, b"edited")
            case 1:
                await fs.rename(path, f"{path}.moved")
            case 2:
                await fs.unlink(path)
            case _:
                await fs.write_bytes(f"{path}.new", b"new")
    return run.name


async def _merge_ms(fs: AsyncClient, copies: list[str]) -> float:
    begun = time.perf_counter()
    results = await asyncio.gather(*map(fs.runs.merge, copies))
    spent_ms = (time.perf_counter() - begun) * 1000
    assert all(len(result.changes) >= CHANGES for result in results)
    for name in copies:
        await fs.runs.discard(name)
    return spent_ms


def _git(directory: Path, repeats: int) -> Row:
    row = Row(f"git merge, {CHANGES} changes into {WORKTREE_FILES:,} files", "ms", "no", 0)
    with tempfile.TemporaryDirectory(dir=directory) as folder:
        repo = make_repository(Path(folder, "repo"))
        for turn in range(repeats):
            git(repo, "checkout", "-b", f"t{turn}")
            for number in range(CHANGES):
                path = repo / _path(turn, number)
                match number % 4:
                    case 0:
                        path.write_bytes(b"edited")
                    case 1:
                        path.rename(f"{path}.moved")
                    case 2:
                        path.unlink()
                    case _:
                        Path(f"{path}.new").write_bytes(b"new")
            git(repo, "add", ".")
            git(repo, "commit", "-m", "theirs")
            git(repo, "checkout", "-")
            (repo / f"own-{turn}").write_bytes(b"of the target")
            git(repo, "add", ".")
            git(repo, "commit", "-m", "ours")
            begun = time.perf_counter()
            git(repo, "merge", "--no-edit", f"t{turn}")
            row.values.append((time.perf_counter() - begun) * 1000)
    return row
