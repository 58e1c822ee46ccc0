"""The workload `restore`: drills, the loss of all nodes, and a restore from the bucket."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.linearizability.planting import restore

from nokv_campaign.runs import Outcome

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.mark.long
def test_the_bucket_alone_is_enough(tmp_path: Path) -> None:
    assert restore(tmp_path, "").outcome == Outcome.HELD
