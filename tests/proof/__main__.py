"""`make proof`: campaigns, the jobs, random searches, and then long tests until time is up."""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from tests.proof import steps, turns
from tests.proof.running import Runner, Step, is_proved

LOGS = Path("build/proof").absolute()
FINISHING_MINUTES = 40
"""After the last start of a test file, the running and the required steps get so long."""
FILES_AT_ONCE = 2
SEARCHES = ("model", "simulator", "schedules")
NAMES = (*steps.CAMPAIGNS, steps.IN_TURN, *SEARCHES, "test-libraries", "test-jobs", "reboot")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.proof", description=__doc__)
    parser.add_argument("only", nargs="*", help=f"test files, or any of: {', '.join(NAMES)}")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument(
        "--minutes", type=float, required=True, help="no test file starts after them"
    )
    parser.add_argument("--spent", type=float, default=0, help="seconds that count as used")
    given = parser.parse_args()
    for name in given.only:
        if name not in NAMES and not (Path(name).is_file() and steps.long_files(name)):
            parser.error(f"{name} is neither a file with long tests nor one of: {', '.join(NAMES)}")
    return given


def choose(only: list[str], seed: int) -> tuple[list[str], dict[str, list[str]]]:
    """Return the names of the steps to run, and those of the others by the reason."""
    if only:
        return [*dict.fromkeys(only)], {}
    changed, files = turns.changed_lately(), steps.long_files()
    names = [*NAMES, *turns.in_order(files, changed, turns.commits() + seed)]
    left_out: dict[str, list[str]] = {}
    for name, is_due in (
        ("test-libraries", turns.has_subject_changed(Path("tests/libraries"), changed)),
        ("reboot", turns.has_boot_changed(changed)),
    ):
        if not is_due:
            names.remove(name)
            left_out.setdefault("the subject has not changed lately", []).append(name)
    return names, left_out


def report(planned: list[Step], left_out: dict[str, list[str]], seed: int) -> None:
    """Print what did not run, and the command for each step that did not pass at once."""
    left_out = defaultdict(list, left_out)
    for step in planned:
        if not step.outcomes:
            left_out[step.left_out].append(step.name)
    for reason, names in left_out.items():
        print(f"== {len(names)} not run, because {reason}", *names, sep="\n    ")
    for step in planned:
        if len(step.outcomes) > step.has_passed:
            print(f"== {step.name} {', and then '.join(one.value for one in step.outcomes)}")
            print("".join(f"    | {line[:200]}\n" for line in step.cause), end="")
            print(f"    again: make proof SEED={seed} ONLY={step.name}")
    if needed := [one.name for one in planned if one.is_required and not one.has_passed]:
        print(f"== the proof lacks: {', '.join(needed)}")
    passed, failed = sum(one.has_passed for one in planned), sum(one.has_failed for one in planned)
    print(f"proof: {passed} passed, {failed} failed, {sum(map(len, left_out.values()))} skipped")


def main() -> int:
    given = parse()
    last_start_s = time.monotonic() - given.spent + 60 * given.minutes
    runner = Runner(LOGS, last_start_s, last_start_s + 60 * FINISHING_MINUTES)
    names, left_out = choose(given.only, given.seed)
    shutil.rmtree(LOGS, ignore_errors=True)
    planned: list[Step] = []

    def run(title: str, group: list[Step], at_once: int = 1, *, late: bool = False) -> None:
        if chosen := [step for step in group if step.name in names]:
            if not runner.has_failed:
                print(f"== {title}", flush=True)
            planned.extend(chosen)
            runner.run(chosen, at_once, late=late)

    if steps.CAMPAIGNS.keys() & names:
        with ExitStack() as stack:
            enter, reason = steps.start_engine(stack)
            hosts = "containers" if enter else f"processes, without Docker: {reason}"
            campaigns = [steps.campaign(name, given.seed, enter) for name in steps.CAMPAIGNS]
            run(f"campaigns in {hosts}", campaigns, late=True)
    run("jobs", [steps.target("test-jobs")], late=True)
    run("model and libraries", [steps.model(given.seed), steps.libraries()], 2, late=True)
    first_seed = turns.first_seed(given.seed)
    searches = [steps.schedules(first_seed), steps.simulator(first_seed)]
    run(f"searches from seed {first_seed}", searches, late=True)
    pair = steps.pair_in_turn(turns.commits() + given.seed)
    title = "from the matrix: {workload} with {nemesis}".format_map(pair)
    run(title, [steps.matrix_campaign(pair, given.seed)], late=True)
    run("machines with systemd", [steps.reboot()], late=True)
    files = [
        steps.long_tests(one, is_required=one in given.only) for one in names if one not in NAMES
    ]
    run("files of test-long, bugs and test-mount", files, FILES_AT_ONCE)
    report(planned, left_out, given.seed)
    return 0 if is_proved(planned) else 1


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # so that the steps are ended too
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
