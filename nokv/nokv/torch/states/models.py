"""Find the modules and optimizers of a state, also those that other objects hold."""

from __future__ import annotations

import re
import warnings
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import islice
from types import ModuleType
from typing import Any, Final

import torch
import xxhash
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel, StateDictType
from torch.distributed.tensor import DTensor
from torch.nn import Module
from torch.optim import Optimizer

from nokv.errors import InvalidArgument
from nokv.torch.files.host import is_plain
from nokv.torch.states.values import SCALARS, Path, PerRank, is_stateful, name_of

SEARCH_DEPTH: Final = 4
SEARCH_WIDTH: Final = 128
"""How far the search follows the attributes of an object, and how many entries of each."""
SEARCHED_MAX: Final = 10_000
"""Attributes and entries that it looks at in all objects together."""

_WRAPPERS: Final = re.compile(r"\b(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")


def bare(name: object) -> str:
    """Return a parameter's name without what DDP, FSDP and `torch.compile` add."""
    return _WRAPPERS.sub("", str(name)).removeprefix("module.")


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return them in the order of its `state_dict`."""
    return [one for group in optimizer.param_groups for one in group["params"]]


class Models:
    """The modules and optimizers of one rank's state, during one save or load."""

    def __init__(self, state: object, rank: int) -> None:
        if not isinstance(state, dict):
            message = f"the state must be a dict, got a {type(state).__name__}"
            raise InvalidArgument(message, hint='name its parts: {"model": model}')
        self.named: set[str] = set()
        """The result of `choose_named`."""
        self.layouts: dict[object, DTensor] = {}
        """One tensor for each shape and sharding."""
        self._devices: dict[str, torch.device] = {}
        """Those of the parameters and buffers, by type."""
        self._optimizers: dict[Optimizer, str] = {}
        self._owners: dict[int, tuple[Module, str, str]] = {}
        """The module of each parameter, its path, and the parameter's name in it."""
        self._is_parameter: dict[int, bool] = {}
        """By address, because a `state_dict` has detached tensors."""
        self._made: dict[int, tuple[object, Optimizer]] = {}
        """The `param_groups` that optimizers have returned. A reference keeps each id unique."""
        for path, found in _search(state, rank):
            if isinstance(found, Module):
                self._add(found, name_of(path))
            elif isinstance(found, Optimizer):
                self._optimizers[found] = name_of(path)
            else:
                self._note_layout(found)
        for optimizer in self._optimizers:
            for parameter in parameters_of(optimizer):
                self._note(parameter, is_parameter=True)

    def _add(self, module: Module, path: str) -> None:
        for name, parameter in module.named_parameters():
            self._owners.setdefault(id(parameter), (module, path, bare(name)))
            self._note(parameter, is_parameter=True)
        for buffer in module.buffers():
            self._note(buffer, is_parameter=False)

    def _note(self, tensor: torch.Tensor, *, is_parameter: bool) -> None:
        self._note_layout(tensor)
        self._devices.setdefault(tensor.device.type, tensor.device)
        if address := address_of(tensor):
            self._is_parameter[address] = is_parameter

    def _note_layout(self, value: Any) -> None:
        if isinstance(value, DTensor):
            self.layouts[tuple(value.shape), value.device_mesh, value.placements] = value
        for _, one in _inside(value, None):
            self._note_layout(one)

    def device_for(self, saved: str) -> torch.device:
        """Return this rank's device for a tensor that was saved on one such as `cuda:3`.

        It is the model's device of that type, or the current one without a model, or else the CPU.
        """
        kind, accelerator = saved.partition(":")[0], torch.accelerator
        is_open = kind not in ("", "cpu") and not self._devices and accelerator.is_available()
        if is_open and accelerator.current_accelerator().type == kind:
            return torch.device(kind, accelerator.current_device_index())
        return self._devices.get(kind, torch.device("cpu"))

    def is_parameter(self, value: object) -> bool | None:
        """Return True for a parameter, False for a module's buffer, and None for all else."""
        return isinstance(value, torch.nn.Parameter) or self._is_parameter.get(address_of(value))

    # ------------------------------------------------------------ objects

    def get_state(self, owner: Any) -> Any:
        """Return an object's `state_dict`, and remember which optimizers it has asked."""

        def remember(optimizer: Optimizer, state: dict[str, Any]) -> None:
            groups = state.get("param_groups")
            self._made[id(groups)] = groups, optimizer

        if _has_fsdp(owner):
            return get_model_state_dict(owner)
        if is_zero(owner) and self.is_named(owner):
            options = [{**one, "params": None} for one in owner.param_groups]
            return {"shard": PerRank(owner.optim), "options": options}
        with ExitStack() as hooks:
            for one in self._optimizers:
                hooks.callback(one.register_state_dict_post_hook(remember).remove)
            state = owner.state_dict()
        if isinstance(owner, Optimizer) and owner in self._optimizers and isinstance(state, dict):
            remember(owner, state)
        self._note_layout(state)
        return state

    def set_state(self, owner: Any, state: Any) -> None:
        """Load a state of the form that `get_state` returns."""
        if _has_fsdp(owner):
            set_model_state_dict(owner, state)
        elif is_zero(owner) and "shard" in state:
            for group, options in zip(owner.param_groups, state["options"], strict=True):
                group.update(options, params=group["params"])
        else:
            owner.load_state_dict(state)

    # ------------------------------------------------------------ optimizers

    def optimizer_of(self, state: Mapping[str, Any]) -> Optimizer | None:
        """Return the optimizer that has returned a `state_dict`, if that is known."""
        groups, found = self._made.get(id(state["param_groups"]), ((), None))
        sizes = [len(one["params"]) for one in state["param_groups"]]
        is_whole = groups and found and sizes == [len(one["params"]) for one in found.param_groups]
        return found if is_whole else None

    def names_in(self, optimizer: Optimizer) -> list[str]:
        """Return the names of its parameters; empty unless the state's modules have them all."""
        parameters = parameters_of(optimizer)
        owners = [self._owners[id(one)] for one in parameters if id(one) in self._owners]
        names = [name for _, _, name in owners]
        if len(set(names)) < len(names):
            names = [f"{path}.{name}" for _, path, name in owners]
        return names if len(set(names)) == len(parameters) else []

    def names(self) -> set[str]:
        """Return each name that `names_in` can return."""
        return {one for _, path, name in self._owners.values() for one in (name, f"{path}.{name}")}

    def fsdp_of(self, optimizer: Optimizer) -> Module | None:
        """Return the module with its parameters, if the older FSDP has flattened them."""
        modules = {self._owners.get(id(one), [None])[0] for one in parameters_of(optimizer)}
        if len(modules) != 1 or not _has_fsdp(module := modules.pop()):
            return None
        is_flat = any(name.endswith("_flat_param") for name in self.names_in(optimizer))
        return module if is_flat or is_split(module) else None

    def is_named(self, optimizer: Optimizer) -> bool:
        """Return whether its moments need names, because numbers mean other things on each rank."""
        return self._optimizers.get(optimizer) in self.named

    def outline(self) -> dict[str, str]:
        """Return a hash of the names in each optimizer; empty for the older FSDP and for ZeRO."""
        return {
            path: "" if self.fsdp_of(one) else xxhash.xxh3_64_hexdigest(ascii(names).encode())
            for one, path in self._optimizers.items()
            if (names := self.names_in(one))
        } | {path: "" for one, path in self._optimizers.items() if is_zero(one)}


