"""Keep a state from before `import --copy` from making files depend on their source again.

An accept is refused, because a merge has the same result. After a rollback or merge, the client
stores the bytes again. It reads them from the replaced state, because the source may be gone.
"""

from __future__ import annotations

import asyncio
import os
import warnings
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from nokv.client.cluster.calls import find_snapshot, query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import LISTING_S
from nokv.client.files.compaction import store_again
from nokv.client.files.foreign_origins import foreign_extents, windows
from nokv.client.files.read import BodyView, read_at
from nokv.client.paths import AnyPath, shown_path
from nokv.client.scratch import Spool, in_pages, open_scratch, scratch_errors
from nokv.client.versions.snapshots import send_snapshot, temporary_snapshot
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    GenerationMismatch,
    NokvError,
    NotPermitted,
    ObjectCorrupt,
    ObjectMissing,
    PermissionDenied,
    Stale,
    Unavailable,
    quoted,
)
from nokv.paging import Pages
from nokv.types.display import shown
from nokv.types.formats import FIND_IMPORTED_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.shards import shard_of
from nokv.types.sources import (
    FindForeign,
    FindImported,
    ForeignReply,
    ImportedReply,
    ImportedRow,
    decode_foreign,
    digest_of,
)
from nokv.types.values import At, StoredExtent
from nokv.types.views import SnapshotDelete, SnapshotRenew
from nokv.wire.codec import checked
from nokv.wire.rpc import Consistency

if TYPE_CHECKING:
    import sqlite3

PARALLEL: Final = 4
"""Files that are stored at a time. Each has one chunk in memory."""

LEASE_S: Final = 300.0
"""Lease of the temporary snapshots. Those of a killed client keep old permissions for so long."""

_OF_ONE_FILE: Final = (
    GenerationMismatch,
    NotPermitted,
    ObjectCorrupt,
    ObjectMissing,
    PermissionDenied,
)

_TABLE: Final = """
CREATE TABLE files (view, inode, generation, imported);
CREATE INDEX by_inode ON files (inode);
CREATE INDEX by_object ON files (imported);
"""

_EQUAL: Final = """
SELECT view, inode, ? FROM files WHERE imported = ?
UNION ALL SELECT view, inode, ? FROM files WHERE inode = ? AND generation = ?
"""
"""Finds a file with the whole object, or the same generation, and the offset in it."""


async def may_have_imports(core: Core) -> bool:
    """Return False if a search would find nothing. A token cannot list the sources."""
    with suppress(TimeoutError, Unavailable):  # other shards work while shard 0 is away
        async with asyncio.timeout(LISTING_S):
            return bool(core.caller.token or await core.sources())
    return True


def _pages(
    home: Core, options: Options, snapshot: str, other: str
) -> Pages[tuple[int, int], ImportedReply]:
    return Pages(
        lambda after: query(home, options, FindImported(snapshot, other, after), ImportedReply),
        (0, 0),
    )


async def undoes_copy(home: Core, options: Options, present: str, wanted: str) -> bool:
    """Return whether a file is foreign in snapshot `wanted`, and stored in `present`."""
    if await home.speaks(FIND_IMPORTED_FORMAT):
        async for page in _pages(home, options, wanted, present):
            if any(row.is_foreign and row.is_twin for row in page.rows):
                return True
    return False


