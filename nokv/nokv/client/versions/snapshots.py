"""`fs.snapshots`: create, list, renew and delete snapshots."""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from nokv.client import reserved
from nokv.client.arguments import checked_methods
from nokv.client.cluster.calls import ask, find_snapshot, query
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import LISTING_S, on_shard
from nokv.client.files.locks import AsyncLock
from nokv.client.paths import (
    AnyPath,
    Components,
    components,
    encode_name,
    join,
    plain_path,
    shown_path,
)
from nokv.client.paths import at as address
from nokv.client.reads import Part
from nokv.client.versions.retention import warn_if_ordinary
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    InvalidArgument,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotSupported,
    PermissionDenied,
    Stale,
    Unavailable,
    VersionNotPinned,
)
from nokv.paging import Pages
from nokv.types.commands import Op
from nokv.types.formats import CONFINED_FORMAT, MERGE_FORMAT
from nokv.types.limits import SNAPSHOT_TTL_NS_MAX, SNAPSHOT_TTL_NS_MIN
from nokv.types.merges import BASE_PREFIX
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.tokens import LABEL_CHARACTERS
from nokv.types.values import At, Attr, FileType
from nokv.types.views import (
    HELD,
    Compare,
    Compared,
    ListSnapshots,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotMade,
    SnapshotRenew,
    SnapshotReply,
    SnapshotsReply,
)
from nokv.wire.codec import expect

LEASE_S: Final = 7 * 86_400.0
"""Default lease of a snapshot, and of the automatic snapshot of a rollback."""

COMPARE_S: Final = 600.0
"""Lease of a snapshot that only serves a comparison with the present."""


def lease_ns(ttl_s: float | None, *, hold: bool) -> int:
    """Return a snapshot's lease in the form that commands carry.

    Args:
        ttl_s: seconds; None: LEASE_S.
        hold: keep the snapshot without a lease.

    Raises:
        InvalidArgument: both are given, or `ttl_s` is out of range.
    """
    if hold:
        if ttl_s is not None:
            message = "a snapshot is either held or has a lease: give hold or ttl_s, not both"
            raise InvalidArgument(message)
        return HELD
    ttl_s = LEASE_S if ttl_s is None else ttl_s
    if not SNAPSHOT_TTL_NS_MIN <= ttl_s * 1e9 <= SNAPSHOT_TTL_NS_MAX:
        message = f"a lease of {ttl_s} s is out of range"
        hint = f"use 1 to {SNAPSHOT_TTL_NS_MAX // 10**9} s (a hundred years)"
        raise InvalidArgument(message, hint=hint)
    return int(ttl_s * 1e9)


async def snapshot_pages(
    core: Core, options: Options, first: str = ""
) -> AsyncIterator[tuple[SnapshotReply, ...]]:
    """Yield the snapshots of one shard after the name `first`, in pages."""
    async for page in Pages(
        lambda after: query(core, options, ListSnapshots(after), SnapshotsReply),
        first,
        lambda page: page.rows[-1].name,
    ):
        yield page.rows
        if not page.rows:
            return


async def snapshots_named(core: Core, options: Options, prefix: str) -> list[SnapshotReply]:
    """Return the snapshots of one shard whose names continue a prefix."""
    found: list[SnapshotReply] = []
    async for page in snapshot_pages(core, options, prefix):
        found += (row for row in page if row.name.startswith(prefix))
        if page and not page[-1].name.startswith(prefix):
            break
    return found


@asynccontextmanager
async def claiming(core: Core, options: Options, name: str) -> AsyncIterator[bool]:
    """Keep other clients from giving a snapshot this name. Yield whether any shard has it.

    Each shard knows only its own names. So clients lock a byte of `/.nokv`, if it is there, while
    they ask the others and create the snapshot. With a single shard, yield False at once.
    """
    async with AsyncExitStack() as stack:
        is_taken = False
        if core.router.sharded:
            at = At(path=(reserved.NAME,), follow=False, top=1)
            span = zlib.crc32(encode_name(name)), 1
            lock = AsyncLock(
                core, options, at, shared=False, span=span, timeout_s=options.deadline_s
            )
            with suppress(NotFound, PermissionDenied):
                await stack.enter_async_context(lock)
            try:
                async with asyncio.timeout(LISTING_S):
                    await find_snapshot(core, options, name)
                is_taken = True
            except NotFound:
                pass
            except Unavailable, TimeoutError:
                message = f"a shard does not answer: it may have a snapshot named {name!r} too"
                core.shards.on_silent(Unavailable(message))
        yield is_taken


