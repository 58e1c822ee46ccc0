"""The workload `restore`: drills, the loss of all nodes, and a restore from the bucket."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nokv_campaign import runs
from nokv_campaign.runs import Outcome, Verdict

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

DOES_NOT_WAIT = """
import sys

if "nokv.server.worker" in " ".join(sys.orig_argv):
    from nokv.server.worker.shipper import Shipper

    async def switch(self):
        return self._switch

    check = Shipper.check
    Shipper.check = lambda self, flush=False: switch(self) if flush else check(self)
"""
"""The collector still respects drills, but deletes before the bucket has the state."""

SHIPS_LATE = """
import sys

if "nokv.server.shard" in " ".join(sys.orig_argv):
    from nokv.server.shard import streaming

    streaming.GATHER_S = 3600.0
if "nokv.server.worker" in " ".join(sys.orig_argv):
    from nokv.server.worker.shipper import Shipper

    Shipper.holds_collector = property(lambda self: tuple(self._copies))
"""
"""A drill also stops the collector, so that only the timer ships."""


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


@pytest.mark.long
def test_the_bucket_alone_is_enough(tmp_path: Path) -> None:
    assert campaign(tmp_path, "").outcome == Outcome.HELD


@pytest.mark.planted("campaign", "collector-does-not-wait")
def test_a_collector_that_does_not_wait_loses_an_object(tmp_path: Path) -> None:
    found = campaign(tmp_path, DOES_NOT_WAIT).recovery
    assert any("missing: blocks/" in one.text for one in found)


@pytest.mark.planted("campaign", "ships-late")
def test_a_worker_that_ships_late_loses_old_changes(tmp_path: Path) -> None:
    (found,) = campaign(tmp_path, SHIPS_LATE).findings
    assert found.operations
