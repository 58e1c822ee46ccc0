"""Runs the examples of one seed on the machine of merges."""

from __future__ import annotations

from functools import partial

import hypothesis
from hypothesis.stateful import run_state_machine_as_test
from tests.merging.machine import Merging

EXAMPLES = 60
SEEDS = 12


def run(seed: int, examples: int = EXAMPLES, **more: object) -> None:
    how = hypothesis.settings(max_examples=examples, stateful_step_count=8, **more)
    run_state_machine_as_test(hypothesis.seed(seed)(partial(Merging)), settings=how)
