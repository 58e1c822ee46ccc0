"""Run the steps of `make proof` within its time, and decide whether it has passed."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

CLEANUP_S = 30
"""How long an interrupted step may take to stop its servers."""
LOG_LINES = 120
"""So much of a failed step's output is printed."""


class Outcome(Enum):
    PASSED = "passed"
    WRONG = "FAILED"
    LATE = "missed a deadline"
    NO_VERDICT = "had no verdict"
    ENDED = "was ended"
    HUNG = "HUNG"


UNDECIDED = (Outcome.LATE, Outcome.NO_VERDICT)
"""A busy machine can cause these, so the step runs once more."""


def by_exit_code(code: int, _: Path) -> Outcome:
    return Outcome.WRONG if code else Outcome.PASSED


@dataclass(eq=False)
class Step:
    """A command, and the results of its runs."""

    name: str
    command: Callable[[Path], Sequence[object]]
    """Returns the command of one run, which may keep files in the given folder.

    A file `wrong` there fails the step, even if the command then hangs or misses a deadline.
    """
    limit_s: float
    judge: Callable[[int, Path], Outcome] = by_exit_code
    is_required: bool = True
    """The proof fails if there is no time for this step."""
    outcomes: list[Outcome] = field(default_factory=list)
    left_out: str = ""
    """Why it did not run."""
    cause: list[str] = field(default_factory=list)
    """A few lines of its last failure, for the end of the report."""

    @property
    def has_passed(self) -> bool:
        return Outcome.PASSED in self.outcomes

    @property
    def has_failed(self) -> bool:
        return not self.has_passed and any(one != Outcome.ENDED for one in self.outcomes)


def is_proved(steps: Iterable[Step]) -> bool:
    return all(one.has_passed or not (one.is_required or one.has_failed) for one in steps)


class _Run:
    """One run of a step, in a process group of its own."""

    def __init__(self, step: Step, logs: Path, now_s: float) -> None:
        self.step, self.begun_s = step, now_s
        self.folder = logs / f"{step.name.replace('/', '-')}-{len(step.outcomes) + 1}"
        self.folder.mkdir(parents=True)
        with (self.folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*map(str, step.command(self.folder))],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self) -> None:
        """Interrupt the processes of the group, and then kill those that remain."""
        end_s = time.monotonic() + CLEANUP_S
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGINT)
            while time.monotonic() < end_s:
                self.process.poll()
                os.killpg(self.process.pid, 0)
                time.sleep(0.02)
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@dataclass
class Runner:
    """Starts no step after `last_start_s` or a failure, and ends all at `end_s`."""

    logs: Path
    last_start_s: float
    end_s: float
    now_s: Callable[[], float] = time.monotonic
    has_failed: bool = False

    def run(self, steps: Sequence[Step], at_once: int = 1, *, late: bool = False) -> None:
        """Run the steps in their order. Then repeat each undecided one alone.

        With `late`, they may also start after `last_start_s`.
        """
        self._run_all(steps, at_once, self.end_s if late else self.last_start_s)
        undecided = [one for one in steps if one.outcomes and one.outcomes[0] in UNDECIDED]
        self._run_all(undecided, 1, self.end_s)

    def _run_all(self, steps: Sequence[Step], at_once: int, last_start_s: float) -> None:
        waiting, running = deque(steps), list[_Run]()
        try:
            while not self.has_failed:
                while waiting and len(running) < at_once and self.now_s() < last_start_s:
                    running.append(_Run(waiting.popleft(), self.logs, self.now_s()))
                if not running:
                    break
                time.sleep(0.02)
                for run in [*running]:
                    if outcome := self._outcome(run):
                        running.remove(run)
                        self._finish(run, outcome)
        finally:
            for run in running:
                self._finish(run, Outcome.ENDED)
        for step in waiting:
            step.left_out = "another step has failed" if self.has_failed else "the time was up"

    def _outcome(self, run: _Run) -> Outcome | None:
        if (code := run.process.poll()) is not None:
            return run.step.judge(code, run.folder)
        if self.now_s() >= run.begun_s + run.step.limit_s:
            return Outcome.HUNG
        return Outcome.ENDED if self.now_s() >= self.end_s else None

    def _finish(self, run: _Run, outcome: Outcome) -> None:
        if (run.folder / "wrong").exists():
            outcome = Outcome.WRONG
        run.stop()
        step, took_s = run.step, self.now_s() - run.begun_s
        step.outcomes.append(outcome)
        print(f"{took_s:6.0f} s  {step.name} {outcome.value}", flush=True)
        lines = (run.folder / "log").read_text(errors="replace").splitlines()
        if outcome in (Outcome.WRONG, Outcome.HUNG, *UNDECIDED):
            self.has_failed |= outcome not in UNDECIDED or len(step.outcomes) > 1
            errors = [line for line in lines[:-3] if line.startswith(("E ", "WARNING", "ERROR"))]
            commands = [line for line in lines[:-3] if line.lstrip().startswith("again: ")]
            step.cause = errors[:6] + commands[:6] + lines[-3:]
            shown = [*lines[-LOG_LINES:], f"all output: {run.folder / 'log'}"]
        else:
            shown = [line for line in lines if line.startswith("SKIPPED")] + lines[-1:]
        print("".join(f"{'':10}| {line}\n" for line in shown), end="", flush=True)
