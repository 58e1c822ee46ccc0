"""Versions of a directory: snapshots, clones, private copies, diffs, logs and merges."""
