"""The busiest users, processes and directories of a mount."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from nokv_fuse.bindings import busiest
from nokv_fuse.stats import Busiest, BusyProcess


@pytest.fixture
def clock(monkeypatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=1.0)
    monkeypatch.setattr(busiest, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def test_only_root_sees_paths_and_other_users(clock) -> None:
    counts = busiest.RequestCounts(lambda node: node // 10)
    for uid, thread, node in ((5, 50, 11), (5, 50, 12), (6, 60, 21)):
        counts.add(uid, thread, node)
    processes = [BusyProcess(5, 50, 2), BusyProcess(6, 60, 1)]
    assert counts.busiest(str, None) == Busiest([(5, 2), (6, 1)], processes, [("1", 2), ("2", 1)])
    assert counts.busiest(str, 6) == Busiest([(6, 1)], processes[1:], [])
    clock.now_s += 71
    assert counts.busiest(str, None) == Busiest([], [], [])


@pytest.mark.usefixtures("clock")
def test_a_busy_process_remains_among_many_short_ones() -> None:
    counts = busiest.RequestCounts(lambda node: node)
    for thread in range(100, 3 * busiest.KEYS_MAX):
        counts.add(1, thread, 1)
        counts.add(2, 7, 1)
    assert len(counts._counts) <= busiest.KEYS_MAX
    assert counts.busiest(str, None).processes[0] == BusyProcess(2, 7, 3 * busiest.KEYS_MAX - 100)
