"""Jobs of Lightning. The guide's recipes are excerpts of them."""

import itertools
import random
import signal

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningDataModule, LightningModule, Trainer
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import ModelParallelStrategy
from tests.jobs.training.oracle import assert_resumes
from tests.libraries.lightning_ranks import machines, needs_recent
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau
from torch.utils.data import DataLoader, IterableDataset, random_split
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import nokv.torch
from nokv.torch.lightning import ModelCheckpoint

pytestmark = needs_recent


def rows(count):
    return list(torch.arange(count * 4.0).view(count, 4).sin())


class Model(LightningModule):
    def __init__(self, start, how=signal.SIGKILL):
        super().__init__()
        self.start, self.how = start, how
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 4))

    def configure_model(self):
        if self.device_mesh is not None:
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.1)
        schedule = OneCycleLR(optimizer, 0.1, max(9, self.trainer.estimated_stepping_batches))
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def training_step(self, batch):
        self.start.saw(self.global_step + 1, [self.current_epoch, batch])
        if self.how == signal.SIGKILL or self.global_rank == self.trainer.world_size - 1:
            self.start.reach(self.global_step + 1, self.how)
        noise = random.random() + np.random.rand()
        return (self.net(batch) - noise).square().mean()

    def result(self):
        schedule = self.lr_schedulers().state_dict()
        return [self.state_dict(), self.optimizers().state_dict(), schedule["last_epoch"]]


class Validated(Model):
    """Each hook draws a random number, so that it must run exactly once."""

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.1)
        schedule = ReduceLROnPlateau(optimizer, patience=0)
        return [optimizer], [{"scheduler": schedule, "monitor": "val_loss"}]

    def validation_step(self, _):
        self.log("val_loss", torch.rand(()))

    def on_train_start(self):
        random.random()

    on_train_epoch_start = on_train_epoch_end = on_train_start


class Stream(IterableDataset):
    """It has no length, so Lightning reads one batch ahead."""

    def __init__(self, items):
        self.items, self.done = items, 0

    def __iter__(self):
        for item in self.items[self.done :]:
            self.done += 1
            yield item
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_first_recipe(fs, ranks):
    def job(start):
        model, data, options = Model(start), rows(12 * ranks), machines()
        checkpoints = ModelCheckpoint("nokv:///team/run", every_n_train_steps=2)
        trainer = Trainer(callbacks=[checkpoints], max_epochs=4, **options)
        trainer.fit(model, StatefulDataLoader(data, batch_size=4, shuffle=True), ckpt_path="last")
        return model.result()

    assert_resumes(fs, job, ranks=ranks, ends=(5, 7), resumes=(4, 6))


@pytest.mark.parametrize("sharded", [True, False])
def test_fully_shard(fs, sharded):
    def job(start):
        model, data, options = Model(start), rows(24), machines()
        loader = StatefulDataLoader(data, 4, sampler=StatefulDistributedSampler(data))
        checkpoints = ModelCheckpoint("nokv:///team/run", every_n_train_steps=2)
        strategy = ModelParallelStrategy(save_distributed_checkpoint=sharded)
        trainer = Trainer(strategy=strategy, callbacks=[checkpoints], max_steps=8, **options)
        trainer.fit(model, loader, ckpt_path="last")
        return model.result()

    assert_resumes(fs, job, ranks=2)


@pytest.mark.parametrize("ranks", [1, 2])
def test_sigterm_on_one_rank_amid_accumulation(fs, ranks):
    def job(start):
        model, options = Model(start, signal.SIGTERM), machines(AsyncCheckpointIO())
        checkpoints = ModelCheckpoint("nokv:///team/run", save_on_exception=True)
        trainer = Trainer(callbacks=checkpoints, max_epochs=3, accumulate_grad_batches=2, **options)
        loader = StatefulDataLoader(Stream(rows(24 * ranks)[start.rank :: ranks]), 4)
        trainer.fit(model, loader, ckpt_path="last")
        return model.result()

    assert_resumes(fs, job, ranks=ranks, resumes=(3, 7))


@pytest.mark.parametrize(
    ("steps", "interval", "workers"), [(2, 2, 0), (None, 2, 0), (2, 1.0, 1)], ids=str
)
def test_validation_and_the_best_weights(fs, steps, interval, workers):
    def job(start):
        model, options = Validated(start), machines() | {"val_check_interval": interval}
        checkpoints = ModelCheckpoint("nokv:///team/run", every_n_train_steps=steps)
        best = ModelCheckpoint("nokv:///team/run/best", monitor="val_loss", save_weights_only=True)
        trainer = Trainer(callbacks=[best, checkpoints], max_epochs=3, **options)
        loader = StatefulDataLoader(rows(16), 4, shuffle=True, num_workers=workers)
        if workers:  # they would outlive a SIGKILL
            model.how = signal.SIGTERM
        trainer.fit(model, loader, DataLoader(rows(1)), ckpt_path="last")
        return [model.result(), best.best_k_models]

    assert_resumes(fs, job, ends=(5, 7), resumes=(4, 6))


@pytest.mark.parametrize(
    ("seeded", "limit"), [(False, {"max_epochs": 4}), (True, {"max_steps": 8})]
)
def test_a_plain_loader_at_the_end_of_an_epoch(fs, seeded, limit):
    def job(start):
        model, generator = Validated(start), torch.Generator() if seeded else None
        trainer = Trainer(callbacks=ModelCheckpoint("nokv:///team/run"), **machines(), **limit)
        loader = DataLoader(rows(8), 4, shuffle=True, generator=generator)
        trainer.fit(model, loader, DataLoader(rows(1)), ckpt_path="last")
        return model.result()

    assert_resumes(fs, job)


def decode(sample):
    return torch.tensor(list(sample.data)).sin()


class Images(LightningDataModule):
    def setup(self, stage):  # noqa: ARG002 - passed by name
        data = nokv.torch.Dataset("/datasets/images", transform=decode)
        self.train, _ = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(0))

    def train_dataloader(self):
        return StatefulDataLoader(self.train, batch_size=2, shuffle=True)


def test_a_dataset_that_grows(fs):
    def add():
        for number in itertools.islice(numbers, 20):
            fs.write_bytes(f"/datasets/images/{number}", bytes(range(number, number + 4)))

    def job(start):
        checkpoints = ModelCheckpoint("nokv:///team/run", every_n_train_steps=2)
        trainer = Trainer(callbacks=checkpoints, max_epochs=2, **machines())
        trainer.fit(model := Model(start), Images(), ckpt_path="last")
        return model.result()

    numbers = itertools.count()
    fs.mkdir("/datasets/images")
    add()
    assert_resumes(fs, job, ranks=2, between=add)
