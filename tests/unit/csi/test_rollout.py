"""Which pods of the nodes an upgrade may delete all at once."""

from __future__ import annotations

import pytest

from nokv_csi.rollout import is_stuck


@pytest.mark.parametrize("revision", ["old", "new"])
@pytest.mark.parametrize("ready", ["True", "False", "Unknown", None])
def test_only_outdated_pods_that_are_not_ready(revision, ready):
    conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": ready}]
    pod = {
        "metadata": {"labels": {"controller-revision-hash": revision}},
        "status": {"conditions": conditions} if ready else {},
    }
    assert is_stuck(pod, "new") == (revision == "old" and ready != "True")
