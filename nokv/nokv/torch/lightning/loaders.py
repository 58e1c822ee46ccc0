"""The position of one rank in its training data."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable
from typing import Any

import torch
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_warn
from torch.utils.data import DataLoader, IterableDataset

from nokv.torch.randomness import random_state, set_random_state


class _Shuffle:
    """Repeats the order of a sampler that Lightning has wrapped for many ranks.

    The wrapper hides the sampler's state from a stateful loader, and shuffles in each `iter`.
    """

    def __init__(self, sampler: DistributedSamplerWrapper) -> None:
        self._reset, self._parts = sampler.dataset.reset, [sampler.dataset._sampler]
        self.before: dict[str, Any] | None = None
        self.repeats = False

    def __call__(self) -> None:
        if self.repeats and self.before:
            _set_randomness(self._parts, self.before)
        self.before = _randomness(self._parts)
        self._reset()


def watch(original: Callable[[object], object], loader: object) -> object:
    """Record the shuffles of a new loader. It wraps the strategy's `process_dataloader`."""
    for one in _parts([loader]):
        if isinstance(one, DistributedSamplerWrapper) and not _shuffles([one]):
            one.dataset.reset = _Shuffle(one)
    return original(loader)


def state_of(trainer: Trainer) -> dict[str, Any]:
    """Return the state of the loaders and of all random number generators."""
    combined, fetcher = trainer.fit_loop._combined_loader, trainer.fit_loop._data_fetcher
    states, parts = combined._state_dicts(), _parts(combined.flattened)
    # Lightning reads one batch ahead if the data has no length.
    ahead = getattr(fetcher, "batches", []) if states else []
    if ahead and not _loads_safely(ahead):
        text = "a resumed job will skip one batch, because weights_only cannot load its type"
        rank_zero_warn(f"{text}; return tensors in plain dicts or lists from collate_fn")
        ahead = []
    shuffles = [one.before for one in _shuffles(parts)]
    return {"loaders": states, "ahead": ahead, "shuffles": shuffles, **_randomness(parts)}


def restore(trainer: Trainer, state: dict[str, Any], *, ends_epoch: bool) -> None:
    """Restore this rank's result of `state_of`."""
    parts = _parts(trainer.fit_loop._combined_loader.flattened)
    for shuffle, before in zip(_shuffles(parts), state["shuffles"], strict=False):
        shuffle.before, shuffle.repeats = before, True
        shuffle()
    _seek(trainer, state["loaders"], state["ahead"], ends_epoch=ends_epoch)
    for shuffle in _shuffles(parts):
        shuffle.repeats = False
    _set_randomness(parts, state)


def restore_resized(trainer: Trainer, state: dict[str, Any], *, ends_epoch: bool) -> None:
    """Give streams the state of rank 0. A sampler's position is wrong for other ranks."""
    has_samplers = any(map(_has_sampler, trainer.fit_loop._combined_loader.flattened))
    _seek(trainer, [] if has_samplers else state["loaders"], [], ends_epoch=ends_epoch)


def _seek(trainer: Trainer, states: list[object], ahead: list[object], *, ends_epoch: bool) -> None:
    combined, fetcher = trainer.fit_loop._combined_loader, trainer.fit_loop._data_fetcher
    for one in _parts(combined.flattened):
        if hasattr(getattr(one, "sampler", None), "set_epoch"):
            one.sampler.set_epoch(trainer.current_epoch)
    if len(states) < len(combined.flattened) and not ends_epoch:
        text = "the job resumes within an epoch, but a loader starts again at its first sample"
        rank_zero_warn(f"{text}; use torchdata's StatefulDataLoader and the same number of ranks")
    if not states:
        return
    combined._load_state_dicts(states)
    if ends_epoch:
        for loader in combined.flattened:  # use up the state, or the next epoch would be empty
            iterator = iter(loader)
            if _has_sampler(loader):
                next(iterator, None)
    elif ahead:
        fetcher.iterator, fetcher.batches = iter(combined), ahead
    else:
        iter(fetcher)


def _parts(loaders: Iterable[object]) -> list[Any]:
    """Return the loaders and their samplers."""
    found = list(loaders)
    for name in "batch_sampler", "sampler":
        found += [getattr(one, name) for one in found if hasattr(one, name)]
    return list({id(one): one for one in found}.values())


def _shuffles(parts: list[Any]) -> list[_Shuffle]:
    found = [one.dataset.reset for one in parts if isinstance(one, DistributedSamplerWrapper)]
    return [one for one in found if isinstance(one, _Shuffle)]


def _generators(parts: list[Any]) -> list[torch.Generator]:
    found = [getattr(one, "generator", None) for one in parts]
    return [one for one in found if isinstance(one, torch.Generator)]


def _randomness(parts: list[Any]) -> dict[str, Any]:
    return {"random": random_state(), "generators": [one.get_state() for one in _generators(parts)]}


def _set_randomness(parts: list[Any], state: dict[str, Any]) -> None:
    for generator, saved in zip(_generators(parts), state["generators"], strict=False):
        generator.set_state(saved.cpu())
    set_random_state(state["random"])


def _has_sampler(loader: object) -> bool:
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def _loads_safely(value: object) -> bool:
    try:
        torch.save(value, data := io.BytesIO())
        torch.load(io.BytesIO(data.getvalue()), weights_only=True)
    except Exception:  # noqa: BLE001 - pickle raises many kinds
        return False
    return True
