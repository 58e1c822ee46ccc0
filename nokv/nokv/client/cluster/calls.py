"""Reads and commands with the options of a handle, each on the shard that has its addresses.

`ask` and `change` find that shard. Work of several steps finds it once with `on_shard`, and then
uses `query` and `Core.propose`.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import wraps
from itertools import starmap
from typing import Any, Final, TypeVar, cast

from msgspec.structs import replace

from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.paths import AnyPath
from nokv.client.paths import at as address
from nokv.errors import (
    CrossesShard,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    NotReady,
    NotSupported,
    SnapshotGone,
    Stale,
    Unavailable,
    VersionNotPinned,
)
from nokv.types.commands import Op, Predicate
from nokv.types.formats import FOREIGN_FORMAT
from nokv.types.reads import (
    PRESENT,
    AttrReply,
    BodyMap,
    BodyMaps,
    DirEntry,
    DirPage,
    GetAttr,
    GetUsage,
    Lookup,
    Read,
    ReadValue,
    StatFs,
    StatFsReply,
    UsageReply,
)
from nokv.types.results import Result
from nokv.types.shards import shard_of
from nokv.types.values import ROOT_INODE, At, Attr, text_of
from nokv.types.views import GetSnapshot, SnapshotReply
from nokv.wire.codec import expect
from nokv.wire.rpc import Consistency, Query

PLACED_S: Final = 1.0
"""How long a command waits for another shard that has only a detail to add."""

HALF_DONE: Final = (CrossesShard, NotFound, NotReady, Stale)
"""Errors of a directory that is just being placed on a shard or removed from it."""

_WITH_MAPS: Final = frozenset({BodyMap, BodyMaps, Lookup})

M = TypeVar("M", bound=Callable[..., Awaitable[Any]])


def is_time(at: object) -> bool:
    """Return whether `at` names a time of the history. No snapshot's name begins with `@`."""
    return isinstance(at, str) and at.startswith("@")


def needs_snapshot() -> InvalidArgument:
    """Return the error for a time where only a snapshot works."""
    hint = "restore it with nokv rollback --copy, or copy it with nokv cp -a --at @TIME"
    return InvalidArgument("this needs a snapshot, not a time of the history", hint=hint)


def on_its_shard(*, first: bool = False) -> Callable[[M], M]:
    """Wrap a method of a handle whose first argument is a path.

    The method then finds, as `self._core`, the part of the client for the path's shard. It must
    raise CrossesShard before it has any effect. `first`: see `ask` of `on_shard`.
    """

    def wrap(method: M) -> M:
        @wraps(method)
        async def call(self: Any, path: AnyPath, *args: object, **kwargs: object) -> object:  # noqa: ANN401 - any handle
            def work(core: Core) -> Awaitable[object]:
                handle = self
                if core is not self._core:
                    handle = copy.copy(self)
                    handle._core = core  # noqa: SLF001 - a copy of the handle itself
                return method(handle, path, *args, **kwargs)

            def about() -> object:
                return address(path), kwargs.get("predicates", ())

            if self._options.snapshot:
                await self._at(path)  # finds the version, which determines the shard
            return await on_shard(self._core, self._options, about, work, ask=first)

        return cast("M", call)

    return wrap


async def ask[T](core: Core, options: Options, read: Read, kind: type[T]) -> T:
    """Return what `query` returns, from the shard that has the addresses in `read`."""
    _, value = await on_shard(core, options, read, lambda one: query_version(one, options, read))
    return expect(value, kind)


def change(
    core: Core, options: Options, op: Op, predicates: tuple[Predicate, ...] = ()
) -> Awaitable[Result]:
    """Run a command on the shard that has its addresses, and return its successful result.

    Raises:
        NokvError: the error of the command.
    """
    deadline_s, caller = options.deadline_s, options.caller
    return on_shard(
        core, options, (op, predicates), lambda one: one.propose(op, predicates, deadline_s, caller)
    )


async def query[T](core: Core, options: Options, read: Read, kind: type[T]) -> T:
    """Return the answer to a read, which is a `kind`. Raises as `query_version`."""
    return expect((await query_version(core, options, read))[1], kind)


async def query_version(core: Core, options: Options, read: Read) -> tuple[int, ReadValue]:
    """Return the version of the state that answered a read, and the answer.

    The shard of `core` must have all addresses (CrossesShard).

    Raises:
        DeadlineExceeded, Unavailable: no node answered in time, or the client is closed.
        SnapshotGone: the snapshot was deleted or has expired.
        NokvError: the error of the read.
    """
    core.check_open()
    node = options.node
    if core.shard and node is not None:
        node = core.router.find_node(node.number)
    if (core.shard or core.router.sharded) and options.at_version == PRESENT:
        read = await core.here(read, options.caller)
    if type(read) in _WITH_MAPS and core.router.format >= FOREIGN_FORMAT:
        read = replace(read, foreign=True)
    try:
        reply = await core.router.query(
            Query(options.caller or core.caller, read, options.consistency, options.max_stale_ms),
            options.deadline_s,
            node,
        )
    except NotFound as error:
        if not options.snapshot:
            raise
        name = options.snapshot
        where = f"at {name[1:]}" if is_time(name) else f"in snapshot {name!r}"
        raise error.reworded(f"{error.message} {where}") from None
    except NotSupported:  # the cluster may have been upgraded since this client connected
        if getattr(read, "foreign", True) or not await core.speaks(FOREIGN_FORMAT):
            raise
        return await query_version(core, options, read)
    except VersionNotPinned as error:
        if not options.snapshot:
            raise
        if options.consistency == Consistency.LINEARIZABLE:
            raise await _out_of_snapshot(core, options) from error
        # The node may not know a new snapshot yet. A linearizable read returns the same contents.
        options = options._replace(consistency=Consistency.LINEARIZABLE)
        return await query_version(core, options, read)
    session = core.session_now
    if session is not None:
        session.read_versions.note(reply.version)
    return reply.version, reply.value


