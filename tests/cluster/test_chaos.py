"""Real nodes with TLS behind proxies that harm them; a longer run: tests/cluster/chaos.py."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.cluster import chaos

from nokv_model.linearizability import checkers
from nokv_model.linearizability.history import Recorder

ROUNDS = 2
SEED = 20261121


@pytest.mark.cluster
@pytest.mark.long
@pytest.mark.timeout(1200)  # it waits for conditions: only a hang takes so long
def test_a_harmed_cluster_keeps_its_promises(tmp_path: Path) -> None:
    print(f"again: python tests/cluster/chaos.py --rounds {ROUNDS} --seed {SEED}")
    report = chaos.run(ROUNDS, SEED, tmp_path)
    assert report.verdict == checkers.Verdict.LINEARIZABLE
    assert report.writers.problems() == ""
    assert report.alarms == []
    assert report.digests == 1
    assert sum(report.faults.values()) >= ROUNDS * chaos.FAULTS_A_ROUND // 2


@pytest.mark.parametrize(
    ("read", "verdict"),
    [
        ("second", checkers.Verdict.LINEARIZABLE),
        ("first", checkers.Verdict.NOT_LINEARIZABLE),
        ("lost", checkers.Verdict.LINEARIZABLE),
    ],
)
def test_a_stale_read_is_found(read: str, verdict: checkers.Verdict) -> None:
    times = iter(range(100))
    recorder = Recorder(lambda: next(times))
    recorder.invoke(1, ("/a", "write", "second"))
    recorder.ok(1, True)
    recorder.invoke(2, ("/a", "cas", "second", "lost"))
    recorder.unknown(2)
    recorder.invoke(3, ("/a", "read"))
    recorder.ok(3, read)
    assert chaos.judge(recorder)[0] == verdict
