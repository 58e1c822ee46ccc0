"""Only a majority convicts a replica, which then still votes, and is repaired with an image."""

import zlib

import msgspec
import pytest
from tests.simulation.ports import SECOND_NS
from tests.simulation.script import CONFIG, Script
from tests.unit.replication.images.image_scripts import SMALL, fallen_behind, until
from tests.unit.rules import Rule

from nokv_replication import Committed, Condition, Quarantined, Tie, TransferFailed
from nokv_replication.group import Group
from nokv_replication.images.incoming import ImageReceiver
from nokv_replication.members.membership import Membership
from nokv_replication.raft.agreement import Agreement
from nokv_replication.raft.quarantine import Quarantine

LOST = Condition.DAMAGED | Condition.LOST
KEPT = Condition.DAMAGED | Condition.KEPT
FAULTS = ["wrong result", "wrong record"]


def leading(nodes=3, config=CONFIG):
    script = Script(nodes, config=config)
    script.lead(1)
    write(script)
    return script


def write(script, node=1):
    payload = b"%d" % len(script.outcomes)
    script.propose(node, payload)
    script.settle()
    return script.outcomes[payload]


def go_wrong(script, node, fault="wrong result"):
    script.storages[node].next_apply = fault
    write(script)


def mark(script, node, condition=Condition.DAMAGED):
    script.storages[node].condition = condition
    script.groups[node].set_condition(condition)


def leader_of(script):
    until(script, lambda: any(one.status().leads for one in script.groups.values()))
    return next(node for node, one in script.groups.items() if one.status().leads)


def is_healed(script):
    storages = [script.storages[node] for node in script.groups]
    return all(one.is_intact and one.items == storages[0].items for one in storages)


def restart(script, node):
    script.crash(node)
    script.start(node)
    script.connect_all()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("nodes", [3, 5])
def test_the_majority_repairs_a_follower_or_the_leader(nodes, node, fault):
    script = leading(nodes)
    go_wrong(script, node, fault)
    until(script, lambda: is_healed(script))
    assert script.verdicts == [(node, False)]
    assert isinstance(write(script, leader_of(script)), Committed)


def test_a_learner_has_no_vote_and_is_repaired():
    script = leading()
    script.groups[1].add_member(msgspec.structs.replace(script.join(4), voter=False), print)
    script.settle()
    script.crash(3)
    script.storages[4].next_apply = "wrong result"
    go_wrong(script, 1)
    assert (script.verdicts, script.groups[1].tie) == ([], Tie.RESULTS)
    script.start(3)
    script.connect_all()
    until(script, lambda: is_healed(script))
    assert {node for node, _ in script.verdicts} == {1, 4}


def test_a_tie_about_results_holds_clients_and_time_until_a_scan_fails():
    script = leading()
    script.crash(3)
    go_wrong(script, 2)
    before_ns = script.groups[1].cluster_ns()
    assert isinstance(write(script), Quarantined)
    for node in (1, 2):
        script.read(node)
    script.settle(rounds=200)
    assert [isinstance(one, int) for one in script.reads] == [False, False]
    assert (script.verdicts, script.groups[2].tie) == ([], Tie.RESULTS)
    assert script.groups[1].cluster_ns() == before_ns
    mark(script, 2)
    until(script, lambda: is_healed(script))
    assert isinstance(write(script), Committed)


def test_a_tie_about_records_holds_nobody():
    script = leading()
    script.crash(3)
    go_wrong(script, 2, "wrong record")
    assert isinstance(write(script), Committed)
    assert (script.verdicts, script.groups[1].tie) == ([], Tie.RECORDS)
    assert script.groups[1].may_copy(script.groups[1].status().applied_index)


def test_with_alerts_only_a_tie_holds_nobody():
    script = leading(config=msgspec.structs.replace(CONFIG, alerts_only=True))
    script.crash(3)
    go_wrong(script, 2)
    assert isinstance(write(script), Committed)
    assert script.groups[1].tie == Tie.RESULTS


def test_trust_repairs_the_others_one_by_one():
    script = leading()
    go_wrong_everywhere(script)
    assert (script.verdicts, script.groups[1].tie) == ([], Tie.RECORDS)
    script.groups[1].trust()
    until(script, lambda: script.verdicts)
    assert script.verdicts == [(2, True)]
    until(script, lambda: len({one.digest() for one in script.machines.values()}) == 1)
    assert script.machines[3].items == script.machines[1].items


