"""What the supervisor does after the end of a shard's process."""

import signal
from unittest import mock

import pytest

from nokv.kv.lmdb_store import LmdbKV
from nokv.server.config import DamageConfig
from nokv.server.damage_file import read_damage
from nokv.server.datadir import state_path
from nokv.server.rescue import EXIT_FATAL, Rescue


def rescue_of(folder, **settings):
    state_path(folder, 0).parent.mkdir()
    LmdbKV(state_path(folder, 0)).close()
    return Rescue(mock.Mock(data_dir=str(folder), damage=DamageConfig(**settings)), 0)


@pytest.mark.parametrize("code", [0, 2, EXIT_FATAL, -signal.SIGKILL])
def test_without_damage_the_node_ends(code, tmp_path):
    assert not rescue_of(tmp_path).may_restart(code)


def test_repeated_crashes_lead_to_a_quarantine_and_then_to_a_start_without_the_state(tmp_path):
    rescue, seen = rescue_of(tmp_path), []
    while rescue.may_restart(-signal.SIGSEGV):
        seen.append((bool(read_damage(tmp_path, 0).damage), rescue.is_lost))
    assert seen == [(False, False), (True, False), (True, True)]


def test_with_alerts_only_a_crash_ends_the_node(tmp_path):
    assert not rescue_of(tmp_path, alerts_only=True).may_restart(-signal.SIGSEGV)
