"""Move by copying and removing: to another shard, or a directory to another view.

Within a shard, `move_tree` does it in one change if the cluster is new enough. Any other move
locks an empty file beside its target, the claim. The claim's version is the move's mark,
which is in the names of its hidden copy and of its snapshot. If the move is killed, the lock ends
with its session, and the same move removes these when it is repeated. A move that only lost its
session then fails, because its copy is missing, and its original remains.
"""

from __future__ import annotations

import logging
import posixpath
import zlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from nokv.client.cluster.calls import change
from nokv.client.copying.move_between_views import move_tree
from nokv.client.entries import file_type, is_same
from nokv.client.paths import at, encode_name, split
from nokv.client.trees.attributes import copy_attributes
from nokv.client.trees.namespace_target import refuse_own_target
from nokv.client.trees.outcomes import Item
from nokv.client.trees.walk import listed, look_up
from nokv.client.versions.snapshots import create_temporary
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    LockHeld,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotPermitted,
    PredicateFailed,
    SourceChanged,
    Stale,
    Unavailable,
    quoted,
)
from nokv.types.commands import Atomic, RemoveTree, Unlink, VersionIs
from nokv.types.formats import S3_FORMAT
from nokv.types.s3 import MARKS, Prune, Removal
from nokv.types.shards import shard_of
from nokv.types.values import At, FileType

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.values import Attr

log = logging.getLogger("nokv.client")

CLAIMS_MAX: Final = 100
"""How often a move tries to create its claim."""

LEASE_S: Final = 86_400.0
"""Lease of the snapshot from which a directory is copied."""

BATCH: Final = 1000
"""Files that are in memory at once."""

PARALLEL: Final = 16
"""Files that are copied at once."""


async def move(
    fs: AsyncClient, source: str, target: str, *, replace: bool = True, into: str = ""
) -> bool:
    """Rename, or else move the data. Return whether it was renamed.

    `into`: the directory that the caller named instead of `target`. A killed move may have made it.
    """
    if await fs.is_symlink(source):
        await refuse_own_target(fs, source, target)
    with suppress(CrossesShard, CrossesView):
        await fs.rename(source, target, replace=replace)
        return True
    if into and await clean_up_move(fs, source, into):
        message = f"an interrupted move has already copied {source} to {into}"
        raise AlreadyExists(message, hint="compare the two, and remove one of them")
    await move_data(fs, source, target, replace=replace)
    return False


async def move_data(fs: AsyncClient, source: str, target: str, *, replace: bool) -> None:
    """Move a file, link or directory to where a rename cannot move it.

    The copy gets its name when it is complete, and then the original is removed. If anything fails,
    the original remains.

    Raises:
        SourceChanged: the original was changed while it was copied.
    """
    attr, (parent, name) = await fs.lstat(source), split(source)
    if file_type(attr) == FileType.DIRECTORY:
        path = posixpath.normpath(source)
        if fs.core.router.sharded and (
            await fs.shards.find(path) == path or await fs.core.shards.below(encode_name(path))
        ):
            message = f"{path} is placed on a shard, or has such a directory in it"
            hint = f"move what is in it: nokv mv {quoted(f'{path}/*')} OTHER"
            raise CrossesShard(message, hint=hint)
        options = fs.core.options
        if await move_tree(fs.core, options, source, target, replace=replace):
            return
        await _need_removable(fs, RemoveTree(At(0, 1, parent), name))
        async with _claimed(fs, source, target, tree=True) as mark:
            await _copy_aside(fs, mark, source, target, attr, replace=replace)
            await _back_up(fs, source, target)
            # Nothing is written to the old path from now on.
            await fs.rename(source, _hidden(source, f"{mark}.old"))
        return
    await _need_removable(fs, Unlink(At(0, 1, parent), name))
    async with _claimed(fs, source, target, tree=False) as mark:
        await _copy_aside(fs, mark, source, target, attr, replace=replace)
        await _back_up(fs, source, target)
        where = at(source, follow=False)
        try:
            await fs.unlink(source, predicates=(VersionIs(where, attr.version),))
        except PredicateFailed:
            raise _changed(source, target) from None


async def _back_up(fs: AsyncClient, source: str, target: str) -> None:
    """Wait until continuous backup has the copy, or a restore might have neither."""
    try:
        await fs.core.shards.back_up(at(source, follow=False), at(target, follow=False))
    except Unavailable as error:
        message = f"{source} was copied to {target}, but remains: {error.message}"
        raise error.reworded(message) from None


