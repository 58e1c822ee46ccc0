"""Copies of a local checkout that have a branch of their own, as a git worktree has."""
