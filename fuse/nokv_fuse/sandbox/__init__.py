"""Confines the command of `nokv run --sandbox` with bubblewrap."""
