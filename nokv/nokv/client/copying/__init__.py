"""Copy and move files within a shard, without transferring their data."""
