"""The workload `restore` notices a collector that does not wait for the continuous backup."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.linearizability.planting import restore

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


DOES_NOT_WAIT = """
import sys

if "nokv.server.worker" in " ".join(sys.orig_argv):
    from nokv.server.worker.continuous_backup import Shipper

    async def switch(self):
        return self._switch

    check = Shipper.check
    Shipper.check = lambda self, flush=False: switch(self) if flush else check(self)
"""
"""The collector still respects drills, but deletes before the bucket has the state."""


@pytest.mark.planted("campaign", "collector-does-not-wait")
def test_a_collector_that_does_not_wait_loses_an_object(tmp_path: Path) -> None:
    found = restore(tmp_path, DOES_NOT_WAIT).recovery
    assert any("missing: blocks/" in one.text for one in found)
