"""`ModelCheckpoint`: which checkpoints are saved, found and removed."""

from __future__ import annotations

import json
import os
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import LightningModule, Trainer, callbacks
from lightning.pytorch.utilities import rank_zero_warn

from nokv.errors import InvalidArgument
from nokv.torch.dataset import restore_datasets
from nokv.torch.lightning import shards, storage
from nokv.torch.lightning.internals import check_names, is_interrupted
from nokv.torch.lightning.resume import DATASETS, Resume, is_between_batches
from nokv.torch.names import SCHEME


class ModelCheckpoint(callbacks.ModelCheckpoint):
    """Lightning's callback, which saves atomically and resumes each rank where it was.

    It takes the same arguments, but `save_last` is on by default unless it saves only weights.
    The last checkpoint advances even if a monitored value does not improve.
    """

    save_last: bool | str | None
    last_model_path: str
    _last_global_step_saved: int

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Prepare the trainer, or refuse a job whose checkpoints cannot be stored."""
        check_names(trainer)
        # This private method of the base class is found because both classes have the same name.
        directory = self.__resolve_ckpt_dir(trainer)
        if stage == "fit":
            storage.check_path(trainer.strategy, directory)
        if self.save_last is None:
            self.save_last = not self.save_weights_only
        elif self.save_last == "link" and storage.in_nokv(directory):
            self.save_last = True
        storage.install(trainer)
        if not any(isinstance(one, Resume) for one in trainer.callbacks):
            trainer.callbacks = [*trainer.callbacks, resume := Resume()]
            resume.setup(trainer, pl_module, stage)
        super().setup(trainer, pl_module, stage)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Choose a new name for "last" if the format has changed between file and directory."""
        super().on_train_start(trainer, pl_module)
        last = self.last_model_path
        if storage.in_nokv(last) and self._fs.isdir(last) != shards.is_sharded(trainer.strategy):
            self.last_model_path = ""

    def on_train_batch_end(self, trainer: Trainer, *args: object, **kwargs: object) -> None:
        """Save only after a step of the optimizer, because a checkpoint has no gradients."""
        if not trainer.fit_loop._should_accumulate():
            super().on_train_batch_end(trainer, *args, **kwargs)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Include the end of the epoch in "last". A resumed job cannot run those hooks."""
        self._update_last(trainer)
        super().on_train_epoch_end(trainer, pl_module)

    def _update_last(self, trainer: Trainer) -> None:
        """Save "last" again if it is of this step."""
        if self._is_for_resuming() and self._last_global_step_saved == trainer.global_step > 0:
            self._save_last_checkpoint(trainer, self._monitor_candidates(trainer))

    def _is_for_resuming(self) -> bool:
        return self.save_last is True and not self.save_weights_only

    def _save_topk_checkpoint(self, trainer: Trainer, candidates: dict[str, Any]) -> None:
        super()._save_topk_checkpoint(trainer, candidates)
        if self._last_global_step_saved == trainer.global_step and not self._is_for_resuming():
            for other in trainer.checkpoint_callbacks:
                if isinstance(other, ModelCheckpoint):
                    other._update_last(trainer)  # it names a best file that was just removed
        if self.save_last is True:  # Lightning saves "last" only after it has saved this step
            self._last_global_step_saved = trainer.global_step

    def _save_last_checkpoint(self, trainer: Trainer, candidates: dict[str, Any]) -> None:
        if not is_interrupted(trainer) or is_between_batches(trainer):
            super()._save_last_checkpoint(trainer, candidates)

    def _should_remove_checkpoint(self, trainer: Trainer, previous: str, current: str) -> bool:
        # Lightning protects other runs and the resumed checkpoint only if they are local.
        is_own = previous.startswith(f"{str(self.dirpath).rstrip('/')}/")
        if storage.in_nokv(previous) and (not is_own or previous == trainer.ckpt_path):
            return False
        return bool(super()._should_remove_checkpoint(trainer, previous, current))

    def _find_last_checkpoints(self, trainer: Trainer) -> set[str]:
        check_names(trainer)  # Lightning calls this before `setup`
        if self.dirpath is None and getattr(trainer.logger, "_version", "") is None:
            text = 'ckpt_path="last" finds nothing, because the logger begins a new directory'
            rank_zero_warn(f"{text} at each start; set dirpath, or the logger's version")
        directory = os.fspath(self.__resolve_ckpt_dir(trainer))
        self._fs = get_filesystem(directory)
        found: set[str] = super()._find_last_checkpoints(trainer)
        if storage.in_nokv(directory):  # they have the scheme in some versions of Lightning
            found = {f"{SCHEME}/{one.removeprefix('nokv:').lstrip('/')}" for one in found}
        if trainer.state.fn == "fit" and (found := self._resumable(trainer, found)):
            # A data module may split its dataset before Lightning loads the checkpoint.
            newest = max(filter(self._fs.exists, found), key=self._fs.modified, default="")
            if newest and (records := storage.peek(newest, DATASETS)):
                restore_datasets(json.loads(records))
        return found

    def _resumable(self, trainer: Trainer, paths: set[str]) -> set[str]:
        kinds = [getattr(one, "save_weights_only", False) for one in trainer.checkpoint_callbacks]
        if all(kinds):
            text = 'ckpt_path="last" cannot resume a job that saves only weights'
            hint = "add a ModelCheckpoint without save_weights_only"
            if self.save_last:
                raise InvalidArgument(text, hint=hint)
            rank_zero_warn(f"{text}; {hint}")
        elif any(kinds):
            return {one for one in paths if storage.peek(one, "lr_schedulers") is not None}
        return paths
