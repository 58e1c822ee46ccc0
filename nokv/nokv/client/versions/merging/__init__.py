"""Three-way merges between a clone and its origin. `merger.py` is the entry.

See docs/guides/merging.md.
"""