def go_wrong_everywhere(script):
    for node in (2, 3):
        machine = script.machines[node]
        machine.items[0] = b"!%d" % node
        machine._sum = sum(map(zlib.crc32, machine.items))
    write(script)


def test_a_kept_replica_waits_for_the_operator():
    script = leading()
    mark(script, 2, KEPT)
    script.settle(rounds=200)
    assert script.groups[2].is_quarantined
    script.groups[1].trust()
    until(script, lambda: is_healed(script))


def test_without_an_intact_voter_all_serve_until_one_returns():
    script = leading()
    script.crash(3)
    mark(script, 1)
    mark(script, 2)
    until(script, lambda: not any(one.is_quarantined for one in script.groups.values()), 900)
    assert isinstance(write(script, leader_of(script)), Committed)
    assert not script.groups[leader_of(script)].may_copy(1)
    script.start(3)
    script.connect_all()
    until(script, lambda: is_healed(script))
    assert leader_of(script) == 3


def test_an_unchecked_leader_serves_only_while_no_voter_is_checked():
    script = leading()
    for group in script.groups.values():
        if group is not script.groups[1]:
            group.set_unchecked(True)
    script.settle()
    script.groups[1].set_unchecked(True)
    assert isinstance(write(script), Committed)
    script.groups[3].set_unchecked(False)
    script.settle()
    assert leader_of(script) == 3
    script.groups[3].transfer(1, script.reads.append)
    assert isinstance(script.reads[0], TransferFailed)


def test_a_single_voter_goes_on():
    script = leading(1)
    mark(script, 1)
    assert isinstance(write(script), Committed)


def test_a_follower_of_an_older_leader_refuses_reads_and_stays():
    script = Script(config=msgspec.structs.replace(CONFIG, comparing_format=1))
    script.lead(1)
    go_wrong(script, 2)
    script.read(2)
    assert isinstance(script.reads[0], Quarantined)
    assert isinstance(write(script), Committed)
    assert (script.verdicts, len(script.machines[2].items)) == ([], 2)


def test_an_idle_group_in_a_tie_appends_nothing():
    script = leading()
    go_wrong_everywhere(script)
    before = script.log(1)
    script.settle(rounds=500)
    assert script.log(1) == before


# ---------------------------------------------------------------- traps


def test_a_follower_that_is_ahead_of_the_leader_is_compared_later():
    script = leading()
    leader, index = script.groups[1], script.groups[1].status().applied_index
    leader._agreement.on_report(leader._peers[2], index + 1, bytes(32))
    script.isolate(3)
    script.propose(1, b"next")
    script.deliver(1, 2)
    script.deliver(2, 1)
    script.step(1)
    assert leader.status().peers[0].differs


def test_a_quarantined_replica_with_the_longest_log_passes_it_on():
    script = leading()
    script.isolate(3)
    write(script)
    script.crash(1)
    mark(script, 2)
    script.connect_all()
    until(script, lambda: is_healed(script), 900)
    assert (leader_of(script), len(script.machines[3].items)) == (3, 2)


def test_a_quarantined_replica_lets_the_others_campaign_first():
    script = leading()
    mark(script, 2, KEPT)
    script.crash(1)
    before = script.groups[2].counters.pre_votes_started
    script.wait(2 * SECOND_NS)
    script.step(2)
    assert script.groups[2].counters.pre_votes_started == before


def test_a_replica_without_its_state_does_not_vote_with_old_members():
    script = leading(config=SMALL)
    for _ in range(30):
        script.propose(1, b"%d" % script.now_ns + bytes(100))
        script.settle(rounds=3)
    script.storages[2].condition = LOST
    script.checker.state_lost(2)
    restart(script, 2)
    assert script.groups[2].members == ()
    until(script, lambda: is_healed(script))
    assert len(script.groups[2].members) == 3


def test_a_repair_keeps_the_acknowledged_entries():
    script = leading(config=msgspec.structs.replace(CONFIG, commit_interval_ns=100 * SECOND_NS))
    script.groups[1]._applier.commit()
    script.crash(3)
    mark(script, 2, KEPT)
    write(script)
    last, commit = script.log(2)[-1], script.groups[2].status().commit_index
    mark(script, 2)
    until(script, lambda: script.groups[2].counters.images_installed)
    assert (script.log(2)[-1:], script.groups[2].status().commit_index) == ([last], commit)


def test_an_image_waits_for_a_voter_that_can_judge_it():
    script = fallen_behind()
    script.storages[1].next_apply = "wrong record"
    script.propose(1, b"wrong")
    script.deliver(1, 2)
    script.deliver(2, 1)
    script.connect(1, 3)
    script.settle(1, 3, rounds=25)
    assert script.storages[1].is_wrong
    assert script.groups[3].counters.images_installed == 0