async def _need_removable(fs: AsyncClient, removal: Unlink | RemoveTree | Prune) -> None:
    """Raise what a removal would, before the copy replaces the target. Change nothing.

    The second removal in one change always fails, and takes back the first one.
    """
    with suppress(NotFound):
        await change(fs.core, fs.core.options, Atomic((removal, removal)))
        raise AssertionError("a name was removed twice")


async def must_remain(fs: AsyncClient, target: str, source: str) -> bool:
    """Return whether an empty directory would lose something if another one replaced it.

    This covers its rights and attributes, a quota, a schedule, a clone and a view of its own.
    """
    there = await look_up(fs, target, follow=False)
    if there is None or file_type(there) != FileType.DIRECTORY:
        return False
    here = await fs.lstat(source)
    if file_type(here) != FileType.DIRECTORY or is_same(here, there) or there.children:
        return False
    if (here.mode, here.uid, here.gid) != (there.mode, there.uid, there.gid):
        return True
    if await _xattrs(fs, source) != await _xattrs(fs, target):
        return True
    if not await (await fs.core.shards.core(shard_of(there.view))).speaks(S3_FORMAT):
        return True  # the nodes cannot check the rest
    try:
        await _need_removable(fs, Prune(at(target), Removal.REQUIRED, deletes_marker=True))
    except NotEmpty, NotPermitted:
        return True
    return False


async def _xattrs(fs: AsyncClient, path: str) -> dict[str, bytes]:
    names = [name for name in await fs.listxattr(path) if encode_name(name) not in MARKS]
    return {name: await fs.getxattr(path, name) for name in names}


async def is_clonable(fs: AsyncClient, path: str) -> bool:
    """Return whether a clone of a path would be a whole copy that the caller may change."""
    if not await fs.is_dir(path) or fs.core.caller.uid not in {0, (await fs.stat(path)).uid}:
        return False
    return not (fs.core.router.sharded and await fs.core.shards.below(encode_name(path)))


async def clone_anywhere(fs: AsyncClient, source: str, target: str) -> None:
    """Copy a directory, as it is now, to a free name on any shard."""
    if not await _clone(fs, source, target, None):
        attr = await fs.stat(source)
        async with _claimed(fs, source, target, tree=True) as mark:
            await _copy_aside(fs, mark, source, target, attr, replace=False)


async def clean_up_move(fs: AsyncClient, source: str, target: str) -> bool:
    """Remove what a killed `move_data` left. Return whether there was one, and its target exists.

    Raises:
        SourceChanged: as `move_data`.
    """
    try:
        await fs.lstat(_claim(fs, source, target))
        async with _claimed(fs, source, target, tree=False):
            await fs.lstat(target)
    except NotFound, NotADirectory:
        return False
    return True


@asynccontextmanager
async def _claimed(fs: AsyncClient, source: str, target: str, *, tree: bool) -> AsyncIterator[str]:
    """Hold a new claim during the block, yield its mark, and then end the move."""
    claim = _claim(fs, source, target)
    for _ in range(CLAIMS_MAX):
        made = None
        with suppress(AlreadyExists):
            made = await fs.create(claim, 0o600)
        async with AsyncExitStack() as stack:
            try:
                try:
                    await stack.enter_async_context(fs.lock(claim, timeout_s=0))
                except LockHeld:
                    log.warning("waiting until another move to %s ends, or its session", target)
                    await stack.enter_async_context(fs.lock(claim))
                found = await fs.lstat(claim)
            except NotFound, Stale:  # its owner has finished
                continue
            own = made is not None and made.version == found.version
            mark = f"{found.view:x}-{found.version:x}"
            try:
                if own:
                    yield mark
                    return
            finally:
                await _end(fs, source, target, found, mark, tree=tree or not own)
    raise AlreadyExists(f"{claim} is in the way", hint="remove it if no move is running")


async def _end(
    fs: AsyncClient, source: str, target: str, claim: Attr, mark: str, *, tree: bool
) -> None:
    """Remove all that a move has hidden, then its snapshot, and its claim last."""
    aside = _hidden(target, f"{mark}.new")
    with suppress(NotFound):
        is_tree = file_type(await fs.lstat(aside)) == FileType.DIRECTORY
        await (fs.remove_tree(aside) if is_tree else fs.unlink(aside))
    try:
        if tree:
            await _remove_original(fs, source, target, mark)
    finally:
        if tree:
            with suppress(NotFound):
                await fs.snapshots.delete(f"mv-{mark}")
        path = _claim(fs, source, target)
        with suppress(NotFound, PredicateFailed):  # the session ended, and another move took over
            await fs.unlink(path, predicates=(VersionIs(at(path, follow=False), claim.version),))


