"""`python -m tests.schedules`: random programs on two mounts, or the shortest find of a bug."""

from __future__ import annotations

import argparse
import itertools
import logging
import sys
import time
from collections.abc import Iterable, Iterator

from tests.schedules.bugs import BUGS
from tests.schedules.explore import Broken, shortest
from tests.schedules.random_cases import SCHEDULES, run_seed

PROGRAM = "python -m tests.schedules"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("bug", nargs="*", choices=[[], *BUGS], help="planted bugs (default: none)")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--seeds", type=int, default=1000, help="how many random cases")
    length.add_argument("--minutes", type=float, help="search until this time is up")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--schedules", type=int, default=SCHEDULES, help="tried of each case")
    return parser.parse_args()


def seeds_within(minutes: float, first: int) -> Iterator[int]:
    """Yield the first seed, and further ones until the time is up."""
    end_s = time.monotonic() + 60 * minutes
    for seed in itertools.count(first):
        yield seed
        if time.monotonic() >= end_s:
            return


def search(seeds: Iterable[int], schedules: int) -> int:
    """Run the seeds until one fails. Return the exit code."""
    passed = 0
    for seed in seeds:
        try:
            run_seed(seed, schedules)
        except Broken as broken:
            print(broken, *broken.__notes__, sep="\n")
            print(f"again: {PROGRAM} --first-seed {seed} --seeds 1 --schedules {schedules}")
            return 1
        passed += 1
    print(f"{passed} cases, {schedules} schedules of each: all promises hold")
    return 0


def main() -> int:
    """Search; 1 if a promise does not hold."""
    chosen = parse()
    logging.disable()
    for name in chosen.bug:
        bug, case = BUGS[name]
        with bug.planted():
            print(f"{name}: {bug.what}\n{shortest(case)}\n", flush=True)
    if chosen.bug:
        return 0
    if chosen.minutes is not None:
        return search(seeds_within(chosen.minutes, chosen.first_seed), chosen.schedules)
    return search(range(chosen.first_seed, chosen.first_seed + chosen.seeds), chosen.schedules)


if __name__ == "__main__":
    sys.exit(main())
