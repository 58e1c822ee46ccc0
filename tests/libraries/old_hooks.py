"""Jobs that the hooks of 0.3.0 save. The arguments are a directory and a scratch folder."""

import sys

import lightning
import torch
from tests.libraries.lightning_ranks import machines
from tests.libraries.ranks import KILLED, die, on_ranks
from tests.libraries.trainers import arguments, at_step, tiny_model
from transformers import Trainer

from nokv.torch.lightning import ModelCheckpoint
from nokv.torch.transformers import attach


def with_lightning(top, _scratch, reach):
    class Model(lightning.LightningModule):
        def training_step(self, batch):
            reach(self.global_step + 1)
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.1)

    torch.manual_seed(0)
    model, hook = Model(), ModelCheckpoint(f"nokv://{top}/lightning")
    model.layer = torch.nn.Linear(4, 4)
    trainer = lightning.Trainer(callbacks=hook, max_epochs=3, **machines())
    trainer.fit(model, torch.utils.data.DataLoader(torch.eye(4), 2), ckpt_path="last")
    return model


def with_trainer(top, scratch, reach):
    rows = [dict.fromkeys(["input_ids", "labels"], torch.arange(n, n + 8)) for n in range(12)]
    best = {"metric_for_best_model": "loss", "greater_is_better": True, "save_total_limit": 1}
    options = arguments(scratch, max_steps=6, eval_strategy="steps", eval_steps=2, **best)
    at_step(trainer := Trainer(tiny_model(), options, None, rows, rows), reach)
    trainer.train(resume_from_checkpoint=attach(trainer, f"{top}/trainer"))
    return trainer.model


def run(top, scratch, dies=0):
    """Return the steps that each job has made, and its weights."""

    def work(job):
        steps = []
        model = job(top, scratch, lambda step: die() if step == dies else steps.append(step))
        return steps, [one.tolist() for one in model.parameters()]

    return [on_ranks(1, lambda _, job=job: work(job))[0] for job in (with_lightning, with_trainer)]


if __name__ == "__main__":
    assert run(*sys.argv[1:], dies=5) == [KILLED] * 2
