"""The two formats of `ModelParallelStrategy` at a URL. The strategy only knows local paths."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

import torch
import torch.distributed.checkpoint as dcp
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import ModelParallelStrategy, Strategy
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_optimizer_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)

from nokv.client import Draft
from nokv.client.inner import Client, own_client
from nokv.errors import Stale
from nokv.torch.lightning.internals import ranks_in
from nokv.torch.names import SCHEME, path_of
from nokv.torch.reader import StorageReader
from nokv.torch.writer import StorageWriter

META: Final = "meta.pt"
"""The file with everything except the model and the optimizers."""


def is_parallel(strategy: Strategy) -> bool:
    """Return whether this module stores the checkpoints of a strategy."""
    return isinstance(strategy, ModelParallelStrategy)


def is_sharded(strategy: Strategy) -> bool:
    """Return whether a strategy saves directories instead of files."""
    return is_parallel(strategy) and bool(strategy._save_distributed_checkpoint)


def _path(url: str) -> str:
    return path_of("/" + url.removeprefix(SCHEME).lstrip("/"))


class Saver:
    """Saves checkpoints. Each shares its unchanged shards with the previous one."""

    def __init__(self) -> None:
        self._previous = ""

    def save(self, strategy: Strategy, checkpoint: dict[str, Any], url: str) -> None:
        """Create or replace a checkpoint. Call it on all ranks."""
        if not is_sharded(strategy):
            Strategy.save_checkpoint(strategy, checkpoint, url)
            return
        state = {"state_dict": checkpoint.pop("state_dict")}
        for index, one in enumerate(checkpoint.pop("optimizer_states", [])):
            state[f"optimizer_{index}"] = one
        with _Writer(_path(url), checkpoint, self._previous) as writer:
            dcp.save(state, storage_writer=writer)
        self._previous = writer.path


class _Writer(StorageWriter):
    def __init__(self, path: str, meta: dict[str, Any], previous: str) -> None:
        super().__init__(path)
        self._meta, self._previous = meta, previous or path

    def _begin(self, size_bytes: int) -> tuple[Draft, str]:
        if self._fs.exists(f"{self.path}/{META}"):
            return self._fs.drafts.begin(self.path, size_bytes=size_bytes), self._previous
        return super()._begin(size_bytes)[0], self._previous

    def _commit(self, draft: Draft) -> None:
        torch.save(self._meta, data := io.BytesIO())
        self._fs.write_bytes(f"{draft.path}/{META}", data.getvalue())
        super()._commit(draft)


def load(trainer: Trainer, url: str, options: dict[str, object]) -> dict[str, Any]:
    """Load the model and the optimizers from either format, and return the rest."""
    fs, ranks = own_client(), ranks_in(trainer)
    if ranks.on_first(lambda: fs.is_dir(_path(url))):
        return _load_shards(trainer, fs, _path(url))
    return _load_file(trainer, url, options)


def _optimizers(trainer: Trainer, meta: dict[str, Any]) -> list[torch.optim.Optimizer]:
    """Return those to load. A trainer still has its optimizers when it tests after a fit."""
    return trainer.optimizers if trainer.state.fn == "fit" and "lr_schedulers" in meta else []


def _load_shards(trainer: Trainer, fs: Client, path: str) -> dict[str, Any]:
    model, strict = trainer.strategy.model, trainer.lightning_module.strict_loading
    ranks, reader = ranks_in(trainer), StorageReader(path, fs=fs)
    metadata = ranks.on_each(reader.read_metadata)
    data = ranks.on_each(lambda: fs.read_bytes(f"{path}/{META}"))
    # The shards need pickle anyway, and Lightning drops `weights_only=False` for this strategy.
    meta: dict[str, Any] = torch.load(io.BytesIO(data), map_location="cpu", weights_only=False)

    def filled(key: str, state: dict[str, Any]) -> dict[str, Any]:
        planner = dcp.DefaultLoadPlanner(allow_partial_load=not strict)
        dcp.load({key: state}, storage_reader=reader, planner=planner)
        if reader.read_metadata() is not metadata:
            raise Stale("{} was replaced during the load", path, hint="load it again")
        return state

    weights = ranks.on_each(partial(filled, "state_dict", get_model_state_dict(model)))
    set_model_state_dict(model, weights, options=StateDictOptions(strict=strict))
    for index, optimizer in enumerate(_optimizers(trainer, meta)):
        key = f"optimizer_{index}"
        saved = {one[2] for one in metadata.planner_data.values() if one[:2] == (key, "state")}
        with _state_only_for(optimizer, _names(model, optimizer), saved):
            state = ranks.on_each(partial(filled, key, get_optimizer_state_dict(model, optimizer)))
            set_optimizer_state_dict(model, optimizer, state)
    return meta


def _load_file(trainer: Trainer, url: str, options: dict[str, object]) -> dict[str, Any]:
    """Read it on rank 0 alone, because a machine may lack the memory for one copy per rank."""
    model, ranks = trainer.strategy.model, ranks_in(trainer)
    large: dict[str, Any] = {"state_dict": {}, "optimizer_states": []}

    def read() -> tuple[dict[str, Any], list[dict[str, Any]]]:
        found = trainer.strategy.checkpoint_io.load_checkpoint(url, **options)
        large.update({key: found.pop(key) for key in large if key in found})
        return found, [
            one | {"state": dict.fromkeys(one["state"])} for one in large["optimizer_states"]
        ]

    meta, outlines = ranks.on_first(read)
    strict = trainer.lightning_module.strict_loading
    how = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True, strict=strict)
    set_model_state_dict(model, large["state_dict"], options=how)
    for index, optimizer in enumerate(_optimizers(trainer, meta)):
        if not (saved := outlines[index]["state"]):  # torch cannot broadcast that of plain SGD
            optimizer.load_state_dict(outlines[index])
            continue
        names, state = _names(model, optimizer), {}
        # The strategy numbers the parameters in the order of the model, not of the optimizer.
        numbered = [names.get(one, "") for one in model.parameters()]
        if trainer.is_global_zero:
            state = large["optimizer_states"][index]
            state["state"] = {numbered[number]: one for number, one in state["state"].items()}
            for group in state["param_groups"]:
                group["params"] = [numbered[number] for number in group["params"]]
        with _state_only_for(optimizer, names, {numbered[number] for number in saved}):
            set_optimizer_state_dict(model, optimizer, state, options=how)
    return meta


def _names(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[torch.Tensor, str]:
    """Return the name that each parameter has in a checkpoint."""
    groups = get_optimizer_state_dict(model, optimizer)["param_groups"]
    return {
        parameter: name
        for own, named in zip(optimizer.param_groups, groups, strict=True)
        for parameter, name in zip(own["params"], named["params"], strict=True)
    }


@contextmanager
def _state_only_for(
    optimizer: torch.optim.Optimizer, names: dict[torch.Tensor, str], saved: set[str]
) -> Iterator[None]:
    """Make torch create and load the state of just the saved parameters.

    It goes by `requires_grad`, which is wrong for a parameter that was unused or unfrozen later.
    """
    if {names[one] for one in optimizer.state} != saved:
        optimizer.state.clear()
    with ExitStack() as stack:
        for parameter, name in names.items():
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
            parameter.requires_grad_(name in saved)
        yield
