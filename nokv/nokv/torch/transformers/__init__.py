"""Checkpoints of the `Trainer` of transformers that survive a kill, and the loss of a machine."""

from __future__ import annotations

from nokv.torch.transformers.hooks import BEST, attach

__all__ = ["BEST", "attach"]
