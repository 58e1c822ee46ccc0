"""The directory `.nokv` at the root of a mount, with `snapshots/NAME` and `history/TIME`.

Each snapshot or time that programs use has its own `LiveFilesystem`, with its own range of node
ids. So requests of the live tree and of snapshots cannot be confused.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from nokv.client import AsyncClient
from nokv.client.inner import INO_BIT, Options, Snapshots, components, join, st_ino, stat_below
from nokv.errors import (
    InvalidArgument,
    NoAttribute,
    NotFound,
    PermissionDenied,
    ReadOnly,
    Stale,
    VersionNotPinned,
)
from nokv.types.limits import GROUPS_MAX
from nokv.types.values import At, Attr, Caller, FileType
from nokv.types.views import SnapshotReply
from nokv_fuse.filesystem import Filesystem, SnapshotTrees
from nokv_fuse.kernel.callers import NOBODY, groups
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.context import VALID_S, Context
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import Top
from nokv_fuse.metadata.cache import remember
from nokv_fuse.metadata.listing import PAGE
from nokv_fuse.snapshot.history import HistoryFilesystem
from nokv_fuse.snapshot.holds import Holds
from nokv_fuse.snapshot.times import Place, Times, name_of, seconds_of
from nokv_fuse.stats import Stats
from nokv_fuse.values import (
    FAILURES,
    HIDDEN,
    ROOT_NODE,
    SERVICE,
    TREE_BITS,
    Entry,
    Listed,
    Opened,
    Space,
    Who,
    io_error,
)

OWN: Final = 1 << TREE_BITS
"""The ids of the directories that exist only in the mount begin here."""
TOP: Final = OWN | 1
LIST: Final = OWN | 2
HISTORY: Final = OWN | 3
_IN_TOP: Final = {b"history": HISTORY, b"snapshots": LIST}


class SnapshotDirectory(SnapshotTrees):
    """Answers requests for `.nokv`, `.nokv/snapshots` and `.nokv/history`.

    It shows the snapshots of the mounted directory and of directories below it. Of a snapshot
    above, it shows only the mounted directory.

    Args:
        fs: the client, whose caller must be root.
        mounted: the filesystem of the mounted directory.
        live: its state. The snapshots share its memory.
    """

    def __init__(self, fs: AsyncClient, mounted: Filesystem, live: Context) -> None:
        self._fs = fs
        self._live = live
        self._mounted = mounted
        self._path = join(live.tree.top.path)
        self._wait_s = live.requests.options.deadline_s
        self._touch = live.nodes.touch
        self._trees: dict[int, LiveFilesystem] = {}
        """The snapshots that the kernel knows, by the high bits of their ids."""
        self._numbers: dict[int, int] = {}
        """These high bits by the id of the snapshot."""
        self._lookups: dict[int, int] = {}
        """How often the kernel got the root of each of them."""
        self._next = (OWN >> TREE_BITS) + 1
        self._listings: dict[int, list[tuple[bytes, int]]] = {}
        """The name and st_ino of each entry, by handle."""
        self._next_handle = 1
        self._begun_ns = time.time_ns()
        self._times = Times(fs, live)
        self._gaps: dict[int, Place] = {}
        """Directories whose own history does not reach a time, by node. Workspaces in them may."""
        self.holds = Holds(live.requests, lambda: self._touch(self))

    def route(self, node: int, *names: tuple[int, bytes]) -> Filesystem | None:
        """Return the filesystem that answers a request about a node and these names."""
        if node >> TREE_BITS == OWN >> TREE_BITS or (ROOT_NODE, HIDDEN) in names:
            return self
        return self.tree(node) if node >> TREE_BITS else self._mounted

    def stats(self) -> Stats:
        """Return the figures of the whole mount."""
        return self._mounted.stats()

    def tree(self, node: int) -> LiveFilesystem | None:
        """Return the filesystem of the snapshot that a node belongs to."""
        return self._trees.get(node >> TREE_BITS)

    def forget(self, node: int, count: int) -> None:
        """Subtract from the lookup count of any node. Close a snapshot when its root reaches 0."""
        number = node >> TREE_BITS
        if not number:
            self._mounted.forget(node, count)
            return
        if number not in self._trees:
            return
        if node != number << TREE_BITS | ROOT_NODE:
            self._trees[number].forget(node, count)
            return
        self._lookups[number] -= count
        self._touch(number)
        if self._lookups[number] <= 0:
            del self._trees[number], self._lookups[number]
            self._numbers = {key: one for key, one in self._numbers.items() if one != number}

    async def lookup(self, who: Who, parent: int, name: bytes) -> Entry:
        """Return `.nokv`, one of its directories, or the root of a snapshot or a time."""
        if (parent, name) == (ROOT_NODE, HIDDEN):
            return self._entry(TOP)
        if parent == TOP:
            if name not in _IN_TOP:
                raise NotFound
            return self._entry(_IN_TOP[name])
        if parent == LIST:
            return await self._snapshot(who, name)
        place = Place(seconds_of(name)) if parent == HISTORY else self._gap(parent).below(name)
        try:
            entry = await self.enter(who, place)
        except VersionNotPinned:
            if who is SERVICE:  # pyfuse3 looks up each listed name, and this one has just ended
                raise NotFound from None
            raise
        if entry.node in self._gaps:
            await self._times.need_directory(place, self._caller(who))
        return entry

    async def enter(self, who: Who, place: Place) -> Entry:
        """Return a directory that has its own history."""
        if (tree := self._known(place)) is not None:
            try:
                return await self._enter(who, tree)
            except VersionNotPinned:  # a workspace in it may still have this time
                self._numbers.pop(place.id, None)
                await self.holds.release(place.id)
        if _node_of(place) not in self._gaps:
            try:
                tree = await self._times.tree(place)
            except FAILURES as error:
                raise io_error(error) from error
            if tree is not None:
                return await self._enter(who, tree)
        return self.gap(place)

    def gap(self, place: Place) -> Entry:
        """Return a directory whose own history is too short."""
        remember(self._gaps, node := _node_of(place), place)
        return replace(self._entry(node), name_s=0.0)

    async def hold(self, place: Place, file: At) -> None:
        """Hold the trees on the way to a place, in whose tree a program has opened `file`."""
        for depth in range(len(place.path) + 1):
            if (tree := self._known(Place(place.seconds, place.path[:depth]))) is not None:
                await self.holds.take(tree, file if depth == len(place.path) else None)

    def _known(self, place: Place) -> SnapshotReply | None:
        number = self._numbers.get(place.id)
        return None if number is None else self._trees[number].tree.top.snapshot

    def _gap(self, node: int) -> Place:
        if node not in self._gaps:
            raise Stale  # the kernel looks it up again
        return self._gaps[node]

    async def _snapshot(self, who: Who, name: bytes) -> Entry:
        try:
            snapshot = await self._seen_by(who).get(name.decode())
            shown = await self._shown(who, snapshot)
            is_public = shown is snapshot and await self._is_public(snapshot)
        except UnicodeDecodeError, InvalidArgument, PermissionDenied:
            raise NotFound from None
        except FAILURES as error:
            raise io_error(error) from error
        if shown is None:
            raise NotFound
        # The kernel would give a remembered name to all users, with the attributes below it.
        return replace(await self._enter(who, shown), valid_s=VALID_S if is_public else 0.0)

    async def _shown(self, who: Who, snapshot: SnapshotReply) -> SnapshotReply | None:
        """Return a snapshot with the view and inode that its name leads to; None: it is hidden."""
        base = components(self._path)
        if components(snapshot.path)[: len(base)] == base:
            return snapshot
        attr = await stat_below(self._fs.core, self._options(who), snapshot, base)
        if attr is None or attr.mode >> 12 != FileType.DIRECTORY:
            return None
        return replace(snapshot, view=attr.view, inode=attr.inode)

    def _seen_by(self, who: Who) -> Snapshots:
        """Return the snapshots that a process may read."""
        return Snapshots(self._fs.core, self._options(who))

    def _options(self, who: Who) -> Options:
        return Options(self._wait_s, caller=self._caller(who))

    def _caller(self, who: Who) -> Caller:
        return Caller(who.uid, who.gid, groups(who)[:GROUPS_MAX] if who.uid else ())

    async def _is_public(self, snapshot: SnapshotReply) -> bool:
        """Return whether a user without any rights of their own may read a snapshot."""
        try:
            await self._seen_by(Who(NOBODY, NOBODY, 0, is_squashed=True)).get(snapshot.name)
        except PermissionDenied:
            return False
        return True

    async def _enter(self, who: Who, snapshot: SnapshotReply) -> Entry:
        number = self._numbers.get(snapshot.snapshot)
        if number is None:
            number, self._next = self._next, self._next + 1
            self.add(number, snapshot, 0)
        self._lookups[number] += 1
        self._touch(number)
        node, tree = number << TREE_BITS | ROOT_NODE, self._trees[number]
        try:
            if isinstance(tree, HistoryFilesystem):
                return await tree.root(who)
            return await tree.getattr(who, node, None)
        except BaseException:
            self.forget(node, 1)
            raise

    def add(self, number: int, snapshot: SnapshotReply, lookups: int) -> None:
        """Show a snapshot with `number` in the high bits of its ids. A time has no name."""
        tree = self._trees[number] = (LiveFilesystem if snapshot.name else HistoryFilesystem)(
            *(self._fs, Top((), At(snapshot.view, snapshot.inode), snapshot), number),
            memory=self._live.memory,
            wait_s=self._wait_s,
            kernel=Notifications(forget_files=self._live.kernel.forget_files),
            touch=self._touch,
        )
        if isinstance(tree, HistoryFilesystem):
            tree.attach(self, Place.of(snapshot))
        self._numbers[snapshot.snapshot] = number
        self._lookups[number] = lookups

    async def getattr(self, who: Who, node: int, handle: int | None) -> Entry:
        """Return the attributes of a directory that exists only here."""
        del who, handle
        return self._entry(node)

    def _entry(self, node: int) -> Entry:
        times = (self._begun_ns,) * 3
        attr = Attr(0, node, FileType.DIRECTORY << 12 | 0o555, 0, 0, 2, 0, *times, 1, 0)
        return Entry(node, INO_BIT | node, attr, VALID_S)

    async def access(self, who: Who, node: int, mask: int) -> None:
        """Allow everybody to read."""
        del who, node
        if mask & os.W_OK:
            raise ReadOnly

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Raise NoAttribute: these directories have none."""
        del who, node, name
        raise NoAttribute

    async def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        """Return no names."""
        del who, node
        return ()

    async def statfs(self, who: Who, node: int) -> Space:
        """Return the room in the mounted directory."""
        del node
        return await self._mounted.statfs(who, ROOT_NODE)

    async def opendir(self, who: Who, node: int) -> Opened:
        """Open a directory, and read its names."""
        names = [(b".", INO_BIT | node), (b"..", INO_BIT | TOP)]
        try:
            names += await self._names(who, node)
        except FAILURES as error:
            raise io_error(error) from error
        handle, self._next_handle = self._next_handle, self._next_handle + 1
        self._listings[handle] = names
        self._touch(self)
        return Opened(handle)

    async def _names(self, who: Who, node: int) -> list[tuple[bytes, int]]:
        if node == TOP:
            return [(name, INO_BIT | one) for name, one in _IN_TOP.items()]
        if node == LIST:
            found = [await self._shown(who, one) for one in await self._seen_by(who).list()]
            return [
                (one.name.encode(), st_ino(one.view, one.inode, one.snapshot))
                for one in filter(None, found)
            ]
        if node == HISTORY:
            times = sorted(await self._times.all(self._caller(who)))
            places = {name_of(one): Place(one) for one in times}
        else:
            gap = self._gap(node)
            places = {name: gap.below(name) for name in await self._times.names(gap)}
        return [(name, INO_BIT | _node_of(one)) for name, one in places.items()]

    async def readdir(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """Return up to `limit` names after `cookie`."""
        del plus
        names = enumerate(self._listings[handle][cookie : cookie + limit], cookie + 1)
        return (Listed(name, at, ino, FileType.DIRECTORY, None) for at, (name, ino) in names)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self._listings.pop(handle, None)
        self._touch(self)


def _node_of(place: Place) -> int:
    return OWN | OWN >> 1 | place.id % OWN
