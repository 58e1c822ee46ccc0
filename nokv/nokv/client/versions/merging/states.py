"""Base, source and target as trees in which one key means one inode. All methods raise Missing."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.client.paths import Components, decode_name
from nokv.client.versions.merging.loading import Loader, Missing
from nokv.client.versions.merging.patterns import Patterns
from nokv.client.versions.merging.view_matching import BASE, SOURCE, TARGET, Area, Part, Place
from nokv.errors import NotFound, PermissionDenied, VersionNotPinned
from nokv.types.merges import ChangesReply, Node
from nokv.types.values import At

if TYPE_CHECKING:
    from nokv.client.versions.merging.working_tree import WorkingTree

Key = tuple[int, int]
"""(part, inode); the top directory of a part is its inode 0."""

TOP: Final = (0, 0)


class Item(NamedTuple):
    """An inode as one side has it."""

    key: Key
    node: Node
    names: tuple[tuple[Key, bytes], ...]
    """(directory, name), without the ignored ones."""
    view: int
    version: int
    is_view: bool
    """Whether it is the root of a nested view."""

    @property
    def at(self) -> At:
        """Its address."""
        return At(self.view, self.node.inode)

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.node.mode)


def _closed() -> PermissionDenied:
    message = "the merge depends on a workspace in a directory that you may not read"
    return PermissionDenied(message, hint="leave that directory out with --ignore")


@dataclass
class Shield:
    """Rules for the files of git, beside the caller's patterns. This one hides nothing."""

    knows_git: bool = False
    """In `.git`, only the name decides which entry of the target is that of the base."""
    lists_all: bool = False
    """Even a large removed directory is listed, because it may contain a repository."""
    may_hide: bool = False

    def hides(self, side: int, path: Components) -> bool:  # noqa: ARG002
        """Return whether a path of one side is ignored."""
        return False

    def source_wins(self, side: int, path: Components) -> bool:  # noqa: ARG002
        """Return whether the source silently wins a conflict at a path of one side."""
        return False


