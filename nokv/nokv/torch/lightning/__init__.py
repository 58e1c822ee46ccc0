"""Checkpoints of Lightning that survive a kill, at a URL `nokv:///path` or on a mount."""

from __future__ import annotations

from nokv.torch.lightning.callback import ModelCheckpoint
from nokv.torch.lightning.storage import CheckpointIO

__all__ = ["CheckpointIO", "ModelCheckpoint"]
