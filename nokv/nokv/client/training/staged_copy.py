"""Copy a directory into a staged tree, without moving data."""

from __future__ import annotations

import stat
from collections.abc import Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.copying.ranges import Origin, Range, join_ranges
from nokv.client.entries import attr_of, entry_of
from nokv.client.files.publish import batches
from nokv.client.files.publish_plan import OWNER_ALL, below
from nokv.client.files.publish_reuse import copy_groups
from nokv.client.files.stage import Stage
from nokv.client.files.upload import propose_uploads
from nokv.client.paths import at, child, components, encode_name, split
from nokv.client.reads import ReadHandle
from nokv.client.scratch import Spool
from nokv.client.trees.outcomes import Item, item_list
from nokv.concurrency.tasks import all_or_none
from nokv.errors import CopyTooLarge, NotSupported, PredicateFailed, SourceChanged
from nokv.paging import Pages
from nokv.types.commands import (
    Atomic,
    Create,
    InnerOp,
    Mkdir,
    Predicate,
    SetAttr,
    SetXattr,
    Symlink,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.reads import DirPage, ScanDir
from nokv.types.results import Result
from nokv.types.values import At, Attr, FileType
from nokv.wire.codec import checked


class StagedCopy:
    """One such copy. It keeps modes, modification times and the attributes `user.*`."""

    def __init__(self, core: Core, options: Options, stage: Stage, source: str) -> None:
        self._core = core
        self._options = options
        self._fs = ReadHandle(core, options)
        self._stage = stage
        self._source = source

    async def run(self) -> None:
        """Copy everything below the source. Raises NotSupported for a FIFO, socket or device."""
        found, labelled = await self._list()
        for group in copy_groups(found, lambda item: item.attr.size):
            await self._copy(group)
        for group in copy_groups(labelled, lambda _: 0):
            await self._copy_xattrs(group)
        # Children come first, because a directory's final mode may forbid reaching them.
        await self._send_all(self._finish_op(item) for item in reversed(found))

    async def _list(self) -> tuple[Spool[Item], Spool[Item]]:
        """Return all entries, parents first, and those that have extended attributes."""
        found, labelled, waiting = item_list(), item_list(), item_list()
        waiting.append(Item(self._source, "/", await self._fs.stat(self._source)))
        while waiting:
            directory = waiting.pop()
            async for page in Pages(partial(self._read_page, directory.source), b""):
                for row in page.entries:
                    entry = entry_of(directory.source, row)
                    item = Item(entry.path, child(directory.target, entry.name), attr_of(entry))
                    found.append(item)
                    if row.xattr_bytes and item.file_type != FileType.SYMLINK:
                        labelled.append(item)
                    if entry.is_dir():
                        waiting.append(item)
        return found, labelled

    async def _read_page(self, path: str, after: bytes) -> DirPage:
        return await ask(self._core, self._options, ScanDir(at(path), after), DirPage)

    async def _copy(self, items: Sequence[Item]) -> None:
        try:
            await self._send([await self._create_op(item) for item in items])
        except CopyTooLarge:
            for item in items:
                try:
                    await self._send([await self._create_op(item)])
                except CopyTooLarge:
                    await self._copy_in_ranges(item)

    async def _copy_xattrs(self, items: Sequence[Item]) -> None:
        async with all_or_none() as tasks:
            reading = [
                tasks.create_task(user_xattr_ops(self._fs, item.source, self._place(item)))
                for item in items
            ]
        await self._send_all(op for task in reading for op in task.result())

    async def _create_op(self, item: Item) -> InnerOp:
        attr, (parent, name) = item.attr, self._name(item)
        if item.file_type == FileType.DIRECTORY:
            return Mkdir(parent, name, _open_mode(attr))
        if item.file_type == FileType.SYMLINK:
            return Symlink(parent, name, encode_name(await self._fs.readlink(item.source)))
        if item.file_type != FileType.REGULAR:
            raise NotSupported("{} is a FIFO, socket or device", item.source)
        return Copy(At(attr.view, attr.inode), parent, name, CopyMode.CREATE, _open_mode(attr))

    async def _copy_in_ranges(self, item: Item) -> None:
        attr = item.attr
        await self._send([Create(*self._name(item), _open_mode(attr))])
        whole = Range(Origin(At(attr.view, attr.inode), 0, attr), 0, attr.size)
        try:
            await join_ranges(self._propose, [whole], self._place(item))
        except PredicateFailed:
            message = "{} changed during the commit"
            raise SourceChanged(message, item.source, hint="wait for all writers first") from None

    def _finish_op(self, item: Item) -> SetAttr:
        attr = item.attr
        mode = stat.S_IMODE(attr.mode)
        late_mode = None if mode == _open_mode(attr) else mode
        return SetAttr(self._place(item), mode=late_mode, mtime_ns=attr.mtime_ns)

    def _name(self, item: Item) -> tuple[At, bytes]:
        parent, name = split(item.target)
        return below(self._stage.root, parent), name

    def _place(self, item: Item) -> At:
        return replace(below(self._stage.root, components(item.target)), follow=False)

    async def _send_all(self, ops: Iterable[InnerOp]) -> None:
        for batch in batches(ops):
            await self._send(batch)

    async def _send(self, ops: Sequence[InnerOp]) -> None:
        checked(await self._propose(Atomic(tuple(ops)), ()))

    async def _propose(self, op: Atomic, when: tuple[Predicate, ...]) -> Result:
        session, deadline_s = self._stage.session, self._options.deadline_s
        return await propose_uploads(self._core, session, op, (), when, deadline_s)


async def user_xattr_ops(fs: ReadHandle, source: str, target: At) -> list[InnerOp]:
    """Return the operations that copy the extended attributes `user.*`."""
    names = [name for name in await fs.listxattr(source) if name.startswith("user.")]
    return [SetXattr(target, encode_name(name), await fs.getxattr(source, name)) for name in names]


def _open_mode(attr: Attr) -> int:
    """Return a mode with which the owner can fill the copy."""
    return stat.S_IMODE(attr.mode) | (OWNER_ALL if stat.S_ISDIR(attr.mode) else stat.S_IWUSR)
