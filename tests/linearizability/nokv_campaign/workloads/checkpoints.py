"""Each client runs a training job, and all jobs save and load the checkpoints of one run.

A commit always becomes the latest step, so the latest checkpoint is a register.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE, Process
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import nokv
from nokv.client import reserved
from nokv.errors import NotFound
from nokv_campaign import training_job
from nokv_campaign.mounts import TIED
from nokv_campaign.record import Client, DoorError, DoorOutcomeUnknown
from nokv_campaign.training_job import OVERTAKEN, RUN, SHARED
from nokv_campaign.workloads.collector import COLLECT_S, EXACT, compare_objects
from nokv_campaign.workloads.workload import Step, Workload, was_read

LATEST: Final = "latest"
REQUESTS: Final = 8
"""Of a job that is not killed."""
JOB: Final = "a training job"
KILLED: Final = "killed"


class Checkpoints(Workload):
    """A loader sees the latest checkpoint whole, and killed jobs leave no draft or object."""

    top = os.path.split(RUN)[0]

    needs_cluster = True
    expected = frozenset({KILLED, OVERTAKEN})

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(RUN, parents=True)
        for key, value in {LATEST: "", SHARED: SHARED, "drafts": 0, "objects": EXACT}.items():
            client.note("write", value, key=key)

    async def step(self, client: Client, requests: int = REQUESTS) -> None:
        command = "-m", training_job.__name__, client.cluster, str(client.rng.getrandbits(64))
        job = await asyncio.create_subprocess_exec(
            *TIED, sys.executable, *command, stdin=PIPE, stdout=PIPE
        )
        assert job.stdin is not None
        assert job.stdout is not None
        for number in range(requests):
            if job.stdout.at_eof():
                break
            if number % 2 == 0:
                await client.do("read", None, _ask(job, ""), key=LATEST, shown=str)
                continue
            value = client.new_value()
            if await client.do("write", value, _ask(job, value), key=LATEST) == SHARED:
                client.note("read", SHARED, key=SHARED)
        job.stdin.close()
        await job.wait()

    def last_steps(self, client: Client) -> list[Step]:
        return [partial(self.step, client, requests=2)]

    async def finish(self, client: Client) -> None:
        def load() -> str:
            with nokv.connect_sync(client.cluster) as fs:
                return training_job.load(fs)

        await client.do("read", None, _count_drafts(client), key="drafts", shown=int)
        for one in await client.fs.snapshots.list():
            if one.name.startswith("checkpoint-"):  # A killed loader's hold lasts ten minutes.
                with suppress(NotFound):
                    await client.fs.snapshots.delete(one.name)
        await client.do("read", None, compare_objects(client), key="objects", shown=str)
        await client.do("read", None, asyncio.to_thread(load), key=LATEST, shown=str)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return not was_read(history, SHARED)


async def _ask(job: Process, request: str) -> str:
    assert job.stdin is not None
    assert job.stdout is not None
    job.stdin.write(f"{request}\n".encode())
    line = await job.stdout.readline()
    kind, text = json.loads(line) if line else (KILLED, "the job has died")
    if kind != "ok":
        raise (DoorError if kind == OVERTAKEN else DoorOutcomeUnknown)(JOB, kind, text)
    return str(text)


async def _count_drafts(client: Client) -> int:
    """Wait until the drafts of dead jobs have expired, and return how many remain."""
    end_s = client.recorder.now_s() + COLLECT_S
    while True:
        count = 0
        async for _, directories, _ in client.fs.walk("/.nokv"):
            others = [one for one in directories if not reserved.DRAFT.fullmatch(one.name)]
            count += len(directories) - len(others)
            directories[:] = others
        if not count or client.recorder.now_s() > end_s:
            return count
        await asyncio.sleep(0.5)
