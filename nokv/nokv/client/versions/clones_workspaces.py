"""Clones, workspaces and rollback. Each is one command, whatever the size of the tree.

docs/reference/rules.md (Views) defines what they do.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from nokv.client.arguments import checked_methods
from nokv.client.cluster.calls import (
    ask,
    change,
    find_snapshot,
    query,
    snapshot_address,
)
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.entries import file_type
from nokv.client.files.umask import umask_in
from nokv.client.incomplete_mark import write_back_of
from nokv.client.paths import (
    AnyPath,
    Components,
    plain_path,
    shown_path,
    split,
)
from nokv.client.paths import at as address
from nokv.client.reads import Part, ReadHandle
from nokv.client.versions.moments import change_history
from nokv.client.versions.rewinding.records import end_states_of_view
from nokv.errors import (
    InvalidArgument,
    NotFound,
    NotSupported,
    PredicateFailed,
)
from nokv.paging import Pages
from nokv.types.commands import Op, PinView, RemoveTree, UnpinView, VersionIs
from nokv.types.formats import MERGE_FORMAT, TOKEN_FORMAT
from nokv.types.limits import PAGE_MAX, SYMLINK_HOPS_MAX
from nokv.types.moments import HistoryChange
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
from nokv.types.values import At, Attr, FileType
from nokv.types.views import (
    Clone,
    ListViews,
    RolledBack,
    SnapshotReply,
    ViewMade,
    ViewReply,
    ViewsReply,
    WorkspaceConvert,
    WorkspaceCreate,
)
from nokv.wire.codec import expect

if TYPE_CHECKING:
    from nokv.client.versions.log_lineage import LogEntry

DIRECTORY_MODE: Final = 0o755

TRIES: Final = 16
"""Attempts to delete a workspace if its root directory changes meanwhile."""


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
    async for page in Pages(
        lambda after: query(core, options, ListViews(after), ViewsReply),
        0,
        lambda page: page.rows[-1].view,
    ):
        yield page.rows
        if not page.rows:
            return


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

    async def forget_history(self, path: AnyPath) -> None:
        """End the history of a workspace, even for programs that are reading it.

        `/` stands for everything outside of workspaces. Existing workspaces below keep their own
        history. Snapshots, clones, backups and the trash may still hold the bytes: see `fs.space`.

        Raises:
            NotPermitted: only its owner and root may do this, and no token.
        """
        await change_history(self._core, self._options, path, HistoryChange.FORGET)
        await self._end_states(path)

    async def set_history(self, path: AnyPath, *, is_on: bool) -> None:
        """Switch the history of a workspace on, or off. The latter includes `forget_history`."""
        how = HistoryChange.ON if is_on else HistoryChange.OFF
        await change_history(self._core, self._options, path, how)
        if not is_on:
            await self._end_states(path)

    async def _end_states(self, path: AnyPath) -> None:
        """End the states for rewinds, which are the history of a private copy."""
        attr = await ReadHandle(self._core, self._options).stat(path)
        await end_states_of_view(self._core, self._options, attr.view)

    async def own_bytes(self, view: int) -> int:
        """Return the bytes of the objects that a view does not take from its origin.

        It counts the objects that were written to the view, even if only a snapshot retains them.
        Once the cluster has flattened the view, they include the inherited ones. The cost depends
        on their number. An object used by several files counts several times. Small files have no
        objects.
        """
        core = await self._core.shards.core(shard_of(view))

        async def read(after: bytes) -> BodiesReply:
            return await query(core, self._options, ListBodies(after, PAGE_MAX, view), BodiesReply)

        n_bytes = 0
        async for page in Pages(read, b""):
            n_bytes += sum(sum(row.lengths) for row in page.rows)
        return n_bytes

    async def is_incomplete(self, path: AnyPath) -> bool:
        """Return whether the workspace that a path lies in may lack changes.

        This happens if a mount with write-back dies, or cannot store them. A dead mount is noticed
        when its session ends. `nokv mount --write-back --force` clears the mark.
        """
        found = await write_back_of(self._core, self._options, address(path))
        return found is not None and found.is_incomplete

    async def origin(self, path: AnyPath) -> LogEntry | None:
        """Return the record of how a clone or private copy was made: when, by whom and for what.

        Its `source` is the directory to merge into, and is empty outside a token's scopes. Return
        None for another workspace, or if the log has no such record.
        """
        from nokv.client.versions.log_lineage import Logs

        view = await view_at(self._core, self._options, await self._root_of(path))
        steps = (await Logs(self._core, self._options).lineage(path)).steps
        made = next((one for one in steps if one.kind == "clone"), None)
        if made and view and view.origin_path and view.origin == view.cloned_view:  # if renamed
            there = await self._core.shards.path_of(shard_of(view.view), view.origin_path)
            return made._replace(source=made.source and shown_path(there))
        return made

    async def delete(self, path: AnyPath, *, expect: str | None = None) -> None:
        """Delete a workspace and its contents in one atomic change.

        Its snapshots and clones remain.

        Args:
            path: the workspace or clone.
            expect: for a clone, as in `runs.discard`.

        Raises:
            InvalidArgument: the path is not a workspace; use `fs.remove_tree`.
            PredicateFailed: the clone has changed since the dry run of `expect`.
        """
        parent, name = split(path)
        removal = RemoveTree(At(0, 1, parent), name)
        if expect is not None:
            from nokv.client.versions.merging.merger import Directory, discard

            made = await self.origin(path)
            if made is None or not made.source:
                message = "expect needs a clone, and {} has no origin"
                raise InvalidArgument(message, shown_path(path), hint="leave expect out")
            sides = Directory.of(plain_path(path)), Directory.of(made.source)
            await discard(self._core, self._options, *sides, expect, removal)
            return
        for attempt in range(TRIES):
            attr = await self._root_of(path)
            unchanged = VersionIs(address(path, follow=False), attr.version)
            try:
                await self._do(removal, (unchanged,))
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
    sandboxed: bool = False,
) -> ViewMade:
    """Clone a directory, or its snapshot `at`, to a free name. Raises the errors of `fs.clone`."""
    op = Clone(address(source), parent, name)
    if at is not None:
        shown = await find_snapshot(core, options, at)
        if plain_path(source) != shown.path and not await _is_of(core, options, shown, source):
            hint = f"it is a snapshot of {shown_path(shown.path)}"
            raise NotFound("{!r} is not a snapshot of {}", at, shown_path(source), hint=hint)
        op = Clone(snapshot_address(core, shown, ()), parent, name, at, shown.snapshot)
    if (keep_base or command or sandboxed) and await core.speaks(MERGE_FORMAT):
        op = replace(op, keep_base=keep_base, command=command, is_sandboxed=sandboxed)
    elif keep_base:
        message = "this cluster is too old to keep the base of a clone"
        raise NotSupported(message, hint="upgrade all nodes")
    return expect((await change(core, options, op)).value, ViewMade)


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