def test_a_quorum_gets_the_image_that_nobody_can_judge():
    script = fallen_behind()
    script.propose(1, b"unconfirmed")
    script.deliver(1, 2)
    script.deliver(2, 1)
    script.crash(2)
    script.connect_all()
    until(script, lambda: script.groups[3].counters.images_installed)


def test_no_image_leaves_during_a_tie_about_results():
    script = fallen_behind()
    script.storages[1].next_apply = "wrong result"
    script.propose(1, b"wrong")
    script.settle(1, 2)
    script.connect_all()
    script.settle(rounds=200)
    assert (script.groups[1].tie, script.groups[3].counters.images_installed) == (Tie.RESULTS, 0)


def test_the_hash_of_results_is_given_out_only_if_it_is_agreed():
    script = leading()
    script.propose(1, b"next")
    script.deliver(1, 2)
    script.deliver(2, 1)
    index = script.groups[1].status().applied_index
    assert script.groups[1].fingerprint_at(index) is None
    script.settle()
    assert script.groups[1].fingerprint_at(index) == script.machines[2].fingerprint()


def outvoted_leader():
    test_the_majority_repairs_a_follower_or_the_leader(3, 1, "wrong result")


RULES = {
    "the leader is always right": Rule(
        Agreement._announce,
        "self._node in losers",
        "False",
        outvoted_leader,
    ),
    "a learner judges": Rule(
        Agreement._outvoted, " if n in voters", "", test_a_learner_has_no_vote_and_is_repaired
    ),
    "a follower that is ahead is skipped": Rule(
        Agreement.on_report,
        "standing.early = index, fingerprint",
        "pass",
        test_a_follower_that_is_ahead_of_the_leader_is_compared_later,
    ),
    "a quarantined replica never campaigns": Rule(
        Group._may_campaign,
        "and not self._removed()",
        "and not self.is_quarantined",
        test_a_quarantined_replica_with_the_longest_log_passes_it_on,
    ),
    "a quarantined replica keeps the leadership": Rule(
        Quarantine.lead,
        "return heirs",
        "return []",
        test_a_quarantined_replica_with_the_longest_log_passes_it_on,
    ),
    "a quarantined replica campaigns at once": Rule(
        Quarantine.campaign_delay_ns,
        "if waits else 0",
        "* 0",
        test_a_quarantined_replica_lets_the_others_campaign_first,
    ),
    "a lost state has the first members": Rule(
        Membership.open,
        " or (is_lost and applied.index)",
        "",
        test_a_replica_without_its_state_does_not_vote_with_old_members,
    ),
    "a repair is refused as covered": Rule(
        ImageReceiver._is_covered, "self._quarantine.wants_image", "False", outvoted_leader
    ),
    "a repair resets the log": Rule(
        ImageReceiver._install,
        "self._is_in_log(incoming.applied)",
        "False",
        test_a_repair_keeps_the_acknowledged_entries,
    ),
    "a repair lowers the commit index": Rule(
        ImageReceiver._install,
        "max(applied.index, self._core.commit_index())",
        "applied.index",
        test_a_repair_keeps_the_acknowledged_entries,
    ),
    "an image does not wait": Rule(
        Agreement.may_copy,
        "self._config.alerts_only",
        "True",
        test_an_image_waits_for_a_voter_that_can_judge_it,
    ),
    "an image always waits": Rule(
        Agreement.may_copy,
        " or 1 + len(judges) < self._configurations.quorum",
        "",
        test_a_quorum_gets_the_image_that_nobody_can_judge,
    ),
    "an image leaves during a tie": Rule(
        Agreement.may_copy,
        "self.tie == Tie.RECORDS",
        "True",
        test_no_image_leaves_during_a_tie_about_results,
    ),
    "an unconfirmed hash is shipped": Rule(
        Group.fingerprint_at,
        " and self._agreement.has_agreed_results(index)",
        "",
        test_the_hash_of_results_is_given_out_only_if_it_is_agreed,
    ),
    "an older leader convicts": Rule(
        Quarantine.on_mismatch,
        "leader.compares",
        "True",
        test_a_follower_of_an_older_leader_refuses_reads_and_stays,
    ),
}


@pytest.mark.planted("replication", "bug")
@pytest.mark.parametrize("bug", RULES)
def test_a_planted_bug_is_found(bug):
    RULES[bug].check_is_needed()
