"""Runs the workload `restore`. A run takes minutes, so each test has its own file."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from nokv_campaign import runs
from nokv_campaign.runs import Verdict


def campaign(folder: Path, bug: str) -> Verdict:
    (folder / "sitecustomize.py").write_text(bug)
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(folder), "run"]
    command += ["--hosts", "processes", "--workload", "restore", "--seed", "1", "--time", "1"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(folder)}, check=False)
    (run,) = runs.all_runs(folder)
    assert run.options.shards == 2
    assert [fault.name for fault in run.faults] == ["drill", "loss"]
    assert run.verdict is not None
    return run.verdict
