"""All files below a directory, in an order in which a later call can continue."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from functools import partial

from nokv.client import Entry
from nokv.client.inner import SKIPPED, ReadHandle, components, entry_of, report_skipped
from nokv.errors import NokvError, NotADirectory, NotFound
from nokv.paging import Pages


async def files_below(
    fs: ReadHandle,
    top: str,
    after: str,
    skipped: Callable[[NokvError], object],
    *,
    strict: bool = True,
) -> AsyncIterator[Entry]:
    """Yield the regular files and symbolic links below a directory, ordered by their paths.

    Args:
        fs: the namespace to read.
        top: the directory.
        after: start after this path; empty: at the beginning.
        skipped: called with the error for each directory that the caller may not read, whose
            path is too long, or that a snapshot lacks because it is on another shard.
        strict: raise what keeps `top` from being read.
    """
    open_: list[AsyncIterator[Entry]] = []
    names = components(after)[len(components(top)) :] if after else (b"",)
    path = top
    for name in names:
        open_.append(_entries(fs, path, name, skipped if open_ or not strict else None))
        path = f"{path.rstrip('/')}/{name.decode('utf-8', 'surrogateescape')}"
    while open_:
        entry = await anext(open_[-1], None)
        if entry is None:
            open_.pop()
        elif entry.is_dir():
            open_.append(_entries(fs, entry.path, b"", skipped))
        elif entry.is_file() or entry.is_symlink():
            yield entry


async def _entries(
    fs: ReadHandle, path: str, after: bytes, skipped: Callable[[NokvError], object] | None
) -> AsyncIterator[Entry]:
    """Yield the entries of a directory after a name. Without `skipped`, all errors are raised."""
    try:
        async for page in Pages(partial(fs.read_page, path, attrs=False), after):
            for found in page.entries:
                yield entry_of(path, found)
    except (NotFound, NotADirectory, *SKIPPED) as error:
        if skipped is None:
            raise
        if isinstance(error, SKIPPED):
            report_skipped(error, path, skipped)
