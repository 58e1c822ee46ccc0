"""Removes what has expired in `/.nokv`: private copies, workspaces of tokens, imported listings.

A private copy (`nokv run`) expires with its snapshot, a week after its last use. A private
workspace expires a week after its token and that token's heirs. If it has only empty directories,
it expires as soon as no client can use it any more. One with citations never expires.
The snapshots that the token has made there expire after that week, even if they are held.
A draft and the manifest of a dataset expire with their snapshots too.
A listing expires with the directory that was imported from it.
A multipart upload of the S3 gateway expires a week after its last part.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final, NamedTuple

from nokv.client import AsyncClient
from nokv.client.buckets.import_listings import listing_at
from nokv.client.cluster.calls import ask, change
from nokv.client.datasets import stored_manifests
from nokv.client.paths import at, decode_name
from nokv.client.reserved import DRAFT, snapshot_of
from nokv.client.tokens import token_pages
from nokv.client.versions.clones_workspaces import view_pages
from nokv.client.versions.rewinding.records import State, end_states, orphans
from nokv.errors import InvalidArgument, NokvError, NotADirectory, NotEmpty, NotFound, Stale
from nokv.paging import Pages
from nokv.server.worker.expired_checkouts import renew_or_expire
from nokv.server.worker.second_opinion import at_two_replicas
from nokv.server.worker.unmerged_copies import end_copy
from nokv.types.commands import RemoveTree
from nokv.types.formats import TOKEN_FORMAT
from nokv.types.reads import DirEntry, DirPage, GetUsage, ReadDir, UsageReply
from nokv.types.shards import shard_of
from nokv.types.tokens import PRIVATE_PREFIX, id_of, label_of
from nokv.types.values import At, FileType

log = logging.getLogger("nokv.worker")

RESERVED: Final = "/.nokv"
SHARD: Final = re.compile(rb"shard-\d+")
USER: Final = re.compile(rb"run-(\d+)")
CHECKOUTS: Final = re.compile(rb"checkout-\d+")
IMPORTER: Final = re.compile(rb"import-\d+")
MANIFESTS: Final = re.compile(stored_manifests.USE + rb"-\d+")
UPLOADS: Final = re.compile(rb"s3-\d+")
UPLOAD_NS: Final = 7 * 86_400 * 10**9
CITED: Final = re.compile(rb"cite-\d+")
TOKEN: Final = re.compile(PRIVATE_PREFIX + rb"([0-9a-f]{12})")
IN_PRIVATE: Final = re.compile(rb"/\.nokv(?:/%b)?/%b(?:/|\Z)" % (SHARD.pattern, TOKEN.pattern))

_GONE: Final = (NotFound, NotADirectory, Stale)
"""Errors if a user has just removed a directory, or the state format has no `/.nokv`."""


class _Found(NamedTuple):
    """An entry to remove."""

    path: str
    parent: At
    """By inode below `/.nokv`, where a user could put a symbolic link on the path."""
    name: bytes
    copy: int | None = None
    """The view of a private copy."""


class PrivateCopies:
    """Finds and removes them.

    Args:
        connect: returns a client with the admin secret whose caller is root.
    """

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[AsyncClient]]) -> None:
        self._connect: Final = connect
        self._ended: set[_Found] = set()
        """Those without a snapshot or token in the last round. New ones get it after a moment."""

    async def remove(self) -> None:
        """Remove what had no snapshot or token in this round and in the last one.

        If one cannot be removed, raise its error after the others.
        """
        async with self._connect() as fs:

            async def find() -> set[_Found]:
                return {one async for one in _ended(fs, RESERVED, await _labels(fs))}

            ended = await find()
            due, self._ended, failure = ended & self._ended, ended, None
            if due:
                due.intersection_update(*await at_two_replicas(fs, find))
            # Copies go first, because their flags would protect the workspace.
            for one in sorted(due, key=lambda one: one.path, reverse=True):
                try:
                    if one.copy is not None:
                        await end_copy(fs, one.path, one.parent, one.name, one.copy)
                    else:
                        await change(fs.core, fs.core.options, RemoveTree(one.parent, one.name))
                    log.info("removed %r, which has expired", one.path)
                except _GONE:
                    pass
                except NokvError as error:
                    failure = error
            if failure is not None:
                raise failure

    async def end_states(self) -> None:
        """Delete the states of copies that have ended, also by a client that knows no states."""
        async with self._connect() as fs:

            async def find() -> dict[int, State]:
                found: dict[int, State] = {}
                async for core in fs.core.shards.answering():
                    states = await orphans(core, fs.core.options)
                    found |= {one.snapshot.snapshot: one for one in states}
                return found

            if ended := await find():
                for again in await at_two_replicas(fs, find):
                    ended = {key: one for key, one in ended.items() if key in again}
                await end_states(fs.core, fs.core.options, list(ended.values()))

    async def delete_snapshots(self) -> None:
        """Delete the snapshots in the workspaces of tokens that are no longer listed.

        Those of root remain: only the token's user and root can hold one there.
        """
        async with self._connect() as fs:
            if names := await _snapshots_without_token(fs):
                names.intersection_update(
                    *await at_two_replicas(fs, partial(_snapshots_without_token, fs))
                )
            for name in sorted(names):
                with suppress(NotFound, NotEmpty):  # its private copy is removed first
                    await fs.snapshots.delete(name)
                    log.info("deleted snapshot %r, whose token has ended", name)


async def _snapshots_without_token(fs: AsyncClient) -> set[str]:
    snapshots = await fs.snapshots.list(RESERVED)  # first, so that none has a newer token
    if (labels := await _labels(fs)) is None:
        return set()
    private = ((one, IN_PRIVATE.match(one.path)) for one in snapshots if one.maker)
    return {one.name for one, found in private if found and found[1].decode() not in labels}


async def _labels(fs: AsyncClient) -> dict[str, bool] | None:
    """Return whether each listed token is out of use, by its label; None before their format."""
    if not await fs.core.speaks(TOKEN_FORMAT):
        return None
    pages = [page async for page in token_pages(fs.core)]
    tokens = {id_of(one.digest): one for page in pages for one in page.rows}
    heirs, now_ns = dict(one for page in pages for one in page.heirs), pages[0].cluster_ns
    # After a revocation, the pause between two rounds leaves the time for a renewal.
    used = {n for n, one in tokens.items() if not one.is_revoked and one.is_renewable(now_ns)}
    return {label_of(n): used.isdisjoint((n, *heirs.get(n, ()))) for n in tokens}


async def _ended(
    fs: AsyncClient, path: str, labels: dict[str, bool] | None
) -> AsyncIterator[_Found]:
    """Yield what has expired in a reserved directory."""
    async for entry in _directories(fs, at(path)):
        below = f"{path}/{decode_name(entry.name)}"
        if path == RESERVED and SHARD.fullmatch(entry.name):
            async for one in _ended(fs, below, labels):
                yield one
        elif user := USER.fullmatch(entry.name):
            async for one in _copies(fs, below, entry, snapshot_of(int(user[1]), "")):
                yield one
        elif MANIFESTS.fullmatch(entry.name):
            async for one in _manifests(fs, below, entry):
                yield one
        elif CHECKOUTS.fullmatch(entry.name):
            async for one in _checkouts(fs, below, entry):
                yield one
        elif IMPORTER.fullmatch(entry.name):
            async for one in _listings(fs, below, entry):
                yield one
        elif labels is not None and entry.view and (token := TOKEN.fullmatch(entry.name)):
            label, root = token[1].decode(), At(entry.view, entry.inode)
            if label in labels:
                is_over = labels[label] and await _is_unused(fs, root)
            else:
                is_over = not await _has_citations(fs, root)
            if is_over:
                yield _Found(below, at(path), entry.name)
            async for one in _of_token(fs, below, root, label):
                yield one


async def _of_token(fs: AsyncClient, path: str, root: At, label: str) -> AsyncIterator[_Found]:
    """Yield what has expired in the private workspace of a token."""
    async for entry in _directories(fs, root):
        below = f"{path}/{decode_name(entry.name)}"
        if USER.fullmatch(entry.name):
            found = _copies(fs, below, entry, snapshot_of(label, ""))
        elif CHECKOUTS.fullmatch(entry.name):
            found = _checkouts(fs, below, entry)
        elif UPLOADS.fullmatch(entry.name):
            found = _uploads(fs, below, entry)
        elif MANIFESTS.fullmatch(entry.name):
            found = _manifests(fs, below, entry)
        else:
            continue
        async for one in found:
            yield one


async def _manifests(fs: AsyncClient, path: str, manifests: DirEntry) -> AsyncIterator[_Found]:
    """Yield the manifests in a directory whose snapshot is gone."""
    parent = At(manifests.view, manifests.inode)
    async for one in _directories(fs, parent):
        if named := stored_manifests.NAME.fullmatch(decode_name(one.name)):
            with suppress(NotFound, InvalidArgument):
                if (await fs.snapshots.get(named[2])).version == int(named[1]):
                    continue
            yield _Found(f"{path}/{named[0]}", parent, one.name)


async def _checkouts(fs: AsyncClient, path: str, checkouts: DirEntry) -> AsyncIterator[_Found]:
    """Yield the expired workspaces of local checkouts in a directory."""
    parent = At(checkouts.view, checkouts.inode)
    async for one in _directories(fs, parent, plus=True):
        below = f"{path}/{decode_name(one.name)}"
        if one.attr and one.view != parent.view and await renew_or_expire(fs, below, one.attr):
            yield _Found(below, parent, one.name)


async def _uploads(fs: AsyncClient, path: str, uploads: DirEntry) -> AsyncIterator[_Found]:
    """Yield the abandoned multipart uploads in a directory."""
    parent = At(uploads.view, uploads.inode)
    async for one in _directories(fs, parent, plus=True):
        if one.attr and one.attr.mtime_ns < time.time_ns() - UPLOAD_NS:
            yield _Found(f"{path}/{decode_name(one.name)}", parent, one.name)


async def _has_citations(fs: AsyncClient, root: At) -> bool:
    async for entry in _directories(fs, root):
        if CITED.fullmatch(entry.name):
            usage = GetUsage(At(entry.view, entry.inode))
            if (await ask(fs.core, fs.core.options, usage, UsageReply)).entries:
                return True
    return False


async def _is_unused(fs: AsyncClient, root: At) -> bool:
    """Return whether a directory has nothing but empty directories."""
    count = len([one async for one in _directories(fs, root)])
    with suppress(*_GONE):
        return (await ask(fs.core, fs.core.options, GetUsage(root), UsageReply)).entries <= count
    return False


async def _copies(fs: AsyncClient, path: str, runs: DirEntry, prefix: str) -> AsyncIterator[_Found]:
    """Yield the copies in a directory that have no snapshot, whose name begins with `prefix`."""
    parent = At(runs.view, runs.inode)
    async for copy in _directories(fs, parent):
        name = decode_name(copy.name)
        # A late writer that creates its parents brings a draft back as a plain directory.
        is_ours = copy.view != runs.view or DRAFT.fullmatch(name)
        if not is_ours or not re.fullmatch(r"[\w.:-]{1,100}", prefix + name, re.ASCII):
            continue  # no copy, but something that the user put there
        try:
            await fs.snapshots.get(prefix + name)
        except NotFound:
            yield _Found(f"{path}/{name}", parent, copy.name, copy.view)


async def _listings(fs: AsyncClient, path: str, imports: DirEntry) -> AsyncIterator[_Found]:
    """Yield the listings in a directory that have no clone, and no import that will make one."""
    parent, core, idle = At(imports.view, imports.inode), fs.core, {}
    async for entry in _directories(fs, parent):  # first, because an import clones under its lock
        listing = listing_at(path.encode() + b"/" + entry.name)
        if (
            listing
            and entry.view != imports.view
            and not await listing.is_locked(core, core.options)
        ):
            idle[entry.view] = entry.name
    if idle:
        async for page in view_pages(await core.shards.core(shard_of(*idle)), core.options):
            for view in page:
                idle.pop(view.cloned_view, None)
    for name in idle.values():
        yield _Found(f"{path}/{name.decode()}", parent, name)


async def _directories(
    fs: AsyncClient, directory: At, *, plus: bool = False
) -> AsyncIterator[DirEntry]:
    async def read(after: bytes) -> DirPage:
        return await ask(fs.core, fs.core.options, ReadDir(directory, after, plus=plus), DirPage)

    with suppress(*_GONE):
        async for page in Pages(read, b""):
            for entry in page.entries:
                if entry.file_type == FileType.DIRECTORY:
                    yield entry
