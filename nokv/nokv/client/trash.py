"""The trash: removed files and directories that can be restored for a limited time.

docs/reference/rules.md (Trash) defines the rules.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from nokv.client.arguments import check, checked_methods
from nokv.client.cluster.calls import query
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.copying.move_between_views import copy_to_trash
from nokv.client.entries import file_type
from nokv.client.paths import (
    AnyPath,
    Components,
    decode_name,
    needs_directory,
    split,
    split_file,
    split_old,
)
from nokv.client.reads import Part
from nokv.errors import (
    CrossesShard,
    CrossesView,
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotPermitted,
    NotSupported,
    OutsideRoot,
    PermissionDenied,
    Remedy,
)
from nokv.paging import Pages
from nokv.types.formats import OWNED_TRASH_FORMAT, TRASH_FORMAT
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import Made, Published, Reaped, Result
from nokv.types.shards import shard_of
from nokv.types.trash import (
    TRASH_EMPTY_MAX,
    TRASH_KEEP_NS_MAX,
    EmptyTrash,
    KeepTrash,
    ListTrash,
    Replaced,
    RestoreTrash,
    Trash,
    Trashed,
    TrashPage,
    TrashRow,
)
from nokv.types.values import At, Attr, Caller, FileType
from nokv.types.views import CloneFirst
from nokv.wire.codec import expect

Id = tuple[int, int]
"""(view, number) of an entry."""

Entry = Trashed | TrashRow | Replaced | Id
"""An entry of the trash, as returned by `put`, `list` or a publish; or its id."""


def id_of(entry: Entry) -> Id:
    """Return the id of an entry. Raise InvalidArgument if it is not an entry."""
    check("trash", "entry", "Entry", entry)
    return entry if isinstance(entry, tuple) else (entry.view, entry.trash)


def deletable(caller: Caller, rows: Iterable[TrashRow]) -> tuple[TrashRow, ...]:
    """Return those of the listed entries that the caller may delete permanently."""
    return tuple(row for row in rows if not caller.token or row.uid == caller.uid)


@checked_methods
class TrashCan(Part):
    """The trash: `fs.trash`."""

    async def put(self, path: AnyPath, *, missing_ok: bool = False) -> Trashed | None:
        """Move a file or directory to the trash, in one atomic change for any size.

        It no longer counts towards usage and quotas. It is deleted after a week, or after the time
        set by `keep`.

        Args:
            path: the file or directory.
            missing_ok: return None if the path does not exist.
        """
        parent, name = split_old(path)
        try:
            if needs_directory(path):
                request = GetAttr(At(0, 1, (*parent, name), follow=False))
                attr = (await self._ask(request, AttrReply)).attr
                if file_type(attr) != FileType.DIRECTORY:
                    message = f"{decode_name(name)} is not a directory"
                    raise NotADirectory(message, hint="omit the last slash")
            return expect((await self._do(Trash(At(0, 1, parent), name))).value, Trashed)
        except NotFound:
            if missing_ok:
                return None
            raise

    async def list(self) -> tuple[TrashRow, ...]:
        """Return the caller's entries (all entries for root), ordered by view and age."""

        async def read(core: Core, after: tuple[int, int]) -> TrashPage:
            request = ListTrash(*after, restorable=await core.speaks(OWNED_TRASH_FORMAT))
            return await query(core, self._options, request, TrashPage)

        rows: tuple[TrashRow, ...] = ()
        shards = self._core.shards
        async for core in shards.answering():
            pages = Pages(partial(read, core), (0, 0), lambda page: (page.after_view, page.after))
            async for page in pages:
                for row in page.rows:
                    rows += (replace(row, path=await shards.path_of(core.shard, row.path)),)
        return rows

    async def restore(self, entry: Entry, path: AnyPath | None = None) -> Attr:
        """Restore an entry, which appears in one atomic change.

        In another view it gets new inodes, as after `nokv mv`; no data is copied.

        Args:
            entry: a result of `put` or `list`.
            path: where to restore it. None: into its directory, or to its original path if that
                directory was removed, replaced or rolled back.

        Raises:
            AlreadyExists: the name is taken.
            NotFound: the entry is not in the trash, or its directory is missing.
        """
        await self._need_inside([id_of(entry)])
        op = RestoreTrash(*id_of(entry), *await self._place(entry, path))
        return expect((await self._restore(op)).value, Made).attr

    async def _outside(self, rows: Iterable[TrashRow]) -> Sequence[TrashRow]:
        """Return the entries that came from outside the directory of a confined client."""
        root = self._core.root
        if not root:
            return ()
        places: dict[Components, tuple[int, int] | None] = {}

        async def place(path: Components) -> tuple[int, int] | None:
            if path not in places:
                places[path] = None
                with suppress(NotFound, NotADirectory, PermissionDenied):
                    read = GetAttr(At(path=path, top=len(path)))
                    attr = (await self._ask(read, AttrReply)).attr
                    places[path] = attr.view, attr.inode
            return places[path]

        async def is_inside(path: Components) -> bool:
            if path[: len(root)] == root:
                return True
            # Entries have their real paths, and the root may lead through a symbolic link.
            above = [await place(path[:end]) for end in range(1, len(path))]
            return (top := await place(root)) is not None and top in above

        return [row for row in rows if not await is_inside(tuple(row.path.split(b"/")[1:]))]

    async def _need_inside(self, ids: Sequence[Id]) -> None:
        """Raise OutsideRoot if the client is confined, and an entry came from elsewhere."""
        wanted, rows = set(ids), await self.list() if self._core.root else ()
        for row in await self._outside(row for row in rows if id_of(row) in wanted):
            message = "{!r} was outside this client's directory"
            raise OutsideRoot(message, decode_name(row.path))

    async def _restore(self, op: RestoreTrash) -> Result:
        """Run a restore, by path if the entry's directory is gone, and also across views."""
        await self._need_beside(op)
        core, deadline_s = (
            await self._core.shards.core(shard_of(op.trash)),
            self._options.deadline_s,
        )
        try:
            return await core.propose(op, (), deadline_s)
        except NotFound as error:
            if op.parent is not None:
                raise self._core.shards.with_full_paths(core.shard, error) from None
            rows = await self.list()
            paths = [row.path for row in rows if id_of(row) == (op.view, op.trash)]
            if not paths or not paths[0].startswith(b"/"):
                raise
            parent, name = split(paths[0])
            if parent[:1] == (b".nokv",):  # another copy may have this path by now
                message = f"{decode_name(paths[0])} was in a private copy that has ended"
                raise NotFound(message, hint=Remedy.RESTORE_ELSEWHERE) from None
            return await self._restore(replace(op, parent=At(0, 1, parent), name=name))
        except CrossesView as error:
            if isinstance(error, CrossesShard) or not await core.speaks(CloneFirst.SINCE):
                raise
        assert op.parent is not None, "an entry's own directory is in its view"
        source = At(op.view, 0, (b"%016x" % op.trash,), follow=False)
        copy = await copy_to_trash(core, self._options, source, op.parent)
        try:
            result = await core.propose(
                replace(op, view=copy.view, trash=copy.trash), (), deadline_s
            )
        except NokvError:
            await self._delete([id_of(copy)])
            raise
        with suppress(NotPermitted):  # a token leaves an entry that another user has made
            await self._delete([(op.view, op.trash)])
        return result

    async def _place(self, entry: Entry, path: AnyPath | None) -> tuple[At | None, bytes]:
        """Return the directory and name for an entry. Only a directory may get a final slash."""
        if path is None:
            return None, b""
        is_file = needs_directory(path) and any(
            id_of(row) == id_of(entry) and row.file_type != FileType.DIRECTORY
            for row in await self.list()
        )
        parent, name = split_file(path) if is_file else split(path)
        return At(0, 1, parent), name

    async def _need_beside(self, op: RestoreTrash) -> None:
        """Raise CrossesShard if the new place is on another shard than the trash."""
        if op.parent is None or not self._core.router.sharded:
            return
        shard, _ = await self._core.shards.find(op.parent)
        if shard != shard_of(op.trash):
            message = f"the entry is on shard {shard_of(op.trash)}, and the new place on {shard}"
            raise CrossesShard(message, hint="restore it on its shard, then move it: nokv mv")

    async def exchange(self, entry: Entry, path: AnyPath | None = None) -> Replaced | None:
        """Restore an entry and move what is at its path to the trash, in one atomic change.

        This undoes a publish that replaced a directory; a second exchange redoes it. If both are
        directories, the existing one gets the contents of the entry. It keeps its owner, mode,
        attributes, quota and snapshots.

        Args:
            entry: a result of `put` or `list`, or `Published.replaced`.
            path: where to restore it, as for `restore`.

        Returns:
            The entry of the replaced file or directory, or None if the path was free.
        """
        if not await self._core.speaks(TRASH_FORMAT):
            message = "this cluster is too old for an exchange"
            raise NotSupported(message, hint="upgrade all nodes")
        await self._need_inside([id_of(entry)])
        op = RestoreTrash(*id_of(entry), *await self._place(entry, path), exchange=True)
        return expect((await self._restore(op)).value, Published).replaced

    async def empty(self, entries: Iterable[Entry] | None = None) -> int:
        """Delete entries permanently and return their number. None: all that `list` returns.

        A client with a `root` deletes only entries that came from there, and a token only those
        that its user has removed.
        """
        if entries is None:
            rows = deletable(self._core.caller, await self.list())
            outside = set(map(id_of, await self._outside(rows)))
            ids = [one for one in map(id_of, rows) if one not in outside]
        else:
            ids = [id_of(entry) for entry in entries]
            await self._need_inside(ids)
        return await self._delete(ids)

    async def _delete(self, ids: Sequence[Id]) -> int:
        removed = 0
        for shard in {shard_of(number) for _, number in ids}:
            here = [one for one in ids if shard_of(one[1]) == shard]
            for first in range(0, len(here), TRASH_EMPTY_MAX):
                op = EmptyTrash(tuple(here[first : first + TRASH_EMPTY_MAX]))
                more = True
                while more:  # one command deletes a limited number of views
                    reply = expect((await self._do_in(shard, op)).value, Reaped)
                    removed, more = removed + reply.removed, reply.more
        return removed

    async def keep(self, keep_s: float) -> None:
        """Set how many seconds the trash keeps entries. This also applies to existing entries.

        Raises:
            NotPermitted: the caller is not root.
        """
        inside((), self._core.root)  # it concerns the whole volume
        if not math.isfinite(keep_s) or not 0 <= keep_s <= TRASH_KEEP_NS_MAX / 1e9:
            message = f"keep_s is out of range: {keep_s}"
            raise InvalidArgument(message, hint="use 0 s to a hundred years")
        async for core in self._core.shards.every():
            await self._do_in(core.shard, KeepTrash(int(keep_s * 1e9)))
