"""Make directories end with their last key, and free the names of those that remain hidden."""

from __future__ import annotations

import stat
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from nokv.client.inner import Components, change
from nokv.errors import (
    CrossesShard,
    NoAttribute,
    NotEmpty,
    NotPermitted,
    PermissionDenied,
    PredicateFailed,
)
from nokv.gateway.namespace import objects
from nokv.gateway.namespace.buckets import MISSING, Bucket
from nokv.paging import Pages
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Predicate,
    RemoveXattr,
    Rmdir,
    SetXattr,
    Unlink,
    VersionIs,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.formats import S3_FORMAT
from nokv.types.limits import PREDICATES_MAX
from nokv.types.reads import DirPage, ReadDir
from nokv.types.s3 import HIDDEN, IMPLICIT, PROPERTIES, REMOVALS_MAX, Prune, Removal, first_rights
from nokv.types.schedules import ListSchedules, SchedulesReply
from nokv.types.shards import shard_of
from nokv.types.values import Attr, FileType
from nokv.types.views import ListViews, ViewsReply

BATCH: Final = PREDICATES_MAX - 8
"""Hidden entries that one command removes."""
HIDDEN_MAX: Final = 100_000
"""A larger hidden tree keeps its name."""

Entries = Sequence[tuple[Components, Attr]]


async def remove(
    bucket: Bucket, names: Components, way: Sequence[Attr], when: tuple[Predicate, ...]
) -> None:
    """Delete a key, and prune its directories in the same command. `way` has each name's inode."""
    entry, at = way[-1], partial(bucket.at, follow=False)
    is_marker = stat.S_ISDIR(entry.mode)
    ops: list[InnerOp] = [] if is_marker else [Unlink(bucket.at(names[:-1]), names[-1])]
    is_current = await _prunes(bucket, entry)
    if is_current:
        for depth, one in reversed(list(enumerate(way, 1))):
            if stat.S_ISDIR(one.mode) and one.view == entry.view:
                removal = Removal.IF_UNUSED if len(ops) < REMOVALS_MAX else Removal.NEVER
                ops.append(Prune(at(names[:depth]), removal, depth == len(names), one.inode))
        if bucket.is_alias and way[0].view == entry.view and way[0].parent:
            ops.append(Prune(bucket.at(()), Removal.NEVER))  # it may be a prefix of another bucket
    elif is_marker:
        ops.append(SetXattr(at(names), HIDDEN, b""))
        if PROPERTIES in await bucket.xattr_names(names):
            ops.append(RemoveXattr(at(names), PROPERTIES))
    op = ops[0] if len(ops) == 1 and not is_marker else Atomic(tuple(ops))
    await change(bucket.core, bucket.options, op, when)
    if not is_current:
        with suppress(
            PermissionError, NoAttribute, NotEmpty, PredicateFailed, CrossesShard, *MISSING
        ):
            await _prune_by_reads(bucket, names if is_marker else names[:-1])


async def _prune_by_reads(bucket: Bucket, names: Components) -> None:
    """Hide empty directories on a shard without `Prune`. Remove those that only keys implied."""
    while names and (attr := await bucket.stat(names)) and not attr.children:
        at = bucket.at(names, follow=False)
        await change(bucket.core, bucket.options, SetXattr(at, HIDDEN, b""))
        if not (attr := await bucket.stat(names)):
            return
        if {*await bucket.xattr_names(names)} != {IMPLICIT, HIDDEN}:
            return
        if await bucket.xattr(names, IMPLICIT) != first_rights(attr.uid, attr.gid, attr.mode):
            return
        core = await bucket.core.shards.core(shard_of(attr.view))
        views = (await core.read(ListViews(max(0, attr.view - 1), 1), ViewsReply)).rows
        if any(one.view == attr.view and one.origin >= 0 for one in views):
            return  # a merge would remove it from the origin, with all that is attached there
        await _refuse_settings(bucket, [(names, attr)])
        names, op = names[:-1], Rmdir(bucket.at(names[:-1]), names[-1])
        await change(bucket.core, bucket.options, op, (VersionIs(at, attr.version),))


