"""`fs.losses`: the recent removals below a path, and the restores that undo the caller's last."""

from __future__ import annotations

import os
import posixpath
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import at
from nokv.client.reads import ReadHandle
from nokv.client.restoring.lost_names import LostNames
from nokv.client.restoring.plan import is_directory
from nokv.client.trees.walk import look_up
from nokv.client.versions.moments import list_moments
from nokv.client.versions.removals import (
    RUNNING_NS,
    Feed,
    concerns,
    find_removals,
    is_within,
    outermost,
    read_feed,
)
from nokv.client.versions.timeline import labels
from nokv.client.watch import Change
from nokv.errors import CursorTooOld, NotSupported, PermissionDenied, Stale, Unavailable
from nokv.types.moments import Moment

LISTED_MAX: Final = 10
NAMES_MAX: Final = 5

TRIED_MAX: Final = 200
"""Removals that are compared with the history. Those of temporary files lose nothing."""

COMMAND_BYTES_MAX: Final = 100_000
"""The paths of a restore must fit into one argument of `sh -c`."""


class Removal(NamedTuple):
    """Names that one user and client removed, without a pause or another change in between."""

    wall_ns: int
    """When it began."""
    uid: int | None
    who: str
    """Such as `uid 2001 on gpu-17`; empty if it is unknown."""
    names: int
    """How many. A tree that was removed by one command counts once."""
    paths: tuple[str, ...]
    """The first five, without those in removed directories."""
    has_more: bool


class Restore(NamedTuple):
    """The arguments of `fs.restore` with `only_missing`."""

    paths: tuple[str, ...]
    at: str


class Losses(NamedTuple):
    """The recent removals at or below a path."""

    removals: tuple[Removal, ...] = ()
    """Up to ten, the oldest first."""
    suggested: Removal | None = None
    """The caller's last one whose names the history can bring back; otherwise another user's."""
    restores: tuple[Restore, ...] = ()
    """They undo it, in this order. Empty if the events do not reach back to a state before it."""
    is_own: bool = False
    """Whether the caller made it, or the path itself is missing. Otherwise it may be deliberate."""


async def losses(core: Core, options: Options, path: str) -> Losses:
    """Return the losses of a path; see `AsyncClient.losses`."""
    live = ReadHandle(core, options)
    top, states = await _lasting_directory(core, options, path)
    if not states:
        return Losses()
    try:
        feed = await read_feed(core, options, top, [one.version for one in states])
    except CursorTooOld, NotSupported, PermissionDenied, Stale, Unavailable:
        return Losses()
    found = await find_removals(core, options, feed, path, await _workspace(live, top))
    is_missing = await look_up(live, path, follow=False) is None
    uid = (options.caller or core.caller).uid
    own = [one for one in found if is_missing or one[0].uid == uid]
    foreign = [one for one in found if not is_missing and one[0].uid != uid]
    for removal in own[::-1][:TRIED_MAX] + foreign[::-1][:TRIED_MAX]:
        restores = await _restores(core, options, path, top, feed, states, removal)
        if restores is None or restores:
            listed = _listed(found, removal, feed, states, path)
            is_own = is_missing or removal[0].uid == uid
            return Losses(listed, _summary(removal, path), restores or (), is_own)
    return Losses(_listed(found, None, feed, states, path))


async def _lasting_directory(
    core: Core, options: Options, path: str
) -> tuple[str, Sequence[Moment]]:
    """Return the nearest directory at or above a path that was not replaced, and its states.

    The feed of a directory lacks the events of an earlier one with the same name.
    """
    live, found = ReadHandle(core, options), (path, list[Moment]())
    for directory in (path, *map(str, PurePosixPath(path).parents)):
        with suppress(PermissionDenied):
            now = await look_up(live, directory)
            if now is None or not is_directory(now):
                continue
            if not await live.access(directory, os.R_OK | os.X_OK):
                break
            states = list((await list_moments(core, options, at(directory))).rows)
            if found[1] and not await _may_watch(live, directory):
                break
            found = directory, states
            if all(one.attr is None or one.attr.inode == now.inode for one in states):
                break
    return found


