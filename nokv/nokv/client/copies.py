"""Copies without data transfer, moves between views, and quotas.

A copy refers to the same objects as its source (docs/reference/rules.md: Copies).
"""

from __future__ import annotations

import asyncio
import stat
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from nokv.client.cluster.calls import (
    change,
    on_shard,
    query,
    query_version,
    reading_snapshots,
)
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.entries import copied_mode, file_type, is_same
from nokv.client.files.stage import staged
from nokv.client.files.upload import FileInfo, propose_uploads
from nokv.client.paths import (
    AnyPath,
    Components,
    components,
    hidden_name,
    join,
    split,
    split_file,
)
from nokv.client.paths import at as address
from nokv.client.readonly import SnapshotView
from nokv.client.reads import ReadHandle, shown_path
from nokv.client.trees.attributes import attribute_ops, attributes_of
from nokv.client.views import followed, umask_in
from nokv.errors import (
    AlreadyExists,
    CopyTooLarge,
    CrossesShard,
    CrossesView,
    GenerationMismatch,
    IsADirectory,
    NotADirectory,
    NotFound,
    PermissionDenied,
    PredicateFailed,
    QuotaExceeded,
    SessionExpired,
    SourceChanged,
)
from nokv.types.commands import (
    Atomic,
    GenerationIs,
    InnerOp,
    Mknod,
    Op,
    Predicate,
    RemoveTree,
    Rename,
    RenameFlag,
    StageBegin,
    StageMode,
    StageSwap,
    Symlink,
    Unlink,
    VersionIs,
)
from nokv.types.copies import (
    Copied,
    Copy,
    CopyMode,
    CopyRange,
    GetQuota,
    QuotaReply,
)
from nokv.types.limits import FILE_BYTES_MAX
from nokv.types.reads import (
    AttrReply,
    BytesReply,
    GetAttr,
    GetXattr,
    ListXattr,
    NamesReply,
    Read,
    ReadLink,
)
from nokv.types.results import AtomicDone, Published, Result
from nokv.types.trash import Trash, Trashed
from nokv.types.values import At, Attr, FileType
from nokv.types.views import CloneFirst
from nokv.wire.codec import checked, expect

ROOM_BYTES: Final = 16 * 1024 * 1024
"""Uploads of at least this size check their target and its quotas first."""

TRIES: Final = 8
"""Attempts of a move between views if the source or target changes meanwhile."""

EARLY_LEVELS: Final = 32
"""Directories whose quotas are read before an upload. Each costs one read."""


async def mode_of_copy(core: Core, options: Options, attr: Attr, directory: Components) -> int:
    """Return the permission bits of a new copy of a file in a directory."""
    caller = options.caller or core.caller
    mode = copied_mode(attr.mode, (attr.uid, attr.gid), (caller.uid, caller.gid))
    return mode & ~await umask_in(core, options, directory)


async def copy_here(
    core: Core,
    options: Options,
    source: AnyPath,
    target: AnyPath,
    at: str | None,
    *,
    replace: bool,
    follow: bool,
) -> FileInfo:
    """Copy a file inside one shard. Raises CrossesShard for two."""
    parent, name = split_file(target)
    if follow and replace:
        with suppress(NotFound):
            parent, name = await followed(core, options, target)
    origin = await _origin(core, options, source, at)
    mode = CopyMode.REPLACE if replace else CopyMode.CREATE
    bits = await mode_of_copy(core, options, origin.attr, parent)
    op = Copy(origin.where, At(0, 1, parent), name, int(mode), bits, origin.version)
    async with reading_snapshots(core, options, (at or "", origin.version)):
        made = await on_shard(
            core,
            options,
            (op.source, op.parent),
            lambda one: _Change(one, options, origin, op).run(),
        )
    sha256 = made.attr.sha256.hex() if made.attr is not None else ""
    return FileInfo(made.generation, sha256, made.size, made.inode)


