"""Jobs of Lightning and of the Trainer resume after a kill, and end as if nothing had happened."""

import itertools
import os

import lightning
import pytest
import torch
from tests.libraries.ranks import KILLED, die, on_ranks
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import nokv
from nokv.errors import InvalidArgument, PermissionDenied
from nokv.torch.lightning import ModelCheckpoint
from nokv.torch.transformers import attach

pytestmark = pytest.mark.cluster


def die_in_save(nth):
    """Kill this process inside its nth `torch.save`, before the file is closed."""
    calls, save = itertools.count(1), torch.save
    torch.save = lambda *args, **how: die() if next(calls) == nth else save(*args, **how)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.epochs = torch.nn.Linear(64, 64), 0

    def training_step(self, batch):
        self.epochs += 1
        return (self.layer(batch) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.1)


def fit(directory, dies=0, monitor=None, **how):
    die_in_save(dies)
    torch.manual_seed(0)
    model, callbacks = Model(), [ModelCheckpoint(directory, monitor=monitor)]
    trainer = lightning.Trainer(callbacks=callbacks, max_epochs=3, logger=False, **how)
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 64), 8), ckpt_path="last")
    return model.epochs, model.layer.weight.sum().item()


@pytest.mark.parametrize("where", ["url", "root", "folder"])
@pytest.mark.parametrize("dies", [1, 4, 5])
def test_lightning_resumes(top, tmp_path, where, dies):
    directory = {"url": f"nokv://{top}", "root": None, "folder": tmp_path / "run"}[where]
    how = {"default_root_dir": f"nokv://{top}"} if where == "root" else {}
    ((_, whole),) = on_ranks(1, lambda _: fit(tmp_path / "whole"))
    assert on_ranks(1, lambda _: fit(directory, dies, **how)) == [KILLED]
    assert on_ranks(1, lambda _: fit(directory, **how)) == [(3 - (dies - 1) // 2, whole)]


def test_lightning_resumes_after_its_best_step(top):
    def job(dies):
        return on_ranks(1, lambda _: fit(f"nokv://{top}", dies, monitor="step"))[0]

    assert job(4) == KILLED
    assert job(0)[0] == 1


def test_lightning_raises_a_refusal(nokv_cluster, top, monkeypatch):
    with nokv.connect_sync(token=nokv_cluster.folder.token) as fs:
        fs.workspaces.create(top)
        monkeypatch.setenv("NOKV_TOKEN", fs.tokens.create(top[1:], write=top, user=1000).secret)
    assert isinstance(on_ranks(1, lambda _: fit(f"nokv://{top}"))[0], PermissionDenied)


def train(run, scratch, dies=0, point="", *, best=False):
    async def fault_point(reached):
        if (reached, trainer.state.global_step) == (point, 6):
            die()

    die_in_save(dies)
    torch.manual_seed(0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 50, (64, 8))]
    arguments = TrainingArguments(
        os.fspath(scratch),
        max_steps=8,
        learning_rate=0.01,
        save_steps=2,
        save_total_limit=1,
        eval_strategy="steps",
        eval_steps=2,
        load_best_model_at_end=best,
        greater_is_better=True,  # so the first checkpoint remains the best
        report_to=[],
        use_cpu=True,
    )
    model = GPT2LMHeadModel(GPT2Config(vocab_size=99, n_positions=8, n_embd=8, n_layer=1, n_head=2))
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data[:8])
    latest = attach(trainer, run, fs=nokv.connect_sync(fault_point=fault_point))
    trainer.train(resume_from_checkpoint=latest)
    return latest and latest[-1], sum(one.sum().item() for one in model.parameters())


@pytest.mark.parametrize(
    ("count", "dies", "point", "best"),
    [(1, 10, "", False), (1, 0, "staged", True), (2, 0, "uploaded", False)],
)
def test_the_trainer_resumes(top, tmp_path, count, dies, point, best):
    def job(run, name, *faults):
        return on_ranks(count, lambda n: train(run, tmp_path / f"{name}{n}", *faults, best=best))

    (_, whole), *_ = job(f"{top}/whole", "whole")
    assert KILLED in job(top, "first", dies, point)
    assert job(top, "first" if dies else "new machine") == [("4", whole)] * count
    run = nokv.torch.Checkpoints(top)
    assert (run.steps(), run.best("eval_loss")) == ([2, 8] if best else [8], 8)


def test_the_trainer_cannot_write_to_a_url(top, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert isinstance(on_ranks(1, lambda _: train(top, f"nokv://{top}"))[0], InvalidArgument)
