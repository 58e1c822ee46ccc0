"""Convert between the state of a job and the flat names that torch stores.

By itself, torch would pickle a nested model whole, turn each key into text, and load only the
entries that a list or dict already has.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Final

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.stateful import Stateful

from nokv.errors import InvalidArgument
from nokv.torch.optimizers import OptimizerState

Path = tuple[str | int, ...]
"""The keys, as text, and the positions in lists that lead to a value."""

Keys = dict[Path, object]
"""The real last key of each path that torch would change or lose: a number, or an empty dict's."""

KEYS: Final = "nokv_keys"
"""The attribute of torch's metadata that has them."""


def expand(state: object) -> tuple[dict[str, Any], Keys]:
    """Return a state with the `state_dict` of each object in it, at any depth, and its keys."""
    keys: Keys = {}

    def expanded(value: Any, path: Path) -> Any:  # noqa: ANN401 - any value of a state
        if _is_stateful(value):
            value = value.state_dict()
        if isinstance(value, Mapping):
            found = {key: expanded(one, (*path, str(key))) for key, one in value.items()}
            for key, one in found.items():
                if not isinstance(key, str) or (isinstance(one, dict) and not one):
                    keys[(*path, str(key))] = key
            return found
        if isinstance(value, list) or (isinstance(value, tuple) and any(map(_is_stateful, value))):
            return [expanded(one, (*path, number)) for number, one in enumerate(value)]
        return value

    _check(state)
    return expanded(state, ()), keys


class Loading:
    """One load into a state. Let torch fill `targets`, and then call `finish`."""

    def __init__(self, state: object, metadata: dcp.Metadata) -> None:
        _check(state)
        self.targets: dict[str, object] = {}
        paths = metadata.planner_data or {name: (name,) for name in metadata.state_dict_metadata}
        self._saved = {paths[name]: one for name, one in metadata.state_dict_metadata.items()}
        self._keys: Keys = getattr(metadata, KEYS, {})
        self._children: dict[Path, dict[str | int, None]] = {path: {} for path in self._keys}
        for path in (*self._saved, *self._keys):
            for depth, part in enumerate(path):
                self._children.setdefault(path[:depth], {})[part] = None
        self.finish: Final = self._plan_dict(state, ())

    def _plan(self, own: Any, path: Path) -> Callable[[], object]:  # noqa: ANN401 - any value
        """Add the targets of a value. Return a function that returns the loaded value."""
        if _is_stateful(own):
            return self._plan_object(own, path)
        children = self._children.get(path)
        if path not in self._saved and not isinstance(own, torch.Tensor):
            if children and isinstance(next(iter(children)), int):
                return self._plan_list(own, path, 1 + max(map(int, children)))
            if children is not None or isinstance(own, Mapping):
                return self._plan_dict(own if isinstance(own, Mapping) else {}, path)
        name, saved = ".".join(map(str, path)), self._saved.get(path)
        if not isinstance(saved, dcp.TensorStorageMetadata):
            own = None  # torch raises if the name is missing
        elif not isinstance(own, torch.Tensor):
            own = torch.empty(saved.size, dtype=saved.properties.dtype)
        self.targets[name] = own
        return lambda: self.targets[name]

    def _plan_object(self, own: Stateful, path: Path) -> Callable[[], object]:
        target, top = own, (*path, "state")
        if isinstance(own, torch.optim.Optimizer):
            below = {
                at[len(top) :]: one for at, one in self._saved.items() if at[: len(top)] == top
            }
            target = OptimizerState(own, below)
        loaded = self._plan(target.state_dict(), path)

        def finish() -> object:
            target.load_state_dict(loaded())
            return own

        return finish

    def _plan_list(self, own: object, path: Path, count: int) -> Callable[[], object]:
        items = list(own) if isinstance(own, list | tuple) else []
        items = items if _has_targets(items) else items[:count]
        items += [{} for _ in range(len(items), count)]
        parts = [self._plan(one, (*path, number)) for number, one in enumerate(items)]

        def finish() -> object:
            loaded = own if isinstance(own, list) else []
            loaded[:] = [part() for part in parts]
            return tuple(loaded) if isinstance(own, tuple) else loaded

        return finish

    def _plan_dict(self, own: Any, path: Path) -> Callable[[], object]:  # noqa: ANN401 - any mapping
        keys = {str(key): key for key in own}
        # Where it has tensors, the other saved names may belong to other ranks.
        if path and path in self._children and not _has_targets(own):
            saved = map(str, self._children[path])
            keys = {one: self._keys.get((*path, one), keys.get(one, one)) for one in saved}
        parts = {key: self._plan(own.get(key), (*path, text)) for text, key in keys.items()}

        def finish() -> object:
            values = {key: part() for key, part in parts.items()}
            loaded = own if isinstance(own, MutableMapping) else {}
            for key in loaded.keys() - values.keys():
                del loaded[key]
            for key, value in values.items():  # `update` of a Counter would add
                loaded[key] = value
            return loaded

        return finish


def _is_stateful(value: object) -> bool:
    """Return whether a value is a `Stateful`, which `isinstance` checks slowly."""
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _has_targets(value: object) -> bool:
    """Return whether a value contains something that is loaded in place."""
    if isinstance(value, Mapping | list) and not _is_stateful(value):
        return any(map(_has_targets, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, torch.Tensor) or _is_stateful(value)


def _check(state: object) -> None:
    if not isinstance(state, dict):
        message = f"the state must be a dict, got a {type(state).__name__}"
        raise InvalidArgument(message, hint='name its parts: {"model": model}')