def choose_named(outlines: list[dict[str, str]]) -> set[str]:
    """Return the optimizers that ranks have in the same place, but with different parameters."""
    found = defaultdict(list)
    for outline in outlines:
        for path, names in outline.items():
            found[path].append(names)
    shared = {path: set(one) for path, one in found.items() if len(one) >= min(2, len(outlines))}
    return {path for path, names in shared.items() if len(names) > 1 or "" in names}


@contextmanager
def sharded_states(module: Module) -> Iterator[Any]:
    """Let the older FSDP work with shards. Yield the group for the state of its optimizer.

    Torch's `get_optimizer_state_dict` does the same, but first it steps a new optimizer.
    """
    first = FullyShardedDataParallel.fsdp_modules(module)[0]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        with FullyShardedDataParallel.state_dict_type(module, StateDictType.SHARDED_STATE_DICT):
            yield None if "HYBRID" in first.sharding_strategy.name else first.process_group


def is_zero(value: object) -> bool:
    """Return whether a value is a ZeroRedundancyOptimizer, whose import is slow."""
    return any(one.__name__ == "ZeroRedundancyOptimizer" for one in type(value).__mro__)


def is_split(module: Module) -> bool:
    """Return whether the older FSDP has really sharded a module."""
    parts = FullyShardedDataParallel.fsdp_modules(module)
    return any(one.sharding_strategy.name != "NO_SHARD" for one in parts)


def _has_fsdp(value: object) -> bool:
    return isinstance(value, Module) and bool(FullyShardedDataParallel.fsdp_modules(value))


def address_of(value: Any) -> int:
    """Return where the values of a plain tensor or of a local shard begin; else 0."""
    value = value.detach().to_local() if isinstance(value, DTensor) else value
    tensor = value.detach() if type(value) is torch.nn.Parameter else value
    return int(tensor.data_ptr()) if is_plain(tensor) else 0


def _search(state: object, rank: int) -> Iterator[tuple[Path, Any]]:
    """Yield each module, optimizer and DTensor. Those of the state itself come first."""
    waiting, seen, left = deque[tuple[Path, Any, int]]([((), state, 0)]), set[int](), SEARCHED_MAX
    while waiting and left > 0:
        path, value, depth = waiting.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        attributes = getattr(value, "__dict__", {})
        # A wrapper may derive from Optimizer without being initialized as one.
        if isinstance(value, Module | DTensor) or (
            isinstance(value, Optimizer) and "_optimizer_state_dict_post_hooks" in attributes
        ):
            yield path, value
        if isinstance(value, PerRank):
            waiting.appendleft(((*path, rank), value.value, depth))
        elif not depth and not is_stateful(value):
            waiting.extendleft([((*path, key), one, 0) for key, one in _inside(value, None)][::-1])
        elif depth < SEARCH_DEPTH and not isinstance(value, Module | ModuleType | type):
            inner = [*_inside(value, SEARCH_WIDTH), *_inside(attributes, SEARCH_WIDTH)]
            waiting += [((*path, key), one, depth + 1) for key, one in inner]
            left -= bool(depth)


def _inside(value: object, limit: int | None) -> Iterator[tuple[object, object]]:
    """Yield the entries of a dict, list or tuple that may lead to a module or an optimizer."""
    if isinstance(value, dict | list | tuple):
        for key, one in islice(
            value.items() if isinstance(value, dict) else enumerate(value), limit
        ):
            if type(one) not in SCALARS and not isinstance(key, torch.Tensor):
                yield key, one
