"""Decide which inodes of the three sides are the same file. The methods raise Missing.

Usually they have one key. An inode that a side lacks is paired with a new one under its names,
because editors replace files. New inodes of both sides are paired by their names too.
"""

from __future__ import annotations

from typing import Final

from nokv.client.paths import decode_name
from nokv.client.versions.merging.states import TOP, Item, Key, States
from nokv.client.versions.merging.view_matching import BASE, SIDES, SOURCE, TARGET
from nokv.errors import ResultTooLarge

FILES_MAX: Final = 1_000_000
"""Maximum number of files and directories that a merge compares. They are kept in memory."""

Attributes = dict[str | bytes, object]
"""`mode` (with the ACLs), `uid`, `gid`, `flags`, and the names of extended attributes."""


class MergeFile:
    """A file or directory on the three sides, and what the merge makes of it."""

    __slots__ = (
        "attributes",
        "final",
        "forced",
        "has_conflict",
        "is_brought",
        "is_refilled",
        "is_rewritten",
        "items",
        "marks",
        "mtime_ns",
        "names",
        "number",
        "text",
    )

    def __init__(self, number: int, items: list[Item | None]) -> None:
        self.number = number
        self.items = items
        self.names: list[frozenset[Slot]] = []
        """By side."""
        self.final: frozenset[Slot] = frozenset()
        """Its names after the merge."""
        self.is_brought = items[TARGET] is None
        """The target gets the source's inode, if it has names at all."""
        self.is_refilled = False
        """The target's inode gets the source's contents."""
        self.is_rewritten = False
        """It takes a path that has other contents now, so it gets the time of the merge."""
        self.text: bytes | None = None
        """The target's inode gets these contents."""
        self.attributes: Attributes | None = None
        """None: those of the inode."""
        self.marks: tuple[tuple[bytes, bytes | None], ...] = ()
        """The attributes of S3 that the target's inode gets from the source, with their digests."""
        self.mtime_ns: int | None = None
        self.forced: int | None = None
        """The side whose names it has, because a conflict was resolved."""
        self.has_conflict = False
        """It is part of a conflict that remains."""

    def __hash__(self) -> int:
        """Return its number, so that sets have the same order in each run."""
        return self.number

    @property
    def item(self) -> Item:
        """The inode that the target has afterwards, as its side has it now."""
        found = self.items[SOURCE if self.is_brought else TARGET] or self.items[BASE]
        assert found is not None, "a file that no side has"
        return found

    @property
    def exists(self) -> bool:
        """Whether the target has it after the merge."""
        return bool(self.final) or self.item.key == TOP


Slot = tuple[MergeFile, bytes]
"""A name: (directory, name)."""


def in_order(slots: frozenset[Slot] | set[Slot]) -> list[Slot]:
    """Return names in an order that is the same in each run."""
    return sorted(slots, key=lambda slot: (slot[0].number, slot[1]))


def slot_path(slot: Slot, *, is_old: bool = False) -> str:
    """Return the path of a name after the merge, or with `is_old` in the target before it."""
    names = []
    above: Slot | None = slot
    while above is not None:
        directory, name = above
        names.append(name)
        above = next(iter(directory.names[TARGET] if is_old else directory.final), None)
    return decode_name(b"/".join(reversed(names)))


def path_of(file: MergeFile) -> str:
    """Return a path of a file after the merge, or before it if it is removed."""
    slots = file.final or file.names[TARGET]
    return slot_path(in_order(slots)[0], is_old=not file.final) if slots else ""


