"""Two ranks with a token train through shared caches, and end like a job on the local disk."""

import os
import random
import signal
from functools import partial

import torch
from tests.jobs.training.oracle import exact
from tests.libraries.ranks import on_ranks
from tests.libraries.states import net
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import nokv.torch
from nokv.testing.shared_caches import environment_of, serving
from nokv.types.values import Caller

FILES = {
    f"{split}/{n:02}.raw": random.Random(f"{split}{n}").randbytes(300_000)
    for split in ("test", "train")
    for n in range(24)
}


def samples_in(cache):
    """Return the names of the intact samples. A cache also holds parts of checkpoints."""
    entries = [one.read_bytes() for one in cache.entries()]
    return {name for name, data in FILES.items() if any(data in one for one in entries)}


def scaled(data):
    return torch.tensor(list(data[::37_500])) / 255


class Pixels(nokv.torch.Dataset):
    def __getitem__(self, index):
        return scaled(super().__getitem__(index).data)


def train(data, rank, run=None, end=None):
    model = DistributedDataParallel(net(0))
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"model": model, "optimizer": optimizer, "data": data}
    first = (run and run.load(state)) or 0
    sampler = DistributedSampler(data)
    for epoch in range(first, 4):
        sampler.set_epoch(epoch)
        for batch in DataLoader(data, 4, sampler=sampler, num_workers=bool(run)):
            optimizer.zero_grad()
            (model(batch) - batch).square().sum().backward()
            optimizer.step()
        if rank and epoch == end:
            os.kill(os.getpid(), signal.SIGKILL)
        if run:
            run.save(state, epoch + 1)
    return first, exact(model.state_dict())


def test_the_weights_equal_those_from_the_local_disk(fs, nokv_cluster, tmp_path, monkeypatch):
    def local(rank):
        return train([scaled(one.read_bytes()) for one in sorted(tmp_path.glob("train/*"))], rank)

    def job(rank, end=None):
        data, run = Pixels("/datasets/pixels", pattern="*.raw"), nokv.torch.Checkpoints("/team/run")
        run.load({"data": data})
        data.paths = [one for one in data.paths if not one.startswith("test/")]
        return train(data, rank, run, end)

    for name, data in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(data)
    fs.publish("/datasets/pixels", FILES)
    with nokv.connect_sync(token=nokv_cluster.folder.token, caller=Caller()) as admin:
        token = admin.tokens.create(
            "cached", read="/datasets", write="/team", user=1000, clients=16
        )
    with serving(tmp_path, nokv_cluster.addresses, 2) as caches:
        for name, value in (environment_of(caches) | {"NOKV_TOKEN": token.secret}).items():
            monkeypatch.setenv(name, value)
        on_ranks(2, partial(job, end=2))
        fs.write_bytes("/datasets/pixels/train/00-new.raw", bytes(300_000))
        damaged = max(caches, key=lambda one: len(samples_in(one)))
        samples = samples_in(damaged)
        for entry in damaged.entries():
            entry.write_bytes(entry.read_bytes()[:1000].ljust(entry.stat().st_size))
        assert len(samples) >= 10
        assert not samples_in(damaged)
        assert on_ranks(2, job) == [(2, weights) for _, weights in on_ranks(2, local)]
        assert samples_in(damaged) == samples
