"""Which directories a caller can reach by their names (docs/reference/rules.md: Permissions)."""

from __future__ import annotations

from collections.abc import Iterable

from nokv.errors import NameTooLong
from nokv.state.context import above, ancestors_of, ended_at, load_inode, need_inode, root_of
from nokv.state.store.pinned import Source, shard_of
from nokv.state.store.records import Inode, TrashEntry
from nokv.state.tree.permissions import X, may
from nokv.state.tree.token_cover import cover_of
from nokv.types.formats import OWNED_TRASH_FORMAT
from nokv.types.values import Caller


def may_reach(source: Source, caller: Caller, view: int, directory: int) -> bool:
    """Whether a directory is in the live tree, and the caller may search it and all above it.

    For a token it must lie in a scope, and the directories above that do not count.
    """
    place: tuple[int, int] | None = (view, directory)
    cover = cover_of(source, caller)
    while place is not None:
        view, directory = place
        record = source.view(view)
        if record is None or ended_at(source, view):
            return False
        if load_inode(source, view, directory) is None:
            return False
        try:
            up = ancestors_of(source, view, directory)
        except NameTooLong:
            return False
        if up[-1] != root_of(source, view):
            return False
        if not all(may(need_inode(source, view, one), caller, X) for one in up):
            return False
        if cover is not None and record.scope in cover.views:
            return True
        holder = above(source, view)
        place = None if holder is None else holder[:2]
    return not view and cover is None


def is_left_to_owner(
    source: Source, caller: Caller, view: int, record: TrashEntry, inode: Inode
) -> bool:
    """Whether the caller owns an entry of a view's trash, and may search its old directory.

    A token may then list, read and restore the entry, although another user has removed it.
    """
    shard = shard_of(source)
    if shard.counters.format < OWNED_TRASH_FORMAT or caller.uid != inode.uid:
        return False
    return may_reach(shard, caller, view, record.directory)


def is_below(source: Source, root: tuple[int, int], view: int, directory: int) -> bool:
    """Whether a directory that `may_reach` found is `root` or lies below it."""
    place: tuple[int, int] | None = (view, directory)
    while place is not None:
        if place[0] == root[0] and root[1] in ancestors_of(source, *place):
            return True
        holder = above(source, place[0])
        place = None if holder is None else holder[:2]
    return False


def is_hidden(source: Source, caller: Caller, directories: Iterable[tuple[int, int]]) -> bool:
    """Whether an event in the first of these directories is hidden from the caller.

    The others were above it at the time. The first one that still exists decides.
    """
    cover = cover_of(source, caller)
    if cover is not None:
        directories = [one for one in directories if cover.has(one[0])]
        if not directories:
            return True
    if caller.uid:
        for view, directory in directories:
            if may_reach(source, Caller(), view, directory):
                return not may_reach(source, caller, view, directory)
    return False
