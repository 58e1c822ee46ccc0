"""Checkpoints of training jobs."""
