"""Random merges through the SDK agree with an oracle on deep copies, unless a rule is missing."""

from __future__ import annotations

from functools import partial

import hypothesis
import pytest
from hypothesis.stateful import run_state_machine_as_test
from tests.merging.machine import SEEN, Merging
from tests.unit.rules import Rule

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.file_conflicts import Comparison
from nokv.client.versions.merging.identity import MergeFiles
from nokv.client.versions.merging.merger import _Attempt
from nokv.client.versions.merging.steps import Steps
from nokv.client.versions.merging.tree_conflicts import TreeConflicts
from nokv.errors import NokvError

EXAMPLES = 60
SEEDS = 12


def run(seed: int, examples: int = EXAMPLES, **more: object) -> None:
    how = hypothesis.settings(max_examples=examples, stateful_step_count=8, **more)
    run_state_machine_as_test(hypothesis.seed(seed)(partial(Merging)), settings=how)


def check(seed: int, examples: int) -> None:
    SEEN.clear()
    run(seed, examples)
    wanted = "exact", "resolved", "with views", "replaced", "disjoint", "base restored"
    assert all(SEEN[outcome] for outcome in wanted), SEEN


@pytest.mark.more
def test_a_few_merges_agree_with_deep_copies() -> None:
    check(1, 24)


@pytest.mark.long
@pytest.mark.seeds(SEEDS)
def test_merges_agree_with_deep_copies(seed: int) -> None:
    check(seed, EXAMPLES)


def hunt(seeds: range) -> None:
    for seed in seeds:
        try:
            run(seed, phases=[hypothesis.Phase.generate], report_multiple_bugs=False)
        except NokvError as error:
            pytest.fail(f"a merge was refused: {error}")


RULES = {
    "changed twice": (Comparison._merge_inode, "is_new and is_both and text is None", "0"),
    "moved twice": (Comparison._merge_names, "kind = MOVED_TWICE", "pass"),
    "removed and changed": (Comparison._removed, " and not self._differ(base, item)", ""),
    "removed around it": (TreeConflicts._load_around, "self._files.below(TARGET, item)", "pass"),
    "one name": (Comparison._added, "target is None:", "target is None or True:"),
    "moved into each other": (TreeConflicts._break, "self._winner(*cycle)", "TARGET"),
    "pair a replaced file": (MergeFiles._counterpart, "if found is None or", "if found and"),
    "a removed name does not return": (
        Comparison._rivals,
        "found.append((file, rival, side, True))",
        "pass",
    ),
    "compare bytes": (Contents._have_same_bytes, "size = one.node.size", "return True"),
    "check the target": (Steps._check, "if aspects:", "if False:"),
    "check a removed tree": (Steps._remove_trees, "Aspect.TREE", "0"),
    "check nothing else": (Steps._place, "(directory, 0)", "(directory, Aspect.TREE)"),
    "check before replacing": (_Attempt._replace, "if await differs", "if 0 and differs"),
    "move the base without steps": (_Attempt.run, "tree.is_empty", "not result.changes"),
    "ignore in both directions": (_Attempt._patterns, "policy.inherited_patterns(sides)", "()"),
    "delete temporary snapshots": (_Attempt._clean_up, "await core.propose", "slice"),
}


@pytest.mark.planted("merging", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_the_machine_notices_a_missing_rule(rule: str) -> None:
    rounds = iter([range(0), range(SEEDS)])  # the test above runs these seeds with all rules
    Rule(*RULES[rule], lambda: hunt(next(rounds))).check_is_needed()
