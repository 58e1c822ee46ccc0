"""The result of a fetch."""

from __future__ import annotations

from typing import NamedTuple

from nokv.client.versions.merging.results import GitCommit


class Fetched(NamedTuple):
    """The work of a private copy, as a branch in the original's repository."""

    ref: str
    """Such as `nokv/fix/work`."""
    commit: str
    """The id of its tip."""
    has_uncommitted: bool
    """Whether the fetch has made that commit, of files that the copy has not committed."""
    commits: tuple[GitCommit, ...]
    """The newest 100 commits that the original's HEAD lacks."""
    kept: tuple[str, ...]
    """Further refs, for the previous tip and for the copy's other branches, tags and stashes."""
    warnings: tuple[str, ...]
    next_steps: tuple[tuple[str, str], ...]
    """A purpose and a shell command for each way to go on, to run in the original."""
