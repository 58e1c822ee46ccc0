"""The buffers of a module, which it may replace or create while it trains."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.nn import Module

from nokv.torch.states.models import bare
from nokv.torch.states.tree import Node
from nokv.torch.states.values import PerRank, is_sharded


class Buffers(PerRank[Any]):
    """A model's buffers on each rank, such as those of batch norm, as a part of a state.

    The model's own entry has only those of the lowest rank. DDP usually needs no more than that.
    """

    def __init__(self, model: Module) -> None:
        super().__init__(_Buffers(model))


class _Buffers:
    def __init__(self, model: Module) -> None:
        self._model = model

    def state_dict(self) -> dict[str, Any]:
        found = {name: getattr(module, key) for name, module, key in _slots(self._model)}
        return {name: one for name, one in found.items() if not is_sharded(one)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, module, key in _slots(self._model):
            if name in state:
                setattr(module, key, state[name])


def create_buffers(model: Module, node: Node, tensors: Mapping[str, Any]) -> None:
    """Create the saved buffers that are still None. A `state_dict` leaves those out."""
    saved = {bare(key): tensors.get(one.name) for key, one in node.children.items()}
    device = next((one.device for one in model.parameters()), None)
    for name, module, key in _slots(model):
        if getattr(module, key) is None and (found := saved.get(name)):
            setattr(
                module, key, torch.zeros(found.size, dtype=found.properties.dtype, device=device)
            )


def _slots(model: Module) -> Iterator[tuple[str, Module, str]]:
    """Yield the name of each buffer, its module, and its key in that."""
    for prefix, module in model.named_modules():
        for key, _ in list(module._buffers.items()):  # noqa: SLF001 - `named_buffers` skips None
            if key not in module._non_persistent_buffers_set:  # noqa: SLF001
                yield bare(f"{prefix}.{key}".lstrip(".")), module, key
