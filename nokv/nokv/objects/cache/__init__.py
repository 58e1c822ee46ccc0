"""Caches of file contents, in memory and on the local disk."""