async def copy_range(
    core: Core,
    options: Options,
    source: AnyPath,
    target: AnyPath,
    source_offset: int,
    target_offset: int,
    length: int | None,
    at: str | None,
) -> int:
    """Copy a range between files; see `AsyncClient.copy_range`."""
    origin = await _origin(core, options, source, at)
    left = FILE_BYTES_MAX if length is None else length
    if at is None and abs(source_offset - target_offset) < left:
        there = await ReadHandle(core, options).stat(target)
        if is_same(there, origin.attr):
            left = min(left, there.size - source_offset)  # only that much can overlap
    copied = 0
    while left > copied:
        begin = source_offset + copied, target_offset + copied
        room = FILE_BYTES_MAX - max(begin)
        step = min(left - copied, max(room, 0))
        op = CopyRange(origin.where, address(target), *begin, step, origin.version)
        async with reading_snapshots(core, options, (at or "", origin.version)):
            done = expect((await change(core, options, op)).value, Copied).copied_bytes
        if not done:
            break
        copied += done
    return copied


async def move_across(
    core: Core,
    options: Options,
    source: AnyPath,
    target: AnyPath,
    predicates: tuple[Predicate, ...],
    *,
    replace: bool,
) -> None:
    """Move a file, link or special file to another view by copying and removing it atomically.

    Raises:
        CrossesView: the source is a directory.
    """
    parents = tuple([At(0, 1, split(path)[0]) for path in (source, target)])
    for attempt in range(1, TRIES + 1):
        move = _Move(ReadHandle(core, options), source, target, predicates)
        try:
            work = partial(move.run, options=options, replace=replace)
            await on_shard(core, options, parents, work, ask=True)
        except (PredicateFailed, AlreadyExists, NotFound) as error:
            is_outdated = await move.outdated()
            if attempt == TRIES and is_outdated and isinstance(error, PredicateFailed):
                message = f"{shown_path(source)} kept changing during its move to another view"
                raise PredicateFailed(message, hint="first rename it within its view") from None
            if attempt == TRIES or not is_outdated:
                raise
        else:
            return


async def check_room(
    core: Core, options: Options, path: AnyPath, n_bytes: int, *, is_new: bool
) -> None:
    """Raise early if a path cannot get a body, or a quota above it has no room for one.

    This saves a useless upload. The publish checks again, because all this may change. Some quotas
    are not checked here: those deeper than EARLY_LEVELS, or above a symbolic link's target.
    """
    parts = components(path)
    places = [At(0, 1, parts[:depth]) for depth in range(min(len(parts), EARLY_LEVELS))]
    reads: list[Read] = [GetAttr(address(path)), *(GetQuota(place) for place in places)]
    attr, *quotas = await asyncio.gather(
        *(query_version(core, options, read) for read in reads), return_exceptions=True
    )
    freed = 0
    if isinstance(attr, NotFound):
        await query(core, options, GetAttr(At(0, 1, parts[:-1])), AttrReply)
    elif isinstance(attr, (NotADirectory, PermissionDenied)):
        raise attr
    elif not isinstance(attr, BaseException):
        there = expect(attr[1], AttrReply).attr
        if is_new:
            raise AlreadyExists("{} already exists", shown_path(path))
        if file_type(there) == FileType.DIRECTORY:
            raise IsADirectory("{} is a directory", shown_path(path))
        freed = there.size
    for place, found in zip(places, quotas, strict=True):
        if isinstance(found, BaseException):
            continue
        quota = expect(found[1], QuotaReply)
        after = quota.size_bytes - freed + n_bytes
        if quota.size_bytes_max and n_bytes > freed and after > quota.size_bytes_max:
            where = shown_path(join(place.path))
            message = "{} would hold {} bytes; its quota is {}"
            hint = f"delete files below {where}, or raise its quota"
            raise QuotaExceeded(message, where, after, quota.size_bytes_max, hint=hint)


# ---------------------------------------------------------------- one change


class Origin(NamedTuple):
    """A file to copy: its address, the version to read, and its attributes."""

    where: At
    version: int
    attr: Attr

    @property
    def unchanged(self) -> tuple[Predicate, ...]:
        """Return the predicates that hold until the file gets another body."""
        return () if self.version else (GenerationIs(self.where, self.attr.generation),)


async def _origin(core: Core, options: Options, path: AnyPath, at: str | None) -> Origin:
    past = options._replace(snapshot=at or "")
    handle = ReadHandle(core, options) if at is None else SnapshotView(core, past)
    where, version = await handle.locate(path)
    return Origin(where, version, await handle.stat(path))


