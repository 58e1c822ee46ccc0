"""The merge command. `merge.py` is the entry."""
