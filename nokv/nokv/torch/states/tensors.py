"""Choose the tensor into which each saved one is read: the state's own, or a new one."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed import tensor as distributed
from torch.distributed.tensor import DTensor

from nokv.errors import InvalidArgument
from nokv.torch.files.host import is_plain
from nokv.torch.files.read import Targets
from nokv.torch.states.models import Models, address_of
from nokv.torch.states.tree import Node
from nokv.torch.states.values import is_sharded


class Wanted(NamedTuple):
    """A saved tensor that the state asks for."""

    node: Node
    saved: dcp.TensorStorageMetadata
    own: Any
    """What the state has in its place."""
    owner: object
    """The nearest object whose `state_dict` has it."""
    parameter: torch.Tensor | None
    """The one whose moment it is."""
    targets: Targets


def sharding_of(tensor: DTensor) -> bytes:
    """Return the `Node.sharding` of a tensor."""
    mesh = tensor.device_mesh
    return pickle.dumps((tuple(mesh.shape), mesh.mesh_dim_names, tensor.placements))


def add_targets(wanted: Sequence[Wanted], models: Models) -> None:
    """Give each one a tensor.

    Names may share a tensor only at the start of a job, as a model and its best weights do. Then
    the module keeps it. A `PerRank` may still override a buffer.
    """

    def precedence(one: Wanted) -> tuple[bool, bool]:
        return not isinstance(one.owner, torch.nn.Module), not one.node.is_trained

    users: dict[object, Node] = {}
    for one in sorted(wanted, key=precedence):
        target = one.own
        if not _fits(one, models):
            target = _new(one, models)
            if is_plain(one.own) and is_plain(target):
                target = target.to(one.own.device)
            one.targets.new.add(one.node.name)
        elif address := address_of(target):
            key = address, tuple(target.shape), models.is_parameter(target) or id(one.targets)
            if users.setdefault(key, one.node).number != one.node.number:
                target = torch.empty_like(target)
        one.targets.values[one.node.name] = target


def _fits(one: Wanted, models: Models) -> bool:
    """Return whether the state's own value is filled. An object may have resized its tensors."""
    own, dtype = one.own, one.saved.properties.dtype
    if not isinstance(own, torch.Tensor) or torch.nn.parameter.is_lazy(own):
        return False
    if is_sharded(own) or models.is_parameter(own):
        return True
    if one.owner is None:  # a sum may begin as `torch.tensor(0)`
        return bool(torch.can_cast(dtype, own.dtype))
    return bool((own.shape, own.dtype, own.layout) == (one.saved.size, dtype, torch.strided))


def _new(one: Wanted, models: Models) -> torch.Tensor:
    """Return a tensor that is sharded like its parameter, or else as it was at the save."""
    node, size, dtype = one.node, one.saved.size, one.saved.properties.dtype
    known = list(models.layouts.values())
    if (parameter := one.parameter) is not None:
        if size and size == parameter.size():
            if isinstance(parameter, DTensor) or not is_sharded(parameter):
                return torch.empty_like(parameter, dtype=dtype)
            return copy.deepcopy(parameter).to(dtype=dtype)
        known = [parameter] if isinstance(parameter, DTensor) else []
    elif not node.holders and one.owner is not None and len(one.saved.chunks) > 1:
        alike = [tensor for tensor in known if tensor.shape == size]
        if len(alike) == 1:  # 0.3.0 has not recorded the sharding
            return torch.empty_like(alike[0], dtype=dtype)
    if not node.sharding or not known:
        return torch.empty(size, dtype=dtype, device=models.device_for(node.device))
    shape, names, placements = pickle.loads(node.sharding)  # noqa: S301 - a part of the metadata
    meshes = {tensor.device_mesh for tensor in known}
    fitting = [mesh for mesh in meshes if (mesh.ndim, mesh.mesh_dim_names) == (len(shape), names)]
    fitting = [mesh for mesh in fitting if tuple(mesh.shape) == shape] or fitting
    if len({str(mesh.mesh.tolist()) for mesh in fitting}) != 1:
        message = f"{node.name} was sharded on a mesh {names or shape}, which the state lacks"
        raise InvalidArgument(message, hint="put the optimizer itself into the state")
    return distributed.empty(size, dtype=dtype, device_mesh=fitting[0], placements=placements)
