"""The cost of merging commits, and of the sandbox. `python -m bench coding-agents` runs it."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import nokv
from bench.harness.report import Row
from bench.versions.private_copies import SYNC, git

TITLE: Final = "Coding agents"

FILES: Final = 10_000
VERSIONS: Final = 5
"""Of each file, so that the pack has over 50,000 objects."""

MODES: Final = ("files", "auto", "branch")

COMMIT: Final = """
    export EMAIL=a@example.org GIT_AUTHOR_NAME=a GIT_COMMITTER_NAME=a
    date +%N > dir-0/file-0; git update-index dir-0/file-0
    git update-ref -m work HEAD $(git commit-tree -m work -p HEAD $(git write-tree))"""
"""The same as `git commit`, which would first read all files."""


def rows(addresses: str, directory: Path, repeats: int) -> list[Row]:
    """Return times and their ratios. The variants take turns."""
    numbers = itertools.count()

    def command(*words: str) -> None:
        line, environment = [sys.executable, "-m", "nokv", *words], {"NOKV_CLUSTER": addresses}
        subprocess.run(line, env=os.environ | environment, check=True, capture_output=True)

    def committed() -> str:
        name = f"copy-{next(numbers)}"
        fs.clone("/git", f"/{name}")
        command("run", "--name", name, "--from", f"/{name}", "--on", on, "--", "sh", "-ec", COMMIT)
        return name

    def by_command(mode: str) -> Callable[[], object]:
        return partial(command, "run", "--merge", committed(), "--git", mode)

    def by_sdk(mode: str) -> Callable[[], object]:
        return partial(fs.runs.merge, committed(), git=mode)

    def running(words: str) -> Callable[[], object]:
        return partial(command, *words.split(), "--from", "/git", "--on", on, "--", "true")

    with nokv.connect_sync(addresses) as fs, tempfile.TemporaryDirectory(dir=directory) as on:
        command("publish", str(_make_repository(Path(on, "repo"))), "/git")
        return [
            *_compare("nokv run --merge --git {}", by_command, MODES, "3", repeats),
            *_compare("fs.runs.merge(git={})", by_sdk, MODES, "3", repeats),
            *_compare("nokv {} -- true", running, ("run", "run --sandbox"), "1.2", 3 * repeats),
        ]


def _compare(
    title: str,
    prepare: Callable[[str], Callable[[], object]],
    variants: tuple[str, ...],
    goal: str,
    repeats: int,
) -> list[Row]:
    """Return the time of each variant, and its ratio to the first one."""
    times = {name: Row(title.format(name), "ms", SYNC, 3) for name in variants}
    for _, name in itertools.product(range(repeats), variants):
        work = prepare(name)
        begun = time.perf_counter()
        work()
        times[name].values.append((time.perf_counter() - begun) * 1000)
    found, first = [*times.values()], times[variants[0]].values
    for name in variants[1:]:
        found.append(Row(f"{title.format(name)} / {variants[0]}", "x", SYNC, 3, goal=goal))
        found[-1].values = [a / b for a, b in zip(times[name].values, first, strict=True)]
    return found


def _make_repository(repo: Path) -> Path:
    lines = []
    for version in range(VERSIONS):
        lines += [
            "commit refs/heads/main",
            f"committer a <a@example.org> {version} +0000",
            "data 0",
        ]
        for number in range(FILES):
            path, text = f"dir-{number // 100}/file-{number % 100}", f"{number} {version}"
            lines += [f"M 644 inline {path}", f"data {len(text)}", text]
    repo.mkdir()
    git(repo, "init", "-b", "main")
    stream = "\n".join([*lines, ""]).encode()
    subprocess.run(["git", "fast-import", "--quiet"], cwd=repo, input=stream, check=True)
    git(repo, "reset", "--hard")
    return repo
