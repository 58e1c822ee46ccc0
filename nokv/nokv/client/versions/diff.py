"""`fs.diff`: the differences between two states of a directory.

Nodes return the rows of a diff in pages, ordered by inode. The client sorts them by path and
continues the comparison in views that lie below both sides.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client.arguments import check
from nokv.client.cluster.calls import (
    ask,
    find_snapshot,
    is_time,
    reading_snapshots,
    snapshot_address,
)
from nokv.client.entries import file_type
from nokv.client.files.same_bytes import has_same_bytes
from nokv.client.paths import (
    AnyPath,
    components,
    decode_name,
    join,
    relative,
)
from nokv.client.reads import Part, ReadHandle
from nokv.client.versions.history_view import past_of
from nokv.client.versions.links import is_link, is_unchanged
from nokv.errors import (
    InvalidArgument,
    NotADirectory,
    NotFound,
    PermissionDenied,
    Remedy,
    ResultTooLarge,
    Stale,
)
from nokv.paging import Pages
from nokv.types.diffs import (
    Changed,
    Diff,
    DiffKind,
    DiffReply,
    DiffRow,
    Seen,
)
from nokv.types.reads import (
    PRESENT,
    AttrReply,
    BytesReply,
    DirPage,
    GetAttr,
    GetUsage,
    ReadDir,
    ReadLink,
    UsageReply,
)
from nokv.types.values import At, Attr, FileType

PAGE: Final = 512
"""Inodes that a node examines per request, which takes it a few milliseconds."""

ENTRIES: Final = 1024
"""Entries that a listing requests at a time."""

ROWS_MAX: Final = 1_000_000
"""Maximum number of rows of a diff. They are sorted in memory."""


_LETTERS: Final = {
    DiffKind.ADDED: "A",
    DiffKind.DELETED: "D",
    DiffKind.MODIFIED: "M",
    DiffKind.RENAMED: "R",
    DiffKind.TYPE: "T",
}


class Difference(NamedTuple):
    """One change between two states of a directory."""

    kind: str
    """A: added, D: deleted, M: modified, R: renamed, T: replaced by another type."""
    path: str
    """Relative path; empty for the directory itself. The old path for D, otherwise the new one."""
    old_path: str | None
    """The old path for R."""
    before: Seen | None
    """The old state; None for A."""
    after: Seen | None
    """The new state; None for D."""
    what: Changed
    """Flags of `nokv.types.diffs.Changed`: `DATA`, `ATTRIBUTES`, `XATTRS`; none for a plain rename.
    Test one with `Changed.DATA in change.what`."""


class _Side(NamedTuple):
    """One of the two compared states of a directory."""

    at: At
    version: int
    snapshot: str = ""
    """The snapshot's name; empty for the present."""

    def inside(self, seen: Seen | None) -> _Side:
        """Return the same state of an inode below it."""
        assert seen is not None, "a row without this side"
        return _Side(At(seen.view, seen.inode), self.version)


