"""The result of a merge, and its conflicts."""

from __future__ import annotations

from collections.abc import Callable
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


class GitCommit(NamedTuple):
    """A commit that a merge brings."""

    id: str
    author: str
    subject: str
    """The first line of its message."""


class GitRepository(NamedTuple):
    """The effect of a merge on one git repository."""

    path: str
    """Relative path of its `.git`, or of a submodule's directory in there."""
    outcome: str
    """`branch`: HEAD, branches and index remain. `followed`: they get the source's changes. `new`
    or `removed`: the whole repository. `files`: its files were merged one by one."""
    summary: str
    """The outcome in a sentence, with the move of HEAD, or the reason why it remains."""
    refs: tuple[str, ...] = ()
    """The refs that keep commits which no branch has, such as `nokv/a/main-0c1f5e7a`."""
    commits: tuple[GitCommit, ...] = ()
    """The newest 100 of the source's commits that the target's HEAD lacked."""
    warnings: tuple[str, ...] = ()
    next_steps: tuple[tuple[str, str], ...] = ()
    """A purpose and a shell command for each way to go on, to run in the target."""
    is_partial: bool = False
    """Config, hooks, staged contents or an unfinished operation remain only in the source."""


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
    repositories: tuple[GitRepository, ...] = ()
    """The git repositories that the source has changed, unless `git` is `files`."""
    skipped: tuple[str, ...] = ()
    """Those of `left_out` that `skip_ignored` has chosen."""
    warnings: tuple[str, ...] = ()
    """In a git repository: of ignored files that the target loses, and of hooks outside `.git`."""
    rebuilt: tuple[str, ...] = ()
    """The directories that a large merge replaces whole. Programs must enter them again."""

    @property
    def working_changes(self) -> tuple[Difference, ...]:
        """The `changes` outside the directories that `repositories` describes."""
        described = tuple(f"{one.path}/" for one in self.repositories)
        return tuple(one for one in self.changes if not one.path.startswith(described))


OnPlan = Callable[[MergeResult], object]
