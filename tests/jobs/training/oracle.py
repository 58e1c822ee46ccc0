"""A job that is ended and resumed twice must finish exactly like an uninterrupted one."""

import json
import os
import random
import signal
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from tests.libraries.ranks import on_ranks
from torch.distributed.tensor import DTensor

RUN = "/team/run"


@dataclass
class Start:
    """One start of a job, on one rank. Its working directory is new and empty."""

    rank: int
    end: int | None
    """The step at which this start must be interrupted."""
    log: Path

    def saw(self, step, samples):
        """Record the samples of a step. The first step is 1."""
        with self.log.open("a") as file:
            print(json.dumps([step, exact(samples)]), file=file)

    def reach(self, step, how=signal.SIGKILL):
        """Send a signal to this rank, if this start ends at the step."""
        if step == self.end:
            os.kill(os.getpid(), how)


def exact(value):
    """Return a value that `==` compares without a tolerance."""
    if isinstance(value, torch.Tensor):
        local = value.to_local() if isinstance(value, DTensor) else value
        plain = local if type(local.detach()) is torch.Tensor else local.dequantize()
        return [type(local.detach()).__name__, str(value.dtype), plain.tolist()]
    if isinstance(value, Mapping):
        return {key: exact(one) for key, one in value.items()}
    return [exact(one) for one in value] if isinstance(value, list | tuple) else value


def assert_resumes(fs, job, *, ranks=1, ends=(3, 7), resumes=(2, 6), between=lambda: None):
    """Compare the results, the next random numbers and the samples of each rank.

    Args:
        fs: a client.
        job: trains in RUN with a `Start`, and returns its weights and its optimizer's state.
        ranks: each is like a machine of its own.
        ends: the steps at which the job is interrupted.
        resumes: the steps after which it must go on. A job that starts anew would end right too.
        between: called before each resume.
    """
    whole, samples = _run(job, ranks, None)
    assert all(isinstance(one, dict) and one["result"] for one in whole), whole
    fs.rename(RUN, f"{RUN}-uninterrupted")
    for done, end in zip((0, *resumes), (*ends, None), strict=True):
        if done:
            between()
        outcomes, seen = _run(job, ranks, end)
        for own, expected in zip(seen, samples, strict=True):
            rest = [one for one in expected if one[0] > done]
            assert own, outcomes
            assert own == (rest[: len(own)] if end else rest), outcomes
            assert end is None or len(own) < len(rest), "the job was not interrupted"
    assert outcomes == whole


def _run(job, ranks, end):
    def work(rank):
        os.chdir(tempfile.mkdtemp(dir=folder))
        for seed in random.seed, np.random.seed, torch.manual_seed:
            seed(rank)
        result = exact(job(Start(rank, end, logs[rank])))
        return {
            "result": result,
            "random": [random.random(), np.random.rand(), exact(torch.rand(1))],
        }

    with tempfile.TemporaryDirectory() as folder:
        logs = [Path(folder, f"samples-{rank}") for rank in range(ranks)]
        for log in logs:
            log.touch()
        outcomes = on_ranks(ranks, work)
        assert not list(Path(folder).rglob("nokv:*")), "a URL was taken for a local path"
        return outcomes, [list(map(json.loads, log.read_text().splitlines())) for log in logs]
