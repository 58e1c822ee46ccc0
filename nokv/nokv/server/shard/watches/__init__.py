"""Watches: stream the changes of a directory to clients."""