class MergeFiles:
    """The files that a merge has looked at."""

    def __init__(self, states: States) -> None:
        self.states = states
        self.all: list[MergeFile] = []
        self._by_key: dict[tuple[int, Key], MergeFile] = {}
        self._named = 0
        """So many of `all` have their names."""

    async def load_names(self) -> None:
        """Give all files their names, and so add all their ancestors on all sides."""
        while self._named < len(self.all):
            fresh, self._named = self.all[self._named :], len(self.all)
            await self.states.loader.each(fresh, self._name)

    def _name(self, file: MergeFile) -> None:
        file.names = [self._slots(side, file.items[side]) for side in SIDES]
        file.final = file.names[TARGET]

    def _slots(self, side: int, item: Item | None) -> frozenset[Slot]:
        names = () if item is None else item.names
        return frozenset((self._directory(side, key), name) for key, name in names)

    def find(self, side: int, key: Key) -> MergeFile | None:
        """Return the file that a side has under a key, or None."""
        item = self.states.item(side, key)
        return None if item is None else self._of(side, item)

    def at(self, side: int, slot: Slot) -> MergeFile | None:
        """Return the file that has a name on a side, or None."""
        item = self.entry(side, slot)
        return None if item is None else self._of(side, item)

    def below(self, side: int, directory: Item) -> list[MergeFile]:
        """Return the files that a directory names on a side."""
        keys = self.states.listing(side, directory)
        self.states.loader.need_all(keys, lambda key: self.find(side, key))
        return [file for key in keys if (file := self.find(side, key)) is not None]

    def entry(self, side: int, slot: Slot) -> Item | None:
        """Return the inode that has a name on a side, or None."""
        directory = slot[0].items[side]
        return None if directory is None else self.states.entry(side, directory, slot[1])

    def _directory(self, side: int, key: Key) -> MergeFile:
        """Return the `MergeFile` of a directory. Ancestors come first, to limit recursion."""
        way, above = [], key
        while (side, above) not in self._by_key:
            item = self.states.item(side, above)
            assert item is not None, f"directory {above} has an entry and is not there"
            way.append(item)
            if not item.names:
                break
            ((above, _),) = item.names
        for item in reversed(way):
            self._of(side, item)
        return self._by_key[side, key]

    def _of(self, side: int, item: Item) -> MergeFile:
        return self._by_key.get((side, item.key)) or self._old(side, item) or self._new(side, item)

    def _old(self, side: int, item: Item) -> MergeFile | None:
        """Return the `MergeFile` of an inode of the base, or of one that has replaced it."""
        base = self.states.item(BASE, item.key)
        if base is None:
            base = self.entry(BASE, in_order(self._slots(side, item))[0])
        if base is None:
            return None
        file = self._by_key.get((BASE, base.key))
        if file is None:
            others = [self._counterpart(one, base) for one in (SOURCE, TARGET)]
            file = self._add([base, *others])
        return file if file.items[side] is item else None

    def _counterpart(self, side: int, base: Item) -> Item | None:
        states = self.states
        if side == SOURCE and base.key in states.rebuilt:
            return None
        found = states.item(side, base.key)
        # A merge does not repeat `mv .git/hooks tools`, but adds a new `tools` to the target.
        # By its key, the next merge would then put the files of `tools` into `.git/hooks`.
        if found is None or (side == TARGET and states.is_of_git(side, found)):
            found = self._namesake(side, BASE, base)
            if found and found.key != base.key and states.item(BASE, found.key) is not None:
                return None
        return found

    def _new(self, side: int, item: Item) -> MergeFile:
        other = SOURCE + TARGET - side
        twin = self._namesake(other, side, item)
        items: list[Item | None] = [None, None, None]
        items[side], items[other] = item, None if twin is None or self._old(other, twin) else twin
        return self._add(items)

    def _namesake(self, side: int, own_side: int, item: Item) -> Item | None:
        """Return the inode of the same kind that has exactly the same names on another side."""
        slots = self._slots(own_side, item)
        found = self.entry(side, in_order(slots)[0])
        if found is None or found.is_directory != item.is_directory:
            return None
        there = {(one.key, name) for slot, name in slots if (one := slot.items[side]) is not None}
        return found if len(there) == len(slots) and there == set(found.names) else None

    def _add(self, items: list[Item | None]) -> MergeFile:
        if len(self.all) >= FILES_MAX:
            message = f"the merge would compare over {FILES_MAX} files and directories"
            raise ResultTooLarge(message, hint="leave some out with --ignore")
        file = MergeFile(len(self.all), items)
        self.all.append(file)
        self._by_key.update({(side, one.key): file for side, one in enumerate(items) if one})
        return file
