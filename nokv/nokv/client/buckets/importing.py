"""Import a prefix of a bucket as a new directory, and refresh it (docs/guides/import.md)."""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from nokv.client import reserved
from nokv.client.buckets.import_listings import ATTRIBUTE, TREE, USE, Listing, listing_of
from nokv.client.buckets.import_tree import DIRECTORY_MODE, Filler, Totals
from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.stage import staged
from nokv.client.files.upload import propose_uploads
from nokv.client.paths import AnyPath, at, shown_path, split
from nokv.client.versions.clones_workspaces import pin_view, view_at
from nokv.client.versions.merging import merger
from nokv.client.versions.merging.results import MergeResult
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    NokvError,
    NotFound,
    PermissionDenied,
    quoted,
)
from nokv.types.commands import (
    PinView,
    RemoveTree,
    SetXattr,
    StageBegin,
    StageMode,
    StageSwap,
    UnpinView,
)
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.shards import shard_of
from nokv.types.sources import Source
from nokv.types.values import At, Attr
from nokv.types.views import Clone, ViewMade, WorkspaceCreate
from nokv.wire.codec import checked, expect


class Imported(NamedTuple):
    """The result of an import, or of its dry run."""

    source: Source
    files: int
    bytes: int
    directories: int
    skipped: int
    """Objects that cannot be imported."""


class Refreshed(NamedTuple):
    """The result of a refresh, or of its dry run."""

    source: Source
    merge: MergeResult
    """The refresh is a merge, which `undo_merge` reverses."""
    skipped: int


async def free_shard(core: Core, options: Options, path: AnyPath) -> int:
    """Return the shard on which a new directory would be. Raises AlreadyExists."""
    parent, name = split(path)
    with suppress(NotFound):
        attr = await _stat(core, options, At(path=(*parent, name), follow=False))
        hint = "choose a path that is free"
        if stat.S_ISDIR(attr.mode) and await listing_of(core, options, at(path)):
            hint = "it is an import: update it with --refresh, or choose another path"
        raise AlreadyExists("{} exists", shown_path(path), hint=hint)
    for count in range(len(parent), len(core.root), -1):
        with suppress(NotFound):
            attr = await _stat(core, options, At(path=parent[:count]))
            return shard_of(attr.view, attr.inode)
    attr = await _stat(core, options, At(path=core.root))
    return shard_of(attr.view, attr.inode)


async def _stat(core: Core, options: Options, address: At) -> Attr:
    return (await ask(core, options, GetAttr(address), AttrReply)).attr


async def import_tree(
    home: Core,
    options: Options,
    source: Source,
    path: AnyPath,
    filler: Filler,
    listed: Callable[[], Awaitable[Totals]],
) -> Totals:
    """Build a listing on the shard of `home`, and clone it to `path`.

    `listed` fills `filler`. It runs under the listing's lock, which keeps the source in use. If
    this process dies, a worker removes the listing.
    """
    core, listing = await home.shards.core(0), Listing.new(home, source.place.number)
    await reserved.prepare(core, USE, home.shard)
    create = WorkspaceCreate(listing.parent, listing.path[-1], 0o700)
    made = expect((await change(core, options, create)).value, ViewMade)
    async with (lock := listing.lock(core, options)):
        try:
            totals = await listed()
            session = await home.session(options.deadline_s)
            begin = StageBegin(made.view, stat.S_IFDIR | DIRECTORY_MODE & ~core.config.umask)
            async with staged(home, session, begin, options.deadline_s) as stage:
                await filler.fill(home, options, stage.root, totals.files, lock.check)
                mark = SetXattr(stage.root, ATTRIBUTE, listing.text)
                await home.propose(mark, (), options.deadline_s, local=True)
                top = At(made.view, made.inode)
                swap = StageSwap(made.view, stage.root.inode, top, TREE, StageMode.CREATE)
                checked(await propose_uploads(home, session, swap, [stage], (), options.deadline_s))
        except Exception:
            with suppress(NokvError):
                await change(core, options, RemoveTree(listing.parent, listing.path[-1]))
            raise
        parent, name = split(path)
        await change(core, options, Clone(listing.at(TREE), At(path=parent), name, keep_base=True))
    return totals


async def need_listing(core: Core, options: Options, path: AnyPath) -> Listing:
    """Return the listing that a directory can be refreshed from.

    Raises:
        InvalidArgument: it has none.
        PermissionDenied: another user has imported it.
    """
    attr, listing = await _stat(core, options, at(path)), await listing_of(core, options, at(path))
    if listing is None:
        hint = "name the directory that nokv import has made"
        raise InvalidArgument("{} is not an imported directory", shown_path(path), hint=hint)
    view = await view_at(core, options, attr)
    try:
        kept = (await _stat(core, options, listing.at())).view
    except NotFound:
        kept = None
    except PermissionDenied:
        message = "only root and the user who has imported {} can refresh it"
        raise PermissionDenied(message, shown_path(path)) from None
    if view is None or view.cloned_view != kept:
        message = "{} is a copy of an imported directory, and has no listing to compare with"
        hint = f"refresh the original and merge it into {quoted(shown_path(path))}, or import anew"
        raise InvalidArgument(message, shown_path(path), hint=hint)
    return listing


async def refresh(
    core: Core,
    options: Options,
    listing: Listing,
    path: AnyPath,
    filler: Filler,
    listed: Callable[[], Awaitable[Totals]],
    wishes: merger.Wishes,
) -> tuple[Totals, MergeResult]:
    """Bring the listing up to date, and merge it into the directory.

    Only the merge is visible. After an interruption, the next refresh completes the listing.
    """
    async with (lock := listing.lock(core, options)):
        totals = await listed()
        attr = await _stat(core, options, listing.at(TREE))
        home, tree = await core.shards.core(shard_of(attr.view)), At(attr.view, attr.inode)
        session, pin = await pin_view(home, PinView(attr.view), options.deadline_s)
        try:
            await filler.load(home, options._replace(at_version=pin.version), tree)
        finally:
            home.undo(session, UnpinView(pin.view, pin.version, pin.pin))
        await filler.fill(home, options, tree, 0, lock.check)
        lock.check()
        source = merger.Directory(listing.at(TREE), listing.text + b"/" + TREE)
        try:
            merged = await merger.merge(core, options, source, merger.Directory.of(path), wishes)
        except NotFound as error:  # its base was deleted
            raise error.reworded(hint="import into a new directory") from None
        return totals, merged
