"""A call of the tests on Kubernetes ends at its deadline, and reports the cluster's state."""

from __future__ import annotations

import pytest
from tests.kubernetes import cluster

PROGRAM = """#!/bin/sh
case $3 in
get) echo nokv-0 Terminating ;;
events) echo FailedKillPod >&2; exit 1 ;;
*) exec sleep 600 ;;
esac
"""


@pytest.mark.parametrize("name", ["kubectl", "helm"])
def test_a_call_that_hangs_is_not_repeated(name, tmp_path, monkeypatch):
    for path in (tmp_path / "kubectl", tmp_path / "helm"):
        path.write_text(PROGRAM)
        path.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(cluster, "CALL_S", 0.05)
    with pytest.raises(AssertionError, match=r"(?s)delete.*nokv-0 Terminating.*FailedKillPod"):
        cluster.until(lambda: cluster.run(name, "delete"), "the deletion")
