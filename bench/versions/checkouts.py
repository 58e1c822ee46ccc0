"""Starts of `nokv run` in a local checkout, beside `cp -a` and `git worktree add`.

`python -m bench checkouts` runs it.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.harness.report import Row
from bench.versions.private_copies import SYNC, git

TITLE: Final = "Private copies of a local checkout"

FILES: Final = 15_000
TRACKED: Final = 2_000


def make_checkout(top: Path) -> Path:
    """Create sources and an ignored `.venv`: ten files in a folder, with a median of 4 KiB."""
    rng = random.Random(0)
    for number in range(FILES):
        part = "src" if number < TRACKED else ".venv/lib/site-packages"
        file = top / part / f"package-{number // 200}/module-{number // 10}/file-{number}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(rng.randbytes(int(4096 * rng.lognormvariate(0, 1.6))))
    (top / ".gitignore").write_text(".venv\n")
    for command in "init", "add .", "commit -m all", "gc":
        git(top, *command.split())
    return top


def rows(addresses: str, folder: Path, repeats: int) -> list[Row]:
    """Return the times until the command runs. The owner changes one file before each start."""
    top = make_checkout(folder / "checkout")
    first = Row(f"first start, {FILES:,} files", "ms", SYNC, 3, [_start_ms(addresses, top)])
    further, copied = Row("further start", "ms", SYNC, 3), Row("cp -a", "ms", "no", 0)
    ratio = Row("further start, of cp -a", "%", SYNC, 3, goal="50")
    branch = Row("further start with --branch", "ms", SYNC, 3)
    worktree = Row(f"git worktree add, with the {TRACKED:,} tracked files", "ms", "no", 0)
    for number in range(repeats):
        (top / "notes").write_text(str(number))
        further.values.append(_start_ms(addresses, top))
        begun = time.perf_counter()
        subprocess.run(["cp", "-a", top, folder / str(number)], check=True)
        copied.values.append((time.perf_counter() - begun) * 1000)
        ratio.values.append(100 * further.values[-1] / copied.values[-1])
        branch.values.append(_start_ms(addresses, top, "--branch", f"branch-{number}"))
        begun = time.perf_counter()
        git(top, "worktree", "add", f"../worktree-{number}")
        worktree.values.append((time.perf_counter() - begun) * 1000)
    return [first, further, copied, ratio, branch, worktree]


def _start_ms(addresses: str, top: Path, *options: str) -> float:
    command = [sys.executable, "-m", "nokv", "run", "--upload", *options, "--", "date", "+%s%N"]
    environment = os.environ | {"NOKV_CLUSTER": addresses}
    os.sync()  # or the nodes would wait for the data of cp
    begun_ns = time.time_ns()
    done = subprocess.run(command, cwd=top, env=environment, check=True, capture_output=True)
    return (int(done.stdout) - begun_ns) / 1e6
