"""The git repositories in a merge. `merge.py` is the entry; see docs/reference/git.md."""
