"""`fs.timeline`: the size of a path at each time of its history."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import file_type
from nokv.client.paths import AnyPath, at, encode_name, shown_path
from nokv.client.reads import ReadHandle
from nokv.client.trees.walk import look_up
from nokv.client.versions.links import is_link
from nokv.client.versions.moments import list_moments
from nokv.errors import CrossesShard, PermissionDenied, VersionNotPinned
from nokv.paging import Pages
from nokv.times import local_text
from nokv.types.moments import HOUR_NS, Moment
from nokv.types.reads import BytesReply, DirPage, GetUsage, ReadDir, ReadLink, UsageReply
from nokv.types.values import At, Attr, FileType

PAUSE_NS: Final = 150 * 10**9
"""Losses that are so close in time count as one removal."""

SEARCHED_MAX: Final = 50_000
"""A state with more entries counts as written, without a search."""


class PathState(NamedTuple):
    """A path at one time."""

    at: str
    """Selects this state in `fs.at` and `fs.restore`, in this time zone; empty for the present."""
    wall_ns: int
    file_type: FileType | None
    """None if the path did not exist."""
    entries: int
    """Names below a directory, at any depth. Directories on other shards count as empty."""
    size_bytes: int


class Timeline(NamedTuple):
    """The history of a path."""

    states: tuple[PathState, ...]
    """The oldest comes first, and the present last."""
    suggested: PathState | None
    """The last state before the path shrank, was removed, or was replaced by a link."""
    is_removal: bool
    """Whether it then lost names, so that `only_missing` brings them back."""
    is_on: bool
    """Whether further states are kept."""
    written: tuple[PathState, ...] = ()
    """Later states during that removal which have newer files, the newest first. Restore the
    missing files from these before those from `suggested`."""


def labels(rows: Sequence[Moment]) -> list[str]:
    """Return the shortest time that selects each state."""
    shared = {a.version for a, b in pairwise(rows) if b.wall_ns - a.wall_ns < 10**9}
    shared |= {one.version for one in rows[-1:] if time.time_ns() - one.wall_ns < 10**9}
    return [f"@{local_text(one.wall_ns, exact=one.version in shared)}" for one in rows]


async def timeline(core: Core, options: Options, path: AnyPath) -> Timeline:
    """Return the states of a path; see `AsyncClient.timeline`."""
    before_link = await replaced_by_link(core, options, shown_path(path))
    now = await look_up(ReadHandle(core, options), shown_path(path), follow=before_link is None)
    follow = now is not None and before_link is None
    listed = await list_moments(core, options, at(path, follow=follow))
    states = [
        PathState(label, one.wall_ns, _type(one.attr), one.entries, one.size_bytes)
        for label, one in zip(labels(listed.rows), listed.rows, strict=True)
    ]
    kind, usage = _type(now), UsageReply(0, now.size if now else 0)
    if kind == FileType.DIRECTORY:
        usage = await ask(core, options, GetUsage(at(path)), UsageReply)
    states.append(PathState("", time.time_ns(), kind, usage.entries, usage.bytes))
    if kind not in {None, FileType.DIRECTORY}:
        earlier = _before_shrinking(states)
        for state, row in zip(states, listed.rows, strict=False):
            if before_link is not None and row.version == before_link.version:
                earlier = state
        return Timeline(tuple(states), earlier, is_removal=False, is_on=listed.is_on)
    counts = [one.entries + bool(one.file_type) for one in states]
    removal = before_loss(states, counts)
    suggested = removal or before_loss(states, [one.size_bytes for one in states])
    rows = listed.rows
    during = range(_notable(counts)[-1], states.index(removal), -1) if removal else ()
    written = [
        states[n] for n in during if await has_newer(core, options, rows[n], rows[n - 1].version)
    ]
    return Timeline(tuple(states), suggested, removal is not None, listed.is_on, tuple(written))


async def replaced_by_link(core: Core, options: Options, path: str) -> Moment | None:
    """Return the last state in which the name of a link was something else; or None."""
    live = ReadHandle(core, options)
    if not await is_link(live, path):
        return None
    text, same = encode_name(await live.readlink(path)), {(await live.lstat(path)).inode}
    for state in reversed((await list_moments(core, options, at(path, follow=False))).rows):
        if state.attr is None or state.attr.inode in same:
            continue
        if file_type(state.attr) != FileType.SYMLINK:
            return state
        request = ReadLink(At(state.attr.view, state.attr.inode, follow=False), state.version)
        past = options._replace(at_version=state.version)
        if (await ask(core, past, request, BytesReply)).data != text:
            return state
        same.add(state.attr.inode)
    return None


def _before_shrinking(states: Sequence[PathState]) -> PathState | None:
    """Return the state before a file last lost a tenth of its bytes, as by `>`."""
    sizes = [one.size_bytes for one in states]
    shrunk = [n for n in _notable(sizes) if sizes[n + 1] <= 0.9 * sizes[n]]
    return states[shrunk[-1]] if shrunk else None


async def has_newer(core: Core, options: Options, state: Moment, version: int) -> bool:
    """Return whether a directory may have a file that was written after a version."""
    if state.attr is None or not 0 < state.entries <= SEARCHED_MAX:
        return state.entries > 0
    options, waiting = options._replace(at_version=state.version), [state.attr]

    async def read(directory: Attr, after: bytes) -> DirPage:
        place = At(directory.view, directory.inode)
        request = ReadDir(place, after, plus=True, at_version=state.version)
        return await ask(core, options, request, DirPage)

    while waiting:
        with suppress(CrossesShard, PermissionDenied, VersionNotPinned):
            async for page in Pages(partial(read, waiting.pop()), b""):
                for attr in filter(None, (one.attr for one in page.entries)):
                    if file_type(attr) == FileType.DIRECTORY:
                        waiting.append(attr)
                    elif attr.generation > version:
                        return True
    return False


def _type(attr: Attr | None) -> FileType | None:
    return None if attr is None else file_type(attr)


def _notable(sizes: Sequence[int]) -> list[int]:
    """Return the states before each loss that leaves nothing, or has a tenth of the largest one.

    So a temporary file that disappears before or after an accident does not mislead.
    """
    losses = [before - after for before, after in pairwise(sizes)]
    least = max(1, max(losses, default=0) / 10)
    return [n for n, loss in enumerate(losses) if loss >= least or 0 < loss == sizes[n]]


def before_loss(states: Sequence[PathState], sizes: Sequence[int]) -> PathState | None:
    """Return the state before the last notable loss, which may span several states."""
    losses, notable = [before - after for before, after in pairwise(sizes)], _notable(sizes)
    if not notable:
        return None
    first = notable[-1]
    for n in reversed(range(first)):
        if losses[n] < 0:
            break
        gap_ns = states[first + 1].wall_ns - states[n + 1].wall_ns
        is_adjacent = n == first - 1 and gap_ns <= HOUR_NS + PAUSE_NS  # only hours may be left
        if losses[n] and (gap_ns <= PAUSE_NS or (is_adjacent and n in notable)):
            first = n
    return states[first]
