"""Buckets outside the volume: the sources of imports and the targets of exports."""
