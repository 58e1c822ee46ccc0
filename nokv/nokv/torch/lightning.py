"""Checkpoints of Lightning that survive a kill, at a URL `nokv:///path` or on a mount."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import LightningModule, Trainer, callbacks
from lightning.pytorch.plugins.io import TorchCheckpointIO

from nokv.torch.names import SCHEME


class CheckpointIO(TorchCheckpointIO):
    """Replaces a checkpoint atomically, and raises if that fails.

    Lightning's own discards each PermissionError, and copies the file in place onto a mount.
    """

    def save_checkpoint(
        self,
        checkpoint: dict[str, Any],
        path: str | os.PathLike[str],
        storage_options: object = None,
    ) -> None:
        """Write one checkpoint."""
        text = os.fspath(path)
        if storage_options is None and text.startswith(SCHEME):
            fs = get_filesystem(text)
            fs.makedirs(text.rpartition("/")[0], exist_ok=True)
            with fs.open(text, "wb") as file:
                torch.save(checkpoint, file)
        elif storage_options is None and "://" not in text:
            _save_locally(checkpoint, Path(text).expanduser())
        else:
            super().save_checkpoint(checkpoint, path, storage_options)


def _save_locally(checkpoint: dict[str, Any], path: Path) -> None:
    # The name is fixed, so that the resumed job overwrites what a killed one has left.
    partial = path.with_name(f".{path.name}.partial")
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with partial.open("wb") as file:
            torch.save(checkpoint, file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


class ModelCheckpoint(callbacks.ModelCheckpoint):
    """Lightning's callback, which saves with `CheckpointIO` and finds `ckpt_path="last"` by URL.

    It takes the same arguments, but `save_last` is on by default. The last checkpoint advances
    even if a monitored value does not improve.
    """

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Use `CheckpointIO`, unless the trainer has a plugin of its own."""
        if getattr(self, "save_last", None) is None:
            self.save_last = True
        if type(trainer.strategy.checkpoint_io) is TorchCheckpointIO:
            trainer.strategy.checkpoint_io = CheckpointIO()
        super().setup(trainer, pl_module, stage)

    def _save_topk_checkpoint(self, trainer: Trainer, candidates: dict[str, Any]) -> None:
        super()._save_topk_checkpoint(trainer, candidates)
        if self.save_last is True:  # Lightning saves "last" only after it has saved this step
            self._last_global_step_saved = trainer.global_step

    def _find_last_checkpoints(self, trainer: Trainer) -> set[str]:
        # This private method of the base class is found because both classes have the same name.
        directory = os.fspath(self.__resolve_ckpt_dir(trainer))
        self._fs = get_filesystem(directory)
        scheme = SCHEME if directory.startswith(SCHEME) else ""
        return {scheme + path for path in super()._find_last_checkpoints(trainer)}