class States:
    """The three states. Base and source lack the ignored names; the target has all."""

    def __init__(
        self,
        loader: Loader,
        parts: list[Part],
        ignored: Patterns,
        shield: Shield | None = None,
        git: WorkingTree | None = None,
    ) -> None:
        """With `git`, the names that it ignores are ignored too."""
        self.loader = loader
        self.ignored = ignored
        self.shield = shield or Shield()
        self.has_rules = bool(ignored or git)
        """Whether the caller leaves anything out."""
        self.rebuilt: frozenset[Key] = frozenset()
        """Directories of the base that count as removed, although the source has their names."""
        self._git = git
        self._skipped: set[Components] = set()
        self._is_filtered = self.has_rules or self.shield.may_hide
        self._parts = parts
        self._items: dict[tuple[int, Key], Item | None] = {}
        self._paths: dict[tuple[int, Key], tuple[Components, bool]] = {}
        """Directory -> its path, and whether it is ignored."""
        self._hidden: list[tuple[int, Key, bytes]] = []

    def without_patterns(self) -> States:
        """Return the same states, in which no name is ignored."""
        return States(self.loader, self._parts, Patterns(()))

    def behind(self, shield: Shield) -> States:
        """Return the same states with another shield."""
        found = States(self.loader, self._parts, self.ignored, shield, self._git)
        found.rebuilt = self.rebuilt
        return found

    # ------------------------------------------------------------ what the source has changed

    async def changed(self) -> list[Key]:
        """Return what may differ between base and source, except below one-sided directories.

        Raises:
            NotFound: a part of the base is gone.
            PermissionDenied: the caller may not read some of the changes.
        """
        keys: list[Key] = []
        await self.loader.each(range(len(self._parts)), lambda one: keys.extend(self._changed(one)))
        return keys

    def _changed(self, number: int) -> list[Key]:
        base, source, _ = self._parts[number]
        places = [(side, one) for side, one in ((BASE, base), (SOURCE, source)) if one]
        is_closed = any(place.is_closed for _, place in places)
        if is_closed and self.has_rules and all(self._is_left_out(number, *one) for one in places):
            return []
        if base is None or source is None:
            above = self._above(base or source)
            return [(number, 0)] if above is not None and all(above[:TARGET]) else []
        if base.area.reader.is_gone:
            message = f"{self.text(SOURCE, (number, 0))} was flattened, so its base is gone"
            raise NotFound(message, hint="next time use nokv clone --keep-base")
        if base.top != source.top:
            return [(number, 0)]
        left, right = base.area.reader.region, source.area.reader.region
        sides = At(left.view, base.top), left.version, At(right.view, base.top), right.version

        async def compare() -> ChangesReply:
            try:
                return await self.loader.changes(*sides)
            except VersionNotPinned:
                if is_closed:  # a token cannot even compare them
                    raise _closed() from None
                raise

        found = self.loader.fact(sides, compare)
        for side in (BASE, SOURCE):
            for ino in found.closed:
                key = number, 0 if ino == base.top else ino
                if self.item(side, key) is not None:
                    message = f"{self.text(side, key)} has changes that you may not read"
                    raise PermissionDenied(message, hint="leave it out with --ignore")
        is_moved = (base.directory, base.name) != (source.directory, source.name)
        inodes = [0 if ino == base.top else ino for ino in found.inodes]
        if is_moved:
            inodes.append(0)
        return [(number, ino) for ino in inodes]

    def _is_left_out(self, number: int, side: int, place: Place) -> bool:
        """Whether a part is ignored. For a closed one, the closed directory decides."""
        key = number, 0
        while place.is_closed and place.above is not None:
            key = self._key(place.above, place.directory)
            above = self._parts[key[0]][side]
            assert above is not None, "a part lies in one that its side lacks"
            place = above
        return self.item(side, key) is None

    def _above(self, place: Place | None) -> Part | None:
        if place is None or place.above is None:
            return None
        return self._parts[place.above.tops[place.above.top_of(place.directory)]]

    def is_same_tree(self, left: Item, right: Item) -> bool:
        """Whether two states of a directory without views below certainly have the same tree."""
        if left.node.inode != right.node.inode or left.node.grafts or right.node.grafts:
            return False
        sides = left.at, left.version, right.at, right.version
        found = self.loader.fact(sides, lambda: self.loader.changes(*sides))
        return not found.inodes and not found.closed

    # ------------------------------------------------------------ inodes

    def item(self, side: int, key: Key) -> Item | None:
        """Return an inode, or None if the side lacks it."""
        if (side, key) not in self._items:
            item = self._whole(side, key)
            if item is not None and item.names and self._is_filtered and side != TARGET:
                names = tuple(one for one in item.names if not self.is_ignored(side, *one, item))
                self._hidden += [(side, *one) for one in item.names if one not in names]
                item = item._replace(names=names) if names else None
            elif item is not None and self._git:  # so that `paths` misses nothing later
                for one in item.names:
                    self.is_ignored(side, *one, item)
            self._items[side, key] = item
        return self._items[side, key]

    def _whole(self, side: int, key: Key) -> Item | None:
        """Return an inode with all its names in its part."""
        number, ino = key
        place = self._parts[number][side]
        if place is None or ino in place.area.tops:
            return None
        if place.is_closed:
            raise _closed()
        area = place.area
        try:
            node = area.reader.node(ino or place.top)
        except Missing:
            for other in filter(None, self._parts[number]):  # they are asked next
                if not other.is_closed:
                    other.area.reader.prefetch(ino or other.top)
            raise
        if node is None:
            return None
        if ino:
            names = [(self._key(area, directory), name) for directory, name in node.names]
            names = [one for one in names if one[0][0] == number]
            if not names:
                return None
        else:
            above = place.above
            names = [] if above is None else [(self._key(above, place.directory), place.name)]
        region, is_view = area.reader.region, not ino and place.above not in (None, area)
        return Item(key, node, tuple(names), region.view, region.version, is_view)

    @staticmethod
    def _key(area: Area, directory: int) -> Key:
        top = area.top_of(directory)
        return area.tops[top], 0 if directory == top else directory

    def entry(self, side: int, directory: Item, name: bytes) -> Item | None:
        """Return the inode that has a name in a directory, or None."""
        area, number = self._area(side, directory), directory.key[0]
        part = area.borders.get(directory.node.inode, {}).get(name)
        ino = 0 if part else area.reader.entry(directory.node.inode, name)
        item = self.item(side, (part or number, ino)) if part or ino else None
        return item if item is not None and (directory.key, name) in item.names else None

    def ignored_file(self, side: int, directory: Key, name: bytes) -> Item | None:
        """Return the inode that has an ignored name in a directory, or None."""
        above = self._whole(side, directory)
        assert above is not None, f"directory {directory} is not there"
        ino = self._area(side, above).reader.entry(above.node.inode, name)
        item = self._whole(side, (directory[0], ino)) if ino else None
        return item if item and self.is_ignored(side, directory, name, item) else None

    def listing(self, side: int, directory: Item) -> list[Key]:
        """Return the keys of a directory's entries, including ignored ones."""
        area, ino = self._area(side, directory), directory.node.inode
        plain = [
            (directory.key[0], one) for one in area.reader.listing(ino) if one not in area.tops
        ]
        return plain + [(part, 0) for part in area.borders.get(ino, {}).values()]

    def _area(self, side: int, item: Item) -> Area:
        place = self._parts[item.key[0]][side]
        assert place is not None, "an item of a side that lacks its part"
        return place.area

    # ------------------------------------------------------------ paths

    def paths(self, side: int, item: Item) -> Iterator[Components]:
        """Yield the path of each name of an inode."""
        if not item.names:
            yield ()
        for directory, name in item.names:
            yield (*self._path(side, directory)[0], name)

    def is_of_git(self, side: int, item: Item) -> bool:
        """Whether an inode has a name in `.git`, and that makes a difference."""
        return self.shield.knows_git and any(b".git" in path for path in self.paths(side, item))

    def text(self, side: int, key: Key) -> str:
        """Return the path of a directory for a message."""
        return decode_name(b"/".join(self._path(side, key)[0])) or "."

    def is_ignored(self, side: int, directory: Key, name: bytes, item: Item) -> bool:
        """Whether a name of an inode is ignored.

        Base and source must agree on it, even if its directory has moved. Otherwise it would look
        as if the source had removed it.
        """
        if not self._is_filtered:
            return False
        path, is_ignored = self._path(side, directory)
        if is_ignored or self.shield.hides(side, (*path, name)):
            return True
        if not self.has_rules:
            return False
        paths, other = [(*path, name)], BASE + SOURCE - side
        if self.ignored.covers(paths[0], is_directory=item.is_directory):
            return True
        if side != TARGET and self._whole(other, directory) is not None:
            there = self._plain_path(other, directory)
            if there != path and not (
                self.ignored.covers(there, is_directory=True)
                or self._git_ignores([there], is_directory=True)
            ):
                paths.append((*there, name))
                if self.ignored.covers(paths[1], is_directory=item.is_directory):
                    return True
        if is_skipped := self._git_ignores(paths, is_directory=item.is_directory):
            self._skipped.add(paths[0])
        return is_skipped

    def _git_ignores(self, paths: list[Components], *, is_directory: bool) -> bool:
        """Whether git ignores one of an entry's paths, and tracks none."""
        if (git := self._git) is None:
            return False
        texts = [decode_name(b"/".join(one)) for one in paths]
        is_matched = any(git.ignored_part(one, is_directory=is_directory) for one in texts)
        return is_matched and not any(map(git.tracks, texts))

    def skipped(self) -> tuple[str, ...]:
        """Return those of `left_out` that only git ignores."""
        paths = {decode_name(b"/".join(one)) for one in self._skipped}
        return tuple(one for one in self.left_out() if one in paths)

    def left_out(self) -> tuple[str, ...]:
        """Return the ignored paths at or below which the source has changes, as far as seen."""
        found = set()
        for side, directory, name in set(self._hidden):
            while self._paths[side, directory][1]:
                item = self._whole(side, directory)
                assert item is not None, f"directory {directory} has a path and is not there"
                ((directory, name),) = item.names  # noqa: PLW2901
            found.add(decode_name(b"/".join((*self._paths[side, directory][0], name))))
        return tuple(sorted(found))

    def _path(self, side: int, directory: Key) -> tuple[Components, bool]:
        for item in reversed(self._way(side, directory, known=True)):
            ((above, name),) = item.names
            path = (*self._paths[side, above][0], name)
            self._paths[side, item.key] = path, self.is_ignored(side, above, name, item)
        return self._paths[side, directory]

    def _plain_path(self, side: int, directory: Key) -> Components:
        return tuple(one.names[0][1] for one in reversed(self._way(side, directory, known=False)))

    def _way(self, side: int, key: Key, *, known: bool) -> list[Item]:
        """Return a directory and its ancestors below the top; with `known`, below a known one."""
        self._paths.setdefault((side, TOP), ((), False))
        way = []
        while key != TOP and not (known and (side, key) in self._paths):
            item = self._whole(side, key)
            assert item is not None, f"directory {key} has an entry and is not there"
            way.append(item)
            ((key, _),) = item.names
        return way
