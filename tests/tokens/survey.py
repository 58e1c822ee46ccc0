"""What root sees of a world, and which part of it belongs to the token.

The survey knows scopes only by the paths at which the operator has left them.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from tests.tokens.world import Path, World

from nokv.errors import NokvError
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Snapshot, decode_snapshot
from nokv.types.reads import DirEntry, ReadDir
from nokv.types.values import ROOT_INODE, At, FileType, Scope, ScopeKind


class Area(Enum):
    WRITE = 1
    READ = 2
    ANCESTOR = 3
    OUTSIDE = 4


class Node(NamedTuple):
    """An inode with one of its names."""

    view: int
    inode: int
    file_type: int
    path: Path
    """From where the walk began."""
    parent: Node | None

    @property
    def handle(self) -> At:
        return At(self.view, self.inode)

    @property
    def is_directory(self) -> bool:
        return self.file_type == FileType.DIRECTORY

    @property
    def is_view(self) -> bool:
        return self.parent is not None and self.parent.view != self.view


class Survey:
    """Call `note_writes` after each entry of the log, and `forget` after a change of `paths`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.paths: dict[Scope, Path] = dict(world.paths)
        """Of the active scopes."""
        self.ever: dict[tuple[int, int], None] = dict.fromkeys(world.hidden)
        """Every (view, inode) that a walk has found."""
        self.written_views: set[int] = set()
        """Views that have been in a write scope."""
        self._listings: dict[tuple[int, int, int], tuple[DirEntry, ...]] = {}
        self._areas: dict[Area, list[Node]] = {}

    def forget(self) -> None:
        self._listings.clear()
        self._areas = {}

    def note_writes(self) -> None:
        for family, key in self.world.twins.full.store.before:
            if family == Family.DENTRY:
                self._listings.pop((*keys.U64X2.unpack_from(key), 0), None)
                self._areas = {}

    def walk(self, view: int, inode: int, version: int = 0) -> list[Node]:
        """Return a directory and everything below it, now or at a pinned version."""
        found = [Node(view, inode, FileType.DIRECTORY, (), None)]
        for node in found:
            if node.is_directory:
                found += [
                    Node(one.view, one.inode, one.file_type, (*node.path, one.name), node)
                    for one in self._listing(node.view, node.inode, version)
                ]
        return found

    def _listing(self, view: int, inode: int, version: int) -> tuple[DirEntry, ...]:
        key = (view, inode, version)
        if key not in self._listings:
            try:
                entries = self.world.twins.ask(ReadDir(At(view, inode), at_version=version)).entries
            except NokvError:  # on another shard, or not pinned
                entries = ()
            if key == (0, ROOT_INODE, 0) and self.world.far:
                entries += (DirEntry(b".nokv", *self._reserved(), 0),)
            self._listings[key] = entries
            self.ever.update(dict.fromkeys((one.view, one.inode) for one in entries))
        return self._listings[key]

    def _reserved(self) -> tuple[int, int]:
        place = self.world.twins.full.machine.reserved()
        assert place is not None
        return place[1], FileType.DIRECTORY

    def nodes(self, area: Area) -> list[Node]:
        if not self._areas:
            self._areas = {one: [] for one in Area}
            roots = {path: scope.kind for scope, path in self.paths.items()}
            ways = (*roots, *((*path, b"") for path in self.world.far))
            above = {path[:end] for path in ways for end in range(len(path))}
            areas: dict[Path, Area] = {}
            for node in self.walk(0, ROOT_INODE):
                path, kind = node.path, roots.get(node.path)
                found = areas.get(path[:-1], Area.OUTSIDE)
                if kind is not None and found != Area.WRITE:
                    found = Area.READ if kind == ScopeKind.READ else Area.WRITE
                elif found in (Area.ANCESTOR, Area.OUTSIDE):
                    found = Area.ANCESTOR if path in above else Area.OUTSIDE
                areas[path] = found
                self._areas[found].append(node)
            self.written_views |= {node.view for node in self._areas[Area.WRITE]}
        return self._areas[area]

    def roots(self, *areas: Area) -> list[Node]:
        """Return the directories of the scopes."""
        paths = set(self.paths.values())
        return [node for area in areas for node in self.nodes(area) if node.path in paths]

    def snapshots(self) -> dict[str, Snapshot]:
        rows = self.world.twins.full.store.rows(Family.META, keys.SNAPSHOT_PREFIX)
        start = len(keys.SNAPSHOT_PREFIX)
        return {key[start:].decode(): decode_snapshot(value) for key, value in rows}

    def pins(self) -> list[tuple[int, int, int]]:
        """Return (view, version, id) of all pins."""
        return [keys.pin_parts(key) for key, _ in self.world.twins.full.store.rows(Family.PIN)]

    def all_sessions(self) -> list[int]:
        return [session for session, _ in self.world.twins.full.machine.live_sessions()]