async def copy_unchanged(
    core: Core,
    options: Options,
    origin: Origin,
    parent: At,
    name: bytes,
    mode: int,
    after: tuple[InnerOp, ...] = (),
) -> Published:
    """Copy a file of any size to a free name, unless it gets another body meanwhile.

    `after` are operations to apply in the same atomic change.

    Raises:
        AlreadyExists: the name is taken.
        GenerationMismatch, SourceChanged: the file changed; nothing was copied.
    """
    op = Copy(origin.where, parent, name, CopyMode.CREATE, mode, origin.version)
    return await _Change(core, options, origin, op, (), after, origin.unchanged).run()


class _Change(NamedTuple):
    """A copy, together with the commands to apply in the same atomic change."""

    core: Core
    options: Options
    origin: Origin
    copy: Copy
    before: tuple[InnerOp, ...] = ()
    after: tuple[InnerOp, ...] = ()
    predicates: tuple[Predicate, ...] = ()

    async def run(self) -> Published:
        """Run everything as one change, and return the result of the copy."""
        return expect((await self.run_all()).values[len(self.before)], Published)

    async def run_all(self) -> AtomicDone:
        """Run everything as one change. A body too large for one command is staged first."""
        ops = (*self.before, self.copy, *self.after)
        deadline_s = self.options.deadline_s
        try:
            result = await self.core.propose(Atomic(ops), self.predicates, deadline_s)
        except CopyTooLarge:
            result = await self._staged()
        return expect(result.value, AtomicDone)

    async def _staged(self) -> Result:
        copy = self.copy
        parent = await query(self.core, self.options, GetAttr(copy.parent), AttrReply)
        view = parent.attr.view  # the stage must lie in the target's view
        session = await self.core.session(self.options.deadline_s)
        begin = StageBegin(view, stat.S_IFREG | copy.mode, copy.parent, copy.name)
        mode = StageMode.CREATE if copy.copy_mode == CopyMode.CREATE else StageMode.REPLACE
        deadline_s = self.options.deadline_s
        async with staged(self.core, session, begin, deadline_s) as stage:
            root = stage.root
            await self._fill(session, root)
            swap = StageSwap(root.view, root.inode, copy.parent, copy.name, int(mode))
            op = Atomic((*self.before, swap, *self.after))
            return checked(
                await propose_uploads(self.core, session, op, [stage], self.predicates, deadline_s)
            )

    async def _fill(self, session: Session, stage: At) -> None:
        """Copy the body into the staged file, as many bytes per command as the leader accepts."""
        origin, done = self.origin, 0
        while done < origin.attr.size:
            left = origin.attr.size - done
            op = CopyRange(origin.where, stage, done, done, left, origin.version)
            try:
                result = await self._send(session, Atomic((op,)), origin.unchanged)
            except GenerationMismatch:
                message = "the file was replaced during the copy"
                raise SourceChanged(message, hint="copy it from a snapshot") from None
            copied = expect(expect(result.value, AtomicDone).values[0], Copied).copied_bytes
            assert copied > 0, "nothing was copied of a range inside the file"
            done += copied

    async def _send(
        self, session: Session, op: Op, predicates: tuple[Predicate, ...] = ()
    ) -> Result:
        result = await self.core.submit(session, op, predicates, self.options.deadline_s)
        if result is None:
            message = f"session {session.id:x} ended before the copy was complete"
            raise SessionExpired(message, hint="copy the file again")
        return result


# ---------------------------------------------------------------- moves between views


