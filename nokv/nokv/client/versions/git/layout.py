"""The kinds of paths in a `.git` directory (gitrepository-layout(5))."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final


def _rule(pattern: bytes) -> Callable[[bytes], bool]:
    return lambda path: re.fullmatch(pattern, path, re.DOTALL) is not None


KEPT_REFS: Final = b"refs/remotes/nokv"
"""Contains the refs with which merges keep commits."""

UNFINISHED: Final = frozenset(
    b"MERGE_HEAD CHERRY_PICK_HEAD REVERT_HEAD rebase-merge rebase-apply sequencer".split()
)

is_kept_ref: Final = _rule(KEPT_REFS + rb"(/.*)?")
is_lock: Final = _rule(rb"(HEAD|index|packed-refs|refs/.*)\.lock")
is_index: Final = _rule(rb"index|sharedindex\.\w+")

is_checkout: Final = _rule(
    rb"HEAD|index|sharedindex\.\w+|packed-refs|logs(/HEAD|/refs(/.*)?)?"
    rb"|refs(/stash|/(heads|tags|remotes|notes)(/.*)?)?"
)
"""HEAD, the index and the usual refs with their logs. These make git run no command."""

is_other_state: Final = _rule(rb"shallow|reftable(/[^/]*)?")
"""Further harmless files, which merges do not understand."""

is_work: Final = _rule(b"|".join((*UNFINISHED, b"worktrees")))
"""Further top entries that belong together with HEAD and the refs."""

is_history: Final = _rule(rb"HEAD|packed-refs|(refs|reftable)/.*")

is_store: Final = _rule(rb"objects(/.*)?|lfs(/objects(/.*)?)?")

is_object: Final = _rule(
    rb"objects(/[0-9a-f]{2}(/[0-9a-f]+)?|/pack(/[\w-]+\.(pack|idx|rev|mtimes|promisor))?|/info)?"
    rb"|lfs(/objects(/[0-9a-f]+){0,3})?"
)
"""The files of the store that contain objects, and their directories."""

is_large_file: Final = _rule(rb"lfs/objects/([0-9a-f]{2})/([0-9a-f]{2})/\1\2[0-9a-f]{60}")

_SETTING: Final = (
    rb"hooks(/.*(?<!\.sample))?|config|(worktrees/[^/]*/)?config\.worktree|commondir"
    rb"|info/(?!refs\Z).*|objects/info/alternates|rebase-merge/git-rebase-todo"
)

is_setting: Final = _rule(_SETTING)
"""Hooks and config. This serves only for warnings, because no such list is complete."""

is_setting_of_tree: Final = _rule(rb"(.*/)?\.git(/(modules/.+/)?(%b))?" % _SETTING)
"""The same for the path of a file in a working tree. A file named `.git` counts too."""
