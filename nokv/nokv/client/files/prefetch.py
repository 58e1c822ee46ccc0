"""Read ahead across files: fetch the neighbours of the small files that a program reads.

Only bytes are kept, by object. Each read still gets its own map, which checks its rights and the
file's generation. So a wrong guess or a failed request here costs only time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.read_patterns import RUN, Directory, Walk, next_numbered, suffix_of
from nokv.objects.cache.prefetched import Guess
from nokv.objects.layout import sums_count
from nokv.objects.transfer.read import Fetch, PackedBody, Part, Reader, find_packed, plan_read
from nokv.types.formats import MAPS_FORMAT
from nokv.types.limits import BLOCK_BYTES, MAPS_MAX, SUM_BYTES
from nokv.types.reads import BodyMaps, BodyMapsReply, DirPage, ReadDir
from nokv.types.values import At, FileType

SMALL_BYTES: Final = BLOCK_BYTES
"""Larger files are not prefetched. Their reads have several requests in flight."""

SEARCH_PAGE, PAGE = 16, 128
"""The entries of a listing that searches for a walk, and of one that continues it."""


class Named(NamedTuple):
    """How a program has found a file."""

    at: At
    """The last component of the path is the file's name."""
    options: Options


async def reader_of(core: Core, named: Named | None, size: int) -> Reader:
    """Return the reader for a file of this size. Its misses start the prefetching."""
    reader = await core.reader()
    if named is None or not named.at.path or size > SMALL_BYTES:
        return reader
    return reader.observed(_Neighbours(core, reader, named, size).on_read)


async def note_miss(core: Core, named: Named, size: int, part: Part) -> None:
    """Count a part of a small file that another process fetches as a miss of this client."""
    reader, end = await core.reader(), part.offset + part.length
    if named.at.path:
        _Neighbours(core, reader, named, size).on_read(part, is_hit=False)
    await core.storage.prefetched.take(reader.name(part.object), part.offset, end)  # repays debts


