"""How far a merge trusts the repositories of its source. This module does not load dulwich."""

from __future__ import annotations

from typing import Final, NamedTuple

from nokv.client.paths import decode_name
from nokv.client.versions.merging.identity import MergeFile, MergeFiles
from nokv.client.versions.merging.states import Item
from nokv.client.versions.merging.view_matching import SOURCE
from nokv.errors import InvalidArgument, NokvError, NotSupported, PermissionDenied, quoted
from nokv.types.merges import SidesReply

AUTO: Final = "auto"
BRANCH: Final = "branch"
FILES: Final = "files"

GIT: Final = b".git"

UNFOLLOWED: Final = b"**/././.git"
"""The pattern that a merge stores if the target has not followed the source.

In the other direction it means `branch`, and to older clients `--ignore .git`. Otherwise the
commits would look as if the other side had removed them."""

WORKSPACE_ENTRIES_MAX: Final = 1_000_000
"""Entries of a new workspace that are searched for a repository."""


class Policy(NamedTuple):
    """The rules for all repositories of one merge."""

    mode: str
    is_trusted: bool
    """Hooks and config may arrive, because their author had the caller's rights anyway."""
    label: str
    """Names the source in the refs that keep its commits."""
    is_undo: bool
    is_update: bool
    """As `SidesReply.is_update`."""
    left_out: tuple[bytes, ...]
    """As `SidesReply.left_out`."""

    @property
    def is_off(self) -> bool:
        """Whether `.git` is a directory like any other."""
        return self.mode == FILES and self.is_trusted


def check_mode(given: str | None) -> None:
    """Raise InvalidArgument unless this is a value of the option `git`."""
    if given not in (None, AUTO, BRANCH, FILES):
        hint = f"use {AUTO}, {BRANCH} or {FILES}"
        raise InvalidArgument(f"{given!r} is not a way to merge git", hint=hint)


def choose_mode(
    given: str | None, sides: SidesReply, *, names_git: bool, is_foreign: bool
) -> tuple[str, bool]:
    """Return `Policy.mode` and `is_trusted`. `names_git`: `ours` or `theirs` names `.git`."""
    if given == BRANCH or UNFOLLOWED in sides.ignored:
        return BRANCH, False
    if given == FILES:
        return FILES, True
    is_trusted = not (is_foreign or sides.is_foreign or sides.is_sandboxed)
    if names_git:
        return FILES, is_trusted
    return given or (BRANCH if sides.is_sandboxed else AUTO), is_trusted


def inherited_patterns(sides: SidesReply) -> list[str]:
    """Return the patterns that a merge ignores because of earlier ones."""
    return [decode_name(one) for one in sides.ignored if one != UNFOLLOWED]


def is_named_git(file: MergeFile) -> bool:
    """Return whether an entry has the name `.git` on any side."""
    return any(name == GIT for slots in file.names for _, name in slots)


def refusal(path: bytes, reason: str, kind: type[NokvError] = NotSupported) -> NokvError:
    """Return the error for a repository that cannot be merged safely."""
    hint = "merge only the working files with --ignore .git, which leaves the commits in the source"
    return kind("cannot merge the git repository {}: {}", decode_name(path), reason, hint=hint)


async def refuse_in_workspaces(files: MergeFiles) -> None:
    """Raise NotSupported if a new workspace may contain `.git`, because it would arrive whole."""
    states, level = files.states.without_patterns(), list[Item]()

    def enter(directory: Item) -> None:
        items = [states.item(SOURCE, key) for key in states.listing(SOURCE, directory)]
        if states.entry(SOURCE, directory, GIT) or directory.node.entries > WORKSPACE_ENTRIES_MAX:
            raise PermissionDenied
        level.extend(one for one in items if one and one.node.entries)

    for top in [
        one.item for one in files.all if one.exists and one.is_brought and one.item.is_view
    ]:
        level.append(top)
        try:
            while directories := level[:]:
                level.clear()
                await states.loader.each(directories, enter)
        except PermissionDenied:
            path = files.states.text(SOURCE, top.key)
            message = "the new workspace {} contains .git, or cannot be searched for it"
            hint = f"add --ignore {quoted('./' + path)}; or --git files, which brings its hooks too"
            raise NotSupported(message, path, hint=hint) from None
