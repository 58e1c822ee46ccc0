"""Find the files that use foreign objects, in views, the trash and snapshots."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

from nokv.client.buckets.listings import listing_at
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.views import snapshot_pages, view_pages
from nokv.errors import NotFound
from nokv.types.merges import BASE_PREFIX
from nokv.types.sources import FindForeign, ForeignObject, ForeignReply, ForeignRow
from nokv.types.values import Caller


class Use(NamedTuple):
    """A file that has bytes in a foreign object."""

    object: ForeignObject
    path: str
    """Empty in the trash, and in a snapshot of a removed view. It ends with a slash if only the
    file's directory is known."""
    snapshot: str
    """Empty for a present file."""

    @property
    def place(self) -> str:
        """Where the file is, in words."""
        if self.snapshot:
            return f"snapshot {self.snapshot!r}"
        return self.path or "the trash"


async def foreign_rows(
    core: Core, options: Options, view: int, snapshot: str = ""
) -> AsyncIterator[ForeignRow]:
    """Yield what `FindForeign` finds in a view or snapshot of the shard of `core`."""
    after = b""
    while True:
        page = await query(core, options, FindForeign(view, snapshot, after), ForeignReply)
        for row in page.rows:
            yield row
        if not (after := page.after):
            return


async def uses_in_shard(core: Core, options: Options) -> AsyncIterator[Use]:
    """Yield all uses in the shard of `core`: those of present files first.

    Imported listings and the bases of merges do not count, because nobody reads their bytes. The
    cost is that of reading all maps of each view and snapshot.
    """
    options = options._replace(caller=Caller())
    views = [row async for page in view_pages(core, options) for row in page]
    listings = {row.view for row in views if listing_at(row.path)}
    for view in sorted({0, *(row.view for row in views)} - listings):
        async for row in foreign_rows(core, options, view):
            path = row.path and await core.shards.path_of(core.shard, row.path)
            yield Use(row.object, decode_name(path), "")
    async for page in snapshot_pages(core, options):
        for one in page:
            if one.name.startswith(BASE_PREFIX) or one.view in listings:
                continue
            with suppress(NotFound):  # it has ended meanwhile
                async for row in foreign_rows(core, options, 0, one.name):
                    if row.view not in listings:
                        yield Use(row.object, decode_name(row.path), one.name)
