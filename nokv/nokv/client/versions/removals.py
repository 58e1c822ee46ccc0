"""Find the recent removals below a directory in the change feed."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import child, decode_name
from nokv.client.versions.timeline import PAUSE_NS
from nokv.client.watch import Change, Watch
from nokv.errors import CursorTooOld, NokvError, NotFound, PermissionDenied, Stale
from nokv.types.events import places
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Attr

SEARCH_S: Final = 5.0
CHANGES_MAX: Final = 100_000
"""Each search ends at one of these limits, with what it has found."""

BURSTS_MAX: Final = 20
"""How many of the caller's series of removals are examined, and how many of other users."""

RUNNING_NS: Final = 10**9
"""A running `rm` removes its next name within this time."""

Id = tuple[int, int]
"""(view, inode)."""


class Feed(NamedTuple):
    """The newest changes below a directory, the oldest first."""

    changes: list[Change]
    since: int
    """It has all changes after this version."""


async def read_feed(core: Core, options: Options, directory: str, starts: Sequence[int]) -> Feed:
    """Return the changes since the earliest of some ascending versions that the limits allow.

    The feed can only be read forwards, so each read begins twice as far back as the last one.
    """
    async with Watch(core, options, directory) as watch:
        feed, back = Feed([], watch.cursor or 0), 1
    with suppress(TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            while feed.since > starts[0]:
                start, room = starts[max(0, len(starts) - back)], CHANGES_MAX - len(feed.changes)
                older = await _between(core, options, directory, start, feed.since, room)
                if older is None:
                    break
                feed, back = Feed(older.changes + feed.changes, older.since), 2 * back
                if older.since > start:  # the events before it are deleted
                    break
    return feed._replace(changes=_with_paths(feed.changes))


async def _between(
    core: Core, options: Options, directory: str, since: int, until: int, limit: int
) -> Feed | None:
    """Return the changes after one version up to another; None if they are more than `limit`."""
    watch_from = partial(Watch, core, options, directory, bookmark_s=0.1)
    try:
        watch = await watch_from(since=since).open()
    except CursorTooOld as error:
        since = error.oldest or until
        if since >= until:
            return None
        watch = await watch_from(since=since).open()
    changes: list[Change] = []
    async with watch:
        while (watch.cursor or 0) < until:
            changes += [one for one in await watch.take(timeout_s=0.02) if one.cursor <= until]
            if len(changes) > limit:
                return None
    return Feed([one for one in changes if one.kind != "snapshot"], since)


def _with_paths(changes: Sequence[Change]) -> list[Change]:
    """Give the names in removed directories their paths, which the feed does not know."""
    removed: dict[Id, str] = {}
    found: list[Change] = []
    for change in reversed(changes):
        path = change.path
        if change.kind == "remove":
            if path is None and (above := removed.get(_parent(change))):
                path = child(above, decode_name(change.event.name))
            if path is not None:
                removed[change.view, change.inode] = path
        found.append(change if path == change.path else change._replace(path=path))
    return found[::-1]


def ancestors(change: Change) -> Iterable[Id]:
    """Return the directories above a changed name, up to the watched one."""
    return places(change.event.view, change.event.chain)


def _parent(change: Change) -> Id:
    return next(iter(ancestors(change)), (0, 0))


async def find_removals(
    core: Core, options: Options, feed: Feed, path: str, workspace: str
) -> list[list[Change]]:
    """Return the events of each recent removal at, below or above a path, the oldest first.

    A removal ends at a pause, and at any other change that its user and client make in `workspace`.
    """
    bursts = [one for one in _bursts(feed.changes) if any(concerns(x, path) for x in one)]
    uid = (options.caller or core.caller).uid
    own = [one for one in bursts if one[0].uid == uid][-BURSTS_MAX:]
    foreign = [one for one in bursts if one[0].uid != uid][-BURSTS_MAX:]
    removals: list[list[Change]] = []
    end_s = asyncio.get_running_loop().time() + SEARCH_S
    for burst in reversed(foreign + own):
        first, last = burst[0].cursor, burst[-1].cursor
        others = [one for one in feed.changes if first < one.cursor < last]
        if len(burst) > 1:
            with suppress(NokvError, TimeoutError):
                async with asyncio.timeout_at(end_s):
                    wider = await _between(core, options, workspace, first, last, CHANGES_MAX)
                others = wider.changes if wider and wider.since == first else others
        files = await _written_files(core, options, burst[0], others)
        others = _made_by(burst[0], others, files)
        removals += _split(burst, others, _still_written(others, files))
    found = [one for one in removals if any(concerns(change, path) for change in one)]
    return sorted(found, key=lambda one: one[-1].cursor)


def concerns(change: Change, path: str) -> bool:
    """Return whether a name is a path, or lies below or above it."""
    if change.path is None:
        return False
    return is_within(change.path, path) or is_within(path, change.path)


def is_within(path: str, top: str) -> bool:
    """Return whether a path is `top`, or lies below it."""
    return f"{path}/".startswith(f"{top.rstrip('/')}/")


def _bursts(changes: Iterable[Change]) -> list[list[Change]]:
    """Return the series of removals that one user and client made without a pause."""
    bursts: list[list[Change]] = []
    latest: dict[tuple[int | None, str], list[Change]] = {}
    for change in changes:
        if change.kind == "remove":
            maker = change.uid, change.event.client
            if maker not in latest or change.wall_ns - latest[maker][-1].wall_ns > PAUSE_NS:
                latest[maker] = []
                bursts.append(latest[maker])
            latest[maker].append(change)
    return sorted(bursts, key=lambda one: one[-1].cursor)


async def _written_files(
    core: Core, options: Options, removal: Change, changes: Iterable[Change]
) -> dict[Id, Attr]:
    """Return the present attributes of the files that a removal's client has written meanwhile."""
    written = {
        (one.view, one.inode)
        for one in changes
        if one.kind == "publish" and one.event.client == removal.event.client
    }
    files: dict[Id, Attr] = {}
    for file in sorted(written):
        with suppress(NotFound, PermissionDenied, Stale):
            request = GetAttr(At(*file, follow=False))
            files[file] = (await ask(core, options, request, AttrReply)).attr
    return files


def _made_by(removal: Change, changes: Iterable[Change], files: Mapping[Id, Attr]) -> list[Change]:
    """Return the other changes of a removal's user and client.

    A mount of 0.5.0 names root for written bytes, so those count for the file's owner.
    """
    found: list[Change] = []
    for change in changes:
        if change.kind == "remove" or change.event.client != removal.event.client:
            continue
        uid = change.uid
        if change.kind == "publish" and uid == 0 != removal.uid:
            attr = files.get((change.view, change.inode))
            uid = attr.uid if attr else None
        if uid == removal.uid:
            found.append(change)
    return found


def _still_written(changes: Iterable[Change], files: Mapping[Id, Attr]) -> set[Id]:
    """Return the files that were written again after one of these changes, as a job's log is."""
    found: set[Id] = set()
    for change in changes:
        attr = files.get((change.view, change.inode))
        if change.kind == "publish" and attr and attr.generation > change.generation:
            found.add((change.view, change.inode))
    return found


def _split(burst: Sequence[Change], others: Sequence[Change], logs: set[Id]) -> list[list[Change]]:
    """Cut a series at other changes.

    The user's job may write while `rm` is running, and a cut there would bring back only the rest.
    So a running `rm` is not cut at writes to `logs`, nor within a tree at changes outside of it.
    """
    removed = {(one.view, one.inode) for one in burst}
    versions = [one.cursor for one in others]
    removals = [[burst[0]]]
    for before, after in pairwise(burst):
        between = others[
            bisect_right(versions, before.cursor) : bisect_left(versions, after.cursor)
        ]
        if after.wall_ns - before.wall_ns < RUNNING_NS:
            between = [
                one for one in between if one.kind != "publish" or (one.view, one.inode) not in logs
            ]
            if _parent(before) in removed:
                between = [one for one in between if _parent(one) in removed]
        if between:
            removals.append([])
        removals[-1].append(after)
    return removals


def outermost(removal: Sequence[Change]) -> list[tuple[Change, int]]:
    """Return the removed names that are not in removed directories.

    Each comes with the version at which its contents began to disappear.
    """
    removed = {(one.view, one.inode) for one in removal}
    begun: dict[Id, int] = {}
    found: list[tuple[Change, int]] = []
    for change in removal:
        above = [one for one in ancestors(change) if one in removed]
        if above:
            begun.setdefault(above[-1], change.cursor)
        else:
            found.append((change, begun.get((change.view, change.inode), change.cursor)))
    return found
