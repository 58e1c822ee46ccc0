"""Jobs of the Trainer of transformers. Its guide shows excerpts of them."""

import signal
import tempfile
import uuid

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from tests.jobs.training.oracle import assert_resumes, exact
from tests.libraries.trainers import (
    arguments,
    at_step,
    decode,
    fill,
    needs_recent,
    terminate,
    tiny_model,
)
from transformers import AutoModelForCausalLM, Trainer

import nokv.torch
from nokv.torch.transformers import attach

pytestmark = needs_recent


def train(start, model, how, **options):
    def note(_, __, inputs):
        if model.training:
            start.saw(trainer.state.global_step + 1, inputs["input_ids"])

    def interrupt(step):
        if how == signal.SIGKILL:
            start.reach(step)
        elif step == start.end and start.rank == args.world_size - 1:
            terminate(trainer)

    args = arguments("scratch", max_steps=10, enable_jit_checkpoint=True, **options)
    data = nokv.torch.Dataset("/datasets/texts", transform=decode)
    trainer = Trainer(model, args, train_dataset=data, eval_dataset=data)
    model.register_forward_pre_hook(note, with_kwargs=True)
    at_step(trainer, interrupt)
    torch.manual_seed(start.rank)
    trainer.train(resume_from_checkpoint=attach(trainer, "/team/run"))
    return model.state_dict(), trainer.optimizer.state_dict()


def download():
    with nokv.connect_sync() as fs:
        held = fs.checkpoints.hold("/team/run")  # lasts even if the job removes this step
        result = f"{tempfile.mkdtemp(dir='.')}/model"
        fs.at(held.snapshot).get_tree(held.path, result)
        fs.checkpoints.release(held)
    return result


@pytest.fixture
def grow(fs):
    fill(fs, "/datasets/texts")
    return lambda: fs.write_bytes(f"/datasets/texts/{uuid.uuid4()}", bytes(8))


@pytest.mark.parametrize(("how", "resumes"), [(signal.SIGKILL, (2, 6)), (signal.SIGTERM, (3, 7))])
def test_lora(fs, grow, how, resumes):
    def job(start):
        model = get_peft_model(tiny_model(), LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
        trained = train(start, model, how, gradient_accumulation_steps=2)
        result = download()
        with torch.random.fork_rng():
            base = tiny_model()
            model = PeftModel.from_pretrained(base, result)
        assert exact(model.state_dict()) == exact(trained[0])
        return trained

    assert_resumes(fs, job, resumes=resumes, between=grow)


def test_ddp_that_evaluates_each_epoch(fs, grow):
    def job(start):
        trained = train(start, tiny_model(), signal.SIGKILL, eval_strategy="epoch")
        result = download()
        model = AutoModelForCausalLM.from_pretrained(result)
        assert exact(model.state_dict()) == exact(trained[0])
        return trained

    assert_resumes(fs, job, ranks=2, ends=(5, 7), resumes=(4, 6), between=grow)


@pytest.mark.parametrize(
    ("saves", "evaluations"), [("steps", "steps"), ("epoch", "epoch"), ("best", "epoch")]
)
def test_sigterm_reaches_one_rank(fs, grow, saves, evaluations):
    """Step 1 has the best score, but no regular save. Step 8 ends an epoch."""

    def job(start):
        when = {"save_strategy": saves, "eval_strategy": evaluations, "eval_steps": 1}
        best = {"metric_for_best_model": "loss", "greater_is_better": True, "save_total_limit": 1}
        model = tiny_model()
        return train(start, model, signal.SIGTERM, load_best_model_at_end=True, **when, **best)

    assert_resumes(fs, job, ranks=2, ends=(1, 8), resumes=(1, 8), between=grow)
