"""Runs real campaigns with a bug in all their processes."""

import os
import subprocess
import sys

from nokv_campaign import runs


def _run(folder, bug, *options):
    (folder / "sitecustomize.py").write_text(bug)
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(folder), "run"]
    command += ["--hosts", "processes", "--seed", "1", *options]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(folder)}, check=False)
    run = runs.all_runs(folder)[-1]
    assert run.verdict is not None
    return run


def campaign(folder, bug, workload, nemesis, time_s, *more):
    options = "--workload", workload, "--nemesis", nemesis, "--time", str(time_s)
    run = _run(folder, bug, "--shards", "1", *options, *more)
    assert {fault.name for fault in run.faults} == set(nemesis.split(","))
    return run.verdict


def restore(folder, bug):
    """This takes minutes, so each test of it has its own file."""
    run = _run(folder, bug, "--workload", "restore", "--time", "1")
    assert run.options.shards == 2
    assert [fault.name for fault in run.faults] == ["drill", "loss"]
    return run.verdict
