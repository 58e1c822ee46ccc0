"""Load the state of an optimizer that has made no step yet.

A new optimizer has no moments to load into, and they must be sharded like their parameters.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint._traverse import set_element

from nokv.errors import InvalidArgument

_Saved = dict[tuple[Any, ...], Any]
"""The metadata of each saved value, by its path below an optimizer's "state"."""


class OptimizerState:
    """Gives an optimizer exactly the entries that were saved."""

    def __init__(self, optimizer: torch.optim.Optimizer, saved: _Saved) -> None:
        self._optimizer = optimizer
        self._saved = saved
        self._is_renumbered = False

    def state_dict(self) -> dict[str, Any]:
        """Return its state, with a place for each saved value."""
        own, state = self._optimizer.state_dict(), dict[str, Any]()
        if not all(path[0].isdecimal() for path in self._saved) or "state" not in own:
            return dict(own)  # a wrapper with a layout of its own
        parameters = [one for group in self._optimizer.param_groups for one in group["params"]]
        for path, found in self._saved.items():
            if (number := int(path[0])) >= len(parameters):
                raise InvalidArgument("the saved optimizer has more parameters than this one")
            value = own["state"].get(number, {}).get(path[1])
            if not isinstance(found, dcp.TensorStorageMetadata):
                value = None
            elif not isinstance(value, torch.Tensor):
                value = _empty(parameters[number], found)
            set_element(state, path, value)
        self._is_renumbered = True
        return {**own, "state": state}

    def load_state_dict(self, loaded: dict[str, Any]) -> None:
        """Pass the loaded values on."""
        if self._is_renumbered:
            loaded["state"] = {int(number): one for number, one in loaded["state"].items()}
        self._optimizer.load_state_dict(loaded)


def _empty(parameter: torch.Tensor, found: dcp.TensorStorageMetadata) -> torch.Tensor:
    """Return a tensor for a saved value. A moment is sharded like its parameter."""
    if found.size and found.size == parameter.shape:
        return torch.empty_like(parameter, dtype=found.properties.dtype)
    return torch.empty(found.size, dtype=found.properties.dtype)
