"""Remembers what each page in the kernel contained before a mapping changed it: its *base*.

The kernel writes back whole pages. Only a comparison with the base shows which bytes a program has
changed, so `page_merge.py` needs it when another machine has changed the same page.

The base belongs to the page, because the kernel holds several generations while it drops pages. So
each change by another machine begins an *epoch*, and a page belongs to the epoch of its last READ.
Most pages equal the body of their epoch, which costs no memory. The others have a copy, until the
map of this mount's own publish replaces it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from nokv.client.inner import EAGER_CHUNKS
from nokv.objects.interface import Data
from nokv.types.limits import CHUNK_BYTES
from nokv_fuse.files.contents import Base, MappedPage, Unpublished
from nokv_fuse.files.page_copies import PageCopies, PageCopy
from nokv_fuse.values import PAGE_BYTES

ALL_BYTES: Final = (1 << PAGE_BYTES) - 1
"""A mask has one bit for each byte of a page."""

GROUP_PAGES: Final = 1024
"""Pages that share an integer in `Epoch.groups`."""

FAR_PAGE: Final = EAGER_CHUNKS * CHUNK_BYTES // PAGE_BYTES
"""From this page on, a body has no map in memory. So it is no base, and each page needs a copy."""

FAR_PAGES_MAX: Final = 1 << 18
"""Limit of such copies in an epoch. The older half is then forgotten."""

DROPPED_EPOCHS_MAX: Final = 16
"""Epochs that remain after the kernel has dropped their pages, because WRITEs may be queued."""

EPOCHS_MAX: Final = 1024


def pages_of(offset: int, length: int) -> range:
    """Return the numbers of the pages that a range touches."""
    return range(offset // PAGE_BYTES, -(-(offset + length) // PAGE_BYTES)) if length else range(0)


def mask_of(page: int, start: int, end: int) -> int:
    """Return the mask of the bytes [start, end) of the file that lie in a page."""
    first = max(0, start - page * PAGE_BYTES)
    last = min(PAGE_BYTES, end - page * PAGE_BYTES)
    if last - first == PAGE_BYTES:
        return ALL_BYTES
    return (1 << last) - (1 << first) if first < last else 0


class Epoch:
    """The pages that the kernel has read between two changes by other machines."""

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.body: Base = None
        """The base of its pages that have no copy."""
        self.groups: dict[int, int] = {}
        """A bit for each of its pages. Epoch 0 has all that no later one has."""
        self.copies: dict[int, PageCopy] = {}
        self.written: dict[int, int] = {}
        """The mask of the bytes that write(2) has set since the base, by page."""
        self.lost: set[int] = set()
        """Pages with bytes whose publish has failed. A program may set these bytes again."""
        self.is_dropped = False

    def has(self, page: int) -> bool:
        """Return whether the kernel has got a page in this epoch."""
        group, bit = divmod(page, GROUP_PAGES)
        return not self.number or bool(self.groups.get(group, 0) >> bit & 1)

    def add(self, pages: range) -> None:
        """Note that the kernel has got these pages."""
        start = pages.start
        while self.number and start < pages.stop:
            group, bit = divmod(start, GROUP_PAGES)
            count = min(pages.stop - start, GROUP_PAGES - bit)
            self.groups[group] = self.groups.get(group, 0) | ((1 << count) - 1) << bit
            start += count

    def forget(self, pages: Iterable[int]) -> None:
        """Let these pages equal the body."""
        if self.copies or self.written:
            for page in pages:
                self.copies.pop(page, None)
                self.written.pop(page, None)

    def has_only_body(self, pages: range) -> bool:
        """Return whether these pages certainly belong to it, and equal its body."""
        if self.number or pages.stop > FAR_PAGE:
            return False
        return self.copies.keys().isdisjoint(pages) and self.written.keys().isdisjoint(pages)

    def mapped_page(self, page: int) -> MappedPage:
        """Return what a merge must know of a page."""
        base = self.copies.get(page) or (self.body if page < FAR_PAGE else None)
        if page in self.lost:
            base = None
        return MappedPage(self.number, base, self.written.get(page, 0))


class Bases:
    """The bases of one file, while a handle allows a writable mapping."""

    def __init__(self, copies: PageCopies) -> None:
        self.epoch = Epoch(0)
        """The current one."""
        self.is_mapped = False
        """Whether the kernel has written back a mapping."""
        self._older: list[Epoch] = []
        self._copies = copies

    @property
    def is_plain(self) -> bool:
        """Whether a READ of the current body need not be noted."""
        epoch = self.epoch
        return not (epoch.number or epoch.copies or epoch.written)

    # ------------------------------------------------------------ requests of the kernel

    def note_read(self, epoch: Epoch, offset: int, data: Data, *, equals_body: bool) -> None:
        """Note the reply to a READ that has begun in an epoch, and fills the kernel's pages."""
        pages = pages_of(offset, len(data))
        epoch.add(pages)
        epoch.forget(pages)
        if not equals_body or pages.stop > FAR_PAGE:
            self._copy(epoch, pages, data)

    def note_write(self, offset: int, length: int, dirty: Unpublished | None) -> None:
        """Note bytes that write(2) or a truncation has set. They always win a merge."""
        end = offset + length
        whole = range(-(-offset // PAGE_BYTES), end // PAGE_BYTES)
        self.epoch.add(whole)  # the kernel has them without a READ
        self.epoch.written.update(dict.fromkeys(whole, ALL_BYTES))
        pages = pages_of(offset, length)
        for page in {*pages[:1], *pages[-1:]}:
            if page not in whole and (epoch := self._epoch_of(page)) is not None:
                epoch.written[page] = epoch.written.get(page, 0) | mask_of(page, offset, end)
        if dirty is not None and dirty.mapped:
            for page in pages:
                if (known := dirty.mapped.get(page)) is not None:
                    written = known.written | mask_of(page, offset, end)
                    dirty.mapped[page] = known._replace(written=written)

    def note_mapped(self, offset: int, data: Data, dirty: Unpublished) -> None:
        """Give pages of a mapping their bases, before `dirty` gets their bytes."""
        self.is_mapped = True
        pages, epoch = pages_of(offset, len(data)), self.epoch
        if len(data) % PAGE_BYTES:
            dirty.page_ends.add(offset + len(data))
        is_new = not dirty.ranges.spans(offset, len(data))
        if is_new and epoch.has_only_body(pages):  # as for most pages of a single writer
            dirty.mapped.update(dict.fromkeys(pages, epoch.mapped_page(pages.start)))
            self._copy(epoch, pages, data)
            return
        copy = self._copies.add(pages.start, data)
        for page in pages:
            found = self._epoch_of(page)
            if page not in dirty.mapped:
                known = found.mapped_page(page) if found else MappedPage(-1, None, 0)
                dirty.mapped[page] = known if is_new else _with_writes(known, page, dirty)
            if found is not None:
                found.copies[page] = copy
                found.written.pop(page, None)

    def _epoch_of(self, page: int) -> Epoch | None:
        if self.epoch.has(page):
            return self.epoch
        return next((one for one in reversed(self._older) if one.has(page)), None)

    def _copy(self, epoch: Epoch, pages: range, data: Data) -> None:
        epoch.copies.update(dict.fromkeys(pages, self._copies.add(pages.start, data)))
        if pages.stop > FAR_PAGE and len(epoch.copies) > FAR_PAGES_MAX:
            far = (page for page in epoch.copies if page >= FAR_PAGE)
            epoch.forget(list(islice(far, FAR_PAGES_MAX // 2)))

    # ------------------------------------------------------------ generations

    def rebase(self, body: Base, changes: Sequence[Unpublished]) -> None:
        """Take the newest body as the base of all pages that unpublished changes do not touch.

        Only this mount has changed the file in this epoch.
        """
        epoch = self.epoch
        epoch.body = body
        if not (epoch.copies or epoch.written):
            return
        touched: set[int] = set()
        for one in changes:
            for start, end in one.ranges.spans(0, one.end):
                touched.update(pages_of(start, end - start))
        cuts = [one.cut // PAGE_BYTES for one in changes if one.cut is not None]
        end = min([FAR_PAGE, *cuts])
        epoch.copies = {n: one for n, one in epoch.copies.items() if n in touched or n >= end}
        touched.update(epoch.copies)
        epoch.written = {n: one for n, one in epoch.written.items() if n in touched}

    def note_loss(self, lost: Unpublished, dirty: Unpublished | None) -> None:
        """Forget the bases that contain the bytes of a failed publish. An epoch must end next."""
        for start, end in lost.ranges.spans(0, lost.end):
            for page in pages_of(start, end - start):
                if (epoch := self._epoch_of(page)) is not None:
                    epoch.lost.add(page)
                if dirty is not None and page in dirty.mapped:
                    dirty.mapped[page] = dirty.mapped[page]._replace(base=None)

    def begin_epoch(self) -> Epoch:
        """Note that another machine has changed the file. Return the epoch that has ended."""
        ended, self.epoch = self.epoch, Epoch(self.epoch.number + 1)
        self._older.append(ended)
        while len(self._older) > (DROPPED_EPOCHS_MAX if self._older[0].is_dropped else EPOCHS_MAX):
            del self._older[0]
        return ended

    def forget_until(self, number: int) -> None:
        """Forget an epoch and all older ones. A late WRITE of their pages has no base."""
        self._older = [one for one in self._older if one.number > number]


def _with_writes(known: MappedPage, page: int, dirty: Unpublished) -> MappedPage:
    """Add the bytes that write(2) has put into `dirty`. The base may contain them already."""
    written = known.written
    for start, end in dirty.ranges.spans(page * PAGE_BYTES, PAGE_BYTES):
        written |= mask_of(page, start, end)
    return known._replace(written=written)