class Comparison(Part):
    """Compares two states of a directory."""

    async def diff(
        self,
        left: AnyPath,
        right: AnyPath | At | None = None,
        below: str | bytes = "",
        *,
        expand: bool = True,
    ) -> AsyncIterator[Difference]:
        """Yield the changes from `left` to `right`; see `AsyncClient.diff`."""
        parts = relative(below) if below else ()
        try:
            one, two = await self._sides(left, right, parts)
            async with self._reading(one, two):
                rows = await self._compared(one, two, expand=expand, is_name=bool(parts))
        except NotFound:
            one, two = await self._sides(left, right, ())
            async with self._reading(one, two):
                rows = await self._added_or_deleted(one, two, parts, expand=expand)
            if not rows:
                raise
        for row in rows:
            letter = _LETTERS.get(DiffKind(row.kind))
            if letter is not None:
                old = decode_name(row.old_path) if letter == "R" else None
                path, what = decode_name(row.path), Changed(row.what)
                yield Difference(letter, path, old, row.before, row.after, what)

    async def _sides(
        self, left: AnyPath, right: AnyPath | At | None, below: tuple[bytes, ...]
    ) -> tuple[_Side, _Side]:
        if is_time(left):
            return await self._then_and_now(str(left), right, below)
        if is_time(right):
            return (await self._then_and_now(str(right), left, below))[::-1]
        one = await self._side(left, below)
        return one, await (self._now(left, below) if right is None else self._side(right, below))

    async def _then_and_now(
        self, at: str, path: AnyPath | At | None, below: tuple[bytes, ...]
    ) -> tuple[_Side, _Side]:
        if path is None or isinstance(path, At) or (isinstance(path, str) and path[:1] != "/"):
            message = "a time can be compared only with a path"
            raise InvalidArgument(message, hint="nokv diff @TIME PATH")
        past = past_of(self._core, self._options, at)
        top, version = await past.locate(path)
        then = _Side(structs.replace(top, path=top.path + below), version, past.name)
        now, live = await self._side(path, below), ReadHandle(self._core, self._options)
        name = decode_name(join(now.at.path))
        if (
            below
            and await is_link(live, name)
            and not await is_unchanged(live, past, name, is_last=True)
        ):
            then = then._replace(at=structs.replace(then.at, follow=False))
            now = now._replace(at=structs.replace(now.at, follow=False))
        return then, now

    def _reading(self, *sides: _Side) -> AbstractAsyncContextManager[None]:
        snapshots = [(side.snapshot, side.version) for side in sides]
        return reading_snapshots(self._core, self._options, *snapshots)

    async def _added_or_deleted(
        self, one: _Side, two: _Side, below: tuple[bytes, ...], *, expand: bool
    ) -> list[DiffRow]:
        """Return the rows of a path that only one of two directories has; otherwise none."""
        found: list[Seen | None] = []
        for side in (one, two):
            await self._ask(GetAttr(side.at, side.version), AttrReply)
            at = structs.replace(side.at, path=side.at.path + below)
            try:
                attr = (await self._ask(GetAttr(at, side.version), AttrReply)).attr
            except NotFound:
                found.append(None)
            else:
                found.append(await self._counted(side, attr, None))
        was, now = found
        if (was is None) == (now is None):
            return []
        rows = [DiffRow(DiffKind.ADDED if was is None else DiffKind.DELETED, b"", was, now)]
        if expand:
            await self._expand(one, two, rows)
        return sorted(rows, key=_order)

    async def _compared(
        self, one: _Side, two: _Side, *, expand: bool, is_name: bool
    ) -> list[DiffRow]:
        """Return all rows, ordered by path. `is_name`: the sides are one name, perhaps of files."""
        rows: list[DiffRow] = []
        if is_time(one.snapshot) or is_time(two.snapshot):
            await self._unrelated(one, two, rows)
        else:
            try:
                await self._collect(one, two, rows)
            except InvalidArgument:
                a, b = await self._attr(one), await self._attr(two)
                are_directories = file_type(a) == file_type(b) == FileType.DIRECTORY
                if a.inode == b.inode or not (are_directories or is_name):
                    raise
                await self._unrelated(one, two, rows)
            else:
                rows = await self._replaced(one, two, rows)
        if expand:
            await self._expand(one, two, rows)
        rows.sort(key=_order)
        return rows

    async def _attr(self, side: _Side) -> Attr:
        return (await self._ask(GetAttr(side.at, side.version), AttrReply)).attr

    async def _unrelated(self, one: _Side, two: _Side, rows: list[DiffRow]) -> None:
        """Add the differences of two files or directories that the nodes cannot compare."""
        a, b = await self._attr(one), await self._attr(two)
        if file_type(a) == file_type(b) == FileType.DIRECTORY:
            await self._by_name(one, two, b"", rows, set(), set())
        was, now = await self._counted(one, a, b), await self._counted(two, b, a)
        rows += _changed(b"", was, now, await self._what(one, a, two, b))

    async def _side(self, where: AnyPath | At, below: tuple[bytes, ...]) -> _Side:
        if isinstance(where, At):
            return _Side(structs.replace(where, path=where.path + below), PRESENT)
        if isinstance(where, str) and not where.startswith("/"):
            check("diff", "left or right", "str", where)
            found = await find_snapshot(self._core, self._options, where)
            if below and self._core.router.sharded:  # raises CrossesShard in a placed directory
                with suppress(NotFound, NotADirectory, PermissionDenied):
                    inner = snapshot_address(self._core, found, (*below, b"."))
                    past = self._options._replace(at_version=found.version)
                    await ask(self._core, past, GetAttr(inner, found.version), AttrReply)
            return _Side(snapshot_address(self._core, found, below), found.version, where)
        return _Side(At(0, 1, components(where) + below), PRESENT)

    async def _now(self, snapshot: AnyPath, below: tuple[bytes, ...]) -> _Side:
        if not isinstance(snapshot, str) or snapshot.startswith("/"):
            message = "a single path cannot be compared"
            raise InvalidArgument(message, hint="give a snapshot name or a second path")
        found = await find_snapshot(self._core, self._options, snapshot)
        place = At(0, 1, components(found.path) + below)
        try:
            await self._ask(GetAttr(place), AttrReply)
        except NotFound as error:
            moved = snapshot_address(self._core, found, below)
            try:
                await self._ask(GetAttr(moved), AttrReply)
            except NotFound, Stale:
                hint = f"name the directory to compare with: nokv diff {snapshot} PATH"
                raise error.reworded(hint=hint) from None
            return _Side(moved, PRESENT)
        return _Side(place, PRESENT)

    async def _collect(self, left: _Side, right: _Side, rows: list[DiffRow]) -> None:
        """Add the differences of two states, then those of the views below both."""

        async def read(one: _Side, two: _Side, after: bytes) -> DiffReply:
            request = Diff(one.at, two.at, one.version, two.version, after, PAGE)
            return await self._ask(request, DiffReply)

        waiting = [(left, right, b"", b"")]
        while waiting:
            one, two, old, new = waiting.pop()
            try:
                async for page in Pages(partial(read, one, two), b""):
                    for row in page.rows:
                        put = _placed(row, old, new)
                        if row.kind == DiffKind.ENTERED:
                            inner = one.inside(row.before), two.inside(row.after)
                            waiting.append((*inner, put.old_path, put.path))
                        else:
                            _append(rows, put)
            except PermissionDenied:
                if not new:  # a closed view below is left out, like a closed directory
                    raise

    async def _replaced(self, left: _Side, right: _Side, rows: list[DiffRow]) -> list[DiffRow]:
        """Compare by name each directory that was replaced by another directory."""
        gone, came = (
            {row.path: row for row in rows if row.kind == kind and _is_directory(row)}
            for kind in (DiffKind.DELETED, DiffKind.ADDED)
        )
        pairs = {path: (gone[path], came[path]) for path in gone.keys() & came.keys()}
        departed = {row.path for row in rows if row.kind == DiffKind.LEFT}
        arrived = {row.path for row in rows if row.kind == DiffKind.RENAMED}
        rows = [row for row in rows if row not in pairs.get(row.path, ())]
        for path, (old, new) in pairs.items():
            one, two = left.inside(old.before), right.inside(new.after)
            await self._by_name(one, two, path, rows, departed, arrived)
            was, now = _itself(old.before), _itself(new.after)
            if (was.mode, was.uid, was.gid) != (now.mode, now.uid, now.gid):
                _append(rows, DiffRow(DiffKind.MODIFIED, path, was, now, Changed.ATTRIBUTES))
        return rows

    async def _by_name(
        self,
        left: _Side,
        right: _Side,
        path: bytes,
        rows: list[DiffRow],
        departed: set[bytes],
        arrived: set[bytes],
    ) -> None:
        """Add the differences of two directories that have no inode in common.

        Renames have rows already: skip the paths in `departed` (renamed away) and in `arrived`
        (renamed to this place).
        """
        waiting = [(left, right, path)]
        while waiting:
            one, two, above = waiting.pop()
            async for name, a, b in self._pairs(one, two):
                if await self._is_left_out(one, a) or await self._is_left_out(two, b):
                    continue
                there = _below(above, name)
                was = None if a is None or there in departed else await self._counted(one, a, b)
                now = None if b is None or there in arrived else await self._counted(two, b, a)
                if was is None and now is None:
                    continue
                if was is None or now is None:
                    kind = DiffKind.ADDED if was is None else DiffKind.DELETED
                    _append(rows, DiffRow(kind, there, was, now))
                    continue
                assert a is not None
                assert b is not None
                for row in _changed(there, was, now, await self._what(one, a, two, b)):
                    _append(rows, row)
                if was.file_type == now.file_type == FileType.DIRECTORY:
                    waiting.append((one.inside(was), two.inside(now), there))

    async def _is_left_out(self, side: _Side, attr: Attr | None) -> bool:
        """Return whether this is a placed directory in a snapshot, which lacks its contents."""
        if attr is None or not attr.view or side.version == PRESENT:
            return False
        return self._core.router.sharded and attr.view in await self._core.shards.placed()

    async def _pairs(
        self, one: _Side, two: _Side
    ) -> AsyncIterator[tuple[bytes, Attr | None, Attr | None]]:
        """Yield the names of two directories as `merge_listings` does; nothing if one is closed."""
        with suppress(PermissionDenied):
            async for pair in merge_listings(self._entries(one), self._entries(two)):
                yield pair

    async def _counted(self, side: _Side, attr: Attr, other: Attr | None) -> Seen:
        """Return the state of an inode. If only this side has the directory, include its usage."""
        seen = _seen(attr)
        if seen.file_type != FileType.DIRECTORY or (other and file_type(other) == seen.file_type):
            return seen
        read = GetUsage(At(attr.view, attr.inode), side.version)
        usage = await self._ask(read, UsageReply)
        return structs.replace(seen, entries=usage.entries, size=usage.bytes)

    async def _what(self, left: _Side, a: Attr, right: _Side, b: Attr) -> int:
        """Return what differs between two inodes, as bits of `Changed`."""
        if file_type(a) != file_type(b):
            return Changed.DATA
        what = 0
        if (a.mode, a.uid, a.gid, a.flags, a.acls) != (b.mode, b.uid, b.gid, b.flags, b.acls):
            what |= Changed.ATTRIBUTES
        kind = file_type(a)
        if kind == FileType.SYMLINK:
            same = await self._target(left, a) == await self._target(right, b)
        elif kind == FileType.REGULAR:
            same = await self._same_bytes(left, a, right, b)
        else:
            same = a.rdev == b.rdev
        return what if same else what | Changed.DATA

    async def _same_bytes(self, left: _Side, a: Attr, right: _Side, b: Attr) -> bool:
        with suppress(PermissionDenied, Stale):  # closed to the caller, or removed meanwhile
            return await has_same_bytes(
                self._core, self._options, a, b, (left.version, right.version)
            )
        return False

    async def _target(self, side: _Side, attr: Attr) -> bytes:
        read = ReadLink(At(attr.view, attr.inode), side.version)
        return (await self._ask(read, BytesReply)).data

    async def _entries(self, side: _Side) -> AsyncIterator[tuple[bytes, Attr]]:
        """Yield (name, attributes) of a directory; stop if it disappears."""
        searched = structs.replace(side.at, path=(*side.at.path, b"."))  # needs x as well as r
        request = partial(ReadDir, searched, limit=ENTRIES, plus=True, at_version=side.version)
        with suppress(NotFound, NotADirectory, Stale):
            async for page in Pages(lambda after: self._ask(request(after), DirPage), b""):
                for entry in page.entries:
                    assert entry.attr is not None, "a listing with attributes has them"
                    yield entry.name, entry.attr

    async def _expand(self, left: _Side, right: _Side, rows: list[DiffRow]) -> None:
        """Add a row for everything below directories that were added or deleted."""
        arrived = {row.path for row in rows if row.kind == DiffKind.RENAMED}
        departed = {row.path for row in rows if row.kind == DiffKind.LEFT}
        for row in rows[:]:
            whole = row.kind in (DiffKind.ADDED, DiffKind.DELETED, DiffKind.TYPE)
            if whole and row.before is not None and row.before.file_type == FileType.DIRECTORY:
                side = left.inside(row.before)
                was = row.old_path if row.kind == DiffKind.TYPE else row.path
                async for path, seen in self._walk(side, was, departed):
                    _append(rows, DiffRow(DiffKind.DELETED, path, seen, None))
            if whole and row.after is not None and row.after.file_type == FileType.DIRECTORY:
                side = right.inside(row.after)
                async for path, seen in self._walk(side, row.path, arrived):
                    _append(rows, DiffRow(DiffKind.ADDED, path, None, seen))

    async def _walk(
        self, side: _Side, path: bytes, reported: set[bytes]
    ) -> AsyncIterator[tuple[bytes, Seen]]:
        """Yield everything below a directory, except the subtrees in `reported`."""
        waiting = [(side, path)]
        while waiting:
            where, above = waiting.pop()
            with suppress(PermissionDenied):
                async for name, attr in self._entries(where):
                    there = _below(above, name)
                    if there in reported or await self._is_left_out(where, attr):
                        continue
                    seen = _seen(attr)
                    yield there, seen
                    if seen.file_type == FileType.DIRECTORY:
                        waiting.append((where.inside(seen), there))


