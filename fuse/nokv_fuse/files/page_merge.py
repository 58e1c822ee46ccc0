"""Merges the pages of a mapping with what other machines have stored since their bases.

A byte remains ours if it differs from the base, or if write(2) has set it. All others take the
stored value. The merged page replaces ours, and the stored file becomes its base.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from nokv.client.inner import Core, OpenBody, Options, open_body
from nokv.concurrency.tasks import in_parallel
from nokv.errors import BodyGone, ObjectMissing, Stale
from nokv.objects.transfer.read import plan_read
from nokv.types.limits import CHUNK_BYTES
from nokv.types.values import At, Attr
from nokv_fuse.files.contents import Base, Unpublished
from nokv_fuse.files.page_bases import ALL_BYTES, mask_of, pages_of
from nokv_fuse.files.page_copies import PageCopies, PageCopy, padded
from nokv_fuse.files.ranges import MemoryRanges
from nokv_fuse.values import PAGE_BYTES

WINDOW_PAGES: Final = 256
"""Pages that are fetched together."""

WINDOWS_AT_ONCE: Final = 4

_CHANGED: Final = b"\0" + b"\xff" * 255
"""Turns the XOR of two pages into a mask of whole bytes."""

_BITS: Final = bytes.maketrans(b"01", b"\0\xff")


class _Part(NamedTuple):
    """Unpublished bytes that lie in one page."""

    page: int
    start: int
    """The offset in the page."""
    data: memoryview


def merged(ours: bytes, base: bytes, theirs: bytes, written: int) -> bytes:
    """Return the merge of three pages. `written` has a bit for each byte that must be ours."""
    own = int.from_bytes(ours, "little")
    changed = (own ^ int.from_bytes(base, "little")).to_bytes(PAGE_BYTES, "little")
    mask = int.from_bytes(changed.translate(_CHANGED), "little")
    if written:
        mask |= int.from_bytes(f"{written:0{PAGE_BYTES}b}".encode().translate(_BITS), "big")
    stored = int.from_bytes(theirs, "little")
    return (stored ^ (stored ^ own) & mask).to_bytes(PAGE_BYTES, "little")


class PageMerge:
    """The merges of one publish.

    Args:
        core, options: the client.
        attr: the file as this mount knows it.
        changes: those that are published. A merge changes their bytes in place.
        epoch: pages of this epoch fit `attr`.
    """

    def __init__(
        self, core: Core, options: Options, attr: Attr, changes: Unpublished, epoch: int
    ) -> None:
        self.generation = attr.generation
        """The generation for which the pages are right, unless a merge is due."""
        self.is_due = changes.has_pages_before(epoch)
        self.has_changed = False
        """Whether a merge has changed some bytes."""
        self._core, self._options = core, options
        self._at = At(attr.view, attr.inode)
        self._changes = changes

    async def run(self, on_change: Callable[[int], None]) -> None:
        """Merge all pages with the stored file. Call `on_change` with each chunk that changes.

        Raises:
            OSError: EIO: another machine has changed a page whose base is unknown, or cut it off.
        """
        by_window = groupby(self._parts(), lambda part: part.page // WINDOW_PAGES)
        windows = [list(parts) for _, parts in by_window]
        stored = await open_body(self._core, self._options, self._at)
        stored.outlives_session = True
        try:
            if self._changes.end > max(stored.size, self._changes.asked_end):
                message = "another machine has truncated the file before a page of the mapping"
                raise OSError(errno.EIO, message)
            await in_parallel(windows, partial(self._merge, stored, on_change), WINDOWS_AT_ONCE)
            self.generation, self.is_due = stored.attr.generation, False
        except BodyGone:  # it has changed again, so the next command fails and merges again
            self.generation = 0
        finally:
            stored.close()

    def _parts(self) -> Iterator[_Part]:
        assert isinstance(self._changes.ranges, MemoryRanges)
        for start, data in self._changes.ranges:
            for page in pages_of(start, len(data)):
                if page in self._changes.mapped:
                    at = page * PAGE_BYTES - start
                    yield _Part(page, max(0, -at), data[max(0, at) : at + PAGE_BYTES])

    async def _merge(
        self, stored: OpenBody, on_change: Callable[[int], None], parts: list[_Part]
    ) -> None:
        mapped, first = self._changes.mapped, parts[0].page
        offset, length = first * PAGE_BYTES, (parts[-1].page + 1 - first) * PAGE_BYTES
        plan = plan_read(await stored.lookup(offset, length), offset, length)
        bases: dict[Base, Base] = {}
        for base in dict.fromkeys(mapped[part.page].base for part in parts):
            if not isinstance(base, OpenBody):
                bases[base] = base
                continue
            base.outlives_session = True
            if plan != plan_read(await base.lookup(offset, length), offset, length):
                bases[base] = await _fetch(base, offset, length)
        theirs = await stored.read(offset, length) if bases else b""
        for part in parts:
            known, at = mapped[part.page], (part.page - first) * PAGE_BYTES
            if known.base in bases:
                data = self._merged(part, bases[known.base], padded(theirs[at : at + PAGE_BYTES]))
                if data is not None and data != bytes(part.data):
                    part.data[:], self.has_changed = data, True
                    on_change(part.page * PAGE_BYTES // CHUNK_BYTES)
        for part in parts:
            mapped[part.page] = mapped[part.page]._replace(base=stored)

    def _merged(self, part: _Part, base: Base, theirs: bytes) -> bytes | None:
        """Return the merged bytes of a part, or None if it needs no merge."""
        page, end, cut = part.page, part.start + len(part.data), self._changes.cut
        written = self._changes.mapped[page].written
        if cut is not None:
            written |= mask_of(page, cut, (page + 1) * PAGE_BYTES)
        if written == ALL_BYTES or bytes(part.data) == theirs[part.start : end]:
            return None
        ours, old = padded(bytes(part.start) + part.data), None
        if isinstance(base, PageCopy):
            if base.equals(page, theirs):
                return None
            old = ours if base.equals(page, ours) else base.page(page)
        if old is None:
            message = (
                f"another machine has changed page {page}, and the mount no longer knows which"
                " of its bytes the mapping has changed"
            )
            raise OSError(errno.EIO, message)
        return merged(ours, old, theirs, written)[part.start : end]


async def _fetch(body: OpenBody, offset: int, length: int) -> PageCopy | None:
    """Return pages of an older generation, or None if the collector has deleted them."""
    try:
        return PageCopies().add(offset // PAGE_BYTES, await body.read(offset, length))
    except ObjectMissing, Stale:
        return None
