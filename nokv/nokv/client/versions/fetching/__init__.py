"""Bring the work in a private copy into the original's git repository, as a branch."""
