"""Fill one rank's state from a checkpoint. docs/reference/torch.md has the rules."""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
import torch.distributed.checkpoint as dcp

from nokv.errors import InvalidArgument
from nokv.torch.files.read import Targets
from nokv.torch.states import values
from nokv.torch.states.buffers import create_buffers
from nokv.torch.states.models import Models, bare, is_zero
from nokv.torch.states.optimizers import Match
from nokv.torch.states.tensors import Wanted, add_targets
from nokv.torch.states.tree import Node, tree_of
from nokv.torch.states.values import Path, PerRank, contains, entries_of, name_of

_OPTIMIZER: Final = ("state", "param_groups")

Finish = Callable[[], Any]
"""Returns a loaded value, after the targets are read."""


class _Place(NamedTuple):
    """Where a value lies in the state."""

    path: Path = ()
    owner: object = None
    """The nearest object whose `state_dict` has it."""
    is_top: bool = False
    """It is that `state_dict` itself."""
    is_of_lowest: bool = False
    """The ranks disagreed about that object, so it comes from the lowest one."""
    parameter: torch.Tensor | None = None
    """The one whose moments it belongs to."""

    def below(self, key: object) -> _Place:
        return self._replace(path=(*self.path, key), is_top=False)


class Loading:
    """One load on one of `count` ranks. Call `read`, and then `finish`."""

    def __init__(
        self,
        metadata: dcp.Metadata,
        fill: Callable[[Targets], None],
        models: Models,
        rank: int,
        count: int,
    ) -> None:
        self._tensors = metadata.state_dict_metadata
        self._root = tree_of(metadata)
        self._fill = fill
        self._models = models
        self._rank = rank
        self._count = count
        self._has_same_ranks = self._root.holders.bit_length() == count
        self._targets = Targets(models.device_for)
        self._own_targets = Targets(models.device_for)
        """Those of a `PerRank`. They are read last, because they may be a model's buffers."""
        self._wanted: list[Wanted] = []
        self._steps: list[Finish] = []

    def read(self, state: dict[str, Any]) -> None:
        """Fill the state's tensors. If a name is missing, this raises before it changes any."""
        self._steps.insert(0, self._plan(state, self._root, _Place()))
        self._steps.insert(1, lambda: self._fill(self._own_targets))
        self._read_targets()

    def _read_targets(self) -> None:
        add_targets(self._wanted, self._models)
        self._fill(self._targets)

    def finish(self) -> None:
        """Pass the values to the state's objects and containers."""
        while self._steps:
            self._steps.pop(0)()

    def _plan(self, own: Any, node: Node | None, at: _Place) -> Finish:
        """Add the targets of a value."""
        if node is not None and node.kind == "ranks":
            node = self._of_rank(node, at)
        if isinstance(own, PerRank):
            return self._plan_marked(own, node, at)
        if values.is_stateful(own):
            return self._plan_object(own, node, at)
        if node is None:
            if not _is_hollow(own) or (
                at.owner is not None and not at.is_top and self._root.holders
            ):
                raise _missing(at.path)
            return lambda: own
        if node.kind == "value":
            return self._plan_value(own, node, at)
        if isinstance(own, torch.Tensor) and at.owner is None:
            raise _missing(at.path)
        if values.is_optimizer_state(own) and "param_groups" in node.children:
            if optimizer := self._models.optimizer_of(own):
                return self._plan_optimizer(optimizer, own, node, at)
            if at.owner is not None:
                own = _without_unsaved_moments(own, node)
        return (self._plan_list if node.kind == "list" else self._plan_dict)(own, node, at)

    def _now(self, own: object, node: Node, at: _Place) -> Any:
        """Load a value on which the rest of the plan depends."""
        others = self._targets, self._wanted
        self._targets, self._wanted = Targets(self._models.device_for), []
        finish = self._plan(own, node, at)
        self._read_targets()
        self._targets, self._wanted = others
        return finish()

    # ------------------------------------------------------------ ranks

    def _of_rank(self, node: Node, at: _Place) -> Node | None:
        if not self._has_same_ranks:
            counts = f"{self._root.holders.bit_length()} ranks, but this job has {self._count}"
            hint = "use the same number, or leave it out of the state for this load"
            raise InvalidArgument(f"{name_of(at.path)} was saved for each of {counts}", hint=hint)
        found = node.children.get(self._rank)
        return self._of_rank(found, at) if found and found.kind == "ranks" else found

    def _plan_marked(self, own: PerRank[Any], node: Node | None, at: _Place) -> Finish:
        if node is not None and any(one.differs for one in node.walk()):
            text = f"{name_of(at.path)} was saved without PerRank, so all ranks get the same value"
            warnings.warn(text, stacklevel=1)
        is_late, others = at.owner is None, self._targets
        if is_late:
            self._targets = self._own_targets
        position, loaded = len(self._steps), self._plan(own.value, node, at)
        self._targets = others

        def finish() -> object:
            own.value = loaded()
            return own

        if not is_late:
            return finish
        self._steps.insert(position, finish)
        return lambda: own

    def _held(self, node: Node, at: _Place) -> dict[Any, Node]:
        """Return the entries that this rank had; all of them if that is unknown."""
        bit = 1 << self._rank if self._has_same_ranks else 0
        if at.is_of_lowest or node.differs:
            bit = node.holders & -node.holders
        if not bit & node.holders:
            return node.children
        return {key: one for key, one in node.children.items() if one.holders & bit}

    # ------------------------------------------------------------ objects

    def _plan_object(self, own: Any, node: Node | None, at: _Place) -> Finish:
        below = list(node.walk()) if node else []
        differs = any(one.differs for one in below) and not any(one.is_trained for one in below)
        at = _Place(at.path, own, is_top=True, is_of_lowest=differs)
        if isinstance(own, torch.nn.Module) and any(one.is_meta for one in own.parameters()):
            message = f"{name_of(at.path)} is on the meta device, which has no memory"
            raise InvalidArgument(message, hint="call its to_empty before the load")
        if isinstance(own, torch.nn.Module) and node is not None:
            create_buffers(own, node, self._tensors)
        # A new ZeroRedundancyOptimizer cannot return the state that one rank has consolidated.
        is_consolidated = is_zero(own) and node is not None and "state" in node.children
        state = {} if is_consolidated else self._models.get_state(own)
        loaded = self._plan(dict(state) if state is own else state, node, at)

        def finish() -> object:
            found = loaded()
            # 0.3.0 has pickled some wrappers whole.
            if node and node.kind == "value" and not node.holders and type(found) is type(own):
                found = found.state_dict()
            self._models.set_state(own, found)
            return own

        return finish

    def _plan_optimizer(
        self, optimizer: torch.optim.Optimizer, own: Mapping[str, Any], node: Node, at: _Place
    ) -> Finish:
        saved = node.children["param_groups"]
        groups = self._now(None, Node("list", saved.children), at.below("param_groups"))
        by_position = dict(zip(saved.children, groups, strict=True))
        held = [by_position[one] for one in self._held(saved, at)]
        match = Match(optimizer, own, node, groups=groups, held=held, models=self._models)
        moments = {}
        for key, one in match.moments.items():
            place = at.below("state").below(key)._replace(parameter=match.parameters.get(key))
            moments[key] = self._plan(match.own["state"].get(key), one, place)
            if match.is_fsdp:
                self._check_whole(one, place)
        other = {key: one for key, one in own.items() if key not in _OPTIMIZER}
        children = {key: one for key, one in node.children.items() if key not in _OPTIMIZER}
        rest = self._plan(other, Node("dict", children, holders=node.holders), at)

        def finish() -> object:
            state = {key: one() for key, one in moments.items()}
            self._steps.append(lambda: match.restore_precision(state))
            return match.to_load({"state": state, "param_groups": match.groups, **rest()})

        return finish

    def _check_whole(self, moments: Node, at: _Place) -> None:
        for one in moments.walk():
            size = getattr(self._tensors.get(one.name), "size", ())
            if size and at.parameter is not None and size != at.parameter.size():
                message = f"{one.name} does not have the shape of its parameter"
                raise InvalidArgument(message, hint="load this step without the optimizer")

    # ------------------------------------------------------------ values and containers

    def _plan_value(self, own: Any, node: Node, at: _Place) -> Finish:
        targets, saved = self._targets, self._tensors[node.name]
        if not isinstance(saved, dcp.TensorStorageMetadata):
            targets.values[node.name] = None
            # The pickles in a `state_dict` are left to its object.
            own = own if at.owner is None else None
            return lambda: values.restored(own, targets.values[node.name])
        self._wanted.append(Wanted(node, saved, own, at.owner, at.parameter, targets))
        return lambda: targets.values[node.name]

    def _plan_list(self, own: object, node: Node, at: _Place) -> Finish:
        items = list(own) if isinstance(own, list | tuple) else []
        nodes: list[Node | None] = list(self._held(node, at).values())
        is_omitted = not self._root.holders and _is_hollow(items[len(nodes) :])
        if at.owner is None:
            keeps_length = contains(items, values.is_target)
        else:
            keeps_length = is_omitted or contains(items, self._is_fixed)
        if keeps_length:
            nodes += [None] * (len(items) - len(nodes))
        items += [None] * (len(nodes) - len(items))
        parts = [self._plan(items[n], one, at.below(n)) for n, one in enumerate(nodes)]

        def finish() -> object:
            loaded = [part() for part in parts]
            if isinstance(own, list) and at.owner is None:
                own[:] = loaded
                return own
            kind = _container(node, type(own) if isinstance(own, tuple) else list)
            return getattr(kind, "_make", kind)(loaded)

        return finish

    def _plan_dict(self, own: Any, node: Node, at: _Place) -> Finish:
        is_omitted = not self._root.holders and not node.children
        if is_omitted and isinstance(own, list) and _is_hollow(own):
            return lambda: own
        entries = own if isinstance(own, Mapping) else {}
        chosen = self._choose(entries, node, at)
        parts = {
            key: self._plan(entries.get(key), one, at.below(key)) for key, one in chosen.items()
        }

        def finish() -> object:
            found = {key: part() for key, part in parts.items()}
            if at.owner is None and isinstance(own, MutableMapping):
                loaded = own
                if list(own) != list(found):
                    loaded.clear()
            else:  # a `state_dict` may be the object's own dict
                loaded = values.emptied(own) if isinstance(own, dict) else {}
                loaded = loaded if values.is_module_state(own) else _container(node, loaded)
            for key, value in found.items():  # `update` of a Counter would add
                loaded[key] = value
            return loaded

        return finish

    def _choose(self, own: Mapping[Any, Any], node: Node, at: _Place) -> dict[Any, Node | None]:
        """Return the keys that a dict will have, each with its node; None if that is missing."""
        is_model = values.is_module_state(own) or (
            at.is_top and isinstance(at.owner, torch.nn.Module)
        )
        spelling = bare if is_model else str
        spelled = {spelling(key): one for key, one in node.children.items() if key not in own}
        asked = {key: node.children.get(key) or spelled.pop(spelling(key), None) for key in own}
        has_targets = contains(own, values.is_target)
        if not at.path or (has_targets and (is_model or not self._is_flexible(own, node, at))):
            return asked
        held = node.children if at.owner is None else self._held(node, at)
        keys = {one: key for key, one in asked.items()}
        found: dict[Any, Node | None] = {
            # Torch's own checkpoints have each key as text.
            keys.get(one, key) if isinstance(key, str) and not node.holders else key: one
            for key, one in node.children.items()
            if key in held or one in keys or (one.is_of_rank and not has_targets)
        }
        for key, one in asked.items():
            if one is None and at.owner is not None and self._is_required(own[key], at):
                found[key] = None
        return found

    def _is_flexible(self, own: Mapping[Any, Any], node: Node, at: _Place) -> bool:
        """Return whether a dict with tensors gets the saved entries instead of its own."""
        if at.parameter is not None:
            return True
        if at.owner is None or not node.holders or any(map(self._is_weight, own.values())):
            return False
        return self._has_same_ranks or all(
            one.holders == node.holders for one in node.children.values()
        )

    def _is_required(self, own: object, at: _Place) -> bool:
        """Return whether an object needs an entry even if the checkpoint lacks it."""
        if at.is_top or (_is_hollow(own) and not self._root.holders):
            return True
        return at.parameter is None and contains(own, self._is_fixed)

    def _is_weight(self, value: object) -> bool:
        return values.is_sharded(value) or bool(self._models.is_parameter(value))

    def _is_fixed(self, value: object) -> bool:
        """Return whether a job has a value from its start, so that a load must not drop it."""
        return self._is_weight(value) or values.is_live(value) or values.is_module_state(value)


def _is_hollow(value: object) -> bool:
    """Return whether a value consists of empty dicts, for which torch stores nothing."""
    is_container = isinstance(value, Mapping) or (isinstance(value, list) and len(value) > 0)
    return is_container and all(map(_is_hollow, entries_of(value).values()))


def _without_unsaved_moments(own: Mapping[str, Any], node: Node) -> Mapping[str, Any]:
    """Empty the moments that torch's `get_state_dict` has invented for unused parameters."""
    saved = node.children.setdefault("state", Node("dict"))
    known = set(map(str, saved.children))
    unsaved: dict[Any, Any] = {key: {} for key in own["state"] if str(key) not in known}
    saved.children |= {key: Node("dict", holders=saved.holders) for key in unsaved}
    return {**own, "state": {**own["state"], **unsaved}}


def _container(node: Node, default: object) -> Any:
    with suppress(EOFError, AttributeError, ImportError):  # this program may lack the class
        return pickle.loads(node.container)  # noqa: S301 - a part of the metadata
    return default


def _missing(path: Path) -> RuntimeError:
    """Return the error that torch raises."""
    return RuntimeError(f"Missing key in checkpoint state_dict: {name_of(path)}.")
