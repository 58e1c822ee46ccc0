"""Atomic checkpoints of many ranks, and datasets that do not change, for PyTorch.

run = nokv.torch.Checkpoints("/team/run", keep=3)
run.save(state, step, fields={"val_loss": 0.3})  # on every rank
run.load(state)

`nokv.torch.lightning` and `nokv.torch.transformers` have the hooks for those libraries.
"""

from __future__ import annotations

from importlib.util import find_spec

from nokv._guard import install_hint

if find_spec("torch") is None:
    raise ModuleNotFoundError(f"nokv.torch needs PyTorch; {install_hint('torch')}", name="torch")

from nokv.torch.checkpoints import Checkpoints
from nokv.torch.dataset import Dataset, Sample
from nokv.torch.randomness import RandomState
from nokv.torch.reader import StorageReader
from nokv.torch.states.buffers import Buffers
from nokv.torch.states.values import PerRank
from nokv.torch.writer import StorageWriter

__all__ = [
    "Buffers",
    "Checkpoints",
    "Dataset",
    "PerRank",
    "RandomState",
    "Sample",
    "StorageReader",
    "StorageWriter",
]