async def create_temporary(
    core: Core, options: Options, path: AnyPath, name: str, ttl_s: float
) -> SnapshotMade:
    """Create a snapshot that the directory's log leaves out."""
    return await _create(core, options, temporary_snapshot(address(path), name, path, ttl_s))


def temporary_snapshot(at: At, name: str, path: AnyPath, ttl_s: float) -> SnapshotCreate:
    """Return the command for such a snapshot of the directory at `at`, listed as `path`."""
    lease = lease_ns(ttl_s, hold=False)
    return SnapshotCreate(at, name, plain_path(path), lease, is_temporary=True)


async def _create(core: Core, options: Options, op: SnapshotCreate) -> SnapshotMade:
    async with claiming(core, options, op.name) as is_taken:
        if is_taken:
            message = f"snapshot {op.name!r} exists"
            raise AlreadyExists(message)
        return await send_snapshot(core, options, op)


async def send_snapshot(core: Core, options: Options, op: SnapshotCreate) -> SnapshotMade:
    """Create a snapshot whose name no other shard has, with the fields that its shard knows."""

    async def create(there: Core) -> Result:
        has_logs = (op.message or op.is_temporary) and await there.speaks(MERGE_FORMAT)
        if op.message and not has_logs:
            message = "this cluster is too old to keep the message of a snapshot"
            raise NotSupported(message, hint="upgrade all nodes, or leave the message out")
        known = op if has_logs else replace(op, is_temporary=False)
        return await there.propose(known, (), options.deadline_s, options.caller)

    return expect((await on_shard(core, options, op, create)).value, SnapshotMade)


