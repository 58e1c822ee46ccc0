"""The parts of Lightning that this package uses, although they are not its public interface."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from inspect import getattr_static
from operator import attrgetter
from typing import Final

import lightning
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import ModelParallelStrategy
from lightning.pytorch.utilities import CombinedLoader

from nokv.errors import NotSupported
from nokv.torch.ranks import Ranks, ranks_of

TESTED_VERSION: Final = "2.6.6"

_OF_CLASSES: Final[dict[Callable[[], object], str]] = {
    callbacks.ModelCheckpoint: (
        "_ModelCheckpoint__resolve_ckpt_dir _find_last_checkpoints _fs _last_global_step_saved "
        "_monitor_candidates _save_last_checkpoint _save_topk_checkpoint _should_remove_checkpoint"
    ),
    AsyncCheckpointIO: "_checkpoint_io _error _executor",
    ModelParallelStrategy: "_save_distributed_checkpoint",
    lambda: DistributedSamplerWrapper([0], 1, 0).dataset: "_sampler reset",
    lambda: CombinedLoader([]): "_load_state_dicts _state_dicts",
}

_OF_TRAINER: Final = {
    "_signal_connector": "_sigterm_notifier_fn _slurm_sigusr_handler_fn received_sigterm",
    "fit_loop": (
        "_combined_loader _data_fetcher _restarting _should_accumulate epoch_progress "
        "on_iteration_done on_run_start update_restart_stage"
    ),
    "fit_loop.epoch_loop": (
        "_num_ready_batches_reached _skip_next_val batch_progress on_advance_end reset "
        "update_lr_schedulers val_loop"
    ),
}

_in_handler: Final = ContextVar("in_handler", default=False)


def check_names(trainer: Trainer) -> None:
    """Refuse a version of Lightning that lacks one of the names."""
    try:
        owners = [(make(), names) for make, names in _OF_CLASSES.items()]
        owners += [(attrgetter(path)(trainer), names) for path, names in _OF_TRAINER.items()]
        for owner, names in owners:
            for name in names.split():
                getattr_static(owner, name)
    except AttributeError as error:
        message = f"Lightning {lightning.__version__} lacks a name that NoKV needs: {error}"
        raise NotSupported(message, hint=f"install lightning=={TESTED_VERSION}") from error


class _Wrapped(partial[object]):
    """A method that `wrap` has replaced."""


def wrap(owner: object, name: str, wrapper: Callable[..., object], *args: object) -> None:
    """Replace a method of one object. The wrapper gets the original, `args`, and the arguments."""
    method = getattr(owner, name)
    original = method.args[0] if isinstance(method, _Wrapped) else method
    setattr(owner, name, _Wrapped(wrapper, original, *args))


def in_signal_handler(original: Callable[..., None], *args: object) -> None:
    """Run a handler that saves. It interrupts each rank at a different point."""
    token = _in_handler.set(True)
    try:
        original(*args)
    finally:
        _in_handler.reset(token)


def ranks_in(trainer: Trainer) -> Ranks:
    """Return the ranks that save together. After an interruption, the others may never arrive."""
    return Ranks((0,)) if trainer.world_size == 1 or is_interrupted(trainer) else ranks_of()


def is_interrupted(trainer: Trainer) -> bool:
    """Return whether an error or a signal handler has stopped this rank at an arbitrary point."""
    return _in_handler.get() or bool(trainer.interrupted and not trainer.received_sigterm)