async def _remove_original(fs: AsyncClient, source: str, target: str, mark: str) -> None:
    """Remove the hidden original of a copied directory, or rename it back if it was changed."""
    hidden = _hidden(source, f"{mark}.old")
    if not await fs.exists(hidden):
        return
    try:
        await fs.lstat(target)  # after a kill, a user may have removed the copy
        async for _ in fs.diff(f"mv-{mark}", hidden):
            raise _changed(source, target)
        await fs.remove_tree(hidden)
    except BaseException:
        with suppress(NotFound):
            await fs.rename(hidden, source, replace=False)
        raise


def _changed(source: str, target: str) -> SourceChanged:
    message = f"{source} was changed while it was copied to {target}, and remains"
    return SourceChanged(message, hint="compare the two, and remove one of them")


def _claim(fs: AsyncClient, source: str, target: str) -> str:
    """Return the path of the claim, which is the same when a caller repeats a move."""
    move = f"{fs.core.caller.uid} {posixpath.normpath(source)} {posixpath.normpath(target)}"
    return _hidden(target, f"{zlib.crc32(encode_name(move)):08x}.mv")


def _hidden(path: str, suffix: str) -> str:
    """Return a hidden name beside a path."""
    parent, name = posixpath.split(posixpath.normpath(path))
    return posixpath.join(parent, f".{name[:50]}.{suffix}")


async def _copy_aside(
    fs: AsyncClient, mark: str, source: str, target: str, attr: Attr, *, replace: bool
) -> None:
    """Copy under a hidden name beside the target, then rename the copy."""
    aside, snapshot = _hidden(target, f"{mark}.new"), None
    if file_type(attr) == FileType.DIRECTORY:
        snapshot = f"mv-{mark}"
        await create_temporary(fs.core, fs.core.options, source, snapshot, LEASE_S)
    if snapshot is None or not await _clone(fs, source, aside, snapshot):
        await _copy_exactly(fs, snapshot, Item(source, aside, attr))
    await fs.rename(aside, target, replace=replace)


async def _clone(fs: AsyncClient, source: str, target: str, snapshot: str | None) -> bool:
    """Copy a directory at once. Return False if the target is on another shard."""
    try:
        await fs.clone(source, target, at=snapshot)
    except CrossesShard:
        return False
    return True


async def _copy_exactly(fs: AsyncClient, snapshot: str | None, top: Item) -> None:
    """Copy a name with all that is below it, as it is in a snapshot or now.

    Hard links, special files, attributes and quotas remain. The first error ends the copy.
    """
    shown = fs if snapshot is None else fs.at(snapshot)
    linked: dict[tuple[int, int], str] = {}
    """The copy of each file with several names."""

    async def copy(item: Item) -> None:
        source, target, attr, _ = item
        if item.file_type == FileType.SYMLINK:
            await fs.symlink(await shown.readlink(source), target)
        elif item.file_type != FileType.REGULAR:
            await fs.mknod(target, attr.mode, attr.rdev)
        elif (first := linked.get((attr.view, attr.inode))) is not None:
            await fs.link(first, target)
            return
        else:
            await fs.copy(source, target, at=snapshot, replace=False)
            if attr.nlink > 1:
                linked[attr.view, attr.inode] = target
        await copy_attributes(fs.core, shown, item)

    directories: list[Item] = []
    batch: list[Item] = []
    async for item in listed(shown, top, None):
        if item.file_type == FileType.DIRECTORY:
            await fs.mkdir(item.target, 0o700)
            directories.append(item)
        elif item.file_type == FileType.REGULAR and item.attr.nlink == 1:
            batch.append(item)
        else:
            await copy(item)
        if len(batch) == BATCH:
            await in_parallel(batch, copy, PARALLEL)
            batch = []
    await in_parallel(batch, copy, PARALLEL)
    for item in reversed(directories):  # the mode of an outer one may close the inner ones
        await _copy_quota(fs, item.source, item.target)
        await copy_attributes(fs.core, shown, item)


async def _copy_quota(fs: AsyncClient, source: str, target: str) -> None:
    """Give a directory the present quota of another one, as a clone would have it."""
    try:
        quota = await fs.quota(source)
    except NotFound, NotADirectory:  # it is only in the snapshot
        return
    entries, size_bytes = quota.entries_max or None, quota.size_bytes_max or None
    if entries or size_bytes:
        try:
            await fs.set_quota(target, entries=entries, size_bytes=size_bytes)
        except NotPermitted:
            log.warning("the copy of %s has no quota: only root can set one", source)
