"""Processes that answer the READs of a mounted snapshot beside its server."""