async def _may_watch(live: ReadHandle, directory: str) -> bool:
    try:
        async with live.watch(directory):
            return True
    except PermissionError:
        return False


async def _workspace(live: ReadHandle, directory: str) -> str:
    """Return the highest directory above one in its workspace that the caller may read."""
    view = (await live.stat(directory)).view
    with suppress(PermissionError):
        while directory != "/":
            above = posixpath.dirname(directory)
            if (await live.lstat(above)).view != view or not await live.access(above, os.R_OK):
                break
            directory = above
    return directory


async def _restores(
    core: Core,
    options: Options,
    path: str,
    top: str,
    feed: Feed,
    states: Sequence[Moment],
    removal: Sequence[Change],
) -> tuple[Restore, ...] | None:
    """Return the restores that undo a removal; None if they cannot be given exactly."""
    versions = [one.version for one in states]
    first = bisect_left(versions, removal[0].cursor) - 1
    if first < 0:
        return ()
    is_at_edge = first > 0 and versions[first - 1] < feed.since
    may_be_cut = is_at_edge and removal[0].wall_ns - states[first].wall_ns < RUNNING_NS
    if versions[first] < feed.since or may_be_cut:
        return None
    # A long removal spans several states. Each name comes from the last one before it began to
    # disappear, and from the later ones that have newer files.
    earliest, later = defaultdict[int, list[str]](list), defaultdict[int, list[str]](list)
    for change, begun in outermost(removal):
        if change.path is not None and concerns(change, path):
            lost = change.path if is_within(change.path, path) else path
            start = bisect_left(versions, begun) - 1
            earliest[start].append(lost)
            for number in range(start + 1, bisect_left(versions, change.cursor)):
                later[number].append(lost)
    restores: list[Restore] = []
    for number in sorted({*earliest, *later}, reverse=True):
        label = labels(states)[number]
        names = LostNames(core, options, label, path, top)
        await names.begin(feed, states[number].version, removal)
        newer = [one for one in later[number] if await names.has_newer(one, versions[number - 1])]
        if paths := await names.missing(earliest[number] + newer):
            begun_before = [one for restore in restores for one in restore.paths]
            paths = await names.shortened(paths) + await names.repositories(begun_before)
            restores.append(Restore(tuple(paths), label))
    n_bytes = sum(len(os.fsencode(one)) + 3 for restore in restores for one in restore.paths)
    return tuple(restores) if n_bytes <= COMMAND_BYTES_MAX else None


def _listed(
    removals: Sequence[Sequence[Change]],
    suggested: Sequence[Change] | None,
    feed: Feed,
    states: Sequence[Moment],
    path: str,
) -> tuple[Removal, ...]:
    """Return the newest removals. Those of files that no state shows make room for the others."""
    versions = [one.version for one in states]
    born = {(one.view, one.inode): one.cursor for one in feed.changes if one.kind == "create"}

    def was_kept(change: Change) -> bool:
        created = born.get((change.view, change.inode), 0)
        return bisect_left(versions, created) < bisect_left(versions, change.cursor)

    ranked = sorted(removals, key=lambda one: (one is suggested, any(map(was_kept, one))))
    chosen = sorted(ranked[-LISTED_MAX:], key=lambda one: one[-1].cursor)
    return tuple(_summary(one, path) for one in chosen)


def _summary(removal: Sequence[Change], path: str) -> Removal:
    first = removal[0]
    count = sum(one.path is None or concerns(one, path) for one in removal)
    paths = [one.path for one, _ in outermost(removal) if one.path and concerns(one, path)]
    shown = tuple(paths[:NAMES_MAX])
    return Removal(first.wall_ns, first.uid, first.who, count, shown, len(paths) > NAMES_MAX)
