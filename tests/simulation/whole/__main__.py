"""Simulate whole clusters: `python -m tests.simulation.whole --workload mounts --minutes 5`."""

import argparse
import faulthandler
import multiprocessing
import os
import shlex
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count, takewhile
from multiprocessing.connection import Connection, wait
from pathlib import Path

import msgspec
from tests.simulation.whole import repeatable
from tests.simulation.whole.bugs import NAMES, plant
from tests.simulation.whole.mounts.rare_events import Event
from tests.simulation.whole.run import MOUNTS, WORKLOADS, Result, run, workload_of

from nokv.types import formats

SHARED = Path("/dev/shm")
"""The nodes sync their files all the time, so keep them in memory."""
REACH_MINUTES = 5
"""A search of the workload `mounts` that lasts so long must reach each rare event."""
SEED_S = 300
"""A seed that needs more real time is taken for an endless loop."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.whole", description=__doc__)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--seeds", type=int, default=1)
    length.add_argument("--minutes", type=float, help="begin new seeds for so long")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, help="processes; default: one for each core")
    parser.add_argument("--workload", default="", choices=WORKLOADS, help="not a random one")
    parser.add_argument("--bug", default="", choices=NAMES, metavar="NAME", help="plant a bug")
    parser.add_argument("--first", action="store_true", help="stop at the first failure")
    parser.add_argument("--trace", action="store_true", help="print the log lines of all processes")
    options = parser.parse_args()
    options.jobs = options.jobs or (1 if options.trace else len(os.sched_getaffinity(0)))
    return options


def main() -> int:
    options = parse()
    begun_s = time.monotonic()
    done: list[Result] = []
    for one in results(options):
        done.append(one)
        print(f"seed {one.seed}: {one.workload}, {one.answers} answers, trace {one.trace}")
        if one.findings:
            again = f"--start {one.seed} --workload {one.workload}"
            again += f" --bug {shlex.quote(options.bug)}" if options.bug else ""
            print(*one.findings, sep="\n")
            print(f"again: python -m tests.simulation.whole {again} --trace")
        sys.stdout.flush()
        if one.findings and options.first:
            break
    missed = report(done)
    print(f"{time.monotonic() - begun_s:.0f} s")
    must_reach = options.workload == MOUNTS and (options.minutes or 0) >= REACH_MINUTES
    return 1 if any(one.findings for one in done) or (must_reach and missed) else 0


def report(done: list[Result]) -> list[str]:
    """Print the sums of all seeds, and return the rare events that they have not reached."""
    workloads, missed = Counter(one.workload for one in done), []
    if workloads[MOUNTS]:
        print(" times  seeds  rare event")
        for event in Event:
            hits = [one.reached[event.value] for one in done if one.reached[event.value]]
            print(f"{sum(hits):6} {len(hits):6}  {event}")
            missed += [] if hits else [event.value]
    if missed:
        print(f"not reached: {'; '.join(missed)}")
    failed = [one.seed for one in done if one.findings]
    print(f"{len(done)} seeds, {len(failed)} failed: {failed}, {dict(workloads)}")
    if stuck := [one.seed for one in done if not one.answers]:
        print(f"no client got an answer during the faults: {stuck}")
    answers, minutes = sum(one.answers for one in done), sum(one.simulated_s for one in done) / 60
    faults = sum((one.faults for one in done), Counter())
    print(f"{answers} answers in {minutes:.0f} simulated minutes, {dict(faults)}")
    return missed


def seeds(options: argparse.Namespace) -> Iterator[int]:
    if options.minutes is None:
        return iter(range(options.start, options.start + options.seeds))
    end_s = time.monotonic() + 60 * options.minutes
    return takewhile(lambda _: time.monotonic() < end_s, count(options.start))


def results(options: argparse.Namespace) -> Iterator[Result]:
    """Run each seed in a process of its own, which begins as a copy of this one."""
    fork = multiprocessing.get_context("fork")
    plant(options.bug)
    repeatable.prepare()
    if options.seeds > 1 or options.minutes:
        _prepare(msgspec.Struct)
    running: dict[Connection, tuple[int, multiprocessing.process.BaseProcess]] = {}
    left = seeds(options)
    with tempfile.TemporaryDirectory(
        prefix="nokv-simulation-", dir=SHARED if SHARED.is_dir() else None
    ) as folder:
        try:
            while True:
                while len(running) < options.jobs and (seed := next(left, None)) is not None:
                    mine, theirs = fork.Pipe(duplex=False)
                    process = fork.Process(target=_child, args=(seed, options, folder, theirs))
                    process.start()
                    theirs.close()
                    running[mine] = seed, process
                if not running:
                    return
                for end in wait(list(running)):
                    yield _result(end, *running.pop(end), options.workload)
        finally:
            for _, process in running.values():
                process.kill()
                process.join()


def _result(
    end: Connection, seed: int, process: multiprocessing.process.BaseProcess, workload: str
) -> Result:
    try:
        return end.recv()
    except EOFError:
        process.join()
        text = f"The process ended with {process.exitcode}."
        return Result(seed, workload or workload_of(seed), [text], "", 0, Counter(), Counter(), 0.0)
    finally:
        end.close()
        process.join()


def _prepare(kind: type[msgspec.Struct]) -> None:
    """Fill the caches of the state formats, which each child would fill again."""
    formats._layout(kind, formats.FIRST_STATE_FORMAT)
    formats._news(kind)
    for inner in kind.__subclasses__():
        _prepare(inner)


def _child(seed: int, options: argparse.Namespace, folder: str, end: Connection) -> None:
    own = Path(folder, str(seed))
    own.mkdir()
    if not options.trace:
        faulthandler.dump_traceback_later(SEED_S, exit=True)
    result = run(seed, options.workload, own, trace=options.trace)
    shutil.rmtree(own)
    end.send(result)
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    repeatable.fix_hash_seed()
    sys.exit(main())
