"""The result of a merge, and its conflicts."""

from __future__ import annotations

from typing import Final, NamedTuple

from nokv.client.versions.diff import Difference

CHANGED_TWICE: Final = "changed twice"
MOVED_TWICE: Final = "moved twice"
REMOVED_AND_CHANGED: Final = "removed and changed"
REMOVED_AROUND_IT: Final = "removed around it"
ONE_NAME: Final = "one name"
MOVED_INTO_EACH_OTHER: Final = "moved into each other"
LOCKED: Final = "locked"
DATABASE_AND_JOURNAL: Final = "database and journal"


class Conflict(NamedTuple):
    """Two changes that cannot both be kept."""

    kind: str
    """`changed twice`, `moved twice`, `removed and changed`, `removed around it`, `one name`,
    `moved into each other`, `locked` or `database and journal`."""
    path: str
    """Relative path in the target; in the source if the target lacks it."""
    their_path: str | None
    """Relative path in the source; None if the source lacks it."""
    ours: int | None
    """Generation in the target; 0 for directories and links; None if the target lacks it."""
    theirs: int | None
    """Generation in the source, likewise."""
    resolution: str = ""
    """`ours`, `theirs` or `text`; empty if it is not resolved."""


class MergeResult(NamedTuple):
    """A merge that was applied, or that a dry run found possible."""

    id: int
    """The merge's id in the log, for `undo_merge`; 0 for a dry run, or if nothing was new."""
    changes: tuple[Difference, ...]
    """The changes of the target, ordered by path. A removed directory is one row."""
    resolved: tuple[Conflict, ...]
    is_replaced: bool
    """Whether the whole directory was replaced, because the merge was too large for one command."""
    moved_base: bool
    """Whether the clone has another base now. An undo cannot restore it after a later merge."""
    ignored: tuple[str, ...] = ()
    """Additional ignore patterns, inherited from earlier merges in the other direction."""
    left_out: tuple[str, ...] = ()
    """The ignored paths at or below which the source has changes."""
    expect: str = ""
    """After a dry run, pass it to the merge or a discard, which then refuses unseen changes. After
    a merge, it serves a discard. Empty if the source has a new workspace with over 100,000 entries,
    or with a directory that the caller may not read."""
    texts: tuple[tuple[str, bytes], ...] = ()
    """The path and the new contents of each file that is merged by lines."""
