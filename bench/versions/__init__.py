"""Benchmarks of snapshots, clones, private copies and merges."""