@checked_methods
class Snapshots(Part):
    """The snapshots of a volume: `fs.snapshots`."""

    async def create(
        self,
        path: AnyPath,
        name: str,
        *,
        ttl_s: float | None = None,
        hold: bool = False,
        message: str = "",
    ) -> SnapshotMade:
        """Create a snapshot of a directory.

        This takes the same time for any size. The snapshot retains the directory's state until it
        is deleted or its lease expires. It lacks the contents of directories below that are placed
        on other shards: reading them there raises CrossesShard.

        Args:
            path: the directory.
            name: unique in the volume; up to 100 letters, digits, '.', '_', ':' and '-'.
            ttl_s: lease in seconds; None: one week.
            hold: keep the snapshot until it is deleted, without a lease. This warns unless the
                directory is a workspace, as `schedules.set` does.
            message: up to 4,096 bytes, for listings and `fs.log`.

        Raises:
            AlreadyExists: the name is in use.
            NotSupported: there is a message, and some nodes run an older version.
            NotPermitted: only the directory's owner and root may hold a snapshot, or keep it for
                more than 30 days.
            ResultTooLarge: the volume or the caller has too many snapshots.
        """
        lease = lease_ns(ttl_s, hold=hold)
        op = SnapshotCreate(address(path), name, plain_path(path), lease, message)
        made = await _create(self._core, self._options, op)
        if hold:
            await warn_if_ordinary(
                self._core, self._options, shown_path(path), made.view, made.inode
            )
        return made

    async def get(self, name: str) -> SnapshotReply:
        """Return a snapshot by its name.

        Raises:
            NotFound: the snapshot does not exist, or its lease has expired.
        """
        return await self._as_reached(await find_snapshot(self._core, self._options, name))

    async def _as_reached(self, row: SnapshotReply) -> SnapshotReply:
        """Correct the path of a clone's first base, which names a placed directory by number."""
        shard, shards = shard_of(row.version), self._core.shards
        if shard and row.name.startswith(BASE_PREFIX):
            first = row.path[1:].partition(b"/")[0]
            if first.isdigit() and int(first) in await shards.placed():
                return replace(row, path=await shards.path_of(shard, row.path))
        return row

    async def list(
        self, path: AnyPath | None = None, *, above: bool = False
    ) -> tuple[SnapshotReply, ...]:
        """Return all snapshots, or those that were made at `path` or below it, ordered by name.

        With `above`, also return the snapshots of directories above that contain `path`.
        """
        base = () if path is None else components(plain_path(path))
        rows, shards = [], self._core.shards
        async for core in shards.answering():
            async for page in snapshot_pages(core, self._options):
                for row in [await self._as_reached(one) for one in page]:
                    if components(row.path)[: len(base)] == base or (
                        above and await stat_below(self._core, self._options, row, base)
                    ):
                        paths = [await shards.path_of(core.shard, one) for one in row.clone_paths]
                        rows.append(replace(row, clone_paths=tuple(paths)))
        return tuple(sorted(rows, key=lambda row: row.name))

    async def renew(
        self, name: str, *, ttl_s: float | None = None, hold: bool = False
    ) -> SnapshotMade:
        """Restart a snapshot's lease, or hold the snapshot. The arguments are those of `create`.

        The new lease replaces a longer one, and ends a hold. A scheduled snapshot leaves its
        schedule, which then does not delete it.

        Raises:
            NotFound: the snapshot does not exist.
            NotPermitted: only its creator, the directory's owner at that time and root may do this.
        """
        op = SnapshotRenew(name, lease_ns(ttl_s, hold=hold))
        made = expect((await self._do_for(name, op)).value, SnapshotMade)
        if hold:
            with suppress(NotFound, PermissionDenied):
                path = (await self.get(name)).path_text
                await warn_if_ordinary(self._core, self._options, path, made.view, made.inode)
        return made

    async def delete(self, name: str) -> None:
        """Delete a snapshot. Also raises the errors of `renew`.

        Data that only this snapshot retained is reclaimed in the background.

        Raises:
            NotEmpty: the snapshot keeps a private copy (`fs.runs`), which would end with it.
        """
        if copy := await self._copy_kept_by(name):
            message = f"{name} keeps the private copy {copy}, which would be deleted with it"
            hint = "its owner can accept or discard it: nokv run --list; or remove it: nokv rm -r"
            raise NotEmpty(message, hint=hint)
        await self._do_for(name, SnapshotDelete(name))

    async def _copy_kept_by(self, name: str) -> str:
        """Return the path of the private copy that lives as long as a snapshot; or empty."""
        parts = re.fullmatch(rf"run-({reserved.OWNER})-([^./][^/]*)", name)
        if parts is None or not await self._core.speaks(CONFINED_FORMAT):
            return ""
        found, owner = await self.get(name), parts[1]
        uid = found.maker if len(owner) == LABEL_CHARACTERS else int(owner)
        above = reserved.directory(owner, uid, reserved.RUN, shard_of(found.version))
        copy = At(path=(*above, parts[2].encode()), follow=False, top=len(above))
        try:
            await self._ask(GetAttr(copy), AttrReply)
        except NotFound, NotADirectory, PermissionDenied:
            return ""
        return shown_path(join(copy.path))

    async def _do_for(self, name: str, op: Op) -> Result:
        """Run a command on the shard that has a snapshot."""
        router = self._core.router
        if not (router.sharded or router.root):
            return await self._do_in(0, op)
        found = await self.get(name)
        inside(components(found.path), router.root)
        return await self._do_in(shard_of(found.version), op)


async def stat_below(
    core: Core, options: Options, snapshot: SnapshotReply, path: Components
) -> Attr | None:
    """Return the attributes of a path below a snapshot's directory, without following any link.

    Return None if the snapshot lacks the path, or the caller may not reach it there.
    """
    base, attr = components(snapshot.path), None
    if path[: len(base)] != base:
        return None
    options = options._replace(at_version=snapshot.version)
    for end in range(len(base) + 1, len(path) + 1):
        if attr is not None and attr.mode >> 12 != FileType.DIRECTORY:
            return None
        at = At(snapshot.view, snapshot.inode, path[len(base) : end], follow=False)
        try:
            attr = (await ask(core, options, GetAttr(at, snapshot.version), AttrReply)).attr
        except NotFound, PermissionDenied, CrossesShard, Stale, VersionNotPinned:
            return None
    is_placed = attr is not None and attr.view in await core.shards.placed()
    return None if is_placed else attr


async def differs(core: Core, options: Options, since: str, until: str) -> bool:
    """Return whether a directory has changed between two snapshots on the shard of `core`."""
    reply = Compared(changed=False, more=True)
    while reply.more:
        reply = await query(core, options, Compare(since, until, reply.after), Compared)
    return reply.changed


async def has_changed(home: Core, options: Options, since: str, now: SnapshotCreate) -> bool:
    """Return whether a directory differs from a snapshot. `now` lasts only for this comparison."""
    await send_snapshot(home, options, now)
    try:
        return await differs(home, options, since, now.name)
    finally:
        await home.propose(SnapshotDelete(now.name), (), options.deadline_s, options.caller)
