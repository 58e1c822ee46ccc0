"""Three-way merges between a clone and its origin. `merger.py` is the entry (docs/merging.md)."""
