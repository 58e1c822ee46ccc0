"""Benchmarks of the mount."""
