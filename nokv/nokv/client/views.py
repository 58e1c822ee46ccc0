"""Snapshots, clones, workspaces and rollback. Each is one command, whatever the tree's size.

docs/reference/rules.md (Views) defines what they do.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from nokv.client import reserved
from nokv.client.arguments import checked_methods
from nokv.client.cluster.calls import (
    ask,
    change,
    find_snapshot,
    on_shard,
    query,
    snapshot_address,
)
from nokv.client.cluster.confine import CONFINED_FORMAT, inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.cluster.shards import LISTING_S
from nokv.client.entries import file_type
from nokv.client.files.locks import AsyncLock
from nokv.client.incomplete import write_back_of
from nokv.client.paths import AnyPath, Components, components, encode_name, join, split
from nokv.client.paths import at as address
from nokv.client.reads import Part, ReadHandle, shown_path
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotSupported,
    PermissionDenied,
    PredicateFailed,
    Unavailable,
)
from nokv.types.commands import Op, PinView, RemoveTree, UnpinView, VersionIs
from nokv.types.formats import MERGE_FORMAT, TOKEN_FORMAT
from nokv.types.limits import PAGE_MAX, SNAPSHOT_TTL_NS_MAX, SNAPSHOT_TTL_NS_MIN, SYMLINK_HOPS_MAX
from nokv.types.reads import (
    AttrReply,
    BodiesReply,
    BytesReply,
    GetAttr,
    ListBodies,
    ReadLink,
)
from nokv.types.results import Pinned, Result
from nokv.types.shards import shard_of
from nokv.types.tokens import LABEL_CHARACTERS
from nokv.types.values import At, Attr, FileType
from nokv.types.views import (
    HELD,
    Clone,
    Compare,
    Compared,
    ListSnapshots,
    ListViews,
    RolledBack,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotMade,
    SnapshotRenew,
    SnapshotReply,
    SnapshotsReply,
    ViewMade,
    ViewReply,
    ViewsReply,
    WorkspaceConvert,
    WorkspaceCreate,
)
from nokv.wire.codec import expect

HAS_DEFAULT_LIST: Final = 2
"""A bit of `Attr.acls`."""

LEASE_S: Final = 7 * 86_400.0
"""Default lease of a snapshot, and of the automatic snapshot of a rollback."""

DIRECTORY_MODE: Final = 0o755

TRIES: Final = 16
"""Attempts to delete a workspace if its root directory changes meanwhile."""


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


def plain_path(path: AnyPath) -> bytes:
    """Return a path in the form that snapshots record: without `.` and without trailing slash."""
    return join(tuple(part for part in components(path) if part != b"."))


async def snapshot_pages(core: Core, options: Options) -> AsyncIterator[tuple[SnapshotReply, ...]]:
    """Yield the snapshots of one shard, in pages."""
    more, after = True, ""
    while more:
        page = await query(core, options, ListSnapshots(after), SnapshotsReply)
        yield page.rows
        more = page.more and bool(page.rows)
        after = page.rows[-1].name if page.rows else after


async def pin_view(core: Core, op: PinView, deadline_s: float) -> tuple[Session, Pinned]:
    """Pin a view, in a new session if the present one has ended."""

    def undo(pinned: Result) -> UnpinView:
        pin = expect(pinned.value, Pinned)
        return UnpinView(pin.view, pin.version, pin.pin, op.below)

    session = await core.session(deadline_s)
    result = await core.acquire(session, op, deadline_s, undo)
    if result is None:
        session = await core.session(deadline_s)
        result = await core.acquire(session, op, deadline_s, undo)
    return session, expect(None if result is None else result.value, Pinned)


async def view_pages(core: Core, options: Options) -> AsyncIterator[tuple[ViewReply, ...]]:
    """Yield the views of one shard, in pages."""
    more, after = True, 0
    while more:
        page = await query(core, options, ListViews(after), ViewsReply)
        yield page.rows
        more = page.more and bool(page.rows)
        after = page.rows[-1].view if page.rows else after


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
            except (Unavailable, TimeoutError):
                message = f"a shard does not answer: it may have a snapshot named {name!r} too"
                core.shards.on_silent(Unavailable(message))
        yield is_taken


async def umask_in(core: Core, options: Options, directory: Components) -> int:
    """Return the umask for a command that cannot carry one: 0 below a default access list."""
    if core.config.umask:
        with suppress(NotFound, NotADirectory, PermissionDenied):  # the command reports it
            found = await ask(core, options, GetAttr(At(0, 1, directory)), AttrReply)
            if found.attr.acls & HAS_DEFAULT_LIST:
                return 0
    return core.config.umask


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
            hold: keep the snapshot until it is deleted, without a lease.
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
        return await _create(self._core, self._options, op)

    async def get(self, name: str) -> SnapshotReply:
        """Return a snapshot by its name.

        Raises:
            NotFound: the snapshot does not exist, or its lease has expired.
        """
        return await find_snapshot(self._core, self._options, name)

    async def list(self, path: AnyPath | None = None) -> tuple[SnapshotReply, ...]:
        """Return all snapshots, or those that were made at `path` or below it, ordered by name."""
        base = () if path is None else components(plain_path(path))
        rows, shards = [], self._core.shards
        async for core in shards.answering():
            async for page in snapshot_pages(core, self._options):
                for row in page:
                    if components(row.path)[: len(base)] == base:
                        paths = [await shards.path_of(core.shard, one) for one in row.clone_paths]
                        rows.append(replace(row, clone_paths=tuple(paths)))
        return tuple(sorted(rows, key=lambda row: row.name))

    async def renew(
        self, name: str, *, ttl_s: float | None = None, hold: bool = False
    ) -> SnapshotMade:
        """Restart a snapshot's lease, or hold the snapshot. The arguments are those of `create`.

        The new lease replaces a longer one, and ends a hold.

        Raises:
            NotFound: the snapshot does not exist.
            NotPermitted: only its creator, the directory's owner at that time and root may do this.
        """
        op = SnapshotRenew(name, lease_ns(ttl_s, hold=hold))
        return expect((await self._do_for(name, op)).value, SnapshotMade)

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
        except (NotFound, NotADirectory, PermissionDenied):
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


@checked_methods
class Workspaces(Part):
    """Workspaces, clones and rolled-back directories: `fs.workspaces`.

    Each of them is a view, which has its own inodes.
    """

    async def create(self, path: AnyPath, mode: int = DIRECTORY_MODE) -> ViewMade:
        """Create an empty workspace. To create one with contents, use `fs.clone`.

        A snapshot of a workspace retains nothing outside it.

        Args:
            path: the new directory; its parent must exist.
            mode: permission bits, less `ClientConfig.umask`.

        Raises:
            AlreadyExists: the name is taken.
        """
        parent, name = split(path)
        umask = await umask_in(self._core, self._options, parent)
        op = WorkspaceCreate(At(0, 1, parent), name, mode & ~umask)
        return expect((await self._do(op)).value, ViewMade)

    async def convert(self, path: AnyPath) -> ViewMade:
        """Make a directory a workspace, without copying data. A workspace remains as it is.

        It keeps its quota, log and snapshots. As after a rollback, files that are open below it
        become stale. A file that also has a name outside becomes two files.

        Raises:
            NotSupported: some nodes run an older version.
        """
        core, (parent, name) = self._core, split(path)
        shard, there = await core.shards.find(address(path, follow=False))
        home = await core.shards.core(shard)
        if not await home.speaks(TOKEN_FORMAT):
            message = "this cluster is too old to make a directory a workspace"
            raise NotSupported(message, hint="upgrade all nodes")
        if shard and len(there.path) == 1:  # a placed directory: its name is on shard 0
            op = WorkspaceConvert(At(), there.path[0])
            result = await home.propose(op, (), self._options.deadline_s, local=True)
        else:
            result = await self._do(WorkspaceConvert(At(0, 1, parent), name))
        return expect(result.value, ViewMade)

    async def list(self) -> tuple[ViewReply, ...]:
        """Return all views except the live tree, including deleted ones not yet reclaimed.

        It leaves out directories that are placed on other shards: `fs.shards.list` has them.
        """
        rows, shards = [], self._core.shards
        placed = await shards.placed()
        async for core in shards.answering():
            async for page in view_pages(core, self._options):
                for row in page:
                    if row.view and row.view not in placed:
                        path = await shards.path_of(core.shard, row.path)
                        origin = await shards.path_of(core.shard, row.origin_path)
                        rows.append(replace(row, path=path, origin_path=origin))
        return tuple(rows)

    async def own_bytes(self, view: int) -> int:
        """Return the bytes of the objects that a view does not take from its origin.

        These are those written to it, also if only a snapshot keeps them. Once the cluster has
        flattened the view, they include the inherited ones. The cost depends on their number. An
        object used by several files counts several times. Small files have no objects.
        """
        n_bytes, after, more = 0, b"", True
        core = await self._core.shards.core(shard_of(view))
        while more:
            page = await query(core, self._options, ListBodies(after, PAGE_MAX, view), BodiesReply)
            n_bytes += sum(sum(row.lengths) for row in page.rows)
            more, after = page.more, page.after
        return n_bytes

    async def is_incomplete(self, path: AnyPath) -> bool:
        """Return whether the workspace that a path lies in may lack changes.

        This happens if a mount with write-back dies, or cannot store them. A dead mount is noticed
        when its session ends. `nokv mount --write-back --force` clears the mark.
        """
        found = await write_back_of(self._core, self._options, address(path))
        return found is not None and found.is_incomplete

    async def delete(self, path: AnyPath) -> None:
        """Delete a workspace and its contents in one atomic change.

        Its snapshots and clones remain.

        Raises:
            InvalidArgument: the path is not a workspace; use `fs.remove_tree`.
        """
        parent, name = split(path)
        for attempt in range(TRIES):
            attr = await self._root_of(path)
            unchanged = VersionIs(address(path, follow=False), attr.version)
            try:
                await self._do(RemoveTree(At(0, 1, parent), name), (unchanged,))
            except PredicateFailed:
                if attempt == TRIES - 1:
                    raise
            else:
                return

    async def _root_of(self, path: AnyPath) -> Attr:
        """Return the attributes of a workspace's root. Raise InvalidArgument for other paths."""
        attr = await ReadHandle(self._core, self._options).lstat(path)
        if await view_at(self._core, self._options, attr) is not None:
            return attr
        message = f"{shown_path(path)} is not a workspace"
        raise InvalidArgument(message, hint="list the workspaces: nokv workspace list")


