"""The unpublished changes of an open file, as step functions without clock, loop and client.

Writes collect in `dirty`. A publish moves them to `sending`, where they remain until the cluster
has answered. Readers see the published body, then `sending`, then `dirty`.

| state | dirty | sending | ends with |
|---|---|---|---|
| clean | | | a write, truncation or attribute: dirty |
| dirty | changes | | `begin`: sending |
| sending | | changes | `published`: clean. `refused`: clean, the changes are lost |
| both | changes | changes | `published`, `refused`: dirty |
| unnamed | a local file | | the last close, with all changes. `begin_name`: sending |

Any state becomes unnamed (`lose_name`) when the file has no name left in the cluster.

With write-back, `seal` takes the place of `begin`, and several sets wait for `committed`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client.inner import OpenBody
from nokv.objects.interface import Data
from nokv.types.commands import TIME_NOW
from nokv.types.limits import CHUNK_BYTES, EXTENTS_PER_CHUNK_MAX
from nokv.types.values import Attr
from nokv_fuse.files.page_copies import PageCopy
from nokv_fuse.files.ranges import MemoryRanges, Ranges
from nokv_fuse.values import Changes, Ctimes, Holes, stored_bytes

RANGES_MAX: Final = EXTENTS_PER_CHUNK_MAX // 4
"""Separate ranges that are published together. Each can split an extent into three, and chunks are
kept half empty."""

APPENDED_MAX: Final = CHUNK_BYTES // 2
"""Appended bytes that are published together. One command publishes them, so that they stay
together in the file."""

SET_UID, SET_GID, GROUP_X, PERMISSIONS = 0o4000, 0o2000, 0o010, 0o7777


def without_set_id(mode: int) -> int:
    """Return a mode without the bits that a write by a non-root user clears."""
    return mode & ~(SET_UID | SET_GID) if mode & GROUP_X else mode & ~SET_UID


def with_ctime(attr: Attr, ctimes: Ctimes) -> Attr:
    """Return published attributes with the ctime that the programs of this machine know."""
    return replace(attr, ctime_ns=ctimes[1]) if ctimes and attr.ctime_ns == ctimes[0] else attr


Base = OpenBody | PageCopy | None
"""What a page contained before a mapping changed it; None: unknown. See `page_bases.py`."""


class MappedPage(NamedTuple):
    """What a merge must know of a page that the kernel has written back."""

    epoch: int
    base: Base
    written: int
    """A bit for each byte that write(2) has set since the base."""


class Unpublished:
    """Changes that are published together."""

    def __init__(self, ranges: Ranges) -> None:
        self.ranges = ranges
        """The written bytes. Appended ones begin at 0."""
        self.append = False
        """Whether the bytes belong at the end of the file, wherever that is then."""
        self.cut: int | None = None
        """The smallest size that the file had since. Older bytes from there on are gone."""
        self.end = 0
        """The size is at least this."""
        self.asked_end = 0
        """The part of `end` that programs have asked for. A mapping never extends a file."""
        self.attributes: dict[str, int] = {}
        """Fields of `Attr`."""
        self.mapped: dict[int, MappedPage] = {}
        """The pages in `ranges` that come from a mapping, by number."""
        self.page_ends: set[int] = set()
        """Where such pages end early, because the file ended there."""
        self.clears_set_id = False
        self.changed_ns = 0
        self.is_closed = False
        """Whether the upload of its bytes has begun before its publish."""

    @property
    def has_body(self) -> bool:
        """Whether it needs a publish, and not only attributes."""
        size_changes = self.end or self.cut is not None
        return bool(size_changes or len(self.ranges) or self.clears_set_id)

    @property
    def is_full(self) -> bool:
        """Whether the next write has to wait for a publish."""
        most = APPENDED_MAX if self.append else CHUNK_BYTES
        return self.is_closed or len(self.ranges) >= RANGES_MAX or self.ranges.memory_bytes >= most

    def size_after(self, size: int) -> int:
        """Return the file's size after these changes to a file of `size` bytes."""
        if self.append:
            return size + self.ranges.memory_bytes
        return max(size if self.cut is None else min(size, self.cut), self.end)

    def stored_after(self, size: int, stored: int) -> int:
        """Return the size without holes after these changes to a file with `stored` such bytes.

        It may be too large if the file had holes, because their positions are unknown.
        """
        if self.append:
            return stored + self.ranges.memory_bytes
        kept = size if self.cut is None else min(size, self.cut)
        behind = self.ranges.bytes_from(kept)
        if stored >= kept:
            return kept + behind
        return min(kept + behind, stored + self.ranges.bytes_from(0))

    def cover(self, offset: int, length: int) -> bool:
        """Return whether all these bytes were written, so that older ones do not matter."""
        return not self.append and self.ranges.cover(offset, length)

    def has_pages_before(self, epoch: int) -> bool:
        """Return whether another machine has changed the file since a mapped page was read."""
        return any(one.epoch != epoch for one in self.mapped.values())

    def touch(self, offset: int, length: int) -> bool:
        """Return whether some of these bytes were written or cut."""
        is_cut = self.cut is not None and self.cut < offset + length
        return is_cut or bool(self.ranges.spans(offset, length))

    def apply(self, out: bytearray, offset: int, size: int) -> None:
        """Change `out`, the bytes from `offset` on of a file of `size` bytes."""
        if self.append:
            self.ranges.copy_to(out, offset - size)
            return
        if self.cut is not None and self.cut < offset + len(out):
            kept = max(0, self.cut - offset)
            out[kept:] = bytes(len(out) - kept)
        self.ranges.copy_to(out, offset)


