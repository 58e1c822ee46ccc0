"""An agent's commands in a private copy, beside a git worktree. `python -m bench worktrees`."""

from __future__ import annotations

import importlib.metadata
import os
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from bench.harness.report import Row
from bench.versions.checkouts import make_checkout
from bench.versions.private_copies import SYNC, git

TITLE: Final = "An agent's commands in a copy and in a worktree"

PAUSE_S: Final = 2.5
"""Before each command, as while a model answers. The kernel forgets names meanwhile."""

EDIT: Final = "for file in src/package-0/module-0/file-[012].py; do date +%N >> $file; done"

COMMANDS: Final = {
    "git status": "git status",
    "grep -r": "grep -rc needle src || true",
    "edit and commit": f"{EDIT}; git commit -qam work",
    "edit, stash and pop": f"{EDIT}; git stash -q; git stash pop -q",
    "uv pip install of rich": (
        "$UV pip install -q --offline --no-config --no-deps --target .venv/$(date +%N) $WHEEL"
    ),
}

PLACES: Final = {"worktree": None, "copy": (), "copy with --write-back": ("--write-back",)}
"""The options of `nokv run`."""


class Shell:
    """A shell that remains open, like that of an agent."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def time_ms(self, script: str) -> float:
        """Run a script, and return how long it took."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        begun = time.perf_counter()
        print(f"{{ {script}; }} > /dev/null; echo done", file=self._process.stdin, flush=True)
        assert self._process.stdout.readline() == "done\n", f"{script} has failed"
        return (time.perf_counter() - begun) * 1000


def rows(addresses: str, folder: Path, repeats: int) -> list[Row]:
    """Return the time of each command in each place, and the ratios. The places take turns."""
    top = make_checkout(folder / "checkout")
    variables = os.environ | {
        "NOKV_CLUSTER": addresses,
        "UV": str(Path(sys.executable).with_name("uv")),
        "UV_CACHE_DIR": str(folder / "uv"),
        "UV_PYTHON": sys.executable,
        "WHEEL": str(_wheel_of("rich", folder)),
    }
    times: dict[tuple[str, str], list[float]] = {}
    with ExitStack() as stack:
        shells = {place: stack.enter_context(_shell(top, place, variables)) for place in PLACES}
        for turn in range(-1, repeats):  # the first one fills the caches
            for name, script in COMMANDS.items():
                for place, shell in shells.items():
                    time.sleep(PAUSE_S if turn >= 0 else 0)
                    times.setdefault((name, place), []).append(shell.time_ms(script))
    found = []
    for (name, place), values in times.items():
        if PLACES[place] is None:
            found.append(Row(f"{name}, {place}", "ms", "no", 0, values[1:]))
            continue
        pairs = zip(values[1:], times[name, "worktree"][1:], strict=True)
        found.append(Row(f"{name}, {place}", "ms", SYNC, 3, values[1:]))
        found.append(Row("  of the worktree", "x", SYNC, 3, [ours / git for ours, git in pairs]))
    return found


@contextmanager
def _shell(top: Path, place: str, variables: dict[str, str]) -> Iterator[Shell]:
    options, command = PLACES[place], ["sh", "-e"]
    if options is None:
        git(top, "worktree", "add", "../worktree")
        top = top.with_name("worktree")
    else:
        start = "nokv", "run", "--upload", "--branch", f"copy{len(options)}", *options
        command = [sys.executable, "-m", *start, "--", *command]
    who = dict.fromkeys(("EMAIL", "GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME"), "a@example.org")
    with subprocess.Popen(
        command,
        cwd=top,
        env=variables | who,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        shell = Shell(process)
        shell.time_ms("true")
        yield shell


def _wheel_of(name: str, folder: Path) -> Path:
    """Pack an installed package again, so that no registry is needed."""
    installed = importlib.metadata.distribution(name)
    wheel = folder / f"{name}-{installed.version}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for file in installed.files or ():
            if file.suffix != ".pyc" and file.name not in {"INSTALLER", "REQUESTED"}:
                archive.write(str(file.locate()), str(file))
    return wheel
