"""Plain training loops with `Checkpoints`. The recipes of training.md are excerpts of them."""

import itertools
import random
import signal
import threading
from collections import OrderedDict
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from tests.jobs.training.oracle import assert_resumes, exact
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import (
    AutoModelForCausalLM,
    GPT2Config,
    get_cosine_schedule_with_warmup,
)

import nokv.torch
from nokv.torch import saving

CPU = torch.device("cpu")
STEPS, EPOCHS, EVERY = 8, 3, 2
WRAPPERS = {
    "one": lambda model: model,
    "ddp": DistributedDataParallel,
    "fully_shard": lambda model: fully_shard(model, mesh=init_device_mesh("cpu", (2,))),
    "fsdp": partial(FullyShardedDataParallel, device_id=CPU, use_orig_params=True),
    "flat fsdp": partial(FullyShardedDataParallel, device_id=CPU),
    "pipeline": lambda model: model[3:] if dist.get_rank() else model[:3],
}


class Wrapped:
    """An optimizer inside another object, with a state that the first step creates."""

    def __init__(self, inner):
        self.inner, self.history = inner, []

    def step(self):
        self.inner.step()
        self.history.append(torch.tensor(self.inner.param_groups[0]["lr"]))

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "history": self.history}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.history = state["history"]


def decode(sample):
    return torch.tensor(list(sample.data)) / 99


def new_model(kind):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        layers = nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.2), nn.Linear(5, 4)
    return WRAPPERS[kind](nn.Sequential(OrderedDict(zip("abcd", layers, strict=True))))


def backward_of(model, kind, rank):
    if kind != "pipeline":
        return lambda batch: model(batch).square().mean().backward()
    ends = [torch.ones(2, width, requires_grad=n > 0) for n, width in enumerate((4, 5, 4))]
    stage = PipelineStage(model, rank, 2, CPU, input_args=ends[rank], output_args=ends[rank + 1])
    schedule = ScheduleGPipe(stage, 2, nn.functional.mse_loss)
    return lambda batch: schedule.step(target=batch) if rank else schedule.step(batch)


def die_before_commit(start):
    write, steps = saving.write_metadata, itertools.count(EVERY, EVERY)
    done = nokv.torch.Checkpoints("/team/run").latest() or 0
    saving.write_metadata = lambda *args: (write(*args), start.reach(done + next(steps)))


def train(start, kind, is_wrapped, end):
    rank, model = start.rank, new_model(kind)
    backward, inner = backward_of(model, kind, rank), torch.optim.AdamW(model.parameters(), 0.1)
    optimizer = Wrapped(inner) if is_wrapped else inner
    scheduler = get_cosine_schedule_with_warmup(inner, 2, 12)
    if kind == "one":
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    if end == "async":
        die_before_commit(start)
    ending = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: ending.set())

    run = nokv.torch.Checkpoints("/team/run", keep=3)
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    data = nokv.torch.Dataset("/datasets/images", pattern="*.jpg", transform=decode)
    state["data"] = data
    run.load({"data": data})
    sampler = DistributedSampler(data)
    seeds = torch.Generator().manual_seed(sampler.rank)
    loader = StatefulDataLoader(data, 4, sampler=sampler, generator=seeds)
    state["loader"] = nokv.torch.PerRank(loader)
    state["random"] = nokv.torch.RandomState()
    if kind != "ddp":  # it sends the buffers of rank 0 to the others
        state["buffers"] = nokv.torch.Buffers(model)
    state["epoch"] = 0
    step = run.load(state) or 0
    for epoch in range(state["epoch"], EPOCHS):
        state["epoch"] = epoch
        sampler.set_epoch(epoch)
        for batch in loader:
            model.zero_grad()
            backward(batch + random.random() * np.random.rand())
            optimizer.step()
            scheduler.step()
            step += 1
            start.saw(step, batch)
            if end != "async" and rank == dist.get_world_size() - 1:
                start.reach(step, getattr(signal, end))
            dist.all_reduce(stop := torch.tensor(int(ending.is_set())))
            if stop:
                run.save(state, step)
                raise SystemExit(143)
            if step % EVERY == 0:
                if end == "async":
                    run.async_save(state, step)
                else:
                    run.save(state, step, fields={"val_loss": 0.3})
    run.wait()
    return [*model.parameters(), *model.buffers()], optimizer.state_dict(), scheduler.state_dict()