class _Neighbours:
    """The files beside one that a program reads."""

    def __init__(self, core: Core, reader: Reader, named: Named, size: int) -> None:
        self._core = core
        self._reader = reader
        self._prefetched = core.storage.prefetched
        self._at = replace(named.at, path=named.at.path[:-1], follow=True)
        self._name = named.at.path[-1]
        self._options = named.options
        self._size = size

    def on_read(self, part: Part, is_hit: bool) -> None:  # noqa: FBT001 - an `Observer`
        """Note a read, and start the prefetches that it suggests."""
        patterns, key = self._core.read_patterns, (self._at, self._options.at_version)
        if self._prefetched.lender.spare_bytes <= 0 or self._core.router.format < MAPS_FORMAT:
            return
        if (directory := patterns.note(key, self._name, self._size, is_hit=is_hit)) is None:
            return
        walk = directory.advance(self._name)
        if not is_hit and walk is None:
            if self._size <= SUM_BYTES and self._size < part.object.length:
                self._on_packed_miss(part)
            directory.misses += 1
            if patterns.is_busy(key) and (run := directory.run_to_check(self._name)):
                self._start(self._search(directory, run))
            else:
                walk = directory.begin_sweep(self._prefetched.credit_bytes(Guess.SWEEP))
        self._resume(directory, walk)

    def _on_packed_miss(self, part: Part) -> None:
        pack = part.object
        if (start := self._core.read_patterns.note_pack(pack, part.offset)) is not None:
            rest = Fetch(pack, start // SUM_BYTES, sums_count(pack.length), part.tickets)
            self._start(self._reader.prefetch([rest], Guess.PACK))

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._core.cancel_at_close(task)
        return task

    def _resume(self, directory: Directory, walk: Walk | None) -> None:
        if walk is not None and walk.is_due:
            allowance_bytes = self._prefetched.allowance_bytes(walk.guess)
            if self._prefetched.credit_bytes(walk.guess) >= allowance_bytes // 16:
                walk.is_running = True
                self._start(self._walk(directory, walk))

    async def _search(self, directory: Directory, run: list[bytes]) -> None:
        """Begin a walk if the names are adjacent, in the listing or by their numbers."""
        listed = Walk(Guess.WALK, run[0])
        with suppress(OSError):
            await self._list(directory, listed, SEARCH_PAGE)
        walk: Walk | None
        if [name for name, _ in listed.coming][: RUN - 1] == run[1:]:
            walk = directory.begin(listed)
        elif directory.is_counting(self._name):
            walk = directory.begin(Walk(Guess.WALK, self._name, is_numbered=True))
        else:
            walk = directory.begin_sweep(self._prefetched.credit_bytes(Guess.SWEEP))
        self._resume(directory, walk)

    async def _list(self, directory: Directory, walk: Walk, limit: int) -> None:
        """Add the next names to a walk. A page without a file to fetch ends it."""
        assert walk.after is not None
        if walk.is_numbered:
            walk.after = next_numbered(walk.after)
            walk.coming.append((walk.after, directory.mean_bytes))
            return
        request = ReadDir(self._at, walk.after, limit, True, self._options.at_version)  # noqa: FBT003
        page = await query(self._core, self._options, request, DirPage)
        directory.entries = page.directory.children
        for entry in page.entries:
            if entry.attr is not None and entry.file_type == FileType.REGULAR:
                inline_max = 0 if entry.attr.is_imported else self._core.volume.inline_max
                is_similar = suffix_of(entry.name) in directory.suffixes
                if is_similar and inline_max < entry.attr.size <= SMALL_BYTES:
                    walk.coming.append((entry.name, entry.attr.size))
        walk.after = page.after if page.more and walk.coming else None

    async def _walk(self, directory: Directory, walk: Walk) -> None:
        """Fetch files until the window of a walk is full, or its credit is used up."""
        earlier = None
        try:
            while names := await self._next_names(directory, walk):
                wanted = await self._locate(directory, walk, names)
                fetching = self._start(self._reader.prefetch(wanted, walk.guess))
                if earlier is not None and walk.guess is Guess.SWEEP:
                    await earlier  # or reads would wait behind a long queue
                await asyncio.sleep(0)  # lets the task take its credit
                earlier = fetching
                if 2 * len(walk.ahead) > walk.window:
                    break
        except OSError:
            walk.after = None
            walk.coming.clear()
        finally:
            walk.is_running = False

    async def _next_names(self, directory: Directory, walk: Walk) -> list[bytes]:
        """Move a batch of names to `walk.ahead`, and return it."""
        names: list[bytes] = []
        credit_bytes = self._prefetched.credit_bytes(walk.guess)
        while len(names) < MAPS_MAX and len(walk.ahead) < walk.window:
            if not walk.coming and walk.after is not None:
                await self._list(directory, walk, PAGE)
            if not walk.coming or walk.coming[0][1] > credit_bytes:
                break
            name, size = walk.coming.popleft()
            if directory.is_wanted(name):
                names.append(name)
                walk.ahead.add(name)
                credit_bytes -= size
        return names

    async def _locate(
        self, directory: Directory, walk: Walk, names: list[bytes]
    ) -> list[Fetch | PackedBody]:
        """Return where the bytes of files are, except those that were read meanwhile."""
        files = tuple(replace(self._at, path=(*self._at.path, name)) for name in names)
        request = BodyMaps(files, self._options.at_version)
        maps = (await query(self._core, self._options, request, BodyMapsReply)).maps
        if not any(maps):
            walk.after = None
        wanted: list[Fetch | PackedBody] = []
        for name, found in zip(names, maps, strict=False):
            if found is None:
                walk.ahead.discard(name)
            elif name not in directory.read and found.attr.size <= SMALL_BYTES:
                attr, chunks = found.attr, {one.index: one.chunk for one in found.chunks}
                packed = find_packed(chunks, attr.size, attr.sha256)
                wanted += [packed] if packed else plan_read(chunks, 0, attr.size).fetches
        return wanted
