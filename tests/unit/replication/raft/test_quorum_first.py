"""Probes and small entries go to just a quorum first; a voter that stalls delays them only once."""

import pytest
from tests.regressions.group import committed
from tests.simulation.script import Script

from nokv_replication import GroupConfig, NotLeader
from nokv_replication.frames import Append, Probe

CONFIG = GroupConfig(segment_bytes=64 << 10)
DELAY_NS = CONFIG.quorum_first_ns


def led(nodes=3):
    """Return an idle group led by node 1, whose last probe and entry node 2 answered first."""
    script = Script(nodes, config=CONFIG)
    script.lead(1)
    script.read(1)
    script.settle(rounds=3)
    script.reads.clear()
    return script


def receivers(script, kind):
    """Return the followers to which a probe, or an append with entries, is on its way."""
    return [
        node
        for node in sorted(script.groups)
        for frame in script.on_the_way(1, node)
        if isinstance(frame.body, kind) and getattr(frame.body, "entries", True)
    ]


def exchange(script, *nodes):
    for node in nodes:
        script.deliver(1, node)
        script.deliver(node, 1)


def step_at_deadline(script):
    """Step the leader when it asks for that, and return how long it waited."""
    script.clocks[1].enter(script.now_ns)
    waited_ns = script.groups[1].next_deadline_ns() - script.clocks[1].monotonic_ns()
    script.wait(waited_ns)
    script.step(1)
    return waited_ns


@pytest.mark.parametrize(("nodes", "first"), [(3, [2]), (5, [2, 3])])
def test_a_quorum_commits_and_the_others_receive_all_in_one_frame(nodes, first):
    script = led(nodes)
    for payload in (b"x", b"y", b"z"):
        script.propose(1, payload)
        assert receivers(script, Append) == first
        exchange(script, *first)
        assert committed(script, payload)
    assert step_at_deadline(script) == DELAY_NS
    assert receivers(script, Append) == [n for n in range(2, nodes + 1) if n not in first]
    exchange(script, *range(2, nodes + 1))
    assert all(machine.items == [b"x", b"y", b"z"] for machine in script.machines.values())


def test_a_large_entry_goes_to_all_at_once():
    script = led()
    script.propose(1, bytes(5000))
    assert receivers(script, Append) == [2, 3]


def test_a_stalled_voter_delays_one_commit():
    script = led()
    script.propose(1, b"x")
    assert step_at_deadline(script) == DELAY_NS
    exchange(script, 3)
    assert committed(script, b"x")
    for payload in (b"y", b"z"):
        script.propose(1, payload)
        exchange(script, 3)
        assert committed(script, payload)


def test_a_lost_voter_delays_no_commit():
    script = led()
    script.propose(1, b"x")
    script.cut(1, 2)
    script.step(1)
    exchange(script, 3)
    assert committed(script, b"x")


def test_a_commit_survives_its_leader_before_the_third_node_has_it():
    script = led()
    script.propose(1, b"x")
    exchange(script, 2)
    assert committed(script, b"x")
    for node in (1, 2, 3):
        script.crash(node, power=True)
    script.start(2)
    script.start(3)
    script.connect_all()
    script.settle(2, 3, rounds=200)
    assert script.machines[2].items == script.machines[3].items == [b"x"]


def test_a_read_at_a_postponed_follower_waits_for_no_timer():
    script = led()
    script.propose(1, b"x")
    exchange(script, 2)
    script.read(3)
    script.deliver(3, 1)
    exchange(script, 2)
    script.deliver(1, 3)
    assert script.reads == [script.groups[1].status().applied_index]


@pytest.mark.parametrize(("nodes", "first"), [(3, [2]), (5, [2, 3])])
def test_a_quorum_confirms_a_read(nodes, first):
    script = led(nodes)
    script.read(1)
    assert receivers(script, Probe) == first
    exchange(script, *first[:-1])
    assert not script.reads
    exchange(script, first[-1])
    assert len(script.reads) == 1


def test_a_stalled_voter_delays_one_read():
    script = led()
    script.read(1)
    assert step_at_deadline(script) == DELAY_NS
    exchange(script, 3)
    script.read(1)
    exchange(script, 3)
    assert script.reads == [script.groups[1].status().applied_index] * 2


def test_a_faster_voter_is_found_again():
    script = led()
    for _ in range(64):
        script.read(1)
        exchange(script, 3, 2)
    script.read(1)
    assert receivers(script, Probe) == [3]


def test_reads_without_a_pause_postpone_no_heartbeat_and_no_tick():
    script = led()
    script.groups[1].set_waiting(True)
    script.settle(rounds=3)
    before = script.groups[1].status().applied_index
    for _ in range(200):
        script.wait(CONFIG.heartbeat_ns)
        script.read(1)
        exchange(script, 2, 3)
        script.step(3)
    assert [group.status().leader for group in script.groups.values()] == [1, 1, 1]
    assert len(script.reads) == 200
    assert script.groups[1].status().applied_index > before
    assert not any(isinstance(outcome, NotLeader) for outcome in script.reads)
