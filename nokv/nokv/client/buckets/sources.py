"""`fs.sources`: import from buckets, and manage their records (docs/guides/import.md)."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeAlias

from msgspec.structs import replace

from nokv.client.arguments import Globs, checked_methods
from nokv.client.buckets import importing
from nokv.client.buckets.copy_into_volume import Copied, Copier
from nokv.client.buckets.find_foreign import foreign_uses, lies_in, places_of
from nokv.client.buckets.import_listings import Listing, listing_of
from nokv.client.buckets.import_tree import Filler, Totals, no_objects
from nokv.client.buckets.importing import Imported, Refreshed
from nokv.client.buckets.s3_urls import AWS, check_access, endpoint_of, locate, own_place, split_url
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import AnyPath, Components, at, shown_path, split
from nokv.client.reads import OnError, Part
from nokv.client.versions.clones_workspaces import view_at
from nokv.client.versions.merging.merger import Wishes
from nokv.client.versions.snapshots import LEASE_S
from nokv.errors import (
    Forbidden,
    InvalidArgument,
    NotEmpty,
    NotFound,
    NotSupported,
    ObjectStoreDenied,
    ObjectStoreError,
    ResultTooLarge,
)
from nokv.objects.layout import VOLUME_OBJECT
from nokv.objects.stores.open import open_s3
from nokv.types.formats import FOREIGN_FORMAT
from nokv.types.reads import AttrReply, GetAttr, GetUsage, UsageReply
from nokv.types.shards import shard_of
from nokv.types.sources import AddSource, RemoveSource, Source
from nokv.types.values import Caller
from nokv.types.views import SnapshotDelete
from nokv.wire.rpc import Consistency

OnInvalid: TypeAlias = Callable[[str, str], object]
"""Receives the key of an object that cannot be imported, and the reason."""

OnStep: TypeAlias = Callable[[str, int, int], object]
"""Receives the name of a step, how much of it is done, and its total or 0. `listing`, `comparing`
and `importing` count objects, and `copying` counts bytes. `waiting` is for another refresh."""

HOLDERS_MAX = 5
"""Users of a source that an error names."""


def _ignore(*_: object) -> None:
    """The default of callbacks."""


@checked_methods
class Sources(Part):
    """Files that lie in other buckets: `fs.sources`. A token cannot use it."""

    def __init__(
        self, core: Core, options: Options, make_parents: Callable[[Components], Awaitable[None]]
    ) -> None:
        super().__init__(core, options._replace(consistency=Consistency.LINEARIZABLE))
        self._make_parents = make_parents

    async def import_tree(
        self,
        url: str,
        path: AnyPath,
        *,
        endpoint: str = "",
        region: str = "",
        profile: str = "",
        anonymous: bool = False,
        skip_invalid: bool = False,
        dry_run: bool = False,
        on_invalid: OnInvalid | None = None,
        on_step: OnStep | None = None,
    ) -> Imported:
        """Show the objects below a prefix as a new directory, without copying their bytes.

        It reads only the listing, and the directory appears as one change. It first adds the
        source if that is new, as `add` does.

        Args:
            url: `s3://BUCKET/PREFIX`.
            path: a path that does not exist yet. Missing parents are created.
            endpoint, region, profile, anonymous: as for `add`.
            skip_invalid: leave out the objects that cannot be files, instead of failing.
            dry_run: only list the objects.
            on_invalid: receives the key of each such object, and the reason.
            on_step: receives the progress.

        Raises:
            AlreadyExists: the path exists.
            InvalidArgument: an object cannot be imported.
            The errors of `add`.
        """
        core, options = self._core, self._options
        await self._check_format()
        shard = await importing.free_shard(core, options, path)
        source, is_stored = await self._find(url, endpoint, region, profile, anonymous=anonymous)
        filler = Filler(source, on_invalid or _ignore, on_step or _ignore)

        async def listed() -> Totals:
            if not (is_stored or dry_run):
                await self._store(source)
            totals = await filler.list(skip_invalid=skip_invalid)
            if not dry_run:
                await self._make_parents(split(path)[0])
            return totals

        if dry_run:
            return Imported(source, *await listed())
        home = await core.shards.core(shard)
        return Imported(
            source, *await importing.import_tree(home, options, source, path, filler, listed)
        )

    async def refresh(
        self,
        path: AnyPath,
        *,
        ours: Globs = (),
        theirs: Globs = (),
        replace: bool = False,
        skip_invalid: bool = False,
        dry_run: bool = False,
        on_invalid: OnInvalid | None = None,
        on_step: OnStep | None = None,
    ) -> Refreshed:
        """Apply what has changed in the bucket to an imported directory, as one merge.

        The directory keeps its own changes. A second refresh of it waits for the first one.

        Args:
            path: the directory that `import_tree` has made.
            ours: patterns of the conflicts that the directory wins, as for `fs.merge`.
            theirs: those that the bucket wins.
            replace: if the changes are too many for one command, replace the directory.
            skip_invalid, on_invalid, on_step: as for `import_tree`.
            dry_run: only find the changes and conflicts.

        Raises:
            InvalidArgument: the directory was not imported, or an object cannot be imported.
            MergeConflict: a file has changed on both sides.
            ResultTooLarge: the refresh needs `replace`.
        """
        await self._check_format()
        listing = await importing.need_listing(self._core, self._options, path)
        source = await self._source_of(listing)
        if source is None:
            hint = "import into a new directory"
            raise NotFound("the source of {} was removed", shown_path(path), hint=hint)
        filler = Filler(source, on_invalid or _ignore, on_step or _ignore)
        message = f"refresh from {source.url}"
        if on_step is not None and await listing.is_locked(self._core, self._options):
            on_step("waiting", 0, 0)
        wishes = Wishes(dry_run, ours, theirs, (), False, replace, message, LEASE_S, keeps_own=True)  # noqa: FBT003
        wishes = wishes._replace(git="files")
        try:
            totals, merged = await importing.refresh(
                *(self._core, self._options, listing, path, filler),
                lambda: filler.list(skip_invalid=skip_invalid),
                wishes,
            )
        except ResultTooLarge as error:
            raise error.reworded(hint="add --replace; programs must then enter it again") from None
        return Refreshed(source, merged, totals.invalid)

    async def copy(
        self,
        path: AnyPath,
        *,
        dry_run: bool = False,
        onerror: OnError | None = None,
        on_step: OnStep | None = None,
    ) -> Copied:
        """Store the imported bytes of all files below a directory in the volume, with checksums.

        Generations and times remain, and so do concurrent writes. After an interruption, call it
        again: it copies only the rest. Earlier snapshots and clones still need the bucket.

        Args:
            path: any directory or file.
            dry_run: only count the files and bytes.
            onerror: receives the error of each file that cannot be copied; None: raise the first
                one, after all other files are copied.
            on_step: receives the progress.
        """
        core, options, done = self._core, self._options, 0
        await self._check_format()
        top = (await self._ask(GetAttr(at(path)), AttrReply)).attr
        total = top.size
        if stat.S_ISDIR(top.mode):
            total = (await self._ask(GetUsage(at(path)), UsageReply)).bytes

        def advance(n_bytes: int) -> None:
            nonlocal done
            done += n_bytes
            (on_step or _ignore)("copying", done, total)

        copier = Copier(core, options, onerror, advance, dry_run=dry_run)
        copied = await copier.run(top, shown_path(path))
        listing, view = await listing_of(core, options, at(path)), await view_at(core, options, top)
        numbers, sources = (
            copier.sources | ({listing.source} if listing else set()),
            await self.list(),
        )
        wanted = [one for one in sources if one.place.number in numbers]
        copied = copied._replace(
            urls=tuple(one.url for one in wanted if one.place.number in copier.sources)
        )
        if dry_run or not wanted:
            return copied
        home = await core.shards.core(shard_of(top.view, top.inode))
        first_view = view.identity[0] if view else top.view
        uses = foreign_uses(home, options, lies_in(wanted, sources), first_view)
        return copied._replace(still_foreign=tuple([one async for one in uses]))

    async def of(self, path: AnyPath) -> Source | None:
        """Return the source of an imported directory or a clone of it; None if it has none."""
        await self._check_format()
        return await self._source_of(await listing_of(self._core, self._options, at(path)))

    async def _source_of(self, listing: Listing | None) -> Source | None:
        found = (one for one in await self.list() if listing and one.place.number == listing.source)
        return next(found, None)

    async def list(self) -> tuple[Source, ...]:
        """Return the sources, ordered by their URLs."""
        return tuple(sorted(await self._core.sources(), key=lambda one: (one.url, one.endpoint)))

    async def add(
        self,
        url: str,
        *,
        endpoint: str = "",
        region: str = "",
        profile: str = "",
        anonymous: bool = False,
    ) -> Source:
        """Add a source, or change how it is read. This needs a client with the admin secret.

        Afterwards, other clients can import from it. No credentials are stored.

        Args:
            url: `s3://BUCKET/PREFIX`.
            endpoint: URL of the server, or `aws`; empty: the profile's endpoint, or else the
                volume's.
            region: the bucket's region; empty: ask the server.
            profile: the AWS profile that each reader looks up; empty: its usual credentials.
            anonymous: do not sign requests. This is also tried if the credentials are refused.

        Raises:
            Forbidden: the client lacks the admin secret.
            InvalidArgument: the prefix overlaps that of the volume.
            NotFound: no object lies below the prefix.
            ObjectStoreError: the bucket cannot be listed.
        """
        await self._check_format()
        wanted = await locate(self._core, url, endpoint, region, profile)
        await self._store(source := await self._probe(replace(wanted, anonymous=anonymous)))
        return source

    async def remove(self, url: str, *, endpoint: str = "") -> None:
        """Remove a source if no file needs its objects, even through an overlapping source.

        This needs a client with the admin secret. It reads the maps of all files and snapshots.
        It deletes the snapshots that the imports began with, and does not touch the bucket.

        Args:
            url: as `list` shows it.
            endpoint: needed only if several sources have this URL.

        Raises:
            NotEmpty: a file, snapshot or trash needs it, or an import from it is running.
            NotFound: there is no such source.
        """
        source = await self._stored(url, endpoint)
        if source is None:
            raise NotFound("{} is not a source", url, hint="list the sources: nokv source list")
        number, options = source.place.number, self._options._replace(caller=Caller())
        is_below, holders, starts = lies_in([source], await self.list()), dict[str, None](), []
        async for core in self._core.shards.every():
            places = await places_of(core, options)
            starts += [(core, name) for name, one in places.starts.items() if one == number]
            for listing in places.listings.values():
                if listing.source == number and await listing.is_locked(core, options):
                    holders["an import that is running"] = None
            async for use in foreign_uses(core, options, is_below):
                holders[use.holder] = None
        if holders:
            more = len(holders) - HOLDERS_MAX
            names = ", ".join([*holders][:HOLDERS_MAX])
            if more > 0:
                names += f", and {more} more"
            hint = "store files with nokv import --copy; nokv snapshot delete; nokv trash empty"
            raise NotEmpty(f"{source.url} is in use by {names}", hint=hint)
        await self._do_in(0, RemoveSource(number))
        for core, name in starts:  # a rollback to one would bring unreadable files
            with suppress(NotFound):
                await core.propose(SnapshotDelete(name), (), options.deadline_s, Caller())

    async def _check_format(self) -> None:
        if self._core.caller.token:
            raise Forbidden(
                "a token cannot import, refresh or copy", hint="ask the cluster's operator"
            )
        if not await self._core.speaks(FOREIGN_FORMAT):
            raise NotSupported("this cluster is too old for imports", hint="upgrade all nodes")

    async def _store(self, source: Source) -> None:
        try:
            await self._do_in(0, AddSource(source))
        except Forbidden:
            message = f"adding the source {source.url} needs the admin secret"
            raise Forbidden(
                message,
                hint=f"add --config NODE.toml; or an operator runs: nokv source add {source.url}",
            ) from None

    async def _stored(self, url: str, endpoint: str) -> Source | None:
        """Return the source with a URL. Raises InvalidArgument if only an endpoint could decide."""
        place = split_url(url)
        found = [one for one in await self.list() if (one.bucket, one.prefix) == place]
        if endpoint_of(url, endpoint):
            number = (await locate(self._core, url, endpoint, "", "")).place.number
            found = [one for one in found if one.place.number == number]
        if len(found) > 1:
            raise InvalidArgument("several servers have a source {}", url, hint="add --endpoint")
        return found[0] if found else None

    async def _find(
        self, url: str, endpoint: str, region: str, profile: str, *, anonymous: bool
    ) -> tuple[Source, bool]:
        """Return a source that has objects, and whether it is stored."""
        wanted = await locate(self._core, url, endpoint, region, profile)
        stored = await self._stored(url, (wanted.endpoint or AWS) if endpoint or profile else "")
        if stored is None:
            return await self._probe(replace(wanted, anonymous=anonymous)), False
        check_access(stored, endpoint, region, profile, anonymous=anonymous)
        await self._probe(stored)
        return stored, True

    async def _probe(self, source: Source) -> Source:
        """Return a source with its region, and anonymous if it must be. Raises as `add`."""
        await self._check_overlap(source)
        try:
            return await asyncio.to_thread(_first_page, source)
        except ObjectStoreDenied as denied:
            if source.profile or source.anonymous:
                raise
            try:
                return await asyncio.to_thread(_first_page, replace(source, anonymous=True))
            except ObjectStoreError:
                raise denied from None

    async def _check_overlap(self, source: Source) -> None:
        """Refuse the volume's own prefix, also at another address of its server."""
        own, place = own_place(self._core.volume), source.place
        if own is None or not own.overlaps(place._replace(endpoint=own.endpoint)):
            return
        if not own.overlaps(place):
            store = open_s3(
                own.bucket, prefix=own.prefix, endpoint=place.endpoint, region=source.region
            )
            try:
                if self._core.volume.volume.encode() not in bytes(await store.get(VOLUME_OBJECT)):
                    return
            except ObjectStoreError:
                return
            finally:
                await store.close()
        message = "{} overlaps {}, where the volume keeps its own objects"
        raise InvalidArgument(message, place.url, own.url, hint="choose another prefix")


def _first_page(source: Source) -> Source:
    from nokv.objects.external.listing import Lister

    lister = Lister(source)
    if not any(lister.pages(versions=False)):
        raise no_objects(source)
    return replace(source, region=lister.region)