async def _prunes(bucket: Bucket, attr: Attr) -> bool:
    """Return whether a shard knows `Prune`. An older one cannot check what is attached."""
    return await (await bucket.core.shards.core(shard_of(attr.view))).speaks(S3_FORMAT)


async def hidden_tree(bucket: Bucket, top: Components, attr: Attr) -> Entries | None:
    """Return a directory's tree from the bottom up, or None if it has a key or any data.

    Links count as nothing if they dangle, or lead to a directory of the tree.
    """
    found = [(top, attr)]
    try:
        for names, one in found:  # the loop extends this list
            if stat.S_ISLNK(one.mode):
                continue
            if one.view != attr.view or (names and await objects.is_marker(bucket, names, one)):
                return None
            if one.children:
                async for page in Pages(partial(_page, bucket, names), b""):
                    kinds = {entry.attr and entry.file_type for entry in page.entries}
                    if kinds - {FileType.DIRECTORY, FileType.SYMLINK} or len(found) > HIDDEN_MAX:
                        return None
                    found += [((*names, e.name), e.attr) for e in page.entries if e.attr]
        inside = {objects.handle(one) for _, one in found}
        for names, one in found:
            target = await bucket.stat(names) if stat.S_ISLNK(one.mode) else None
            if target and objects.handle(target) not in inside:
                return None
    except PermissionDenied:
        return None
    except MISSING:
        pass  # the command then fails, and is planned again
    return found[::-1]


async def _page(bucket: Bucket, names: Components, after: bytes) -> DirPage:
    return await bucket.ask(ReadDir(bucket.at(names), after, plus=True), DirPage)


async def clear(bucket: Bucket, tree: Entries) -> tuple[list[InnerOp], tuple[Predicate, ...]]:
    """Remove all but the last batch of a hidden tree, and return the command for that one.

    Raises NotPermitted if a directory must remain.
    """
    ops, when = list[InnerOp](), list[Predicate]()
    is_current = bool(tree) and await _prunes(bucket, tree[0][1])
    if tree and (not is_current or len(tree) > BATCH):
        await _refuse_settings(bucket, tree)
    for count, (names, attr) in enumerate(tree, 1):
        at, parent = bucket.at(names, follow=False), bucket.at(names[:-1])
        if stat.S_ISLNK(attr.mode):
            ops.append(Unlink(parent, names[-1]))
        else:
            ops.append(Prune(at, Removal.REQUIRED) if is_current else Rmdir(parent, names[-1]))
        if not attr.children:
            when.append(VersionIs(at, attr.version))
        if count < len(tree):  # between two batches, an emptied parent must not become a key
            if is_current:
                ops.append(Prune(parent, Removal.NEVER))
            if not count % BATCH:
                await change(bucket.core, bucket.options, Atomic(tuple(ops)), tuple(when))
                ops, when = [], []
    return ops, tuple(when)


async def _refuse_settings(bucket: Bucket, tree: Entries) -> None:
    """Raise NotPermitted for the workspaces, quotas and schedules that reads can find."""
    core = await bucket.core.shards.core(shard_of(tree[0][1].view))
    pages = Pages(
        lambda after: core.read(ListSchedules(after), SchedulesReply),
        0,
        lambda page: page.rows[-1].number,
    )
    scheduled = {(one.view, one.inode) async for page in pages for one in page.rows}
    for names, attr in tree:
        if stat.S_ISDIR(attr.mode):
            quota = await bucket.ask(GetQuota(bucket.at(names)), QuotaReply)
            is_limited = quota.entries_max or quota.size_bytes_max
            if is_limited or not attr.parent or (attr.view, attr.inode) in scheduled:
                path = b"/".join(names).decode(errors="replace")
                raise NotPermitted("{} is a workspace, or has a quota or a schedule", path)
