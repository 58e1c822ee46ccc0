"""Store the foreign bytes of files as objects of the volume.

Each chunk is one compaction. So nobody notices it, a concurrent write wins, and an interrupted run
loses only the chunks that it was working on.
"""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple

from nokv.client.buckets.find_foreign import Use
from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.compaction import store_again
from nokv.client.files.foreign_origins import foreign_extents, windows
from nokv.client.files.read import BodyView, fetch_map
from nokv.client.paths import child, decode_name
from nokv.errors import (
    GenerationMismatch,
    NokvError,
    NotPermitted,
    ObjectCorrupt,
    ObjectMissing,
    ObjectUnreadable,
    PermissionDenied,
    ResultTooLarge,
    Stale,
)
from nokv.objects.transfer.read_ahead import ReadAhead
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import DirPage, ReadDir
from nokv.types.shards import shard_of
from nokv.types.sources import decode_foreign
from nokv.types.values import At, Attr
from nokv.wire.codec import checked

MEMORY_BYTES: Final = 8 * CHUNK_BYTES
"""Half of this may be in memory at a time."""

TRIES: Final = 8
"""Attempts to copy a chunk that another client writes."""

_OF_ONE_FILE: Final = (
    GenerationMismatch,
    NotPermitted,
    ObjectCorrupt,
    ObjectMissing,
    ObjectUnreadable,
    PermissionDenied,
    ResultTooLarge,
)


class Copied(NamedTuple):
    """The result of `fs.sources.copy`, or of its dry run."""

    files: int
    bytes: int
    failed: int
    """Files and directories that were not copied because of an error."""
    urls: tuple[str, ...] = ()
    """The sources in which these files had bytes."""
    still_foreign: tuple[Use, ...] = ()
    """One file of each snapshot, clone and trash that still needs the bucket."""


class _Chunk(NamedTuple):
    """The outcome of one chunk."""

    path: str
    n_bytes: int
    error: NokvError | None = None


class Copier:
    """Copies one file, or what lies below one directory.

    Args:
        on_error: receives the error of each file that was not copied, with its `filename`.
            None: `run` raises the first one at its end.
        on_bytes: receives the bytes that are finished, also those of files that are the volume's.
    """

    def __init__(
        self,
        core: Core,
        options: Options,
        on_error: Callable[[NokvError], object] | None = None,
        on_bytes: Callable[[int], object] = lambda _: None,
        *,
        dry_run: bool = False,
    ) -> None:
        self._core = core
        self._options = options
        self._on_error = on_error
        self._on_bytes = on_bytes
        self._is_dry = dry_run
        self._failed = 0
        self._first_error: NokvError | None = None
        self._last_failed = ""
        self.sources: Final[set[int]] = set()
        """The ids of the sources that it has met."""

    async def run(self, top: Attr, path: str) -> Copied:
        """Copy all files. An error that is not that of a single file ends it."""
        files, n_bytes, last = 0, 0, ""
        outcomes = ReadAhead(MEMORY_BYTES).run(self._chunks(top, path), self._core.config.parallel)
        async with aclosing(outcomes):
            async for one in outcomes:
                if one.error is not None:
                    self._fail(one.path, one.error)
                elif one.n_bytes:
                    files += one.path != last
                    n_bytes, last = n_bytes + one.n_bytes, one.path
                    self._on_bytes(one.n_bytes)
        if self._first_error is not None and self._on_error is None:
            raise self._first_error
        return Copied(files, n_bytes, self._failed)

    def _fail(self, path: str, error: NokvError) -> None:
        if path != self._last_failed:
            self._failed, self._last_failed, error.filename = self._failed + 1, path, path
            self._first_error = self._first_error or error
            if self._on_error is not None:
                self._on_error(error)

    async def _chunks(
        self, top: Attr, path: str
    ) -> AsyncIterator[tuple[int, Callable[[], Awaitable[_Chunk]]]]:
        """Yield the size and the work of each chunk with foreign bytes."""

        async def copy(home: Core, file: str, view: BodyView, index: int) -> _Chunk:
            if self._is_dry:
                return _Chunk(file, _size(view, index))
            try:
                return _Chunk(file, await self._copy(home, view, index))
            except _OF_ONE_FILE as error:
                return _Chunk(file, 0, error)

        async for file, attr in self._regular_files(top, path):
            home, own_bytes = (
                await self._core.shards.core(shard_of(attr.view, attr.inode)),
                attr.size,
            )
            try:
                async for view in windows(home, self._options, attr):
                    for index in view.chunks:
                        extents = foreign_extents(view, index)
                        self.sources.update(decode_foreign(one.data).source for one in extents)
                        if n_bytes := _size(view, index):
                            own_bytes -= n_bytes
                            yield n_bytes, partial(copy, home, file, view, index)
            except Stale:
                pass  # it was removed
            except PermissionDenied as error:
                self._fail(file, error)
            self._on_bytes(max(0, own_bytes))

    async def _regular_files(self, top: Attr, path: str) -> AsyncIterator[tuple[str, Attr]]:
        """Yield the files below a directory, by handle, so that renames above them do no harm."""
        if stat.S_ISREG(top.mode):
            yield path, top
            return
        waiting = [(path, At(top.view, top.inode), b"")]
        while waiting:
            directory, at, after = waiting.pop()
            try:
                page = await ask(self._core, self._options, ReadDir(at, after, plus=True), DirPage)
            except Stale:
                continue
            except PermissionDenied as error:
                self._fail(directory, error)
                continue
            if page.more:
                waiting.append((directory, at, page.after))
            for entry in page.entries:
                attr, below = entry.attr, child(directory, decode_name(entry.name))
                if attr is not None and stat.S_ISDIR(attr.mode):
                    waiting.append((below, At(attr.view, attr.inode), b""))
                elif attr is not None and stat.S_ISREG(attr.mode):
                    yield below, attr

    async def _copy(self, home: Core, view: BodyView, index: int) -> int:
        """Copy the foreign extents of a chunk, and return their bytes."""
        reader, base, tries = await home.reader(), index * CHUNK_BYTES, TRIES
        with suppress(Stale):  # it was removed or rolled back
            while extents := foreign_extents(view, index):
                try:
                    ranges = [
                        (one.offset, await reader.view(view.chunks, base + one.offset, one.length))
                        for one in extents
                    ]
                    checked(
                        await store_again(home, self._options, view, index, ranges, inline=True)
                    )
                    return _size(view, index)
                except GenerationMismatch, ObjectMissing:
                    before, at = view, At(view.attr.view, view.attr.inode)
                    view = await fetch_map(home, self._options, at, base, CHUNK_BYTES)
                    is_same = (view.attr, foreign_extents(view, index)) == (before.attr, extents)
                    if is_same or not (tries := tries - 1):
                        raise
        return 0


def _size(view: BodyView, index: int) -> int:
    return sum(one.length for one in foreign_extents(view, index))
