"""The kinds of values in a state."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.distributed._shard.sharded_tensor import ShardedTensor
from torch.distributed.tensor import DTensor

Path = tuple[Any, ...]
"""The keys and the positions in lists that lead to a value."""

SCALARS = frozenset({bool, bytes, float, int, str, type(None)})


@dataclass
class PerRank[T]:
    """Marks a part of a state that differs between ranks, such as a data loader.

    Each rank loads what it has saved. A load on another number of ranks raises InvalidArgument.

    Args:
        value: anything that a state can have. A load fills it, or replaces the attribute `value`.
    """

    value: T


def is_stateful(value: object) -> bool:
    """Return whether a value has a `state_dict`. A wrapper may only pass that name on."""
    owner = type(value) if isinstance(value, Mapping | type) else value
    return all(callable(getattr(owner, one, None)) for one in ("state_dict", "load_state_dict"))


def is_sharded(value: object) -> bool:
    """Return whether a value is a tensor that lies on several ranks."""
    return isinstance(value, DTensor | ShardedTensor)


def is_live(value: object) -> bool:
    """Return whether a pickled copy of a value would be useless to the resumed job."""
    return isinstance(value, PerRank) or is_sharded(value) or is_stateful(value)


def is_target(value: object) -> bool:
    """Return whether a value is loaded in place."""
    return isinstance(value, torch.Tensor) or is_live(value)


def is_optimizer_state(value: object) -> bool:
    """Return whether a value has the form of an optimizer's `state_dict`."""
    return (
        isinstance(value, Mapping)
        and isinstance(value.get("state"), Mapping)
        and isinstance(groups := value.get("param_groups"), list)
        and all(isinstance(one, Mapping) and "params" in one for one in groups)
    )


def is_module_state(value: object) -> bool:
    """Return whether a value is the result of a module's `state_dict`."""
    return isinstance(value, dict) and "_metadata" in getattr(value, "__dict__", ())


def entries_of(value: object) -> Mapping[Any, Any]:
    """Return the entries of a container by key or position. Other values have no entries."""
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else {}


def contains(value: object, test: Callable[[object], bool]) -> bool:
    """Return whether a value, or anything in its containers, passes a test."""
    items = value if isinstance(value, list | tuple) else entries_of(value).values()
    return test(value) or any(contains(one, test) for one in items if type(one) not in SCALARS)


def name_of(path: Path) -> str:
    """Return a path as torch spells it."""
    return ".".join(map(str, path))


def restored(own: Any, saved: Any, outer: tuple[int, ...] = ()) -> Any:
    """Return an unpickled value. What the job refers to is restored in place, also inside it."""
    if id(own) in outer:
        return own
    if type(own) is not type(saved):
        return saved
    if isinstance(own, torch.Generator | np.random.RandomState):
        own.set_state(saved.get_state())
    elif isinstance(own, np.random.Generator):
        own.bit_generator.state = saved.bit_generator.state
    elif isinstance(own, random.Random):
        own.setstate(saved.getstate())
    elif is_stateful(own):
        own.load_state_dict(saved.state_dict())
    elif isinstance(own, torch.nn.Parameter) and own.shape == saved.shape:
        own.detach().copy_(saved.detach())
    elif type(own) in (list, tuple) and len(own) == len(saved):
        return type(own)(restored(a, b, outer) for a, b in zip(own, saved, strict=True))
    elif type(own) is dict:
        return {key: restored(own.get(key), one, outer) for key, one in saved.items()}
    elif _is_record(own) and contains(vars(own), is_stateful):
        vars(own).update(restored(vars(own), vars(saved), (*outer, id(own))))
    else:
        return saved
    return own


def _is_record(value: object) -> bool:
    """Return whether a value is an instance with attributes, such as a dataclass."""
    return type(getattr(value, "__dict__", None)) is dict and not callable(value)


def emptied(mapping: dict[Any, Any]) -> dict[Any, Any]:
    """Return an empty dict with the same type and attributes."""
    found = copy.copy(mapping)
    found.clear()
    return found
