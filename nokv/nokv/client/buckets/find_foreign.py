"""Find the files that use foreign objects, in views, the trash and snapshots."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing, suppress
from typing import NamedTuple

from msgspec.structs import replace

from nokv.client.buckets.import_listings import Listing, listing_at
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.client.versions.clones_workspaces import view_pages
from nokv.client.versions.snapshots import snapshot_pages
from nokv.errors import NotFound, PermissionDenied
from nokv.paging import Pages
from nokv.types.merges import BASE_PREFIX
from nokv.types.sources import FindForeign, ForeignObject, ForeignReply, ForeignRow, Source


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


class Places(NamedTuple):
    """The views and snapshots of one shard."""

    paths: dict[int, bytes]
    """Of each view; empty if it has none."""
    listings: dict[int, Listing]
    """By their views."""
    snapshots: list[str]
    """All but the next ones, and those of listings."""
    starts: dict[str, int]
    """The base that each import began with, and the id of its source."""


async def places_of(core: Core, options: Options) -> Places:
    """Return the places of the shard of `core` that the caller may see."""
    views = {row.view: row async for page in view_pages(core, options) for row in page}
    paths = {0: b""} | {
        n: await core.shards.path_of(core.shard, one.path) for n, one in views.items()
    }
    listings = {view: found for view, path in paths.items() if (found := listing_at(path))}
    places = Places(paths, listings, [], {})
    imports = {  # by the view that each began as, which a rollback replaces
        row.identity[0]: listings[row.cloned_view].source
        for row in views.values()
        if row.cloned_view in listings
    }
    async for page in snapshot_pages(core, options):
        for one in page:
            is_base = one.name.startswith(BASE_PREFIX) and one.view in imports and one.view in views
            if is_base and one.version == views[one.view].created:
                places.starts[one.name] = imports[one.view]
            elif one.view not in listings:
                places.snapshots.append(one.name)
    return places


def lies_in(wanted: Iterable[Source], sources: Iterable[Source]) -> Callable[[ForeignObject], bool]:
    """Return the test whether an object is below a wanted source, also if another one names it."""
    prefixes = [one.place for one in wanted]
    places = {one.place.number: one.place for one in sources}
    near = {n: place for n, place in places.items() if any(map(place.overlaps, prefixes))}

    def holds(found: ForeignObject) -> bool:
        place = near.get(found.source)
        key = place.key_of(found.key) if place else ""
        return place is not None and any(
            place.overlaps(one) and key.startswith(one.key_of("")) for one in prefixes
        )

    return holds


async def foreign_uses(
    core: Core,
    options: Options,
    is_wanted: Callable[[ForeignObject], bool] | None = None,
    first_view: int = 0,
) -> AsyncIterator[Use]:
    """Yield the uses in the shard of `core` that the caller may see: those of present files first.

    Imported listings and `Places.starts` do not count, because only a refresh needs them. The cost
    is that of reading all maps of each view and snapshot.

    Args:
        core, options: the shard, and the caller.
        is_wanted: yield only the first such use of each view and snapshot.
        first_view: leave out older views.
    """
    paths, listings, snapshots, _ = await places_of(core, options)
    scans = [FindForeign(view) for view in paths if view >= first_view and view not in listings]
    scans += [FindForeign(0, name, first_view.to_bytes(8, "big")) for name in snapshots]
    for scan in scans:
        with suppress(NotFound, PermissionDenied):  # a snapshot has ended, or is another user's
            async with aclosing(_rows(core, options, scan)) as rows:
                async for row in rows:
                    if row.view in listings or (is_wanted and not is_wanted(row.object)):
                        continue
                    path = decode_name(await core.shards.path_of(core.shard, row.path))
                    directory = b"" if scan.snapshot else paths[row.view]
                    yield Use(row.object, path, decode_name(directory), scan.snapshot)
                    if is_wanted:
                        break


async def _rows(core: Core, options: Options, scan: FindForeign) -> AsyncGenerator[ForeignRow]:
    async def read(after: bytes) -> ForeignReply:
        return await query(core, options, replace(scan, after=after), ForeignReply)

    async for page in Pages(read, scan.after):
        for row in page.rows:
            yield row
