"""Move a file or directory to another view: copy and remove it in one atomic change."""

from __future__ import annotations

from functools import partial
from typing import Final

from nokv.client.cluster.calls import change, query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.copying.copy_file import AtomicCopy
from nokv.client.copying.ranges import Origin
from nokv.client.entries import file_type
from nokv.client.paths import (
    AnyPath,
    hidden_name,
    shown_path,
    split,
)
from nokv.client.paths import at as address
from nokv.client.reads import ReadHandle
from nokv.client.trees.attributes import attribute_ops, attributes_of
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    IsADirectory,
    NotFound,
    PredicateFailed,
)
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Mknod,
    Predicate,
    RemoveTree,
    Rename,
    RenameFlag,
    Symlink,
    Unlink,
    VersionIs,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.reads import (
    AttrReply,
    BytesReply,
    GetAttr,
    GetXattr,
    ListXattr,
    NamesReply,
    ReadLink,
)
from nokv.types.results import AtomicDone
from nokv.types.trash import Trash, Trashed
from nokv.types.values import At, Attr, FileType
from nokv.types.views import CloneFirst
from nokv.wire.codec import expect

TRIES: Final = 8
"""Attempts of a move between views if the source or target changes meanwhile."""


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
            # If the move's own conditions fail, a name has changed, even if it is back by now.
            is_own = isinstance(error, AlreadyExists) and replace
            is_own |= isinstance(error, PredicateFailed) and not predicates
            if not (is_own or await move.outdated()):
                raise
            if attempt == TRIES and not (is_own or isinstance(error, PredicateFailed)):
                raise
        else:
            return
    message = f"{shown_path(source)} kept changing during its move to another view"
    raise PredicateFailed(message, hint="first rename it within its view")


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
        return await AtomicCopy(core, options, origin, copy, before, after, predicates).run_all()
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
