"""Runs real campaigns, also with a bug in all their processes."""

import json
import os
import subprocess
import sys

from tests.waiting import until

from nokv_campaign import runs
from nokv_campaign.record import PROCESSES


def start(folder, *options, **variables):
    """Start `nokv-campaign run` as a user does."""
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(folder), "run", *options]
    return subprocess.Popen(command, env=os.environ | variables)


def await_answer(process, folder):
    """Wait until a client of a run has got an answer."""

    def has_answer():
        assert process.poll() is None
        texts = (one.read_text() for one in folder.glob(f"*-{process.pid}/history.jsonl"))
        records = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
        return any(one["process"] > PROCESSES and one["type"] == "ok" for one in records)

    until(has_answer)


def interrupt(process, folder, number):
    """Send a signal once a client has got an answer, and return the exit code."""

    try:
        await_answer(process, folder)
    finally:
        process.send_signal(number)
    return process.wait()


def _run(folder, bug, *options):
    (folder / "sitecustomize.py").write_text(bug)
    start(folder, "--hosts", "processes", "--seed", "1", *options, PYTHONPATH=str(folder)).wait()
    run = runs.all_runs(folder)[-1]
    assert run.verdict is not None
    return run


def campaign(folder, bug, workload, nemesis, time_s, *more):
    options = "--workload", workload, "--nemesis", nemesis, "--time", str(time_s)
    run = _run(folder, bug, "--shards", "1", *options, *more)
    assert {fault.name for fault in run.faults} == set(nemesis.split(","))
    return run.verdict


def campaign_without_faults(folder, bug, workload, time_s):
    return _run(folder, bug, "--shards", "1", "--workload", workload, "--time", str(time_s)).verdict


def restore(folder, bug):
    """This takes minutes, so each test of it has its own file."""
    run = _run(folder, bug, "--workload", "restore", "--time", "1")
    assert run.options.shards == 2
    assert [fault.name for fault in run.faults] == ["drill", "loss"]
    return run.verdict
