"""The objects of one shard's stream, and which of them a restore needs (see `../FORMAT.md`).

Their names have all numbers, so that one listing shows how far a stream reaches.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterator
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import crc32c
import msgspec

from nokv.errors import BackupDamaged
from nokv.objects.interface import ObjectInfo, ObjectStore
from nokv.paging import Pages
from nokv.types.streams import NEWEST, LogEntry
from nokv.wire.rpc import ImageOpened

MAGIC: Final = b"NoKVlog1"
LAST: Final = ".last"
ENTRIES_BEFORE: Final = 1024
"""How far before an image `list_end` looks for the segment that continues it."""
_NUMBER: Final = "-([0-9a-f]{16})"
_SEGMENT: Final = re.compile("log" + 4 * _NUMBER)
_KEEP: Final = re.compile("keep" + 3 * _NUMBER)
_PART: Final = re.compile("image" + 7 * _NUMBER + r"(?:\.last)?")


class Segment(NamedTuple):
    """An object with consecutive log entries."""

    first: int
    last: int
    wall_ns: int
    """The time of the last entry."""
    changed: int
    """The version of the newest event."""
    name: str
    size_bytes: int


class Image(NamedTuple):
    """The objects of a state image. `ImageOpened` describes its numbers."""

    last: int
    taken_ns: int
    """By the worker's clock. It keeps apart the parts of two images of one state."""
    wall_ns: int
    changed: int
    restored: int
    format: int
    parts: tuple[str, ...]
    size_bytes: int


class Keep(NamedTuple):
    """An object that says for how long the collector retains earlier states, until the next one."""

    number: int
    from_ns: int
    keep_ns: int

    def name(self, folder: str) -> str:
        """Return its name in the folder of a stream."""
        return f"{folder}keep{_hex(*self)}"


class Listing(NamedTuple):
    """The objects of a stream, oldest first."""

    folder: str
    images: list[Image]
    unfinished: list[Image]
    segments: list[Segment]
    keeps: list[Keep]
    sizes: dict[str, int]
    """Of each segment and each part of an image."""

    def chain(self, index: int) -> list[Segment]:
        """Return the segments that continue a state without a gap. They may overlap."""
        found = []
        for one in self.segments:
            if one.first <= index + 1 <= one.last:
                found.append(one)
                index = one.last
        return found

    def end(self) -> Image | Segment | None:
        """Return the last object that a restore reads; None without an image."""
        if not self.images:
            return None
        return (self.chain(self.images[-1].last) or self.images)[-1]

    def furthest(self) -> Image | Segment | None:
        """Return the object with the newest entry, also if it lies behind a gap."""
        found: list[Image | Segment] = [*self.images, *self.segments]
        return max(found, key=lambda one: one.last, default=None)

    def reach(self, index: int) -> int:
        """Return the last entry that a replay reaches from a state."""
        return chain[-1].last if (chain := self.chain(index)) else index

    def gaps(self, end: int) -> Iterator[range]:
        """Yield the entries between the oldest image and `end` that no segment has."""
        index = self.images[0].last if self.images else end
        for one in self.segments:
            if gap := range(index + 1, min(one.first, end + 1)):
                yield gap
            index = max(index, one.last)
        if index < end:
            yield range(index + 1, end + 1)

    def without(self, names: Container[str]) -> Listing:
        """Leave out these segments, and the images with these parts."""
        images = [one for one in self.images if not any(part in names for part in one.parts)]
        segments = [one for one in self.segments if one.name not in names]
        return self._replace(images=images, segments=segments)

    def retained_since(self, now_ns: int) -> int:
        """Return the earliest moment whose objects the collector has left alone until a time."""
        if not self.keeps:
            return NEWEST
        ends = [*(one.from_ns for one in self.keeps[1:]), now_ns]
        starts = (end - one.keep_ns for one, end in zip(self.keeps, ends, strict=True))
        return max(self.keeps[0].from_ns, *starts)

    def keeps_since(self, since_ns: int) -> list[Keep]:
        """Return the keeps that were in force at a moment or later."""
        return [a for a, b in pairwise(self.keeps) if b.from_ns >= since_ns] + self.keeps[-1:]

    def after_gaps(self) -> list[Image]:
        """Return the images that no replay reaches from an earlier one."""
        return self.images[:1] + [
            b for a, b in pairwise(self.images) if self.reach(a.last) < b.last
        ]

    def superseded(self, since_ns: int) -> list[str]:
        """Return what neither the moments from `since_ns` on nor the newest two images need."""
        if not self.images:
            return []
        before = [one for one in self.images if one.wall_ns <= since_ns]
        within = self.images[len(before) :]
        # The first one within the window will be the next one before it.
        kept = {*before[-1:], *within[:1], *self.images[-2:], *{*within} & {*self.after_gaps()}}
        images = [one for one in self.images if one not in kept]
        images += [one for one in self.unfinished if one < self.images[-1]]
        oldest, keeps = min(kept).last, self.keeps_since(since_ns)
        return [
            *(part for one in images for part in one.parts),
            *(one.name for one in self.segments if one.last <= oldest),
            *(one.name(self.folder) for one in self.keeps if one not in keeps),
        ]