async def followed(core: Core, options: Options, path: AnyPath) -> tuple[Components, bytes]:
    """Return the parent and name of a path after following symbolic links."""
    above, last = split(path)
    for _ in range(SYMLINK_HOPS_MAX):
        where = At(0, 1, (*above, last), follow=False)
        attr = (await ask(core, options, GetAttr(where), AttrReply)).attr
        if file_type(attr) != FileType.SYMLINK:
            break
        target = (await ask(core, options, ReadLink(where), BytesReply)).data
        parts = tuple(part for part in target.split(b"/") if part)
        if not parts:
            break  # `/`: it has no name, and is no file
        beside = () if target.startswith(b"/") else above
        *before, last = parts
        above = (*beside, *before)
    return above, last


async def replace_contents(
    core: Core, options: Options, path: AnyPath, make: Callable[[At, bytes], Op]
) -> str:
    """Run a command that replaces the contents of a directory, and return its snapshot's name.

    `make` gets the parent and the name. The name of a placed directory is on shard 0, but its
    contents are below a number on their own shard.
    """
    parent, name = split(path)
    shard, there = 0, At()
    if core.router.sharded:
        shard, there = await core.shards.find(address(path, follow=False))
    if shard and len(there.path) == 1:
        home, op = await core.shards.core(shard), make(At(), there.path[0])
        result = await home.propose(op, (), options.deadline_s, local=True)
    else:
        result = await change(core, options, make(At(0, 1, parent), name))
    return expect(result.value, RolledBack).name


