"""Copies of pages that the kernel has. If memory is short, only their hashes remain."""

from __future__ import annotations

from array import array
from itertools import count
from typing import Final
from weakref import WeakValueDictionary

from xxhash import xxh3_64_intdigest

from nokv.objects.interface import Data
from nokv_fuse.values import PAGE_BYTES


def padded(page: Data) -> bytes:
    """Return a page as the kernel has it, with zeros behind the end of the file."""
    return bytes(page).ljust(PAGE_BYTES, b"\0")


class PageCopy:
    """The bytes of consecutive pages, from page number `first` on. Zeros follow them."""

    __slots__ = ("__weakref__", "_copies", "_data", "_first", "_hashes")

    def __init__(self, first: int, data: bytes, copies: PageCopies) -> None:
        self._first = first
        self._data: bytes | None = data
        self._hashes = array("Q")
        self._copies = copies

    def __del__(self) -> None:
        self._copies.n_bytes -= len(self._data or b"")

    def page(self, number: int) -> bytes | None:
        """Return a page, or None if only its hash remains."""
        if self._data is None:
            return None
        start = (number - self._first) * PAGE_BYTES
        return padded(self._data[start : start + PAGE_BYTES])

    def equals(self, number: int, page: bytes) -> bool:
        """Return whether a page has these bytes."""
        if self._data is not None:
            return self.page(number) == page
        return self._hashes[number - self._first] == xxh3_64_intdigest(page)

    def keep_hashes(self) -> None:
        """Release the bytes."""
        assert self._data is not None
        data, self._data = self._data, None
        pages = (data[start : start + PAGE_BYTES] for start in range(0, len(data), PAGE_BYTES))
        self._hashes.extend(xxh3_64_intdigest(padded(page)) for page in pages)
        self._copies.n_bytes -= len(data)


class PageCopies:
    """All copies of a mount. A copy ends with the last reference to it."""

    def __init__(self) -> None:
        self.n_bytes = 0
        self._whole: WeakValueDictionary[int, PageCopy] = WeakValueDictionary()
        """The copies that have their bytes, oldest first."""
        self._numbers = count()

    def add(self, first: int, data: Data) -> PageCopy:
        """Copy bytes that begin with page number `first`."""
        copy = self._whole[next(self._numbers)] = PageCopy(first, bytes(data), self)
        self.n_bytes += len(data)
        return copy

    def shrink(self, most_bytes: int) -> None:
        """Reduce the oldest copies to their hashes, until the others fit."""
        while self.n_bytes > max(0, most_bytes):
            self._whole.pop(next(iter(self._whole))).keep_hashes()


ZEROS: Final = PageCopies().add(0, b"")
"""The pages of a file without contents."""
