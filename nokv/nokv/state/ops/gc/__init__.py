"""Garbage collection: delete unneeded records, and decide which objects may be deleted."""
