"""Buckets beside the volume: import from them, refresh, copy, and export to them."""
