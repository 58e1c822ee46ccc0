"""The parts of Lightning that this package uses, although they are not its public interface."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from inspect import currentframe, getattr_static
from operator import attrgetter
from traceback import walk_stack
from typing import Final

import lightning
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import ModelParallelStrategy
from lightning.pytorch.utilities import CombinedLoader, rank_zero_warn

from nokv.errors import NotSupported
from nokv.torch.ranks import Ranks, ranks_of

UPGRADE: Final = "install a version that the reference of nokv.torch lists as exact"

_Names = dict[Callable[[Trainer], object], str]

_TO_STORE: Final[_Names] = {
    lambda _: callbacks.ModelCheckpoint(): (
        "_ModelCheckpoint__resolve_ckpt_dir _find_last_checkpoints _fs _last_global_step_saved "
        "_monitor_candidates _save_last_checkpoint _save_topk_checkpoint _should_remove_checkpoint"
    ),
    lambda _: AsyncCheckpointIO(): "_checkpoint_io _error _executor",
    lambda _: ModelParallelStrategy(): "_save_distributed_checkpoint",
    attrgetter("_signal_connector"): "_slurm_sigusr_handler_fn",
    attrgetter("fit_loop"): "_should_accumulate",
}

_TO_RESUME: Final[_Names] = {
    lambda _: DistributedSamplerWrapper([0], 1, 0).dataset: "_sampler reset",
    lambda _: CombinedLoader([]): "_load_state_dicts _state_dicts",
    attrgetter("_signal_connector"): "_sigterm_notifier_fn received_sigterm",
    attrgetter("fit_loop"): (
        "_combined_loader _data_fetcher _restarting epoch_progress is_resuming on_iteration_done "
        "_last_train_dl_reload_epoch on_run_start update_restart_stage"
    ),
    attrgetter("fit_loop.epoch_loop"): (
        "_num_ready_batches_reached _skip_next_val batch_progress on_advance_end reset "
        "update_lr_schedulers val_loop"
    ),
    attrgetter("fit_loop.epoch_loop.val_loop._module_mode"): "mode",
}

_in_handler: Final = ContextVar("in_handler", default=False)


def check_names(trainer: Trainer) -> None:
    """Refuse a version of Lightning whose checkpoints cannot be stored."""
    if text := _missing(trainer, _TO_STORE):
        raise NotSupported(f"{text}, which NoKV needs to store checkpoints", hint=UPGRADE)


def can_resume(trainer: Trainer) -> bool:
    """Return whether this version of Lightning can resume exactly, and warn if it cannot."""
    if text := _missing(trainer, _TO_RESUME):
        effect = "a resumed job has other random numbers, and may repeat or skip samples"
        rank_zero_warn(f"{text}, so {effect}; {UPGRADE}")
    return not text


def _missing(trainer: Trainer, needed: _Names) -> str | None:
    try:
        for find, names in needed.items():
            owner = find(trainer)
            for name in names.split():
                getattr_static(owner, name)
    except AttributeError as error:
        return f"Lightning {lightning.__version__} lacks {error.name or error}"
    return None


def fit_arguments() -> dict[str, object]:
    """Return the arguments of the running `fit`, if any. Lightning passes them to no hook."""
    found: dict[str, object] = {}
    for frame, _ in walk_stack(currentframe()):  # a spawned rank has only `_fit_impl`
        is_fit = frame.f_code.co_name in {"fit", "_fit_impl"}
        if is_fit and frame.f_globals.get("__name__") == Trainer.__module__:
            found = dict(frame.f_locals)
    return found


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
