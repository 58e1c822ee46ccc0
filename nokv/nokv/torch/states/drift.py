"""Estimate how far two ranks' copies of a tensor differ.

With tensor parallelism, each rank computes the gradients of the layers that are not split. Some GPU
kernels add in a varying order, so these copies drift apart.
"""

from __future__ import annotations

import math
import random
from typing import Final, TypeAlias

import torch

from nokv.torch.files.host import Value, is_plain

DRIFT_DEFAULT: Final = 0.01
SAMPLED: Final = 1024

Sample: TypeAlias = list[complex] | None
"""None for a value that cannot drift, such as a count."""


def sample_of(value: Value) -> Sample:
    """Return some of a tensor's values, from the same places on each rank."""
    tensor: torch.Tensor = value
    if not (is_plain(tensor) and (tensor.is_floating_point() or tensor.is_complex())):
        return None
    places = random.Random(0).sample(range(tensor.numel()), min(SAMPLED, tensor.numel()))
    tensor = torch.atleast_1d(tensor)
    index = torch.unravel_index(torch.tensor(places, device=tensor.device), tensor.shape)
    return list(tensor[index].tolist())


def drift_of(kept: Sample, other: Sample) -> float:
    """Return their distance as a share of the norm of `kept`; NaN if they cannot be compared."""
    if kept is None or other is None:
        return math.nan
    distance = math.hypot(*(abs(a - b) for a, b in zip(kept, other, strict=True) if a != b))
    norm = math.hypot(*filter(math.isfinite, map(abs, kept)))
    return distance and (distance / norm if norm else math.inf)
