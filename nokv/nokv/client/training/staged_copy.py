"""Copy a directory into a staged tree, without moving data."""

from __future__ import annotations

import stat
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.copying.ranges import Origin, Range, join_ranges
from nokv.client.entries import Entry
from nokv.client.files.publish import batches
from nokv.client.files.publish_plan import OWNER_ALL, below
from nokv.client.files.publish_reuse import copy_groups
from nokv.client.files.stage import Stage
from nokv.client.files.upload import propose_uploads
from nokv.client.paths import components, encode_name
from nokv.client.reads import ReadHandle
from nokv.concurrency.tasks import all_or_none
from nokv.errors import CopyTooLarge, NotSupported, PermissionDenied, PredicateFailed, SourceChanged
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
from nokv.types.results import Result
from nokv.types.values import At, Attr
from nokv.wire.codec import checked


class StagedCopy:
    """One such copy. It keeps modes, modification times and the attributes `user.*`."""

    def __init__(self, core: Core, options: Options, stage: Stage, source: str) -> None:
        self._core = core
        self._deadline_s = options.deadline_s
        self._fs = ReadHandle(core, options)
        self._stage = stage
        self._source = source
        self._depth = len(components(source))

    async def run(self) -> None:
        """Copy everything below the source. Raises NotSupported for a FIFO, socket or device."""
        found: list[Entry] = []
        paths = [self._source]
        for path in paths:
            async for entry in self._fs.scandir(path):
                found.append(entry)
                if entry.is_dir():
                    paths.append(entry.path)
        for group in copy_groups(found, lambda entry: _attr(entry).size):
            await self._copy(group)
        # Children come first, because a directory's final mode may forbid reaching them.
        await self._send_all(self._finish_op(entry) for entry in reversed(found))

    async def _copy(self, entries: Sequence[Entry]) -> None:
        async with all_or_none() as tasks:
            reading = [tasks.create_task(self._xattr_ops(entry)) for entry in entries]
        try:
            await self._send([await self._create_op(entry) for entry in entries])
        except CopyTooLarge:
            for entry in entries:
                try:
                    await self._send([await self._create_op(entry)])
                except CopyTooLarge:
                    await self._copy_in_ranges(entry)
        await self._send_all(op for task in reading for op in task.result())

    async def _create_op(self, entry: Entry) -> InnerOp:
        attr, parent, name = _attr(entry), self._parent(entry), entry.name_bytes
        if entry.is_dir():
            return Mkdir(parent, name, _open_mode(attr))
        if entry.is_symlink():
            return Symlink(parent, name, encode_name(await self._fs.readlink(entry.path)))
        if not entry.is_file():
            raise NotSupported("{} is a FIFO, socket or device", entry.path)
        return Copy(At(attr.view, attr.inode), parent, name, CopyMode.CREATE, _open_mode(attr))

    async def _copy_in_ranges(self, entry: Entry) -> None:
        attr = _attr(entry)
        await self._send([Create(self._parent(entry), entry.name_bytes, _open_mode(attr))])
        whole = Range(Origin(At(attr.view, attr.inode), 0, attr), 0, attr.size)
        try:
            await join_ranges(self._propose, [whole], self._place(entry))
        except PredicateFailed:
            message = "{} changed during the commit"
            raise SourceChanged(message, entry.path, hint="wait for all writers first") from None

    async def _xattr_ops(self, entry: Entry) -> list[InnerOp]:
        if entry.is_symlink():
            return []
        return await user_xattr_ops(self._fs, entry.path, self._place(entry))

    def _finish_op(self, entry: Entry) -> SetAttr:
        attr = _attr(entry)
        mode = stat.S_IMODE(attr.mode)
        late_mode = None if mode == _open_mode(attr) else mode
        return SetAttr(self._place(entry), mode=late_mode, mtime_ns=attr.mtime_ns)

    def _parent(self, entry: Entry) -> At:
        return below(self._stage.root, components(entry.path)[self._depth : -1])

    def _place(self, entry: Entry) -> At:
        return replace(below(self._parent(entry), (entry.name_bytes,)), follow=False)

    async def _send_all(self, ops: Iterable[InnerOp]) -> None:
        for batch in batches(ops):
            await self._send(batch)

    async def _send(self, ops: Sequence[InnerOp]) -> None:
        checked(await self._propose(Atomic(tuple(ops)), ()))

    async def _propose(self, op: Atomic, when: tuple[Predicate, ...]) -> Result:
        session = self._stage.session
        return await propose_uploads(self._core, session, op, (), when, self._deadline_s)


async def user_xattr_ops(fs: ReadHandle, source: str, target: At) -> list[InnerOp]:
    """Return the operations that copy the extended attributes `user.*`."""
    names = [name for name in await fs.listxattr(source) if name.startswith("user.")]
    return [SetXattr(target, encode_name(name), await fs.getxattr(source, name)) for name in names]


def _attr(entry: Entry) -> Attr:
    if entry.attr is None:  # a token's listing, without x on the directory
        raise PermissionDenied("{}: permission denied", entry.path)
    return entry.attr


def _open_mode(attr: Attr) -> int:
    """Return a mode with which the owner can fill the copy."""
    return stat.S_IMODE(attr.mode) | (OWNER_ALL if stat.S_ISDIR(attr.mode) else stat.S_IWUSR)
