"""Parts of tiny jobs for the Trainer of transformers."""

import gc
import signal
import threading

import pytest
import torch
import transformers
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

IS_OLD = transformers.__version__.startswith("4.")
needs_recent = pytest.mark.xfail(IS_OLD, reason="transformers is too old", run=False)

if IS_OLD:  # with DDP on CPUs, it loads the optimizer to a device that torch does not know
    torch.serialization.register_package(
        0, lambda _: None, lambda storage, device: storage if device == "cpu:0" else None
    )


def tiny_model():
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=99, n_positions=8, n_embd=8, n_layer=1, n_head=2))


def arguments(scratch, **options):
    """Call this in a rank's process."""
    gc.freeze()  # the Trainer's collections would copy all memory of the parent
    usual = {
        "max_steps": 8,
        "save_steps": 2,
        "learning_rate": 0.01,
        "lr_scheduler_type": "cosine",
        "per_device_train_batch_size": 2,
        "report_to": [],
        "use_cpu": True,
        "disable_tqdm": True,
    }
    return TrainingArguments(str(scratch), **usual | options)


def fill(fs, path):
    fs.publish(path, {str(n): bytes(range(n, n + 8)) for n in range(16)})


def decode(sample):
    return dict.fromkeys(["input_ids", "labels"], torch.tensor(list(sample.data)))


def at_step(trainer, work):
    """Call `work` with the number of each step, when that step begins."""

    class Hook(TrainerCallback):
        def on_step_begin(self, _, state, *__, **___):
            work(state.global_step + 1)

    trainer.add_callback(Hook())


def terminate(trainer):
    """Send SIGTERM to this process, and wait until the Trainer's timer has requested a save."""
    (callback,) = (one for one in trainer.callback_handler.callbacks if hasattr(one, "jit_manager"))
    callback.jit_manager.kill_wait = 0
    signal.raise_signal(signal.SIGTERM)
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer):
            thread.join()
