"""`nokv.torch.transformers`. `tests/jobs/training/test_trainer.py` has whole jobs."""

import itertools
import os
from pathlib import Path

import numpy as np
import peft
import pytest
import torch
import torch.distributed as dist
from tests.libraries.ranks import KILLED, die, on_ranks
from tests.libraries.trainers import arguments, at_step, decode, fill, needs_recent, tiny_model
from torch.utils.data import Subset, random_split
from transformers import MixtralConfig, MixtralForCausalLM, Trainer

import nokv
from nokv.errors import InvalidArgument, NotFound, NotSupported
from nokv.torch import Dataset
from nokv.torch.transformers import BEST, attach

pytestmark = pytest.mark.cluster

ROWS = [dict.fromkeys(["input_ids", "labels"], torch.arange(n, n + 8)) for n in range(20)]

FIRST_IS_BEST = {
    "eval_strategy": "steps",
    "eval_steps": 2,
    "load_best_model_at_end": True,
    "greater_is_better": True,
    "save_total_limit": 1,
}


@pytest.fixture(autouse=True)
def fs(top, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with nokv.connect_sync() as found:
        found.workspaces.create(top)
        yield found


def make(scratch="scratch", dies=0, data=ROWS, **options):
    trainer = Trainer(tiny_model(), arguments(scratch, **options), None, data, ROWS[:8])
    at_step(trainer, lambda step: step == dies and die())
    return trainer


def train(trainer, run, **how):
    trainer.train(resume_from_checkpoint=attach(trainer, run, **how))
    return sum(one.double().abs().sum().item() for one in trainer.model.parameters())


def alone(work):
    return on_ranks(1, lambda _: work())[0]


def local(scratch="scratch"):
    return sorted(int(one.name.split("-")[1]) for one in Path(scratch).iterdir())


@pytest.mark.parametrize(("count", "point"), [(1, "written"), (1, "staged"), (2, "uploaded")])
def test_a_kill_during_a_save_leaves_the_earlier_step(fs, top, count, point):
    def job(run, scratch, point=""):
        async def fault_point(reached):
            if (reached, trainer.state.global_step) == (point, 6):
                die()

        if point == "written":
            calls, save = itertools.count(1), torch.save
            torch.save = lambda *args, **how: die() if next(calls) == 10 else save(*args, **how)
        trainer = make(scratch, save_total_limit=1, eval_strategy="steps", eval_steps=2)
        return train(trainer, run, fs=nokv.connect_sync(fault_point=fault_point))

    whole = on_ranks(count, lambda n: job(f"{top}/whole", f"whole{n}"))
    assert KILLED in on_ranks(count, lambda n: job(top, n, point))
    assert fs.checkpoints.steps(top) == [4]
    assert on_ranks(count, lambda n: job(top, n)) == whole
    assert (fs.checkpoints.best(top, "eval_loss"), local("0")) == (8, [8])


@pytest.mark.parametrize("is_old", [False, True])
def test_the_best_saved_step_remains(fs, top, is_old):
    def job(run, scratch, dies=0):
        trainer = make(scratch, dies, **FIRST_IS_BEST | {"eval_steps": 1})
        trainer.args.metric_for_best_model, scores = "score", {2: 8, 3: 9}
        trainer.compute_metrics = lambda _: {"score": scores.get(trainer.state.global_step, 1)}
        return train(trainer, run)

    assert alone(lambda: job(top, "first", 5)) == KILLED
    if is_old:
        fs.set_fields(f"{top}/step-4", **{BEST: 3})
        fs.remove(f"{top}/step-4/nokv.json")
    Path("second/checkpoint-3").mkdir(parents=True)
    assert alone(lambda: job(top, "second")) == alone(lambda: job(f"{top}/whole", "whole"))
    assert fs.checkpoints.steps(top) == [2, 8]


@pytest.mark.parametrize("layout", ["machines", "shared folder", "one machine"])
@pytest.mark.parametrize("each", [False, True])
def test_all_ranks_end_with_the_best_model(fs, top, layout, each):
    def job(rank):
        if layout == "one machine":
            os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE="2")
        options = FIRST_IS_BEST | {"save_total_limit": 2, "save_on_each_node": each}
        trainer = make(rank if layout == "machines" else 1, data=ROWS[:16], **options)
        return train(trainer, top), train(trainer, top, group=dist.group.WORLD)

    first, second = on_ranks(2, job)
    assert len({*first, *second}) == 1
    assert (fs.checkpoints.steps(top), local("1")) == ([2, 6, 8], [2, 8])
    assert {"rng_state_0.pth", "rng_state_1.pth"} < {*fs.listdir(f"{top}/step-8")}


