"""When a node scans its state, and what it makes of the results."""

from pathlib import Path
from unittest import mock

import pytest
from tests.simulation.ports import SECOND_NS, SimClock
from tests.unit.rules import Rule

from nokv.kv.scan import Finding
from nokv.server.config import DamageConfig
from nokv.server.damage_file import damage_path
from nokv.server.scan_process import ScanFailed
from nokv.server.shard.integrity import Integrity
from nokv_replication import Condition, Tie

DAY_S = 86_400


class Node:
    """The checks of a node whose scans end when the test says so."""

    def __init__(self, folder: Path, **settings):
        damage_path(folder, 0).parent.mkdir(exist_ok=True)
        self.clock, self.scans = SimClock(10**18, 0), []
        self.group = mock.Mock(tie=Tie.NONE, is_doubted=False)
        config = mock.Mock(data_dir=str(folder), damage=DamageConfig(**settings))
        self.integrity = Integrity(config, 0, self.clock, self._start)
        self.integrity.watch(self.group, mock.Mock())

    def _start(self, _path):
        self.scans.append(mock.Mock(**{"poll.return_value": None}))
        return self.scans[-1]

    def wait(self, seconds, *, has_room=True):
        self.clock.enter(self.clock.world_ns + int(seconds * SECOND_NS))
        self.integrity.tick(has_room=has_room)

    def scan(self, damage="", took_s=1):
        self.wait(0)
        self.scans[-1].poll.return_value = Finding(damage, 0)
        self.wait(took_s)


@pytest.mark.parametrize(("took_s", "pause_s"), [(1, 600), (27, 2700)])
def test_the_pause_is_ten_minutes_or_a_hundred_scans(took_s, pause_s, tmp_path):
    node = Node(tmp_path)
    node.scan(took_s=took_s)
    node.wait(pause_s - 1)
    assert len(node.scans) == 1
    node.wait(1)
    assert len(node.scans) == 2


def test_the_first_scan_keeps_clients_away_for_thirty_seconds_at_most(tmp_path):
    node = Node(tmp_path)
    node.wait(29)
    assert node.integrity.is_starting
    node.wait(2)
    assert not node.integrity.is_starting


def test_a_tie_makes_a_node_scan_once(tmp_path):
    node = Node(tmp_path)
    node.scan()
    node.group.tie = Tie.RESULTS
    node.scan()
    node.wait(100)
    assert len(node.scans) == 2


@pytest.mark.allow_logs("cannot be scanned")
def test_a_full_disk_and_a_killed_scan_are_no_damage(tmp_path):
    node = Node(tmp_path)
    node.wait(0)
    node.wait(1, has_room=False)
    node.scans[0].cancel.assert_called_once()
    node.wait(60)
    node.scans[1].poll.side_effect = ScanFailed("killed")
    node.wait(1)
    assert (node.integrity.condition, node.integrity.is_starting) == (Condition.INTACT, False)


@pytest.mark.allow_logs("state is damaged", "state is repaired")
@pytest.mark.parametrize(("later_s", "is_kept"), [(DAY_S - 9, True), (DAY_S + 9, False)])
def test_a_second_damage_in_a_day_waits_for_an_operator(later_s, is_kept, tmp_path):
    node = Node(tmp_path)
    node.scan("changed")
    assert Node(tmp_path).integrity.condition == Condition.DAMAGED
    node.integrity.state_replaced()
    assert Node(tmp_path).integrity.condition == Condition.INTACT
    node.wait(later_s)
    node.scan("changed")
    assert (Condition.KEPT in Node(tmp_path).integrity.condition) == is_kept
    assert node.integrity.outvoted("trust", is_ordered=True) == Condition.DAMAGED


@pytest.mark.allow_logs("state is damaged")
def test_with_alerts_only_damage_is_shown_and_has_no_other_effect(tmp_path):
    node = Node(tmp_path, alerts_only=True)
    node.scan("changed")
    node.integrity.found_in_image("changed")
    assert node.integrity.outvoted("outvoted", is_ordered=False) == Condition.INTACT
    assert node.integrity.health().damage == "changed"
    assert not Node(tmp_path).integrity.damage


@pytest.mark.allow_logs("state is damaged")
def test_a_scan_of_a_replaced_state_is_discarded(tmp_path_factory):
    def case():
        node = Node(tmp_path_factory.mktemp("node"))
        node.wait(0)
        node.integrity.state_replaced()
        node.scan("changed")
        assert not node.integrity.damage

    Rule(Integrity.state_replaced, "self.close()", "pass", case).check_is_needed()