class _Move:
    """One attempt to move a name to another view, based on the attributes seen at its start."""

    def __init__(
        self, fs: ReadHandle, source: AnyPath, target: AnyPath, predicates: tuple[Predicate, ...]
    ) -> None:
        self._fs = fs
        self._paths = source, target
        self._places = address(source, follow=False), address(target, follow=False)
        self._predicates = predicates
        self._seen: list[Attr | None] = []

    async def run(self, core: Core, options: Options, *, replace: bool) -> None:
        """Read both names and move the source. Raise CrossesView for a directory."""
        self._seen = await self._look()
        attr, there = self._seen
        source, target = self._paths
        if attr is None:
            raise NotFound("{} does not exist", shown_path(source))
        if there is not None and not replace:
            raise AlreadyExists("{} already exists", shown_path(target))
        if file_type(attr) == FileType.DIRECTORY:
            message = f"{shown_path(source)} is a directory, {shown_path(target)} in another view"
            hint = "clone it to a new path (nokv clone), then trash the original (nokv rm --trash)"
            raise CrossesView(message, hint=hint)
        if there is not None and file_type(there) == FileType.DIRECTORY:
            raise IsADirectory("{} is a directory", shown_path(target))
        old_parent, old_name = split(source)
        new_parent, new_name = split(target)
        before = () if there is None else (Unlink(At(0, 1, new_parent), new_name),)
        kept = await attributes_of(self._fs, source, attr, self._places[1], core.caller)
        after = (*kept, Unlink(At(0, 1, old_parent), old_name))
        unchanged = tuple(
            VersionIs(place, one.version)
            for place, one in zip(self._places, self._seen, strict=True)
            if one is not None
        )
        predicates = (*self._predicates, *unchanged)
        origin = Origin(self._places[0], 0, attr)
        await _recreate(core, options, origin, self._places[1], before, after, predicates)

    async def outdated(self) -> bool:
        """Return whether the source or the target changed since `run` read them."""
        return await self._look() != self._seen

    async def _look(self) -> list[Attr | None]:
        found: list[Attr | None] = []
        for path in self._paths:
            try:
                found.append(await self._fs.lstat(path))
            except NotFound:
                found.append(None)
        return found


async def move_tree(
    core: Core, options: Options, source: AnyPath, target: AnyPath, *, replace: bool
) -> bool:
    """Move a directory to another view in one change: clone it, and remove the original.

    Returns False, with nothing changed, for two shards or a cluster that is too old.
    """
    if not await core.speaks(CloneFirst.SINCE):
        return False
    (old_parent, old_name), (new_parent, new_name) = split(source), split(target)
    parent, aside = At(0, 1, new_parent), hidden_name()
    flags = 0 if replace else int(RenameFlag.NOREPLACE)
    ops = (
        CloneFirst(address(source, follow=False), parent, aside),
        RemoveTree(At(0, 1, old_parent), old_name),
        Rename(parent, aside, parent, new_name, flags),  # fails if the target was in the source
    )
    try:
        await change(core, options, Atomic(ops))
    except CrossesShard:
        return False
    return True


async def copy_to_trash(core: Core, options: Options, source: At, parent: At) -> Trashed:
    """Copy a file or directory with its attributes to the trash of the view that has `parent`."""
    attr, name = (await query(core, options, GetAttr(source), AttrReply)).attr, hidden_name()
    place = At(parent.view, parent.inode, (*parent.path, name), follow=False)
    after: list[InnerOp] = []
    if file_type(attr) != FileType.DIRECTORY:
        names = (await query(core, options, ListXattr(source), NamesReply)).names
        xattrs = {
            one: (await query(core, options, GetXattr(source, one), BytesReply)).data
            for one in names
        }
        after = attribute_ops(attr, xattrs, place, core.caller)
    after.append(Trash(parent, name))
    done = await _recreate(core, options, Origin(source, 0, attr), place, (), tuple(after), ())
    return expect(done.values[-1], Trashed)


async def _recreate(
    core: Core,
    options: Options,
    origin: Origin,
    place: At,
    before: tuple[InnerOp, ...],
    after: tuple[InnerOp, ...],
    predicates: tuple[Predicate, ...],
) -> AtomicDone:
    """Copy an inode of any type to a free name, in one change with other operations."""
    parent, name = At(place.view, place.inode, place.path[:-1]), place.path[-1]
    attr, kind = origin.attr, file_type(origin.attr)
    if kind == FileType.REGULAR:
        copy = Copy(origin.where, parent, name, int(CopyMode.CREATE), attr.mode & 0o7777)
        return await _Change(core, options, origin, copy, before, after, predicates).run_all()
    make: InnerOp
    if kind == FileType.DIRECTORY:
        make = CloneFirst(origin.where, parent, name)
    elif kind == FileType.SYMLINK:
        make = Symlink(
            parent, name, (await query(core, options, ReadLink(origin.where), BytesReply)).data
        )
    else:
        make = Mknod(parent, name, attr.mode, attr.rdev)
    result = await core.propose(Atomic((*before, make, *after)), predicates, options.deadline_s)
    return expect(result.value, AtomicDone)