# ---------------------------------------------------------------- rows


def _changed(path: bytes, was: Seen, now: Seen, what: int) -> list[DiffRow]:
    """Return the row of a name that has another inode now; no row if the two are alike."""
    if was.file_type != now.file_type:
        return [DiffRow(DiffKind.TYPE, path, was, now, what, path)]
    return [DiffRow(DiffKind.MODIFIED, path, was, now, what)] if what else []


def _itself(directory: Seen | None) -> Seen:
    """Return the state of an added or deleted directory without the totals of its contents."""
    assert directory is not None, "a row without this side"
    return structs.replace(directory, entries=0, size=0)


def _append(rows: list[DiffRow], row: DiffRow) -> None:
    if len(rows) >= ROWS_MAX:
        message = f"there are more than {ROWS_MAX} changes"
        raise ResultTooLarge(message, hint=Remedy.COMPARE_LESS)
    rows.append(row)


def _order(row: DiffRow) -> tuple[bytes, bool]:
    """Return the sort key of a row: by path, deletions before additions."""
    return row.path.replace(b"/", b"\0"), row.kind != DiffKind.DELETED


def _placed(row: DiffRow, old: bytes, new: bytes) -> DiffRow:
    """Prefix a row's paths with the place of its view: `old` on the left, `new` on the right."""
    if not new and not old:
        return row
    here, there = (old, new) if row.kind in (DiffKind.LEFT, DiffKind.DELETED) else (new, old)
    moved = row.kind in (DiffKind.RENAMED, DiffKind.LEFT, DiffKind.ENTERED, DiffKind.TYPE)
    old_path = _below(there, row.old_path) if moved else row.old_path
    return structs.replace(row, path=_below(here, row.path), old_path=old_path)