@pytest.mark.parametrize(
    ("kind", "is_wrapped", "end"),
    [
        ("one", False, "async"),
        ("ddp", False, "SIGKILL"),
        ("ddp", True, "SIGTERM"),
        ("fully_shard", True, "async"),
        ("fully_shard", False, "SIGTERM"),
        ("fsdp", False, "SIGKILL"),
        ("flat fsdp", True, "async"),
        ("pipeline", False, "SIGKILL"),
        ("pipeline", True, "async"),
    ],
)
def test_a_loop_resumes_exactly(fs, kind, is_wrapped, end):
    def add(count=3):
        for n in itertools.islice(numbers, count):
            fs.write_bytes(f"/datasets/images/{n}.jpg", random.Random(n).randbytes(4))

    numbers, ranks = itertools.count(), 1 if kind == "one" else 2
    fs.mkdir("/datasets/images")
    add(16 * ranks)  # four steps in an epoch: one resume is at its end, and one within the next
    ends = {"SIGKILL": (5, 7), "SIGTERM": (4, 7), "async": (6, 8)}[end]
    resumes = ends if end == "SIGTERM" else (4, 6)
    job = partial(train, kind=kind, is_wrapped=is_wrapped, end=end)
    assert_resumes(fs, job, ranks=ranks, ends=ends, resumes=resumes, between=add)


def test_a_resumed_job_takes_only_its_planned_steps(fs):
    def job(start):
        model = nn.Linear(2, 2)
        optimizer = torch.optim.AdamW(model.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=STEPS)
        run = nokv.torch.Checkpoints("/team/run", keep=3)
        state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        done = run.load(state) or 0
        for step in range(done + 1, STEPS + 1):
            model.zero_grad()
            model(torch.ones(2)).square().sum().backward()
            optimizer.step()
            scheduler.step()
            start.saw(step, model.bias)
            start.reach(step)
            if step % EVERY == 0:
                run.save(state, step, fields={"val_loss": 0.3})
        return model.state_dict(), scheduler.get_last_lr()

    assert_resumes(fs, job)


def test_torchs_own_functions_resume_exactly(fs):
    def job(start):
        model = nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        state = {"model": model, "step": 0}
        if fs.exists("/team/run/last"):
            dcp.load(state, storage_reader=nokv.torch.StorageReader("/team/run/last"))
        for step in range(state["step"] + 1, 9):
            model.zero_grad()
            model(torch.ones(2)).square().sum().backward()
            optimizer.step()
            start.saw(step, model.bias)
            start.reach(step)
            state["step"] = step
            with nokv.torch.StorageWriter("/team/run/last") as writer:
                dcp.save(state, storage_writer=writer)
        return model.state_dict()

    assert_resumes(fs, job)


@pytest.mark.usefixtures("fs")
def test_the_result_loads_with_from_pretrained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = GPT2Config(n_positions=8, n_embd=8, n_layer=1, n_head=2)
    trained = AutoModelForCausalLM.from_config(config)
    nokv.torch.Checkpoints("/team/run").save({"model": torch.compile(trained, backend="eager")}, 1)

    model = AutoModelForCausalLM.from_config(config)
    assert nokv.torch.Checkpoints("/team/run").load({"model": model})
    model.save_pretrained("result")
    model = AutoModelForCausalLM.from_pretrained("result")
    assert exact(model.state_dict()) == exact(trained.state_dict())
