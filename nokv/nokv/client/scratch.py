"""Lists and tables in temporary files, so that memory does not grow with the number of files.

The files have no name, so a kill leaves nothing. Short lists never touch the disk.
"""

from __future__ import annotations

import errno
import marshal
import os
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import chain, count, islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from nokv.errors import NokvError, NoSpace

if TYPE_CHECKING:
    import sqlite3


PAGE_ITEMS: Final = 16_384
"""The items of a list that are in memory at a time."""

_LIST: Final = "the list of files"


def _no_space(error: Exception, what: str = _LIST) -> NoSpace:
    message = f"cannot keep {what} in a temporary file: {error}"
    return NoSpace(message, hint="set TMPDIR to a directory with more room")


def open_scratch(path: str = "") -> sqlite3.Connection:
    """Return a database that spills into a temporary file, or into `path`."""
    import sqlite3

    database = sqlite3.connect(path, check_same_thread=False)
    database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
    return database


@contextmanager
def scratch_errors(what: str = _LIST) -> Iterator[None]:
    """Raise NoSpace if such a database fails, or if the disk of a temporary file is full."""
    import sqlite3

    try:
        yield
    except sqlite3.OperationalError as error:
        raise _no_space(error, what) from error
    except OSError as error:
        if isinstance(error, NokvError) or error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            raise
        raise _no_space(error, what) from error


def in_pages[T](items: Iterable[T]) -> Iterator[list[T]]:
    """Yield the items in lists of PAGE_ITEMS."""
    coming = iter(items)
    while page := list(islice(coming, PAGE_ITEMS)):
        yield page


def sort_names(names: Iterator[bytes], folder: Path | None = None) -> Iterator[bytes]:
    """Yield any number of byte strings in order, using `folder` or else TMPDIR. Raises NoSpace."""
    if len(first := list(islice(names, PAGE_ITEMS))) < PAGE_ITEMS:
        yield from sorted(first)
        return
    with scratch_errors(), ExitStack() as stack:
        path = stack.enter_context(tempfile.NamedTemporaryFile(dir=folder)).name if folder else ""
        database = stack.enter_context(closing(open_scratch(path)))
        database.execute("PRAGMA cache_size = -32768")  # KiB
        database.execute("CREATE TABLE names (name, n, PRIMARY KEY (name, n)) WITHOUT ROWID")
        database.executemany("INSERT INTO names VALUES (?, ?)", zip(chain(first, names), count()))
        yield from (name for (name,) in database.execute("SELECT name FROM names ORDER BY name"))


class Spool[T]:
    """A list of which only the last page is in memory.

    Args:
        pack: converts an item to numbers, strings, bytes and plain tuples.
        unpack: converts it back.
    """

    def __init__(self, pack: Callable[[T], Any], unpack: Callable[[Any], T]) -> None:
        self._pack, self._unpack = pack, unpack
        self._file: IO[bytes] | None = None
        self._offsets = [0]
        """Where each page begins in the file, and where the last one ends."""
        self._last: list[T] = []

    def __len__(self) -> int:
        return (len(self._offsets) - 1) * PAGE_ITEMS + len(self._last)

    def __iter__(self) -> Iterator[T]:
        for number in range(len(self._offsets) - 1):
            yield from map(self._unpack, self._read(number))
        yield from self._last

    def __reversed__(self) -> Iterator[T]:
        yield from reversed(self._last)
        for number in reversed(range(len(self._offsets) - 1)):
            yield from map(self._unpack, reversed(self._read(number)))

    def append(self, item: T) -> None:
        """Add an item. Raises NoSpace, and then changes nothing."""
        # The extra half lets a stack move around the end of a page without using the file.
        if len(self._last) >= PAGE_ITEMS + PAGE_ITEMS // 2:
            self._write(marshal.dumps([self._pack(one) for one in self._last[:PAGE_ITEMS]]))
            del self._last[:PAGE_ITEMS]
        self._last.append(item)

    def extend(self, items: Iterable[T]) -> None:
        """Add items. Raises NoSpace."""
        for item in items:
            self.append(item)

    def pop(self) -> T:
        """Remove the last item, and return it."""
        if not self._last:
            self._last = [self._unpack(one) for one in self._read(len(self._offsets) - 2)]
            self._offsets.pop()
        return self._last.pop()

    def _write(self, page: bytes) -> None:
        start, done = self._offsets[-1], 0
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see the next line
                weakref.finalize(self, self._file.close)
            while done < len(page):
                done += os.pwrite(self._file.fileno(), page[done:], start + done)
        except OSError as error:
            raise _no_space(error) from error
        self._offsets.append(start + done)

    def _read(self, number: int) -> list[Any]:
        assert self._file is not None
        start, end = self._offsets[number : number + 2]
        page = os.pread(self._file.fileno(), end - start, start)
        return list(marshal.loads(page))  # noqa: S302 - only this object can reach the file
