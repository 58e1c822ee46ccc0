"""A busy shard process ends only if it is inside the state machine, and its state is damaged."""

import asyncio
import time
from contextlib import closing
from unittest import mock

import pytest

from nokv.kv.lmdb_store import LmdbKV
from nokv.kv.scan import Finding
from nokv.server.config import DamageConfig
from nokv.server.damage_file import read_damage
from nokv.server.datadir import state_path
from nokv.server.rescue import EXIT_FATAL
from nokv.server.scan_process import ScanFailed
from nokv.server.shard import stuck_loop
from nokv.state.machine import StateMachine

pytestmark = pytest.mark.allow_logs("damaged")

DAMAGED = Finding("changed")


def work():
    end_s = time.thread_time() + 0.3
    while time.thread_time() < end_s:
        sum(range(10_000))


def work_in_state_machine(folder):
    with closing(LmdbKV(state_path(folder, 0))) as kv:
        get, waiting = kv.get, [work]

        def slow_get(*arguments):
            while waiting:
                waiting.pop()()
            return get(*arguments)

        kv.get = slow_get
        StateMachine(kv)


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """Return a function that works under the watch, and returns the scans and the exit codes."""
    state_path(tmp_path, 0).parent.mkdir()
    monkeypatch.setattr(stuck_loop, "STUCK_S", 0.01)
    monkeypatch.setattr(stuck_loop, "POLL_S", 0.01)

    def run(busy, results, **settings):
        async def main():
            config = mock.Mock(data_dir=str(tmp_path), damage=DamageConfig(**settings))
            with stuck_loop.ending_if_stuck(config, 0):
                busy(tmp_path)

        codes, start_scan = [], mock.Mock()
        start_scan.return_value.poll.side_effect = results
        monkeypatch.setattr(stuck_loop, "ScanProcess", start_scan)
        monkeypatch.setattr(stuck_loop, "os", mock.Mock(_exit=codes.append))
        asyncio.run(main())
        return start_scan.call_count, codes

    return run


def test_damage_is_recorded_and_ends_the_process_also_after_a_failed_scan(watched, tmp_path):
    results = [None, ScanFailed(), None, DAMAGED]
    assert watched(work_in_state_machine, results) == (2, [EXIT_FATAL])
    assert read_damage(tmp_path, 0).damage == DAMAGED.damage


def test_long_work_on_an_intact_state_continues_after_one_scan(watched, tmp_path):
    assert watched(work_in_state_machine, [None, Finding()]) == (1, [])
    assert not read_damage(tmp_path, 0).damage


def test_long_work_outside_the_state_machine_continues(watched):
    assert watched(lambda _: work(), [DAMAGED]) == (0, [])


def test_with_alerts_only_the_work_continues(watched):
    assert watched(work_in_state_machine, [DAMAGED], alerts_only=True) == (0, [])
