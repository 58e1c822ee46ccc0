"""Checkouts of this project, each with its own nodes, client, command line and mount.

All run on this Python and its packages. PYTHONPATH chooses the checkout.
"""

from __future__ import annotations

import compileall
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]
NOKV: Final = "NoKV"
"""The column of this checkout."""


class Cluster(NamedTuple):
    """A running `bench.harness.caller`: the nodes of a build, and a client of the same build."""

    process: subprocess.Popen[str]
    addresses: str

    def measure(self, call: str, seconds: float) -> dict[str, float]:
        """Return the figures of one turn of a call."""
        print(call, seconds, file=self.process.stdin, flush=True)
        figures: dict[str, float] = _answer(self.process)
        return figures


def _answer(process: subprocess.Popen[str]) -> Any:  # noqa: ANN401 - JSON
    assert process.stdout is not None
    if line := process.stdout.readline():
        return json.loads(line)
    raise RuntimeError(f"bench.harness.caller ended with {process.wait()}")


class Build(NamedTuple):
    """A checkout, and the name of its column."""

    name: str
    root: Path

    @property
    def folders(self) -> list[Path]:
        """The folders that contain its packages."""
        folders = (self.root / name for name in ("nokv", "fuse", "replication"))
        return [folder for folder in folders if folder.is_dir()]

    @property
    def environment(self) -> dict[str, str]:
        """The environment of its processes."""
        return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, self.folders))}

    def nokv(self, *arguments: str | Path, **variables: str) -> None:
        """Run its command line."""
        command = [sys.executable, "-m", "nokv", *arguments]
        subprocess.run(
            command, env=self.environment | variables, stdout=subprocess.DEVNULL, check=True
        )

    @contextmanager
    def cluster(self, directory: Path, nodes: int, endpoint: str = "") -> Iterator[Cluster]:
        """Run durable nodes during a block. File bodies are in S3 at `endpoint`, or beside them."""
        for folder in self.folders:  # An installation compiles all modules too.
            compileall.compile_dir(folder, quiet=1)
        with subprocess.Popen(
            [sys.executable, "-m", "bench.harness.caller", directory, str(nodes), endpoint],
            cwd=ROOT,
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            started = _answer(process)
            assert Path(started["package"]).is_relative_to(self.root / "nokv"), started
            yield Cluster(process, started["addresses"])

    @contextmanager
    def mounted(self, addresses: str, directory: Path, *options: str) -> Iterator[Path]:
        """Mount the whole namespace at a new directory during a block, with an empty disk cache."""
        directory.mkdir()
        cache, daemon = f"{directory.absolute()}.cache", ("--daemon", "--log", f"{directory}.log")
        self.nokv("mount", addresses, directory, *daemon, *options, XDG_CACHE_HOME=cache)
        try:
            yield directory
        finally:
            self.nokv("umount", directory)
            shutil.rmtree(cache, ignore_errors=True)
