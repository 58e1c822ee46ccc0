"""`nokv.torch.Checkpoints` beside the writer and reader of s3torchconnector, on the same MinIO.

Each system has two ranks of its own (`rank.py`), which run in the environment of
`make test-libraries`. The first run installs that.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import ExitStack
from typing import Final

from bench.harness import comparison
from bench.harness.builds import NOKV, ROOT
from bench.harness.comparison import Line, in_turns
from bench.harness.distance import DELAYS, Distant
from bench.harness.run import Bench, raw_bucket
from nokv.local.folder import Store
from nokv.testing.s3server import REGION

TITLE: Final = f"checkpoints of two ranks, three synced nodes; at a distance: {DELAYS}"
CONNECTOR: Final = "s3torchconnector"
ENVIRONMENT: Final = ".venv/libraries"
RANKS: Final = 2
STATE_MIB: Final = 1024
"""Of all ranks together, for `--seconds 1`."""

STEPS: Final = {"save": "save", "frozen": "second save, 95 % frozen", "load": "load"}


class _Job:
    """The ranks of one system."""

    def __init__(self, stack: ExitStack, bench: Bench, *arguments: str) -> None:
        command = [f"{ENVIRONMENT}/bin/python", "-m", "bench.training.rank", *arguments]
        command += [f"file://{bench.scratch(stack)}/group", str(bench.scaled(STATE_MIB) // RANKS)]
        variables = os.environ | {
            "AWS_EC2_METADATA_DISABLED": "true",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "WORLD_SIZE": str(RANKS),
        }
        self._ranks = []
        for rank in range(RANKS):
            pipe, own = subprocess.PIPE, variables | {"RANK": str(rank)}
            process = subprocess.Popen(
                command, cwd=ROOT, env=own, stdin=pipe, stdout=pipe, text=True
            )
            self._ranks.append(stack.enter_context(process))
            stack.callback(process.kill)

    def run(self, step: str) -> tuple[float, float]:
        """Return the seconds of a step, and the most memory of a rank beyond its state, in MiB."""
        os.sync()
        for rank in self._ranks:
            print(step, file=rank.stdin, flush=True)
        answers = [json.loads(rank.stdout.readline()) for rank in self._ranks if rank.stdout]
        return max(one["seconds"] for one in answers), max(one["mib"] for one in answers)


async def run(bench: Bench) -> list[Line]:
    """Measure on loopback, and at a distance."""
    lines = [*_measure(bench, is_far=False), *_measure(bench, is_far=True)]
    title = f"{bench.scaled(STATE_MIB):,} MiB, {TITLE}"
    comparison.show("checkpoints", title, bench.facts, lines)
    return lines


def _measure(bench: Bench, *, is_far: bool) -> list[Line]:
    subprocess.run(["make", "-s", f"{ENVIRONMENT}/.installed"], cwd=ROOT, check=True)
    key, where = ("far-", "distant") if is_far else ("", "loopback")
    lines = {step: Line(key + step, f"{where}: {text}", "s") for step, text in STEPS.items()}
    memory = Line(f"{key}memory", f"{where}: peak of a rank beyond its state", "MiB")
    copied = Line(f"{key}async-memory", f"{where}: the same with async_save", "MiB")
    sent = Line("frozen-bytes", f"{where}: bytes of the second save", "MiB")
    with ExitStack() as stack:
        server = bench.minio(stack)
        raw = raw_bucket(server)
        far = Distant(stack, bench.scratch(stack), server.endpoint) if is_far else None
        endpoint = (far or server).endpoint
        cluster = bench.cluster(stack, 3, store=Store("s3", "bench", endpoint, region=REGION))
        jobs = {
            NOKV: _Job(stack, bench, "nokv", cluster.addresses),
            CONNECTOR: _Job(stack, bench, CONNECTOR, endpoint),
        }
        for turn, column in in_turns(jobs, bench.repeats):
            for step, line in lines.items():
                before = far.counts()["up"] if far else 0
                seconds, mib = jobs[column].run(step)
                line.add(turn, column, seconds)
                if far and step == "frozen":
                    sent.add(turn, column, (far.counts()["up"] - before) / 2**20)
            memory.add(turn, column, mib)
            for batch in raw.list():
                raw.delete([one["path"] for one in batch])
        for column, job in jobs.items():
            copied.add(0, column, job.run("async")[1])
    return [line for line in (*lines.values(), sent, memory, copied) if line.values]
