"""Finds values that Lightning saves, but does not load because it uses `weights_only`."""

from __future__ import annotations

import io
import os
import pickle
import zipfile
from typing import Any

import torch
from lightning.pytorch.utilities import rank_zero_warn

from nokv.errors import NotSupported
from nokv.torch.lightning.internals import fit_arguments


def check_loadable(checkpoint: dict[str, Any]) -> None:
    """Refuse a checkpoint that the running `fit` could not load. Warn if it does not resume."""
    given = fit_arguments()
    if (weights_only := given.get("weights_only", False)) is None:
        variable = os.environ.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "")
        weights_only = variable.lower() not in {"1", "y", "yes", "true"}
    if weights_only and "lr_schedulers" in checkpoint and (names := _unsafe_names(checkpoint)):
        message = "Lightning could not resume from this checkpoint, which contains {}"
        hint = "use plain values of Python, or pass weights_only=False to fit"
        if given.get("ckpt_path"):
            raise NotSupported(message, names, hint=hint)
        rank_zero_warn(f"{message.format(names)}; {hint}")


class _WithoutTensors(pickle.Pickler):
    def persistent_id(self, value: object) -> int | None:
        return 0 if type(value) is torch.Tensor or torch.is_storage(value) else None


def _unsafe_names(checkpoint: dict[str, Any]) -> str:
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:  # the format of `torch.save`
        archive.writestr("archive/version", "3")
        with archive.open("archive/data.pkl", "w", force_zip64=True) as file:
            _WithoutTensors(file, torch.serialization.DEFAULT_PROTOCOL).dump(checkpoint)
    data.seek(0)
    try:
        return ", ".join(sorted(torch.serialization.get_unsafe_globals_in_checkpoint(data)))
    except pickle.UnpicklingError as error:
        return f"a value that needs pickle ({error})"