def _hex(*numbers: int) -> str:
    return "".join(f"-{number:016x}" for number in numbers)


def segment_name(folder: str, first: int, last: int, wall_ns: int, changed: int) -> str:
    """Return the name of a segment in the folder of a stream."""
    return f"{folder}log{_hex(first, last, wall_ns, changed)}"


def part_name(folder: str, image: ImageOpened, taken_ns: int, number: int) -> str:
    """Return the name of a part of an image. The last part has LAST appended."""
    numbers = image.index, taken_ns, image.wall_ns, image.changed, image.restored, image.format
    return f"{folder}image{_hex(*numbers, number)}"


async def list_stream(store: ObjectStore, folder: str) -> Listing:
    """List the folder of a stream, and ignore other files. Raises ObjectStoreError."""
    pages = Pages(partial(store.list, folder), "")
    return parse_listing(folder, [info async for page in pages for info in page.objects])


async def list_end(store: ObjectStore, folder: str, known: dict[str, int]) -> Listing:
    """List a stream quickly: take the segments long before its newest image from earlier sizes."""
    objects, after = list[ObjectInfo](), ""
    while (page := await store.list(folder, after)).more:
        objects += page.objects
        is_at_log, after = after < f"{folder}log" < page.after, page.after
        if is_at_log and (images := parse_listing(folder, objects).images):
            start = f"{folder}log{_hex(max(0, images[-1].last - ENTRIES_BEFORE))}"
            after = max(after, min(start, max(known, default=start)))
            objects += (
                ObjectInfo(n, size, 0) for n, size in known.items() if page.after < n <= after
            )
    return parse_listing(folder, [*objects, *page.objects])


def parse_listing(folder: str, objects: list[ObjectInfo]) -> Listing:
    """Return the images and segments among the objects of a folder."""
    found = Listing(folder, [], [], [], [], {})
    images: dict[tuple[int, ...], dict[int, ObjectInfo]] = defaultdict(dict)
    for info in objects:
        if match := _SEGMENT.fullmatch(info.name, len(folder)):
            numbers = [int(one, 16) for one in match.groups()]
            found.segments.append(Segment._make([*numbers, info.name, info.length]))
            found.sizes[info.name] = info.length
        elif match := _KEEP.fullmatch(info.name, len(folder)):
            found.keeps.append(Keep._make(int(one, 16) for one in match.groups()))
        elif match := _PART.fullmatch(info.name, len(folder)):
            *numbers, part = (int(one, 16) for one in match.groups())
            images[tuple(numbers)][part] = info
            found.sizes[info.name] = info.length
    for key, parts in images.items():
        names = tuple(one.name for one in parts.values())
        image = Image._make([*key, names, sum(one.length for one in parts.values())])
        is_complete = names[-1].endswith(LAST) and max(parts) == len(parts) - 1
        (found.images if is_complete else found.unfinished).append(image)
    return found


def _header(name: str, body: bytes) -> bytes:
    return MAGIC + crc32c.crc32c(body, crc32c.crc32c(name.encode())).to_bytes(4, "little")


def encode_segment(name: str, entries: list[LogEntry], fingerprint: bytes) -> bytes:
    """Return the bytes of a segment. Its checksum includes its name."""
    body = msgspec.msgpack.encode((entries, fingerprint))
    return _header(name, body) + body


def checked_body(name: str, data: bytes) -> bytes:
    """Return a segment's bytes after its checksum. Raises BackupDamaged."""
    body = data[len(MAGIC) + 4 :]
    if not data.startswith(_header(name, body)):
        raise BackupDamaged("its checksum is wrong")
    return body


def decode_segment(name: str, data: bytes) -> tuple[list[LogEntry], bytes]:
    """Return a segment's entries, and the fingerprint after them. Raises BackupDamaged."""
    return msgspec.msgpack.decode(checked_body(name, data), type=tuple[list[LogEntry], bytes])
