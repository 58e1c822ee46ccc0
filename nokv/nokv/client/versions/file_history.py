"""`fs.history`: the generations of a file that can still be read."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client.cluster.calls import ask, snapshot_address
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import file_type
from nokv.client.paths import AnyPath, at, components, shown_path
from nokv.client.versions.clones_workspaces import followed
from nokv.client.versions.moments import list_moments
from nokv.client.versions.snapshots import snapshot_pages
from nokv.client.versions.timeline import labels
from nokv.errors import (
    CrossesShard,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    TooManyLinks,
    VersionNotPinned,
)
from nokv.paging import Pages
from nokv.types.diffs import (
    History,
    HistoryReply,
    Holder,
    HolderKind,
    Showing,
)
from nokv.types.formats import CONFINED_FORMAT
from nokv.types.reads import (
    Access,
    AttrReply,
    BodyMap,
    GetAttr,
)
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, FileType
from nokv.types.views import SnapshotReply

_NOT_SHOWN: Final = (
    CrossesShard,
    NotADirectory,
    NotFound,
    PermissionDenied,
    TooManyLinks,
    VersionNotPinned,
)
"""Errors of a path that a snapshot does not show to the caller."""


class Generation(NamedTuple):
    """One generation of a file's contents."""

    generation: int
    """The version that published it; 0: the file was created empty."""
    live: bool
    """Whether it is the current one."""
    size: int
    mtime_ns: int
    uid: int
    """The file's owner at that time."""
    gid: int
    session: int
    """The session that published it; 0: no longer known."""
    published_ns: int
    """When it was published, in ns since 1970; 0: no longer known."""
    sha256: bytes
    holders: tuple[Holder, ...]
    """The snapshots, clones, sessions and backups that retain it, and its last time in history."""
    where: tuple[int, int, int]
    """(view, inode, version) at which it can be read; version 0: the present."""

    @property
    def revertible(self) -> bool:
        """Whether `revert` can restore it.

        A generation that only an open file retains is not revertible: only the session that has it
        open can read it.
        """
        return self.live or any(holder.kind != HolderKind.LEASE for holder in self.holders)


async def history(core: Core, options: Options, path: AnyPath) -> list[Generation]:
    """Return the generations of a file; see `AsyncClient.history`."""
    rows: dict[tuple[int, int], Showing] = {}
    pages = Pages(lambda after: ask(core, options, History(at(path), after), HistoryReply), b"")
    async for page in pages:
        for row in page.rows:
            key = row.generation, row.inode
            known = rows.get(key)
            rows[key] = row if known is None else _both(known, row)
    further = [row async for row in _at_same_path(core, options, path, list(rows.values()))]
    for row in further + await _in_history(core, options, path, list(rows.values())):
        key = row.generation, row.inode
        rows[key] = _both(rows[key], row) if key in rows else row
    found = [_generation(row) for row in rows.values()]
    return sorted(found, key=lambda one: (one.live, one.generation), reverse=True)


def _both(known: Showing, row: Showing) -> Showing:
    """Merge two rows of the same generation. Prefer a location that more than a lease retains.

    Of those, prefer the newest, because an older one may be from before `import --copy`.
    """

    def rank(one: Showing) -> tuple[bool, bool, int]:
        is_pinned = any(holder.kind != HolderKind.LEASE for holder in one.holders)
        return is_pinned, not one.version, one.version

    holders = dict.fromkeys(known.holders + row.holders)
    best, dated = max(known, row, key=rank), known if known.wall_ns else row
    return structs.replace(
        best, holders=tuple(holders), session=dated.session, wall_ns=dated.wall_ns
    )


def _generation(row: Showing) -> Generation:
    return Generation(
        row.generation,
        any(holder.kind == HolderKind.LIVE for holder in row.holders),
        row.size,
        row.mtime_ns,
        row.uid,
        row.gid,
        row.session,
        row.wall_ns,
        row.sha256,
        tuple(holder for holder in row.holders if holder.kind != HolderKind.LIVE),
        (row.view, row.inode, row.version),
    )


def _showing(attr: Attr, version: int, holder: Holder) -> Showing:
    return Showing(
        attr.view, attr.inode, version, attr.generation, attr.size, attr.mtime_ns, attr.ctime_ns,
        attr.uid, attr.gid, attr.sha256, attr.body, (holder,),
    )  # fmt: skip


async def _moments_of(core: Core, options: Options, path: AnyPath) -> list[tuple[str, int, Attr]]:
    """Return the time, version and attributes of each state with a file there, the newest first."""
    above, last = await followed(core, options, path)  # a link's name may have been another file
    rows = (await list_moments(core, options, At(path=(*above, last)))).rows
    return [
        (label, one.version, one.attr)
        for label, one in zip(labels(rows)[::-1], rows[::-1], strict=True)
        if one.attr and file_type(one.attr) == FileType.REGULAR
    ]


async def _need_contents(core: Core, options: Options, attr: Attr, version: int) -> None:
    request = BodyMap(At(attr.view, attr.inode), 0, 0, version)
    await ask(core, options._replace(at_version=version), request, object)


async def refuse_given_up(core: Core, options: Options, path: AnyPath, generation: int) -> None:
    """Raise NotSupported if the history lists a generation, but has given up its contents."""
    for _, version, attr in await _moments_of(core, options, path):
        if attr.generation == generation:
            try:
                with suppress(*_NOT_SHOWN):
                    await _need_contents(core, options, attr, version)
            except NotSupported as error:
                message = f"the history has given up generation {generation} of {shown_path(path)}"
                raise error.reworded(f"{message}, to stay within its budget") from None


async def _in_history(
    core: Core, options: Options, path: AnyPath, known: list[Showing]
) -> list[Showing]:
    """Return the earlier generations that the history shows at a path, each at its last time."""
    found: list[Showing] = []
    seen = {(row.generation, row.inode) for row in known if _generation(row).live}
    for label, version, attr in await _moments_of(core, options, path):
        if (attr.generation, attr.inode) not in seen:
            with suppress(*_NOT_SHOWN, NotSupported):  # its contents may be given up
                await _need_contents(core, options, attr, version)
                seen.add((attr.generation, attr.inode))
                found.append(_showing(attr, version, Holder(HolderKind.HISTORY, label)))
    return found


async def _at_same_path(
    core: Core, options: Options, path: AnyPath, known: list[Showing]
) -> AsyncIterator[Showing]:
    """Yield what further snapshots show at a file's path, in directories that were replaced."""
    home = await core.shards.core(shard_of(known[0].view, known[0].inode))
    if not await home.speaks(CONFINED_FORMAT):
        return
    listed = {holder for row in known for holder in row.holders}
    above, last = await followed(core, options, path)
    parts = (*above, last)

    async def shown(snapshot: SnapshotReply) -> Showing | None:
        holder, base = Holder(HolderKind.SNAPSHOT, snapshot.name), components(snapshot.path)
        if holder in listed or parts[: len(base)] != base:
            return None
        with suppress(*_NOT_SHOWN):
            there = snapshot_address(core, snapshot, parts[len(base) :], follow=False)
            there = structs.replace(there, top=max(there.top, 0))  # root could leave it
            attr = (await ask(core, options, GetAttr(there, snapshot.version), AttrReply)).attr
            await ask(core, options, Access(there, os.R_OK, snapshot.version), object)
            if file_type(attr) == FileType.REGULAR:
                return _showing(attr, snapshot.version, holder)
        return None

    async for page in snapshot_pages(home, options):
        for row in filter(None, await asyncio.gather(*map(shown, page))):
            yield row
