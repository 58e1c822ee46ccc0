"""Runs the examples of the manual that start a cluster with a bucket."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.manual.transcripts import steps

from nokv.local.folder import ClusterFolder

DOCS = Path(__file__).parents[2] / "docs"
BUCKET, PREFIX = "my-bucket", "nokv"
TIMEOUT_S = 180.0


def commands(page: str, title: str) -> str:
    """Return the commands of a section."""
    text = (DOCS / page).read_text(encoding="utf-8")
    section = text.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    lines = [command for command, _ in steps(section)]
    lines = lines or re.findall(r"^    (.*)$", section, re.MULTILINE)
    assert lines, title
    return "\n".join(lines)


@contextmanager
def running(script: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterFolder]:
    """Run an example with one node on free ports, and stop it at the end.

    The example's credentials are then those of the test.
    """
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    script = re.sub(r"^nokv up ", "nokv up --free-ports --nodes 1 ", script, flags=re.MULTILINE)
    try:
        # No pipe: what the example leaves running would keep it open.
        with open(home / "output", "w") as output:
            done = subprocess.run(
                ["bash", "-exuo", "pipefail", "-c", f"{script}\nenv -0 >environment"],
                cwd=home,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=TIMEOUT_S,
                check=False,
            )
        assert done.returncode == 0, (home / "output").read_text()
        for line in (home / "environment").read_text().split("\0"):
            name, _, value = line.partition("=")
            if name.startswith("AWS_"):
                monkeypatch.setenv(name, value)
        (folder,) = home.glob("nokv-*")
        yield ClusterFolder(folder)
    finally:
        for folder in home.glob("nokv-*"):
            subprocess.run(["nokv", "down", "--dir", folder], check=True, capture_output=True)


def policy(**more: Any) -> str:
    """Return the policy of `docs/guides/s3.md` for the bucket of the examples."""
    page = (DOCS / "guides/s3.md").read_text(encoding="utf-8")
    text = re.findall(r"^```json\n(.*?)^```", page, re.MULTILINE | re.DOTALL)[0]
    found = json.loads(text.replace("BUCKET", BUCKET).replace("PREFIX", PREFIX))
    found["Statement"] = [one | more for one in found["Statement"]]
    return json.dumps(found)