class Contents:
    """The contents and attributes of an open file, as the programs of this machine see them.

    Args:
        attr: the published attributes.
        fresh: whether this mount has just created the file.
    """

    def __init__(self, attr: Attr, *, fresh: bool = False) -> None:
        self.attr = attr
        self.fresh = fresh
        """Whether the file was created here and not published yet."""
        self.unnamed = False
        self.links = attr.version, max(1, attr.nlink)
        """The last known version at which the file had a name, and its link count then."""
        self.dirty: Unpublished | None = None
        self.sending: Unpublished | None = None
        self.sealed: tuple[Unpublished, ...] = ()
        self.ctimes: Ctimes = None
        self.holes: Holes = 0, 0
        self.own_generation = 0
        """The generation after the last publish of this mount."""
        self._counted = 0
        """The generation whose holes are known exactly."""

    @property
    def changes(self) -> tuple[Unpublished, ...]:
        """The unpublished changes, oldest first."""
        if self.sending is None:
            return self.sealed if self.dirty is None else (*self.sealed, self.dirty)
        return (self.sending,) if self.dirty is None else (self.sending, self.dirty)

    @property
    def memory_bytes(self) -> int:
        """Memory of the unpublished bytes."""
        sending = 0 if self.sending is None else self.sending.ranges.memory_bytes
        return sending if self.dirty is None else sending + self.dirty.ranges.memory_bytes

    @property
    def size(self) -> int:
        """The current size."""
        return size_after(self.changes, self.attr.size)

    @property
    def stored_bytes(self) -> int:
        """The current size without holes, or more."""
        size, stored = self.attr.size, stored_bytes(self.attr, self.holes)
        for one in self.changes:
            size, stored = one.size_after(size), one.stored_after(size, stored)
        return stored

    @property
    def is_behind(self) -> bool:
        """Whether `seen` has ignored a newer size, because a publish is in flight."""
        return self.sending is not None and self.links[0] > self.attr.version

    @property
    def is_counted(self) -> bool:
        """Whether the holes of the published file are known exactly."""
        return self._counted == self.attr.generation

    def shown(self) -> Attr:
        """Return the attributes with the unpublished changes."""
        attr, size = with_ctime(self.attr, self.ctimes), self.attr.size
        for one in self.changes:
            size = one.size_after(size)
            ctime_ns = max(attr.ctime_ns, one.changed_ns)
            if one.clears_set_id:
                attr = replace(attr, mode=without_set_id(attr.mode))
            attr = replace(attr, size=size, ctime_ns=ctime_ns, **one.attributes)
        return attr

    # ------------------------------------------------------------ changes by programs

    def accepts(self, *, append: bool) -> bool:
        """Return whether a write can be stored, or has to wait for a publish."""
        dirty = self.dirty
        if dirty is None or self.unnamed:
            return True
        return not dirty.is_full and (dirty.append == append or not dirty.has_body)

    def extends_page(self, offset: int, length: int) -> bool:
        """Return whether pages of a mapping must wait for a publish, because one has grown.

        The base of the waiting page lacks the new part, which another machine may have written.
        """
        ends = self.dirty.page_ends if self.dirty is not None else ()
        return any(offset < end < offset + length for end in ends)

    def write(self, offset: int, data: Data, now_ns: int, *, mapped: bool = False) -> None:
        """Write bytes at a position. `mapped`: they are pages of a mapping."""
        dirty = self.change(now_ns)
        dirty.append = False
        dirty.ranges.write(offset, data)
        dirty.end = max(dirty.end, offset + len(data))
        if not mapped:
            dirty.asked_end = max(dirty.asked_end, offset + len(data))
        dirty.attributes["mtime_ns"] = now_ns

    def append(self, data: Data, now_ns: int) -> None:
        """Write bytes at the end."""
        if self.unnamed:
            self.write(self.size, data, now_ns)
            return
        dirty = self.change(now_ns)
        dirty.append = True
        dirty.ranges.write(dirty.ranges.memory_bytes, data)
        dirty.attributes["mtime_ns"] = now_ns

    def removes(self, size: int) -> bool:
        """Return whether a truncation to `size` removes bytes that other machines will see."""
        published = self.changes[:1] if self.sending is not None else ()
        return size < size_after(published, self.attr.size)

    def truncate(self, size: int, now_ns: int) -> None:
        """Set the size.

        If that removes only bytes of the next publish, the cluster gets no cut. It would come
        later, and remove what another machine stores meanwhile.
        """
        dirty = self.change(now_ns)
        dirty.append = False
        if size < size_after(self.changes[:-1], self.attr.size):
            dirty.cut = size if dirty.cut is None else min(dirty.cut, size)
        dirty.ranges.cut(size)
        dirty.end = dirty.asked_end = size
        dirty.attributes["mtime_ns"] = now_ns

    def clear_set_id(self, now_ns: int) -> None:
        """Clear the bits that a write by a non-root user clears."""
        mode = self.shown().mode
        if without_set_id(mode) == mode:
            return
        dirty = self.change(now_ns)
        dirty.clears_set_id = True
        if "mode" in dirty.attributes:
            dirty.attributes["mode"] = without_set_id(mode)

    def can_wait(self, uid: int, changes: Changes) -> bool:
        """Return whether a change of attributes may be deferred to the next publish.

        The kernel has checked the permission, but only the cluster knows all rules. So others than
        root get only what every owner may do.
        """
        if self.unnamed:
            return True
        if uid and uid != self.shown().uid:
            return False
        if changes.uid is not None or changes.gid is not None:
            return self.fresh and uid == 0
        if changes.mode is not None:
            return self.fresh and (uid == 0 or not changes.mode & SET_GID)
        return self.fresh or any(one.has_body for one in self.changes)

    def has_unpublished(self, fields: AbstractSet[str]) -> bool:
        """Return whether one of these fields of `Attr` waits for a publish."""
        return any(
            fields & one.attributes.keys() or (one.clears_set_id and "mode" in fields)
            for one in self.changes
        )

    def set(self, changes: Changes, now_ns: int) -> None:
        """Set attributes other than the size."""
        attributes = self.change(now_ns).attributes
        if changes.mode is not None:
            attributes["mode"] = self.attr.mode & ~PERMISSIONS | changes.mode
        elif changes.uid is not None or changes.gid is not None:
            mode = self.shown().mode
            if without_set_id(mode) != mode:
                attributes["mode"] = without_set_id(mode)
        for name, owner in ("uid", changes.uid), ("gid", changes.gid):
            if owner is not None:
                attributes[name] = owner
        for name, time_ns in ("atime_ns", changes.atime_ns), ("mtime_ns", changes.mtime_ns):
            if time_ns is not None:
                attributes[name] = now_ns if time_ns == TIME_NOW else time_ns

    def change(self, now_ns: int) -> Unpublished:
        """Return the changes that take the next one."""
        if self.dirty is None:
            self.dirty = Unpublished(MemoryRanges())
        self.dirty.changed_ns = now_ns
        return self.dirty

    # ------------------------------------------------------------ answers of the cluster

    def seen(self, attr: Attr) -> None:
        """Update the attributes from a read, unless newer ones are known."""
        if self.unnamed or attr.version < self.attr.version:
            return
        self.links = attr.version, attr.nlink
        if self.sending is not None or self.sealed:  # `attr` may include it already
            known = self.attr
            attr = replace(
                attr, size=known.size, generation=known.generation, version=known.version
            )
        self.attr = attr

    def count(self, holes: Holes) -> None:
        """Record the holes that a read has counted. Older nodes always report 0."""
        if holes[0] == self.attr.generation:
            self.holes = max(self.holes, holes) if self.is_counted else holes
            self._counted = holes[0]

    def begin(self) -> Unpublished:
        """Return the changes to publish. They do not change any more."""
        assert self.sending is None
        assert self.dirty is not None
        assert not self.unnamed
        self.sending, self.dirty = self.dirty, None
        return self.sending

    def published(self, attr: Attr, *, is_changed: bool = False, is_dated: bool = False) -> None:
        """Update the attributes after a publish.

        `is_changed`: the file is not only the result of the changes that were sent.
        `is_dated`: the cluster has received the ctime of these changes.
        """
        if self.sending is not None and not is_changed:
            size, stored = self.attr.size, stored_bytes(self.attr, self.holes)
            if self.is_counted and stored == size:
                self._counted = attr.generation
            self.holes = attr.generation, attr.size - self.sending.stored_after(size, stored)
        if is_dated:
            self.ctimes = None
        elif self.sending is not None:
            before_ns = with_ctime(self.attr, self.ctimes).ctime_ns
            self.ctimes = attr.ctime_ns, max(before_ns, self.sending.changed_ns)
        self.sending = None
        self.fresh = False
        self.attr, self.links = attr, (attr.version, attr.nlink)
        self.own_generation = attr.generation

    def seal(self) -> Unpublished:
        """Return the changes for a batch. They do not change any more."""
        assert self.dirty is not None
        self.sealed, self.dirty = (*self.sealed, self.dirty), None
        return self.sealed[-1]

    def committed(self, attr: Attr) -> None:
        """Update the attributes after the oldest batch, which has set the exact ctime."""
        self.sending, self.sealed = self.sealed[0], self.sealed[1:]
        self.published(attr, is_dated=True)

    def refused(self) -> None:
        """Drop the changes of a failed publish, and later ones that would leave a gap of zeros.

        A program that continues a file by its size would take these zeros for data.
        """
        lost, later, size = self.sending, self.dirty, self.attr.size
        self.sending = None
        self.fresh = False
        if lost is not None and later is not None and lost.end > size and not later.append:
            later.ranges.cut(size)
            later.end, later.asked_end = min(later.end, size), min(later.asked_end, size)

    def drop(self) -> None:
        """Drop the changes that no publish has begun to send."""
        self.sealed, self.dirty = (), None
        self.fresh = False

    def lose_name(self, ranges: Ranges) -> None:
        """Keep all changes in `ranges` from now on, because the file has no name any more."""
        attr, changes = self.shown(), self.changes
        self.sending, self.dirty, self.unnamed = None, Unpublished(ranges), True
        self.sealed = ()
        for one in changes:
            self._repeat(one)
        self.dirty.attributes.clear()
        self.attr = replace(attr, size=self.attr.size, nlink=0)

    def _repeat(self, one: Unpublished) -> None:
        """Write changes that are in memory to the local file."""
        size = self.size
        if one.cut is not None:
            self.truncate(min(one.cut, size), 0)
        assert isinstance(one.ranges, MemoryRanges)
        for offset, data in one.ranges:
            self.write(offset + size if one.append else offset, data, 0)
        if one.end > self.size:
            self.truncate(one.end, 0)

    def begin_name(self) -> None:
        """Begin to publish a file under its first name. `published` or `refuse_name` ends it."""
        assert self.unnamed
        assert self.dirty is not None
        self.sending, self.dirty, self.unnamed = self.dirty, None, False

    def refuse_name(self) -> None:
        """Continue without a name."""
        later = self.dirty
        self.sending, self.dirty, self.unnamed = None, self.sending, True
        if later is not None:
            self._repeat(later)
            self.change(later.changed_ns).attributes |= later.attributes


def size_after(changes: Sequence[Unpublished], size: int) -> int:
    """Return the size after several changes to a file of `size` bytes."""
    for one in changes:
        size = one.size_after(size)
    return size


def pieces(changes: Unpublished) -> Iterator[tuple[int, list[tuple[int, memoryview]]]]:
    """Yield each chunk that has written bytes, with its ranges as (offset in the chunk, bytes)."""
    index, found = -1, list[tuple[int, memoryview]]()
    assert isinstance(changes.ranges, MemoryRanges)
    for start, part in changes.ranges:
        offset, data = start, part
        while data:
            chunk, within = divmod(offset, CHUNK_BYTES)
            if chunk != index:
                if found:
                    yield index, found
                index, found = chunk, []
            found.append((within, data[: CHUNK_BYTES - within]))
            offset, data = offset + CHUNK_BYTES - within, data[CHUNK_BYTES - within :]
    if found:
        yield index, found