async def clone_to(
    core: Core,
    options: Options,
    source: AnyPath,
    parent: At,
    name: bytes,
    at: str | None,
    *,
    keep_base: bool = False,
    command: bytes = b"",
) -> ViewMade:
    """Clone a directory, or its snapshot `at`, to a free name. Raises the errors of `fs.clone`."""
    op = Clone(address(source), parent, name)
    if at is not None:
        shown = await find_snapshot(core, options, at)
        if plain_path(source) != shown.path and not await _is_of(core, options, shown, source):
            hint = f"it is a snapshot of {shown_path(shown.path)}"
            raise NotFound("{!r} is not a snapshot of {}", at, shown_path(source), hint=hint)
        op = Clone(snapshot_address(core, shown, ()), parent, name, at, shown.snapshot)
    if (keep_base or command) and await core.speaks(MERGE_FORMAT):
        op = replace(op, keep_base=keep_base, command=command)
    elif keep_base:
        message = "this cluster is too old to keep the base of a clone"
        raise NotSupported(message, hint="upgrade all nodes")
    return expect((await change(core, options, op)).value, ViewMade)


async def differs(core: Core, options: Options, since: str, until: str) -> bool:
    """Return whether a directory has changed between two snapshots on the shard of `core`."""
    reply = Compared(changed=False, more=True)
    while reply.more:
        reply = await query(core, options, Compare(since, until, reply.after), Compared)
    return reply.changed


async def _is_of(core: Core, options: Options, snapshot: SnapshotReply, path: AnyPath) -> bool:
    """Return whether a snapshot was taken of the directory that is at `path` now."""
    try:
        attr = await ReadHandle(core, options).stat(path)
    except NotFound:
        return False
    view = await view_at(core, options, attr)
    return snapshot.identity == ((attr.view, attr.inode) if view is None else view.identity)


async def view_at(core: Core, options: Options, attr: Attr) -> ViewReply | None:
    """Return the view whose root has these attributes, or None."""
    if not attr.view:
        return None
    there = await core.shards.core(shard_of(attr.view))
    rows = (await query(there, options, ListViews(attr.view - 1, 1), ViewsReply)).rows
    found = bool(rows) and (rows[0].view, rows[0].root) == (attr.view, attr.inode)
    return rows[0] if found else None
