"""Split one rank's state into the values to store and a description for rank 0."""

from __future__ import annotations

import io
import pickle
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final, Literal

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import WriteItemType
from torch.distributed.tensor import DTensor

from nokv.errors import InvalidArgument
from nokv.torch.files.host import Value, is_plain
from nokv.torch.states import optimizers, values
from nokv.torch.states.models import Models
from nokv.torch.states.tensors import sharding_of
from nokv.torch.states.tree import Node
from nokv.torch.states.values import Path, PerRank, contains, name_of

Scope = Literal["", "module", "optimizer"]

_BYTES: Final = dcp.WriteItem(MetadataIndex(""), WriteItemType.BYTE_IO)


@dataclass
class Part:
    """A value or container of one rank's state."""

    node: Node
    """It gets its children when the ranks' parts are merged."""
    scope: Scope
    children: dict[Any, Part] = field(default_factory=dict)
    items: list[tuple[int, dcp.WriteItem]] = field(default_factory=list)
    """The shards of a value, each with its number among the rank's values."""
    form: object = None
    """A tensor's shape and data type, or a set's members: their pickles vary between processes."""
    is_live: bool = False
    """It has shards or the trained parts of an object, so it is no copy from the last load."""
    is_needed: bool = False
    """It has trained parts or a `PerRank`, so nothing of another rank can replace it."""
    may_differ: bool = False
    """Ranks often have different values for it."""
    has_dtensors: bool = False


def describe(state: dict[str, Any], models: Models, rank: int) -> tuple[Part, list[Value]]:
    """Return the description, and the values. Tensors are not copied."""
    describer = _Describer(models, rank)
    return describer.part(state, (), ""), describer.values


class _Describer:
    def __init__(self, models: Models, rank: int) -> None:
        self.values: list[Value] = []
        self._numbers: dict[object, int] = {}
        self._models = models
        self._rank = rank

    def part(self, value: Any, path: Path, scope: Scope) -> Part:
        if values.is_stateful(value):
            if isinstance(value, torch.nn.Module | torch.optim.Optimizer):
                scope = "module" if isinstance(value, torch.nn.Module) else "optimizer"
            state = self._models.get_state(value)
            part = self.part(dict(state) if state is value else state, path, scope)
            part.is_live |= part.is_needed
            return part
        if isinstance(value, PerRank):
            return self._branch(Node("ranks"), {self._rank: value.value}, path, scope)
        if not _is_branch(value):
            return self._leaf(value, path, scope)
        node = Node("dict" if isinstance(value, Mapping) else "list", container=_container(value))
        if values.is_optimizer_state(value):
            scope, (value, node.parameters) = "optimizer", optimizers.to_save(value, self._models)
        elif values.is_module_state(value):
            scope = "module"
        return self._branch(node, values.entries_of(value), path, scope)

    def _branch(self, node: Node, entries: Mapping[Any, Any], path: Path, scope: Scope) -> Part:
        children = {key: self.part(one, (*path, key), scope) for key, one in entries.items()}
        is_live = any(one.is_live for one in children.values())
        is_needed = node.kind == "ranks" or any(one.is_needed for one in children.values())
        part = Part(node, scope, children, is_live=is_live, is_needed=is_needed)
        part.has_dtensors = any(one.has_dtensors for one in children.values())
        return part

    def _leaf(self, value: Any, path: Path, scope: Scope) -> Part:
        part = Part(node := Node("value"), scope, is_live=values.is_sharded(value))
        if isinstance(value, torch.Tensor):
            part.items, part.form = self._shards(value), (tuple(value.size()), value.dtype)
            node.number = next((number for number, _ in part.items), 0)
            node.device = "" if part.is_live or value.is_cpu else value.device.type
            is_parameter = self._models.is_parameter(value)
            part.may_differ = is_parameter is False
            if is_parameter is None and scope == "module":  # the state has only its `state_dict`
                is_parameter = str(path[-1]).endswith(("weight", "bias"))
            node.is_trained = bool(is_parameter) or part.is_live or scope == "optimizer"
        else:
            part.items, part.may_differ = [(self._add(_pickled(value, path)), _BYTES)], True
            part.form = sorted(map(repr, value)) if isinstance(value, set | frozenset) else None
            node.is_trained = scope == "optimizer" and isinstance(value, int | float)
        if isinstance(value, DTensor):
            node.sharding, part.has_dtensors = sharding_of(value), True
        part.is_needed = node.is_trained
        return part

    def _shards(self, tensor: torch.Tensor) -> list[tuple[int, dcp.WriteItem]]:
        planner = dcp.DefaultSavePlanner(flatten_state_dict=False)
        planner.set_up_planner({"": tensor})
        items = planner.create_local_plan().items
        return [(self._add(planner.resolve_data(one).detach()), one) for one in items]

    def _add(self, value: Any) -> int:
        """Return a value's number. Tied weights share one."""
        key: object = len(self.values)
        if is_plain(value) and not (value.is_conj() or value.is_neg()):
            key = value.device, value.data_ptr(), value.dtype, tuple(value.shape), value.stride()
        if key not in self._numbers:
            self._numbers[key] = len(self.values)
            self.values.append(value)
        return self._numbers[key]


def _is_branch(value: object) -> bool:
    """Return whether a value's entries get their own names: as in torch, or if they must."""
    if isinstance(value, list):
        inner = (one for one in value if type(one) not in values.SCALARS)
        return any(values.is_target(one) or _is_branch(one) for one in inner)
    if isinstance(value, tuple):
        return contains(value, values.is_live)
    return isinstance(value, Mapping)


def _container(value: object) -> bytes:
    """Return the `Node.container` of a value."""
    with suppress(pickle.PickleError, AttributeError, TypeError):  # as for a local class
        if isinstance(value, dict):
            return pickle.dumps(values.emptied(value))
        if isinstance(value, list | tuple):
            return pickle.dumps(type(value))
    return b""


def _pickled(value: object, path: Path) -> io.BytesIO:
    """Return the pickle of a value. Refuse one that would return as a useless copy."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, inner: object) -> Any:
            if values.is_sharded(inner) or isinstance(inner, PerRank):
                kinds = f"a {type(value).__name__} with a {type(inner).__name__}"
                hint = "use a dict, or give it state_dict and load_state_dict"
                raise InvalidArgument(f"{name_of(path)} is {kinds}", hint=hint)
            return NotImplemented

    module = SimpleNamespace(__name__="pickle", Pickler=Pickler)
    try:
        torch.save(value, found := io.BytesIO(), module)
    except Exception as error:
        error.add_note(f"In the state: {name_of(path)}")
        raise
    return found