def test_leftovers_are_neither_published_nor_loaded(fs, top):
    def job():
        with pytest.warns(UserWarning, match="save_only_model"):
            return train(make(data=ROWS[:8], **options), top)

    options = {"max_steps": 4, "save_total_limit": 1, "save_only_model": True}
    alone(lambda: train(make(), f"{top}/other"))
    weights = alone(job)
    modes = {one.name: one.attr.mode & 0o777 for one in fs.scandir(f"{top}/step-4")}
    assert "optimizer.pt" not in modes
    assert ({*modes.values()}, local()) == ({0o644}, [4, 6, 8])
    Path("scratch/checkpoint-4/optimizer.pt").touch()
    assert alone(job) == weights
    assert {one.name for one in Path("scratch/checkpoint-4").iterdir()} == {*modes}


def test_going_back_needs_discard_later(fs, top):
    def job(**how):
        trainer = make()
        at_step(trainer, lambda _: setattr(trainer.state, "save_steps", 5))
        return train(trainer, top, **how)

    whole = alone(lambda: train(make(), top))
    assert isinstance(alone(lambda: train(make(dies=3), top, step=2)), InvalidArgument)
    assert isinstance(alone(lambda: job(step=3)), NotFound)
    assert alone(lambda: job(step=2, discard_later=True)) == whole
    assert fs.checkpoints.steps(top) == [2, 5, 8]


@pytest.mark.parametrize("options", [{}, FIRST_IS_BEST])
def test_weights_that_the_save_renames_are_loaded(fs, top, options):
    def job(**how):
        sizes = {"hidden_size": 64, "intermediate_size": 8, "num_hidden_layers": 1}
        model = MixtralForCausalLM(MixtralConfig(vocab_size=99, **sizes))
        trainer = Trainer(model, arguments("scratch", max_steps=4, **options), None, ROWS, ROWS)
        weights = train(trainer, top, **how)
        fs.get_tree(f"{top}/step-{2 if options else 4}/.", ".")
        saved = MixtralForCausalLM.from_pretrained(".")
        assert all(map(torch.equal, model.parameters(), saved.parameters(), strict=True))
        return weights

    assert alone(job) == alone(lambda: job(step=2, discard_later=True))


@needs_recent
def test_a_finished_job_makes_no_further_step(fs, top):
    first, second = (alone(lambda: train(make(max_steps=2), top)) for _ in range(2))
    assert (second, fs.checkpoints.steps(top)) == (first, [2])


@needs_recent
def test_a_sampler_without_a_seed_keeps_its_order(top):
    def job(**how):
        trainer = make(data=ROWS[:8], save_steps=1, train_sampling_strategy="group_by_length")
        return train(trainer, top, discard_later=True, **how)

    whole = alone(job)
    for step in 4, 5, 6:
        assert alone(lambda step=step: job(step=step)) == whole


def test_a_save_by_the_program_is_published(fs, top):
    def job():
        train(trainer := make(save_strategy="no", auto_find_batch_size=True), top)
        trainer._save_checkpoint(trainer.model, None)

    assert alone(job) is None
    assert fs.checkpoints.steps(top) == [8]


