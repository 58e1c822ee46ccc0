"""Random merges notice each missing rule. `test_machine.py` runs these seeds with all rules."""

from __future__ import annotations

import hypothesis
import pytest
from tests.merging.running import SEEDS, run
from tests.unit.rules import edited

from nokv.client.versions.merging.contents import Contents
from nokv.client.versions.merging.file_conflicts import Comparison
from nokv.client.versions.merging.identity import MergeFiles
from nokv.client.versions.merging.merger import _Attempt
from nokv.client.versions.merging.steps import Steps
from nokv.client.versions.merging.tree_conflicts import TreeConflicts
from nokv.errors import NokvError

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
    "compare bytes": (
        Contents._have_same_bytes,
        "await have_same_chunks(left, right, one.node.size)",
        "True",
    ),
    "check the target": (Steps._check, "if aspects:", "if False:"),
    "check a removed tree": (Steps._remove_trees, "Aspect.TREE", "0"),
    "check nothing else": (Steps._place, "(directory, 0)", "(directory, Aspect.TREE)"),
    "check before replacing": (_Attempt._replace, "if await differs", "if 0 and differs"),
    "move the base without steps": (_Attempt.run, "tree.is_empty", "not result.changes"),
    "ignore in both directions": (_Attempt._patterns, "policy.inherited_patterns(sides)", "()"),
    "delete temporary snapshots": (_Attempt._clean_up, "await core.propose", "slice"),
}
HUNT_FROM = {"ignore in both directions": 11}
"""The seed to try first, if the search from 0 takes minutes."""


def hunt(first: int) -> None:
    for seed in range(first, first + SEEDS):
        run(seed % SEEDS, phases=[hypothesis.Phase.generate], report_multiple_bugs=False)


@pytest.mark.planted("merging", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_the_machine_notices_a_missing_rule(rule: str) -> None:
    with edited(*RULES[rule]), pytest.raises((AssertionError, NokvError)):
        hunt(HUNT_FROM.get(rule, 0))
