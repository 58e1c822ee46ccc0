"""Resumes each rank where it was.

Lightning saves no random state, and only the loaders of rank 0. It restores a loader before its
sampler knows the epoch, and skips the work that followed the save within the same step.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities import move_data_to_device, rank_zero_warn
from lightning.pytorch.utilities.exceptions import MisconfigurationException

from nokv.torch.dataset import record_datasets, restore_datasets
from nokv.torch.lightning import loaders
from nokv.torch.lightning.internals import (
    can_resume,
    in_signal_handler,
    is_interrupted,
    ranks_in,
    wrap,
)
from nokv.torch.lightning.shards import is_parallel

KEY: Final = "nokv"
"""The entry of a checkpoint with the position and each rank's state. Plain Lightning ignores it."""

DATASETS: Final = "nokv_datasets"
"""The entry with the snapshots of datasets. It is one JSON string, so that `peek` can read it."""


class Resume(Callback):
    """Saves and restores the state of each rank. `ModelCheckpoint` adds one to its trainer."""

    def __init__(self) -> None:
        self._saved: dict[str, Any] | None = None
        self._first_flags: dict[str, bool] = {}
        self._is_exact = self._is_starting = self._saves_at_sigterm = self._has_sigterm = False

    def setup(self, trainer: Trainer, _module: LightningModule, stage: str) -> None:
        """Hook into the start of the training, and into SIGTERM."""
        self._saved, self._is_starting, self._has_sigterm = None, stage == "fit", False
        if stage == "fit" and can_resume(trainer):
            self._is_exact = True
            wrap(trainer.fit_loop, "on_run_start", self._start, trainer)
            wrap(trainer.strategy, "process_dataloader", loaders.watch)
        wrap(trainer._signal_connector, "_slurm_sigusr_handler_fn", in_signal_handler)
        self._saves_at_sigterm = self._is_exact and any(
            getattr(one, "save_on_exception", False) for one in trainer.checkpoint_callbacks
        )
        if self._saves_at_sigterm:
            # Lightning's handler sends a collective amid those of the training.
            trainer._signal_connector._sigterm_notifier_fn = self._note_sigterm

    def on_fit_end(self, *_: object) -> None:
        """Let later datasets read the present files."""
        restore_datasets([])

    on_exception = on_fit_end

    def _note_sigterm(self, *_: object) -> None:
        self._has_sigterm = True

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        """Stop all ranks after this step, if one of them has received SIGTERM."""
        if self._saves_at_sigterm and not trainer.fit_loop._should_accumulate():
            stops = trainer.strategy.reduce_boolean_decision(self._has_sigterm, all=False)
            trainer._signal_connector.received_sigterm = stops

    def on_save_checkpoint(
        self, trainer: Trainer, _module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Add the state of all ranks to the checkpoint of rank 0."""
        ranks = ranks_in(trainer)
        checkpoint[DATASETS] = ranks.exchange(record_datasets, _merge_records)
        if self._is_exact and is_between_batches(trainer):
            states = ranks.exchange(
                lambda: _state_of_rank(trainer) | {"flags": self._changed_flags(trainer)},
                lambda found: [found, *[None] * (len(found) - 1)],
            )
            checkpoint[KEY] = states and {"ranks": states, **_position(trainer)}

    def _changed_flags(self, trainer: Trainer) -> dict[str, bool]:
        """Return only the training's changes, because a program may resume with other flags."""
        first = self._first_flags
        return {name: one for name, one in _flags(trainer).items() if one != first.get(name, one)}

    def on_load_checkpoint(
        self, trainer: Trainer, _module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Restore the datasets, and keep the rest until the training starts."""
        if self._is_starting:
            records = json.loads(checkpoint.get(DATASETS, "[]"))
            ranks_in(trainer).on_each(lambda: restore_datasets(records))
        if self._is_exact and self._is_starting and checkpoint.get(KEY) and "loops" in checkpoint:
            self._saved = checkpoint[KEY]
            checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)

    def _start(self, original: Callable[[], None], trainer: Trainer) -> None:
        saved, self._saved, self._is_starting = self._saved, None, False
        original()
        self._first_flags = _flags(trainer)
        # A program may reset the progress in a checkpoint, to begin a new training from it.
        if saved and saved["step"] == trainer.global_step:
            _restore_position(trainer, saved)
            _restore_rank(trainer, saved)
            _finish_step(trainer, saved)


def _merge_records(ranks: list[list[dict[str, str]]]) -> list[str]:
    distinct = {json.dumps(records): records for records in ranks}
    return [json.dumps([one for records in distinct.values() for one in records])] * len(ranks)


def is_between_batches(trainer: Trainer) -> bool:
    """Return whether all ranks have finished the same batch, and have not begun the next one."""
    fit = trainer.fit_loop
    epochs, batches = fit.epoch_progress.total, fit.epoch_loop.batch_progress.current
    if is_interrupted(trainer) and (
        trainer.world_size > 1 or trainer.validating or fit._should_accumulate()
    ):
        return False
    has_begun = fit._combined_loader is not None and epochs.ready == epochs.started
    return bool(has_begun and batches.ready == batches.processed > 0)


def _position(trainer: Trainer) -> dict[str, Any]:
    loop = trainer.fit_loop.epoch_loop
    epochs, batches = trainer.fit_loop.epoch_progress.current, loop.batch_progress.current
    is_cut_short = trainer.should_stop or 0 <= trainer.max_steps <= trainer.global_step
    has_left_epoch = epochs.processed == epochs.ready and not is_cut_short
    return {
        "step": trainer.global_step,
        "epoch": epochs.ready - 1,
        "reloaded": trainer.fit_loop._last_train_dl_reload_epoch,
        "in_batch": batches.completed < batches.ready and not has_left_epoch,
        "in_validation": trainer.validating and trainer.state.fn == "fit",
        "in_epoch": epochs.completed < epochs.ready,
        "ends_epoch": loop._num_ready_batches_reached() or has_left_epoch,
    }


def _state_of_rank(trainer: Trainer) -> dict[str, Any]:
    return {
        **loaders.state_of(trainer),
        "statistics": {name: one.cpu() for name, one in _statistics(trainer).items()},
        "metrics": {
            name: one.detach().cpu()
            for name, one in trainer.callback_metrics.items()
            if type(one) is torch.Tensor
        },
    }


def _flags(trainer: Trainer) -> dict[str, bool]:
    """Return `training` of each module, and `requires_grad` of each parameter."""
    model = trainer.lightning_module
    modes = {name: one.training for name, one in model.named_modules()}
    if trainer.validating and trainer.state.fn == "fit":
        modes |= trainer.fit_loop.epoch_loop.val_loop._module_mode.mode
    return modes | {name: one.requires_grad for name, one in model.named_parameters()}


def _restore_flags(model: LightningModule, flags: dict[str, bool]) -> None:
    for name, module in model.named_modules():
        if name in flags:
            module.training = flags[name]
    for name, parameter in model.named_parameters():
        if name in flags:
            parameter.requires_grad = flags[name]


def _statistics(trainer: Trainer) -> dict[str, torch.Tensor]:
    """Return the buffers of batch norm, if each rank has its own."""
    modules = trainer.lightning_module.named_modules() if is_parallel(trainer.strategy) else ()
    return {
        name: buffer
        for prefix, module in modules
        if getattr(module, "track_running_stats", False)
        for name, buffer in module.named_buffers(prefix)
    }


def _restore_position(trainer: Trainer, saved: dict[str, Any]) -> None:
    """Put the loops into the saved epoch, as if they had never been restarted."""
    fit, loop, epoch = trainer.fit_loop, trainer.fit_loop.epoch_loop, saved["epoch"]
    for epochs in fit.epoch_progress.total, fit.epoch_progress.current:
        epochs.processed = epochs.completed = epoch
    fit._last_train_dl_reload_epoch = saved.get("reloaded", fit._last_train_dl_reload_epoch)
    fit._restarting = True
    fit.update_restart_stage()
    fit._restarting = False
    loop.on_iteration_done()
    loop.val_loop.on_iteration_done()


def _restore_rank(trainer: Trainer, saved: dict[str, Any]) -> None:
    count = len(saved["ranks"])
    own = saved["ranks"][trainer.global_rank if count == trainer.world_size else 0]
    _restore_flags(trainer.lightning_module, own.get("flags", {}))
    device = trainer.strategy.root_device
    trainer.callback_metrics.update(move_data_to_device(own["metrics"], device))
    if count != trainer.world_size:
        text = f"the checkpoint is of {count} ranks, and this job has {trainer.world_size}"
        rank_zero_warn(f"{text}, so the random numbers and the order of samples change")
        loaders.restore_resized(trainer, own, ends_epoch=saved["ends_epoch"])
        return
    for name, buffer in _statistics(trainer).items():
        buffer.copy_(own["statistics"].get(name, buffer))
    loaders.restore(trainer, own, ends_epoch=saved["ends_epoch"])


def _finish_step(trainer: Trainer, saved: dict[str, Any]) -> None:
    """Run the validation and the schedules that followed the save."""
    fit, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    if saved["in_batch"]:
        loop.batch_progress.increment_completed()
    if saved["in_batch"] or saved["in_validation"]:
        loop._skip_next_val = saved["in_validation"]
        loop.on_advance_end(fit._data_fetcher)
    if not saved["ends_epoch"] and loop.batch_progress.current.ready < trainer.num_training_batches:
        loop.reset = lambda: delattr(loop, "reset")  # skip it once, to keep the count of batches
        return
    fit.epoch_progress.increment_processed()
    if saved["in_epoch"]:
        with suppress(MisconfigurationException):  # the save preceded the epoch's own metrics
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)
    fit.epoch_progress.increment_completed()
    fit.on_iteration_done()
