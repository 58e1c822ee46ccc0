"""Continuous backup: the log and state images of each shard in the bucket."""