def _below(directory: bytes, path: bytes) -> bytes:
    return b"/".join(part for part in (directory, path) if part)


def _is_directory(row: DiffRow) -> bool:
    """Return whether an added or deleted inode is a directory."""
    seen = row.before or row.after
    return seen is not None and seen.file_type == FileType.DIRECTORY


async def merge_listings(
    left: AsyncIterator[tuple[bytes, Attr]], right: AsyncIterator[tuple[bytes, Attr]]
) -> AsyncIterator[tuple[bytes, Attr | None, Attr | None]]:
    """Merge two sorted listings. Yield each name with its attributes on both sides, or None."""
    a, b = await anext(left, None), await anext(right, None)
    while a is not None or b is not None:
        if b is None or (a is not None and a[0] < b[0]):
            assert a is not None
            yield *a, None
            a = await anext(left, None)
        elif a is None or b[0] < a[0]:
            yield b[0], None, b[1]
            b = await anext(right, None)
        else:
            yield *a, b[1]
            a, b = await anext(left, None), await anext(right, None)


def _seen(attr: Attr) -> Seen:
    return Seen(
        attr.view,
        attr.inode,
        attr.mode >> 12,
        attr.size,
        attr.generation,
        0,
        attr.mode & 0o7777,
        attr.uid,
        attr.gid,
        attr.mtime_ns,
    )
