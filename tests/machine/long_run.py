"""Let Hypothesis compare model and state machine for some minutes, seed by seed."""

import argparse
import itertools
import time

from hypothesis import HealthCheck
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.internal.constants_ast import Constants
from tests.machine.operating import OperatorMachine
from tests.machine.stateful import drive

EXAMPLES = 100
"""For each seed."""

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    given = parser.parse_args()
    # Otherwise it draws constants of the source, and any edit changes the programs of a seed.
    HypothesisProvider._local_constants = Constants()
    end_s = time.monotonic() + 60 * given.minutes
    patient = {"deadline": None, "database": None, "suppress_health_check": [HealthCheck.too_slow]}
    for seed in itertools.count(given.start):
        try:
            drive(OperatorMachine, seed, max_examples=EXAMPLES, **patient)
        except Exception as error:
            error.add_note(f"again: python -m tests.machine.long_run --start {seed} --minutes 0")
            raise
        print(f"seed {seed}: {EXAMPLES} programs passed", flush=True)
        if time.monotonic() >= end_s:
            break
