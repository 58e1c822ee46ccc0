"""Find the files that use foreign objects, in views, the trash and snapshots."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Container
from contextlib import aclosing, suppress
from typing import NamedTuple

from msgspec.structs import replace

from nokv.client.buckets.listings import listing_at
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.views import snapshot_pages, view_pages
from nokv.errors import NotFound, PermissionDenied
from nokv.types.merges import BASE_PREFIX
from nokv.types.sources import FindForeign, ForeignObject, ForeignReply, ForeignRow


class Use(NamedTuple):
    """A file that has bytes in a foreign object."""

    object: ForeignObject
    path: str
    """Empty in the trash. It ends with a slash if only the file's directory is known."""
    directory: str
    """The workspace, clone or imported directory that has the file now; empty if none does."""
    snapshot: str
    """Empty for a present file."""

    @property
    def holder(self) -> str:
        """The snapshot, directory, trash or file that needs the object, in words."""
        if self.snapshot:
            return f"snapshot {self.snapshot}"
        return (self.directory or self.path) if self.path else "the trash"


async def foreign_uses(
    core: Core, options: Options, sources: Container[int] | None = None, first_view: int = 0
) -> AsyncIterator[Use]:
    """Yield the uses in the shard of `core` that the caller may see: those of present files first.

    Imported listings and the bases of merges do not count, because nobody reads their bytes. The
    cost is that of reading all maps of each view and snapshot.

    Args:
        core, options: the shard, and the caller.
        sources: yield only one use of these sources for each view and snapshot.
        first_view: leave out older views.
    """
    places = {0: b""} | await view_paths(core, options)
    listings = {view for view, path in places.items() if listing_at(path)}
    scans = [FindForeign(view) for view in places if view >= first_view and view not in listings]
    start = first_view.to_bytes(8, "big")
    async for page in snapshot_pages(core, options):
        kept = (
            one for one in page if not (one.name.startswith(BASE_PREFIX) or one.view in listings)
        )
        scans += [FindForeign(0, one.name, start) for one in kept]
    for scan in scans:
        with suppress(NotFound, PermissionDenied):  # a snapshot has ended, or is another user's
            async with aclosing(_rows(core, options, scan)) as rows:
                async for row in rows:
                    if row.view in listings or not (
                        sources is None or row.object.source in sources
                    ):
                        continue
                    path = decode_name(await core.shards.path_of(core.shard, row.path))
                    directory = b"" if scan.snapshot else places[row.view]
                    yield Use(row.object, path, decode_name(directory), scan.snapshot)
                    if sources is not None:
                        break


async def view_paths(core: Core, options: Options) -> dict[int, bytes]:
    """Return the path of each view of a shard; empty if it has none."""
    return {
        row.view: await core.shards.path_of(core.shard, row.path)
        async for page in view_pages(core, options)
        for row in page
    }


async def _rows(
    core: Core, options: Options, scan: FindForeign
) -> AsyncGenerator[ForeignRow, None]:
    while True:
        page = await query(core, options, scan, ForeignReply)
        for row in page.rows:
            yield row
        if not page.after:
            return
        scan = replace(scan, after=page.after)
