"""One run of a simulated cluster, in which a seed decides everything."""

from __future__ import annotations

import gc
import logging
import random
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.simulation.whole import campaign, repeatable
from tests.simulation.whole.damage import Damage
from tests.simulation.whole.loop import CURRENT, Loop
from tests.simulation.whole.mounts import rare_events
from tests.simulation.whole.mounts.scene import Scene

import nokv.client.cluster.presigned_store  # noqa: F401  The product imports it after `seal`.

MOUNTS = "mounts"
WORKLOADS = sorted([*campaign.WORKLOADS, MOUNTS, "damage"])


class Result(NamedTuple):
    """What a seed did. Equal seeds have equal results."""

    seed: int
    workload: str
    findings: list[str]
    trace: str
    """A hash of all requests and answers with their times."""
    answers: int
    """While there were faults."""
    faults: Counter[str]
    reached: Counter[str]
    """The rare events."""
    simulated_s: float


class Log(logging.Handler):
    """Collects errors, which no fault may cause, and can print everything."""

    def __init__(self, loop: Loop, *, trace: bool) -> None:
        super().__init__()
        self.errors: list[str] = []
        self._loop = loop
        self._trace = trace

    def emit(self, record: logging.LogRecord) -> None:
        line = f"{record.levelname} {record.name}: {record.getMessage()}"
        if record.exc_info:
            line += "\n" + logging.Formatter().formatException(record.exc_info)
        is_loss = record.name == "nokv.mount" and not record.exc_info  # It has judges of its own.
        if record.levelno >= logging.ERROR and not is_loss and line not in self.errors:
            self.errors.append(line)
        if self._trace:
            print(f"{self._loop.now_s:10.6f} machine {CURRENT.get().machine}: {line}")


def workload_of(seed: int) -> str:
    return random.Random(f"{seed} workload").choice(WORKLOADS)


def run(seed: int, workload: str, folder: Path, *, trace: bool = False) -> Result:
    """Run a seed in an empty folder, and judge it. The process must end at once afterwards."""
    rng, workload = random.Random(seed), workload or workload_of(seed)
    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    loop = Loop(random.Random(rng.getrandbits(64)))
    repeatable.seal(loop, random.Random(f"{seed} secrets"))
    tempfile.tempdir = str(folder)
    log = Log(loop, trace=trace)
    logging.basicConfig(level=logging.DEBUG if trace else logging.ERROR, handlers=[log])
    if workload == MOUNTS:
        one = Scene(folder, loop, rng)
    elif workload == "damage":
        one = Damage(seed, folder, loop, rng)
    else:
        one = campaign.Campaign(seed, workload, folder, loop, rng)
    loop.run_until_complete(loop.create_task(one.play()))
    findings = [*repeatable.refusals, *one.judge(), *log.errors]
    return Result(
        seed, workload, findings, one.trace, one.answers, one.faults, rare_events.hits, loop.now_s
    )
