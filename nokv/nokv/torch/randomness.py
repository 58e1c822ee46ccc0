"""The state of a process's random number generators."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from nokv.torch.states.values import PerRank


class RandomState(PerRank[Any]):
    """The global generators of Python, NumPy, torch and the current GPU, as a part of a state.

    Each rank saves its own, as with `PerRank`.
    """

    def __init__(self) -> None:
        super().__init__(_Generators())


class _Generators:
    def state_dict(self) -> dict[str, Any]:
        return random_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        set_random_state(state)


def random_state() -> dict[str, Any]:
    """Return that of Python, NumPy, torch and the current GPU. It loads with `weights_only`."""
    numpy: Any = np.random.get_state(legacy=False)
    numpy["state"] = {name: np.asarray(one).tolist() for name, one in numpy["state"].items()}
    device = _accelerator()
    return {
        "python": random.getstate(),
        "numpy": numpy,
        "torch": torch.get_rng_state(),
        "device": device and device.get_rng_state(),
    }


def set_random_state(state: dict[str, Any]) -> None:
    """Restore a result of `random_state`."""
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"].cpu())
    if state["device"] is not None and (device := _accelerator()):
        device.set_rng_state(state["device"].cpu())


def _accelerator() -> Any:  # noqa: ANN401 - a module such as torch.cuda, or None
    found = torch.accelerator.current_accelerator(check_available=True)
    return found and torch.get_device_module(found)
