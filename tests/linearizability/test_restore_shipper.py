"""The workload `restore` notices a continuous backup that lags behind."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.linearizability.planting import restore

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


SHIPS_LATE = """
import sys

if "nokv.server.shard" in " ".join(sys.orig_argv):
    from nokv.server.shard import streaming

    streaming.GATHER_S = 3600.0
if "nokv.server.worker" in " ".join(sys.orig_argv):
    from nokv.server.worker.continuous_backup import Shipper

    Shipper.holds_collector = property(lambda self: tuple(self._copies))
"""
"""A drill also stops the collector, so that only the timer ships."""


@pytest.mark.planted("campaign", "ships-late")
def test_a_worker_that_ships_late_loses_old_changes(tmp_path: Path) -> None:
    (found,) = restore(tmp_path, SHIPS_LATE).findings
    assert found.operations
