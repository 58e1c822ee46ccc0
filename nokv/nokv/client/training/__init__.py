"""Publishes by many processes, the checkpoints of a run, and the snapshots that jobs read."""
