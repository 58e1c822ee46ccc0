"""`make soak`: run a cluster and its doors under steady work, and check that nothing grows."""

from __future__ import annotations

import argparse
import json
import random
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from tests.soak.drawing import picture
from tests.soak.records import FIXED
from tests.soak.rule import MEMORY_PER_HOUR_MAX, judge
from tests.soak.sampling import Sampler
from tests.soak.system import System
from tests.soak.work import ACTIVITIES

OUTPUT = Path(__file__).parents[2] / "build" / "soak"
SAMPLE_S = 7
"""It divides no period of the work, so the samples see every phase."""
STUCK_S = 120
SKIPPED_MAX = 0.1
"""A late activity skips rounds. Above this share, the work is not steady enough for a verdict."""
CYCLES_MIN = 3
WEEK_HOURS = 7 * 24
SETTLED_MINUTES = 60
"""In a shorter run, bounded caches may still be filling after the warm-up."""


class Soak:
    def __init__(self, seed: int, seconds: float, leak: str | None) -> None:
        self.seed, self.seconds, self.leak = seed, seconds, leak
        self.samples, self.problems, self.rounds, self.removed = [], [], Counter(), Counter()
        self._due_s = {}
        self._stop = threading.Event()

    def run(self, system: System) -> None:
        sampler, start_s = Sampler(system), time.monotonic()
        self.removed = sampler.removed
        threads = [
            threading.Thread(target=self._repeat, args=(system, name, start_s), daemon=True)
            for name in ACTIVITIES
        ]
        for thread in threads:
            thread.start()
        try:
            with (OUTPUT / "samples.jsonl").open("w") as file:
                for seconds in range(SAMPLE_S, int(self.seconds), SAMPLE_S):
                    if self._stop.wait(start_s + seconds - time.monotonic()):
                        break
                    system.progress = seconds / self.seconds
                    self.samples.append({"seconds": seconds} | sampler.take())
                    print(json.dumps(self.samples[-1]), file=file, flush=True)
                    if self.leak:
                        sampler.leak(self.leak)
                    for name, due_s in self._due_s.copy().items():
                        assert time.monotonic() < due_s + STUCK_S, f"{name}: a round does not end"
                    if seconds % 300 < SAMPLE_S:
                        print(f"{seconds // 60} min: {self.rounds.total()} rounds", flush=True)
                else:
                    self.problems += sampler.census.exceeded()
        finally:
            self._stop.set()
            for thread in threads:
                thread.join(STUCK_S)

    def _repeat(self, system: System, name: str, start_s: float) -> None:
        period_s, activity = ACTIVITIES[name]
        rng = random.Random(f"{self.seed} {name}")
        planned, skipped = int(self.seconds / period_s), 0
        try:
            with closing(activity(system, rng)) as rounds:
                for n in range(planned):
                    self._due_s[name] = due_s = start_s + (n + rng.random() / 2) * period_s
                    if self._stop.wait(due_s - time.monotonic()):
                        break
                    if time.monotonic() > due_s + 3 * period_s:
                        skipped += 1
                        continue
                    next(rounds)
                    self.rounds[name] += 1
            self._due_s.pop(name, None)
            if skipped > SKIPPED_MAX * planned:
                self.problems.append(f"{name}: too slow for {skipped} of {planned} rounds")
        except Exception:  # noqa: BLE001 - the main thread reports it
            self.problems.append(f"{name}, round {self.rounds[name]}: {traceback.format_exc()}")
            self._stop.set()

    def report(self):
        """Yield the lines of the report, draw the curves, and add to `problems`."""
        for title, counts in (("rounds of work", self.rounds), ("seen removed", self.removed)):
            yield f"\n{title}"
            for name, n in sorted(counts.items()):
                yield f"  {name:40}{n:14,}"
                if n < CYCLES_MIN:
                    self.problems.append(f"{name}: only {n} cycles")
        curves, last = judge(self.samples), self.samples[-1]
        (OUTPUT / "curves.svg").write_text(picture(curves))
        yield f"\n{'curve':42}{'level':>14}{'ceiling':>14}{'slope per hour':>16}{'per week':>16}"
        for one in curves:
            if one.ceiling is not None:
                yield (
                    f"  {one.name:40}{one.level:14,}{one.ceiling:14,}{one.per_hour:+16,.0f}"
                    f"{one.per_hour * WEEK_HOURS:+16,.0f}{'  GROWS' * one.grows}"
                )
            if one.grows:
                self.problems.append(f"{one.name} grows: {one.level:,} is above {one.ceiling:,}")
        yield f"\n{'fixed lifetime':42}{'records':>14}{'rows':>14}  bound"
        for name, bound in FIXED.items():
            records, rows = last.get(f"fixed: {name}", 0), last.get(f"fixed: {name}, rows", 0)
            line = f"  {name:40}{records:14,}{rows:14,}  {bound.text}"
            if life_s := bound.life_ns // 10**9:
                most = records * life_s // min(life_s, last["seconds"])
                line += f" for {life_s // 3600} h: up to {most:,} records at this rate"
            yield line


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument(
        "--leak", metavar="PROCESS", help="plant a leak of 4 MiB an hour, as in 'node 2 signer'"
    )
    options = parser.parse_args()
    if options.minutes < 1:
        parser.error(f"--minutes must be at least 1, got {options.minutes}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    shutil.rmtree(OUTPUT, ignore_errors=True)
    (logs := OUTPUT / "logs").mkdir(parents=True)
    soak = Soak(options.seed, 60 * options.minutes, options.leak)
    try:
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir=OUTPUT))
            soak.run(System(stack, Path(folder), logs))
    except Exception, KeyboardInterrupt:  # noqa: BLE001 - the curves so far are still of use
        soak.problems.append(traceback.format_exc())
    crashed = [log for log in logs.iterdir() if b"Traceback" in log.read_bytes()]
    soak.problems += (f"{log} has a traceback" for log in crashed)
    lines = list(soak.report()) if len(soak.samples) >= 4 else []
    lines += "", *(f"FAILED {problem}" for problem in soak.problems)
    if not soak.problems:
        mib = MEMORY_PER_HOUR_MAX >> 20
        lines.append(
            f"Passed: no level is above its ceiling, and no slope of memory is above {mib} MiB an"
            f" hour ({mib * WEEK_HOURS} MiB a week). Slower growth is not ruled out."
        )
    else:
        if options.minutes < SETTLED_MINUTES:
            lines.append(f"The curves need a run of {SETTLED_MINUTES} minutes to level off.")
        lines.append(f"To repeat it: {shlex.join(sys.orig_argv)}")
    (OUTPUT / "report.txt").write_text("\n".join(lines) + "\n")
    print(*lines, f"The curves, samples and logs are in {OUTPUT}", sep="\n")
    return bool(soak.problems)


if __name__ == "__main__":
    sys.exit(main())
