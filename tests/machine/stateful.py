"""Hypothesis drives the rules of `rules.py`, and checks four invariants after each step.

It chooses the rules and their arguments, so it can shrink both. A failure ends with a program that
`shrinking.play` repeats without Hypothesis.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

import hypothesis
from hypothesis import Phase, settings, stateful
from hypothesis import strategies as st
from tests.machine.rules import NamespaceMachine, Rule
from tests.machine.shrinking import Shrinker, program
from tests.machine.world import Action

STEPS = 25
"""More would exceed the number of choices that Hypothesis allows for one example."""
SHRINKING_S = 60
"""After that, `Shrinker` removes the remaining commands that do not matter, which is faster."""


class _Choices:
    """The choices of Hypothesis for a `Drawing`."""

    def __init__(self, random: Random) -> None:
        self.choice, self.randint, self.sample = random.choice, random.randint, random.sample

    def randrange(self, count: int) -> int:
        """Count down, because 0 means a rare event, and the simplest example should have none."""
        return count - self.randint(1, count)


class Driver(stateful.RuleBasedStateMachine):
    """One example. `drive` adds the rules."""

    machine: type[NamespaceMachine]
    failed: list[Action] | None = None
    """The actions of the last example that failed."""

    def __init__(self) -> None:
        super().__init__()
        self.example = self.machine(0)
        self.world = self.example.world
        self.is_stopped = True
        self._checked: dict[object, int] = {}
        """The log index at which each invariant last held."""

    @contextmanager
    def step(self) -> Iterator[None]:
        """Remember whether a step was cut short, by a failure or by Hypothesis."""
        self.is_stopped = True
        yield
        self.is_stopped = False

    @stateful.initialize(random=st.randoms())
    def start(self, random: Random) -> None:
        with self.step():
            self.example.draw.random = _Choices(random)
            self.example.found(self.example.draw, None)

    @stateful.invariant()
    def each_file_is_one_whole_generation(self) -> None:
        self._check(self.world.check_publishes)

    @stateful.invariant()
    def snapshots_never_change(self) -> None:
        self._check(self.world.check_snapshots)

    @stateful.invariant()
    def no_needed_object_is_collected(self) -> None:
        self._check(self.world.check_collection)

    @stateful.invariant()
    def exactly_the_orphans_of_crashes_are_swept(self) -> None:
        self._check(self.world.check_orphans)

    def _check(self, check: Callable[[], None]) -> None:
        if self._checked.get(check) != self.world.index:
            self._checked[check] = self.world.index
            with self.step():
                check()

    def teardown(self) -> None:
        try:
            if not self.is_stopped:
                self.world.finish()
        finally:
            self.world.close()
            if self.world.failed:
                type(self).failed = self.world.actions


def _adopt(name: str, run: Rule):
    def step(self: Driver) -> None:
        with self.step():
            run(self.example, self.example.draw)

    step.__name__ = name
    return stateful.rule()(step)


def drive(machine: type[NamespaceMachine], seed: int | None = None, **options) -> None:
    """Run examples with the rules of `machine`. `options` are settings of Hypothesis."""
    rules = {name: _adopt(name, run) for name, run in machine.rules().items()}
    driver = type(machine.__name__, (Driver,), {"machine": machine, **rules})
    if seed is not None:
        driver = hypothesis.seed(seed)(driver)
    chosen = settings(
        stateful_step_count=STEPS,
        phases=(Phase.generate, Phase.shrink),
        report_multiple_bugs=False,
        **options,
    )
    try:
        with patch("hypothesis.internal.conjecture.engine.MAX_SHRINKING_SECONDS", SHRINKING_S):
            stateful.run_state_machine_as_test(driver, settings=chosen)
    except Exception as error:
        if driver.failed:
            error.add_note(program(Shrinker(machine.make_world, error).shrink(driver.failed)))
        raise
