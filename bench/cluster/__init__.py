"""Benchmarks of nodes: commands, shards, watches, garbage collection and failover."""
