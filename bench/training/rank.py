"""One rank of the group `checkpoints`. It runs the step on each input line, and prints figures."""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from s3torchconnector import S3ClientConfig
from s3torchconnector._s3client import S3Client
from s3torchconnector.dcp import S3StorageReader, S3StorageWriter

import nokv
from nokv.testing.s3server import REGION
from nokv.torch import Checkpoints

TENSORS = 40
"""Of each rank. Every twentieth one is trained."""

State = dict[str, torch.Tensor]


class Connector:
    """s3torchconnector with its default settings, behind the methods of `Checkpoints`."""

    def __init__(self, endpoint: str) -> None:
        config = S3ClientConfig(force_path_style=True)
        self._client = S3Client(REGION, endpoint=endpoint, s3client_config=config)

    def _open(self, kind: Any, step: int) -> object:  # noqa: ANN401 - its class
        made = kind(REGION, f"s3://raw/step-{step}")
        made.fs._client = self._client  # noqa: SLF001 - they take no endpoint
        return made

    def save(self, state: State, step: int) -> None:
        """Save a step."""
        dcp.save(state, storage_writer=self._open(S3StorageWriter, step))

    def async_save(self, state: State, step: int) -> Any:  # noqa: ANN401 - a future
        """Save a step in the background."""
        return dcp.async_save(state, storage_writer=self._open(S3StorageWriter, step))

    def load(self, state: State, step: int) -> None:
        """Load a step."""
        dcp.load(state, storage_reader=self._open(S3StorageReader, step))


def _peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _sums(state: State) -> list[float]:
    return [one.sum().item() for one in state.values()]


def main(system: str, address: str, group: str, mib: str) -> None:
    rank, count = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo", group, rank=rank, world_size=count)
    torch.manual_seed(rank)
    state = {f"{rank}.{n}": torch.rand((int(mib) << 20) // 4 // TENSORS) for n in range(TENSORS)}
    before_mib, step = _peak_mib(), 0
    is_ours = system == "nokv"
    run = (
        Checkpoints("/run", keep=2, fs=nokv.connect_sync(address))
        if is_ours
        else Connector(address)
    )
    for work in map(str.strip, sys.stdin):
        saved = _sums(state)
        for tensor in list(state.values())[:: 20 if work == "frozen" else 1]:
            tensor.add_(1)
        dist.barrier()
        begun_s = time.perf_counter()
        if work == "load":
            run.load(state, step)
        elif work == "async":
            run.async_save(state, step := step + 1).result()
        else:
            run.save(state, step := step + 1)
        seconds = time.perf_counter() - begun_s
        assert work != "load" or _sums(state) == saved
        print(json.dumps({"seconds": seconds, "mib": _peak_mib() - before_mib}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
