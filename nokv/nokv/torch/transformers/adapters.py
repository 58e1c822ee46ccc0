"""Trained parameters outside the adapters of peft. The Trainer saves only the adapters."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Final

from torch import serialization
from transformers import Trainer

from nokv.host.paths import exists

FILE: Final = "nokv_trained.pth"


def save_others(trainer: Trainer, folder: Path) -> None:
    """Add these parameters to a checkpoint, if the model has any."""
    adapters = set(getattr(trainer.model, "peft_config", None) or ())
    if not adapters or not trainer.args.should_save:
        return
    stepped = getattr(trainer.optimizer, "state", {})  # includes those that were frozen again
    others = {
        name: one.detach()
        for name, one in trainer.model.named_parameters()
        if (one.requires_grad or one in stepped) and adapters.isdisjoint(name.split("."))
    }
    if others and (trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled):
        text = f"the checkpoint may lack {min(others)}, which is trained outside the adapter"
        warnings.warn(f"{text}; add its module to modules_to_save", stacklevel=1)
    elif others:
        serialization.save(others, folder / FILE)


def load_others(trainer: Trainer, folder: Path) -> None:
    """Restore these parameters, if a checkpoint has any."""
    if exists(folder / FILE):
        for name, saved in serialization.load(folder / FILE, "cpu", weights_only=True).items():
            trainer.model.get_parameter(name).detach().copy_(saved)