async def with_placed[T](core: Core, options: Options, value: T) -> T:
    """Return attributes or a listing with what the shards of placed directories report.

    If a shard does not answer soon, the rest of a listing is worth more. Answers of further shards
    have no placed directories, so they do not need shard 0.
    """
    if not core.router.sharded or options.at_version != PRESENT:
        return value
    named = (value.attr,) if isinstance(value, AttrReply) else ()
    inodes: Sequence[Attr | DirEntry] = value.entries if isinstance(value, DirPage) else named
    views = [one.view for one in inodes if one.view and one.inode == ROOT_INODE]
    if not views or shard_of(*views):
        return value
    placed = await core.shards.placed(views)
    if isinstance(value, AttrReply) and value.attr.view in placed:
        with suppress(*HALF_DONE):
            found = await ask(core, options, GetAttr(At(value.attr.view)), AttrReply)
            return replace(value, attr=found.attr)
    if not isinstance(value, DirPage) or placed.keys().isdisjoint(views):
        return value
    entries = []
    for entry in value.entries:
        if entry.view in placed:
            try:
                async with asyncio.timeout(PLACED_S):
                    attr = (await ask(core, options, GetAttr(At(entry.view)), AttrReply)).attr
            except HALF_DONE:
                pass
            except TimeoutError, Unavailable:
                shard, name = placed[entry.view].shard, text_of(entry.name)
                message = f"shard {shard} did not answer for {name!r}: its attributes may be old"
                core.shards.on_silent(Unavailable(message))
            else:
                entry = replace(entry, attr=attr, view=attr.view, inode=attr.inode)  # noqa: PLW2901
        entries.append(entry)
    return replace(value, entries=tuple(entries))


async def count_volume(core: Core, options: Options, *, usage: bool) -> StatFsReply:
    """Return the inodes and bytes of all shards, or with `usage`, those of all names below `/`.

    If a shard does not answer soon, its last known numbers are used.
    """
    known = core.shards.counts

    def read_of(view: int) -> StatFs | GetUsage:
        return GetUsage(At(view)) if usage else StatFs()

    async def count(there: Core, read: StatFs | GetUsage) -> StatFsReply:
        _, found = await query_version(there, options, read)
        if isinstance(found, UsageReply):
            return StatFsReply(found.entries, found.bytes)
        return expect(found, StatFsReply)

    async def update(shard: int, read: StatFs | GetUsage) -> None:
        with suppress(TimeoutError, Unavailable, DeadlineExceeded, *HALF_DONE):
            async with asyncio.timeout(PLACED_S):
                known[shard, read] = await count(await core.shards.core(shard), read)

    first = await count(core, read_of(0))
    others = {(one.shard, read_of(view)) for view, one in (await core.shards.placed()).items()}
    await asyncio.gather(*starmap(update, others))
    counts = [first, *[known[one] for one in others if one in known]]
    return StatFsReply(sum(one.files for one in counts), sum(one.bytes for one in counts))


async def find_snapshot(core: Core, options: Options, name: str) -> SnapshotReply:
    """Return the current state of a snapshot, linearizably.

    Raises:
        NotFound: the snapshot does not exist or has expired.
    """
    if is_time(name):
        raise needs_snapshot()
    query = Query(options.caller or core.caller, GetSnapshot(name))

    async def look(one: Core) -> SnapshotReply:
        return expect((await one.router.query(query, options.deadline_s)).value, SnapshotReply)

    return await core.shards.first_found(look, PLACED_S)


def snapshot_address(
    core: Core, found: SnapshotReply, below: tuple[bytes, ...], *, follow: bool = True
) -> At:
    """Return the address of a path below a snapshot's directory.

    Raises:
        OutsideRoot: the client is confined to a directory, and the path lies outside.
    """
    root = core.root
    if not root:
        return At(found.view, found.inode, below, follow)
    base = tuple(name for name in found.path.split(b"/") if name)
    path = inside(base + below, root)
    return At(found.view, found.inode, path[len(base) :], follow, max(0, len(root) - len(base)))


@asynccontextmanager
async def reading_snapshots(
    core: Core, options: Options, *snapshots: tuple[str, int]
) -> AsyncIterator[None]:
    """Raise SnapshotGone if one of the snapshots, (name, version), ends during the block."""
    try:
        yield
    except VersionNotPinned:
        for name, version in snapshots:
            if name:
                options = options._replace(snapshot=name, at_version=version)
                error = await _out_of_snapshot(core, options)
                if isinstance(error, SnapshotGone):
                    raise error from None
        raise


async def _out_of_snapshot(core: Core, options: Options) -> VersionNotPinned:
    """Return the error for a read whose version is not retained: find out why it is not."""
    name = options.snapshot
    if is_time(name):
        message = f"the history of this path does not reach {name[1:]}"
        return VersionNotPinned(message, hint="list its times: nokv history PATH")
    try:
        gone = (await find_snapshot(core, options, name)).version != options.at_version
    except NotFound:
        gone = True
    if gone:
        message = f"snapshot {name!r} was deleted or expired while it was read"
        hint = "for long reads, hold the snapshot (nokv snapshot create --hold) or renew its lease"
        return SnapshotGone(message, hint=hint)
    message = f"the path leads out of snapshot {name!r}"
    return VersionNotPinned(message, hint="a symbolic link leads outside: read the live tree")
