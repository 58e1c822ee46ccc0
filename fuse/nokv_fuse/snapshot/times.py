"""Finds the times in the history of a mounted directory, and what each of them shows.

Each shard has its own times, and a workspace may reach further back than the directories above it.
So one time can consist of several trees, each with its own version.
"""

from __future__ import annotations

import calendar
import hashlib
import time
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client import AsyncClient
from nokv.client.inner import Components, components, join, list_moments, list_retained
from nokv.errors import NotADirectory, NotFound, PermissionDenied, VersionNotPinned
from nokv.types.moments import Moment
from nokv.types.shards import shard_of
from nokv.types.values import At, Caller, FileType
from nokv.types.views import SnapshotReply
from nokv_fuse.cluster import ROOT
from nokv_fuse.live.context import Context

_NAME: Final = "%Y-%m-%dT%H:%M:%SZ"
_NS: Final = 10**9


def name_of(seconds: int) -> bytes:
    """Return the name of a time in `.nokv/history`."""
    return time.strftime(_NAME, time.gmtime(seconds)).encode()


def seconds_of(name: bytes) -> int:
    """Return the time of a name. Raises NotFound."""
    with suppress(ValueError):
        if name_of(seconds := calendar.timegm(time.strptime(name.decode(), _NAME))) == name:
            return seconds
    raise NotFound


class Place(NamedTuple):
    """A directory in `.nokv/history`."""

    seconds: int
    path: Components = ()
    """From the root of the mount."""

    @classmethod
    def of(cls, tree: SnapshotReply) -> Place:
        """Return the root of a tree that `Times.tree` has found."""
        return cls(tree.created_wall_ns // _NS, components(tree.path))

    @property
    def id(self) -> int:
        """A number that takes the role of a snapshot's id."""
        return int.from_bytes(hashlib.blake2b(repr(self).encode(), digest_size=8).digest()) >> 1

    def below(self, *names: bytes) -> Place:
        """Return a place further down."""
        return Place(self.seconds, self.path + names)


class Times:
    """Asks the cluster, and keeps nothing."""

    def __init__(self, fs: AsyncClient, live: Context) -> None:
        self._fs = fs
        self._live = live

    async def all(self, caller: Caller = ROOT) -> set[int]:
        """Return the times that show the mounted directory, or a workspace in it."""
        found = await self._moments((), caller)
        for path in await self._starts():
            found += await self._moments(path)
        return {one.wall_ns // _NS for one in found if _is_directory(one)}

    async def tree(self, place: Place) -> SnapshotReply | None:
        """Return a directory as a snapshot without a name; None if its history is too short.

        The result is the same for all users, so the caller has to check their permissions.

        Raises:
            VersionNotPinned: the time has ended.
            NotFound: no directory was there.
        """
        by_time = {one.wall_ns // _NS: one for one in await self._moments(place.path)}
        if place.seconds not in by_time and place.seconds not in await self.all():
            raise VersionNotPinned
        if not (earlier := [one for one in by_time if one <= place.seconds]):
            return None
        found = by_time[max(earlier)]
        if found.attr is None or not _is_directory(found):
            if place.seconds in by_time:
                raise NotFound
            return None
        return SnapshotReply(
            *(place.id, "", join(place.path), found.attr.view, found.attr.inode),
            *(found.version, place.seconds * _NS),
            until_cluster_ns=0, automatic=True, views=0, clones=0, cluster_ns=0,
        )  # fmt: skip

    async def names(self, place: Place) -> list[bytes]:
        """List a directory without history: for a token, the names that lead to its scopes.

        Raises:
            VersionNotPinned: for all others, because a part of the names would look complete.
        """
        found, depth = set(), len(place.path)
        for path in await self._starts() if self._fs.core.caller.grant else ():
            if len(path) > depth and path[:depth] == place.path:
                rows = await self._moments(path)
                if any(one.attr and one.wall_ns // _NS <= place.seconds for one in rows):
                    found.add(path[depth])
        if not found:
            raise VersionNotPinned
        return sorted(found)

    async def need_directory(self, place: Place, caller: Caller) -> None:
        """Raise unless the caller can reach a directory at this path now."""
        at = replace(self._live.nodes.root.at, path=place.path, follow=False)
        with suppress(NotFound):
            attr = (await self._live.requests.attributes(at, caller)).attr
            if attr.mode >> 12 == FileType.DIRECTORY:
                return
        raise VersionNotPinned

    async def _moments(self, path: Components, caller: Caller = ROOT) -> list[Moment]:
        """Return the history of a path. If the root has moved, its old path may be a stranger's."""
        requests, root = self._live.requests, self._live.nodes.root.at
        top = At(path=self._live.tree.top.path, follow=False)
        if not top.path or not await requests.find(top, root):
            top = root
        at = replace(top, path=top.path + path, follow=False)
        try:
            found = await list_moments(requests.core, requests.options._replace(caller=caller), at)
        except NotFound, NotADirectory, PermissionDenied, VersionNotPinned:
            return []
        return list(found.rows)

    async def _starts(self) -> set[Components]:
        """Return the directories below the root that may have further times."""
        core, top = self._fs.core, self._live.tree.top.path
        if core.caller.grant is not None:
            paths = [one.path for one in await self._fs.workspaces.list()]
        else:
            rows = await list_retained(core, self._live.requests.options)
            oldest = {
                shard_of(one.view): one.path
                for one in sorted(rows, key=lambda one: -one.oldest_wall_ns)
                if one.oldest_wall_ns and not one.is_removed
                if components(one.path)[: len(top)] == top
            }
            paths = [*oldest.values(), *(one.path for one in await core.shards.below(join(top)))]
        return {one[len(top) :] for one in map(components, paths) if one[: len(top)] == top} - {()}


def _is_directory(moment: Moment) -> bool:
    return moment.attr is not None and moment.attr.mode >> 12 == FileType.DIRECTORY