class StoredImports:
    """The imported files that a directory had stored before a change.

    Its methods warn instead of failing, because the change itself takes effect in any case.
    Unless the change `goes_back` in time, it may bring new imports, which remain foreign.
    """

    def __init__(
        self, core: Core, options: Options, at: At, path: AnyPath, *, goes_back: bool = True
    ) -> None:
        self._goes_back = goes_back
        self._core = self._home = core
        self._options = options._replace(consistency=Consistency.LINEARIZABLE)
        self._at, self._path = at, path
        self._stored: Spool[ImportedRow] = Spool(astuple, lambda row: ImportedRow(*row))
        self._before, self._version, self._problem = "", 0, ""
        self._was_independent: bool | None = False if core.caller.token else None
        """Whether it had no foreign file at all. A token cannot find out."""

    async def find(self, before: str, incoming: str, home: Core | None = None) -> None:
        """Find the files in the snapshot `before` that snapshot `incoming` may not have stored."""
        with self._noting():
            if home is None:
                found = await find_snapshot(self._core, self._options, before)
                home = await self._core.shards.core(shard_of(found.version))
            if not await home.speaks(FIND_IMPORTED_FORMAT):
                return
            async for page in _pages(home, self._options, before, incoming):
                self._home, self._before, self._version = home, before, page.version
                self._stored.extend(row for row in page.rows if not row.is_foreign)

    async def keep(self) -> None:
        """Store the foreign bytes that the change has brought back."""
        with self._noting():
            if self._stored:
                await self._store_all()
        if self._problem:
            path = shown_path(self._path)
            text = f"files in {shown(path)} may need their source again: {shown(self._problem)}"
            warnings.warn(f"{text}; run nokv import URL {quoted(path)} --copy", stacklevel=1)

    @asynccontextmanager
    async def kept(self) -> AsyncIterator[None]:
        """Call `find` and `keep` for a block that changes the directory and takes no snapshot."""
        async with AsyncExitStack() as stack:
            before = ""
            with suppress(NokvError):  # the caller may be unable to take a snapshot there
                if await may_have_imports(self._core):
                    before = await stack.enter_async_context(self._pinned())
            yield
            if before:
                with self._noting():
                    await self.find(before, await stack.enter_async_context(self._pinned()))
                await self.keep()

    @contextmanager
    def _noting(self, *kinds: type[NokvError]) -> Iterator[None]:
        try:
            yield
        except NokvError as error:
            if kinds and not isinstance(error, kinds):
                raise
            self._problem = self._problem or error.message

    @asynccontextmanager
    async def _pinned(self) -> AsyncIterator[str]:
        op = temporary_snapshot(self._at, f"storing-{os.urandom(8).hex()}", self._path, LEASE_S)
        made = await send_snapshot(self._core, self._options, op)
        renewing = asyncio.create_task(self._renew(op.name, shard_of(made.version)))
        try:
            yield op.name
        finally:
            renewing.cancel()
            with suppress(NokvError):  # otherwise it expires
                home = await self._core.shards.core(shard_of(made.version))
                await home.propose(SnapshotDelete(op.name), (), self._options.deadline_s)

    async def _renew(self, name: str, shard: int) -> None:
        op = SnapshotRenew(name, round(LEASE_S * 1e9))
        while True:
            await asyncio.sleep(LEASE_S / 5)
            with suppress(NokvError):  # the next attempt is in time too
                await (await self._core.shards.core(shard)).propose(
                    op, (), self._options.deadline_s
                )

    async def _has_foreign(self, snapshot: str) -> bool:
        async def read(after: bytes) -> ForeignReply:
            return await query(
                self._home, self._options, FindForeign(0, snapshot, after), ForeignReply
            )

        async for page in Pages(read, b""):
            if page.rows:
                return True
        return False

    async def _store_all(self) -> None:
        with closing(open_scratch()) as files, scratch_errors():
            files.executescript(_TABLE)
            for rows in in_pages(self._stored):
                values = (astuple(row)[:4] for row in rows)
                files.executemany("INSERT INTO files VALUES (?, ?, ?, ?)", values)
                await asyncio.sleep(0)
            async with self._pinned() as now:
                async for page in _pages(self._home, self._options, now, self._before):
                    foreign = [row for row in page.rows if row.is_foreign]
                    await in_parallel(foreign, partial(self._store, files), PARALLEL)

    async def _store(self, files: sqlite3.Connection, row: ImportedRow) -> None:
        """Store the foreign bytes of one file. A concurrent write or removal wins."""
        home, options = self._home, self._options
        with self._noting(*_OF_ONE_FILE), suppress(Stale):
            attr = (await query(home, options, GetAttr(At(row.view, row.inode)), AttrReply)).attr
            async for view in windows(home, options, attr):
                for index in view.chunks:
                    ranges = [
                        (one.offset, data)
                        for one in foreign_extents(view, index)
                        if (data := await self._read(files, view, index, one))
                    ]
                    if ranges:
                        checked(await store_again(home, options, view, index, ranges, inline=True))

    async def _read(
        self, files: sqlite3.Connection, view: BodyView, index: int, extent: StoredExtent
    ) -> bytes:
        """Return an extent's bytes from a stored file or its source; nothing for a new import."""
        attr, offset = view.attr, index * CHUNK_BYTES + extent.offset
        digest = digest_of(replace(decode_foreign(extent.data), seal=b""))
        keys = extent.object_offset, digest, offset, attr.inode, attr.generation
        if found := files.execute(_EQUAL, keys).fetchone():
            then = self._options._replace(at_version=self._version)
            return (await read_at(self._home, then, At(*found[:2]), found[2], extent.length))[1]
        was_stored = files.execute("SELECT 1 FROM files WHERE inode = ?", (attr.inode,)).fetchone()
        if not self._goes_back and (attr.is_imported or not was_stored):
            return b""
        if self._was_independent is None and not was_stored:
            self._was_independent = not await self._has_foreign(self._before)
        if was_stored or self._was_independent:
            return await (await self._home.reader()).read(view.chunks, offset, extent.length)
        raise ObjectMissing("the replaced state has no copy of their bytes")