def test_the_trainer_removes_only_published_folders(top):
    Path("scratch/checkpoint-1").mkdir(parents=True)
    assert isinstance(alone(lambda: train(make(max_steps=4, **FIRST_IS_BEST), top)), float)
    assert local() == [1, 2]


def test_a_retry_with_a_smaller_batch_replaces_its_step(fs, top):
    def job():
        def run_out(step):
            if (step, trainer.state.train_batch_size) == (3, 2):
                raise RuntimeError("CUDA out of memory.")

        at_step(trainer := make(max_steps=4, auto_find_batch_size=True), run_out)
        train(trainer, top)
        return trainer.state.train_batch_size

    assert (alone(job), fs.checkpoints.steps(top)) == (1, [2, 4])


def test_a_trainer_without_the_private_save_publishes(fs, top):
    def job():
        save, trainer = Trainer._save_checkpoint, make(max_steps=6, **FIRST_IS_BEST)
        del Trainer._save_checkpoint
        with pytest.warns(UserWarning, match="lacks .*_save_checkpoint"):
            attach(trainer, top)
        Trainer._save_checkpoint = save
        trainer.train()

    assert (alone(job), fs.checkpoints.steps(top)) == (None, [2, 6])


def test_a_save_that_writes_nothing_is_refused(fs, top, monkeypatch):
    monkeypatch.setattr(Trainer, "_save_checkpoint", lambda *_: None)
    assert isinstance(alone(lambda: train(make(), top)), NotFound)
    assert fs.checkpoints.steps(top) == []


def test_a_part_of_a_changed_dataset_is_restored_or_refused(fs, top):
    def job(part, dies=0):
        data = part(Dataset(f"{top}/data", transform=decode))
        return train(make(dies=dies, data=data), top, step=step, discard_later=True)

    fill(fs, f"{top}/data")
    step = None
    whole = alone(lambda: job(lambda data: Subset(data, range(8))))
    fs.write_bytes(f"{top}/data/00", bytes(8))
    step = 2
    assert alone(lambda: job(lambda data: Subset(data, range(8)))) == whole
    refused = alone(lambda: job(lambda data: random_split(data, [0.5, 0.5])[0], dies=3))
    assert isinstance(refused, InvalidArgument)


def test_a_state_that_would_not_load_is_refused(fs, top):
    assert isinstance(alone(lambda: train(make(weight_decay=np.float64(0.1)), top)), NotSupported)
    assert fs.checkpoints.steps(top) == []


def test_a_group_needs_all_ranks(top):
    outcomes = on_ranks(2, lambda n: attach(make(n), top, group=dist.new_group([0])))
    assert list(map(type, outcomes)) == [InvalidArgument] * 2


def test_a_missing_rank_ends_the_wait(top):
    def job(rank):
        attach(trainer := make(rank), top)
        return rank or attach(trainer, top, timeout_s=0.1)

    assert isinstance(on_ranks(2, job)[0], RuntimeError)


def test_the_trainer_cannot_write_to_a_url(top):
    assert isinstance(alone(lambda: train(make(f"nokv://{top}"), top)), InvalidArgument)


@pytest.mark.parametrize("options", [{}, FIRST_IS_BEST], ids=["latest", "best"])
def test_trained_parameters_outside_an_adapter_are_restored(top, options):
    def job(run, scratch, dies=0):
        model = peft.get_peft_model(tiny_model(), peft.LoraConfig(task_type="CAUSAL_LM"))
        norm, before = model.transformer.ln_f.weight.requires_grad_(), {}
        how = arguments(scratch, max_steps=4, label_names=["labels"], **options)
        trainer = Trainer(model, how, None, ROWS[:2], ROWS[:2])
        at_step(trainer, lambda n: die() if n == dies else before.update({n: norm.tolist()}))
        train(trainer, run)
        assert (norm.tolist() == before[3]) == bool(options)
        return before[3]

    assert alone(lambda: job(top, "first", 3)) == KILLED
    assert alone(lambda: job(top, "second")) == alone(lambda: job(f"{top}/whole", "whole"))
