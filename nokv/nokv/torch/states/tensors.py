"""Create a tensor for a saved one that the state does not have yet."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Collection

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed import tensor as distributed
from torch.distributed.tensor import DeviceMesh, DTensor

from nokv.errors import InvalidArgument
from nokv.torch.states.tree import Node
from nokv.torch.states.values import is_sharded


def sharding_of(tensor: DTensor) -> bytes:
    """Return the `Node.sharding` of a tensor."""
    mesh = tensor.device_mesh
    return pickle.dumps((tuple(mesh.shape), mesh.mesh_dim_names, tensor.placements))


def new_tensor(
    node: Node,
    saved: dcp.TensorStorageMetadata,
    parameter: torch.Tensor | None,
    meshes: Collection[DeviceMesh],
) -> torch.Tensor:
    """Return a tensor that is sharded like its parameter, or else as it was at the save."""
    dtype = saved.properties.dtype
    if parameter is not None:
        if saved.size and saved.size == parameter.size():
            if isinstance(parameter, DTensor) or not is_sharded(parameter):
                return torch.empty_like(parameter, dtype=dtype)
            return copy.deepcopy(parameter).to(dtype=dtype)
        meshes = [parameter.device_mesh] if isinstance(parameter, DTensor) else []
    if not node.sharding or not meshes:
        return torch.empty(saved.size, dtype=dtype, device="cpu")
    shape, names, placements = pickle.loads(node.sharding)  # noqa: S301 - a part of the metadata
    fitting = [one for one in meshes if (one.ndim, one.mesh_dim_names) == (len(shape), names)]
    fitting = [one for one in fitting if tuple(one.shape) == shape] or fitting
    if len({str(one.mesh.tolist()) for one in fitting}) != 1:
        message = f"{node.name} was sharded on a mesh {names or shape}, which the state lacks"
        raise InvalidArgument(message, hint="put the optimizer itself into the state")
    return distributed.empty(saved.size, dtype=dtype, device_mesh=fitting[0], placements=placements)
