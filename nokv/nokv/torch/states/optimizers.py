"""Match the moments of an optimizer with its parameters, by number or by name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.optim import Optimizer

from nokv.errors import InvalidArgument
from nokv.torch.states.models import Models, bare, is_split, parameters_of, sharded_states
from nokv.torch.states.tree import Node
from nokv.torch.states.values import entries_of

State = Mapping[str, Any]
"""Has `state` and `param_groups`. Both refer to a parameter by its key: a number or a name."""


def _keys_in(groups: Sequence[State]) -> list[Any]:
    return [key for group in groups for key in group["params"]]


def to_save(state: State, models: Models) -> tuple[State, dict[Any, tuple[str, str]]]:
    """Return an optimizer's state as it is saved, and its `Node.parameters`."""
    optimizer = models.optimizer_of(state)
    if optimizer and models.is_named(optimizer) and (module := models.fsdp_of(optimizer)):
        state, optimizer = _unflattened(module, optimizer, state), None
    keys = _keys_in(state["param_groups"])
    if optimizer is None:
        return state, dict.fromkeys(keys, ("", ""))
    names = models.names_in(optimizer)
    if names and models.is_named(optimizer):
        named, keys = dict(zip(keys, names, strict=True)), names
        groups = [
            {**one, "params": [named[key] for key in one["params"]]}
            for one in state["param_groups"]
        ]
        moments = {named.get(key, key): one for key, one in state["state"].items()}
        state = {**state, "state": moments, "param_groups": groups}
    found = zip(keys, names or [""] * len(keys), parameters_of(optimizer), strict=True)
    return state, {key: (name, str(one.dtype)) for key, name, one in found}


def _unflattened(module: torch.nn.Module, optimizer: Optimizer, state: State) -> State:
    with sharded_states(module) as group:
        found = FullyShardedDataParallel.optim_state_dict(module, optimizer, state, group)
    return {**state, **found}


class Match:
    """The saved moments and options that belong to each parameter of an optimizer.

    Args:
        optimizer: the one to load.
        own: its `state_dict`.
        saved: its node in the checkpoint.
        groups: the saved parameter groups of all pipeline stages.
        held: those of this rank's stage.
        models: those of the state.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        own: State,
        saved: Node,
        *,
        groups: Sequence[State],
        held: Sequence[State],
        models: Models,
    ) -> None:
        self._optimizer = optimizer
        self._known = saved.parameters or {}
        self._module = None
        names, tensors = models.names_in(optimizer), parameters_of(optimizer)
        moments, listed = saved.children.get("state", Node("dict")).children, _keys_in(groups)
        if not saved.holders and str in map(type, listed) and moments.keys() - set(listed):
            # 0.3.0 has saved the moments of all pipeline stages, but the groups of only one.
            if not names:
                raise InvalidArgument("the optimizer of a pipeline stage loads only with its model")
            listed = [*names, *listed, *moments]
        by_name = {
            bare(key if isinstance(key, str) else self._known.get(key, [""])[0]): key
            for key in listed
        }
        module = models.fsdp_of(optimizer) if models.is_named(optimizer) else None
        # Where it worked, 0.3.0 has saved the flat parameters of the older FSDP by number.
        if module is not None and ("" not in by_name or (moments and is_split(module))):
            self._module, own = module, _unflattened(module, optimizer, {**own, "state": {}})
            names = [bare(one) for one in _keys_in(own["param_groups"])]
            shards = {bare(name): one for name, one in models.get_state(module).items()}
            tensors = [shards[name] for name in names]
        self.own = own
        keys = _keys_in(own["param_groups"])
        self.parameters = dict(zip(keys, tensors, strict=True))
        # Further saved parameters must belong to other stages, or they would stop training.
        further = by_name.keys() - set(names)
        if names and by_name.keys() >= set(names) and not further & models.names():
            self._saved_keys = {key: by_name[name] for key, name in zip(keys, names, strict=True)}
        else:
            _check_sizes(own["param_groups"], held)
            self._saved_keys = dict(zip(keys, _keys_in(held), strict=True))
        self.groups = self._options(groups, held)
        self.moments = self._moments(moments, set(map(str, listed)))

    def _options(self, groups: Sequence[State], held: Sequence[State]) -> list[State]:
        by_key = {key: group for group in (*groups, *held) for key in group["params"]}
        found: list[State] = []
        for at, own in enumerate(self.own["param_groups"]):
            saved = held[at] if at < len(held) else own
            if own["params"]:
                saved = by_key.get(self._saved_keys[own["params"][0]], saved)
            found.append({**saved, **{k: own[k] for k in ("params", "param_names") if k in own}})
        return found

    def _moments(self, saved: Mapping[Any, Node], keys: set[str]) -> dict[Any, Node]:
        """Return them by the optimizer's own keys, with the entries that belong to no parameter."""
        own = {str(theirs): key for key, theirs in self._saved_keys.items()}
        return {
            own.get(str(key), key): node
            for key, node in saved.items()
            if str(key) in own or str(key) not in keys
        }

    @property
    def is_fsdp(self) -> bool:
        """Whether the moments will be flattened for the older FSDP."""
        return self._module is not None

    def to_load(self, state: State) -> State:
        """Return the loaded state as the optimizer takes it."""
        if self._module is None:
            return state
        with sharded_states(self._module) as group:
            convert = FullyShardedDataParallel.optim_state_dict_to_load
            return {**state, **convert(self._module, self._optimizer, state, group=group)}

    def restore_precision(self, moments: Mapping[Any, Any]) -> None:
        """Undo that torch rounds each loaded moment to the data type of its parameter."""
        for key, parameter in self.parameters.items():
            was = self._known.get(self._saved_keys[key], ("", ""))[1]
            if not self.is_fsdp and was == str(parameter.dtype):
                own = self._optimizer.state.get(parameter, {})
                for name, saved in entries_of(moments.get(key)).items():
                    now = own.get(name)
                    if torch.is_tensor(saved) and torch.is_tensor(now) and now.dtype != saved.dtype:
                        own[name] = saved.to(now.device)


def _check_sizes(own: Sequence[State], saved: Sequence[State]) -> None:
    ours, theirs = ([len(one["params"]) for one in groups] for groups in (own, saved))
    if ours != theirs:
        message = f"the saved optimizer has groups of {theirs} parameters, and this one of {ours}"
        raise InvalidArgument(message, hint="give it the same groups before the load")
