"""Match the views of the three states with each other.

An inode number identifies a file only within a view, because a clone repeats the numbers of its
source. So the states are cut into parts at each directory that is a view on any side.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from nokv.client.versions.merging.loading import Loader, Reader
from nokv.types.merges import Region, SidesReply

BASE: Final = 0
SOURCE: Final = 1
TARGET: Final = 2
SIDES: Final = (BASE, SOURCE, TARGET)


class Place(NamedTuple):
    """Where one side has a part."""

    area: Area
    top: int
    """The inode of its top directory."""
    above: Area | None = None
    directory: int = 0
    name: bytes = b""
    """The entry in `above` that leads to it."""

    @property
    def is_closed(self) -> bool:
        """Whether the caller may not read a directory above it. The name is then a digest."""
        return self.name.startswith(b"\0")


class Area:
    """A region, and the parts that begin in it or just below it."""

    def __init__(self, loader: Loader, region: Region) -> None:
        self.reader = Reader(loader, region)
        self.tops: dict[int, int] = {region.inode: 0}
        """Directories at which a part begins -> its number."""
        self.below: list[Place] = []
        self.borders: dict[int, dict[bytes, int]] = {}
        """Directory -> name -> the part that it leads to."""

    def top_of(self, directory: int) -> int:
        """Return the top of the part that a directory lies in. Raises Missing."""
        if len(self.tops) == 1:
            return self.reader.region.inode
        while directory not in self.tops:
            node = self.reader.node(directory)
            assert node is not None, f"directory {directory} has an entry and is not there"
            ((directory, _),) = node.names
        return directory


Part = list[Place | None]
"""Where each side has it."""


async def match_parts(loader: Loader, sides: SidesReply) -> list[Part]:
    """Return all parts, each after the one above it. The first has the merged directories."""
    parts: list[Part] = [[_top(loader, one) for one in (sides.base, sides.source, sides.target)]]
    done = 0
    while done < len(parts):
        level, done = parts[done:], len(parts)
        await loader.each(level, _cut_plain_directories)
        await loader.each(level, lambda part: _match_below(part, parts))
    return parts


def _top(loader: Loader, regions: tuple[Region, ...]) -> Place:
    areas = [Area(loader, region) for region in regions]
    for area, region in zip(areas[1:], regions[1:], strict=True):
        above = areas[region.above]
        above.below.append(Place(area, region.inode, above, region.directory, region.name))
    return Place(areas[0], regions[0].inode)


def _below(place: Place | None) -> list[Place]:
    if place is None:
        return []
    return [one for one in place.area.below if place.area.top_of(one.directory) == place.top]


def _cut_plain_directories(part: Part) -> None:
    """Begin a part at each plain directory that another side has only as a view.

    A rollback or an accept turns a directory into a view with the same inode numbers.
    """
    places = [place for place in part if place is not None and not place.is_closed]
    views = [set(map(_entry, _below(place))) for place in places]
    tops = [{ino for ino, _, _ in entries} for entries in views]
    cuts: list[Place] = []
    for ino in sorted({one[0] for some in views for other in views for one in some - other}):
        plain = [_plain(place, ino) for place in places]
        if any(ino in some and not one for some, one in zip(tops, plain, strict=True)):
            cuts += filter(None, plain)
    for cut in cuts:
        cut.area.tops[cut.top] = -1
        cut.area.below.append(cut)


def _plain(place: Place, ino: int) -> Place | None:
    """Return a plain directory of a part as the place of another part, or None."""
    area = place.area
    node = None if ino in area.tops else area.reader.node(ino)
    if node is None or area.top_of(ino) != place.top:
        return None
    return Place(area, ino, area, *node.names[0])


def _match_below(part: Part, parts: list[Part]) -> None:
    """Append the parts just below one. Those of the base match by entry, or else by their top."""
    base, *others = [_below(place) for place in part]
    found: list[Part] = [[place, None, None] for place in base]
    for side, places in enumerate(others, SOURCE):
        free = {_entry(place): one for place, one in zip(base, found, strict=False)}
        moved = [place for place in places if not _join(free, _entry(place), side, place)]
        for place in moved:
            entry = next((entry for entry in free if entry[0] == place.top), _entry(place))
            if not _join(free, entry, side, place):
                found.append([place if one == side else None for one in SIDES])
    for number, one in enumerate(found, len(parts)):
        for place in filter(None, one):
            assert place.above is not None, "a part below another one has an entry"
            place.area.tops[place.top] = number
            place.above.borders.setdefault(place.directory, {})[place.name] = number
    parts += found


def _entry(place: Place) -> tuple[int, int, bytes]:
    return place.top, place.directory, place.name


def _join(
    free: dict[tuple[int, int, bytes], Part], entry: tuple[int, int, bytes], side: int, place: Place
) -> bool:
    part = free.pop(entry, None)
    if part is not None:
        part[side] = place
    return part is not None
