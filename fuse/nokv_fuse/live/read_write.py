"""Read and write the bytes of open files: also holes, and copies without moving data."""

from __future__ import annotations

import errno
import os
import time
from functools import partial
from typing import Final

from nokv.client.inner import EAGER_CHUNKS, expect
from nokv.errors import (
    FileTooLarge,
    GenerationMismatch,
    Immutable,
    NotSupported,
    Stale,
)
from nokv.objects.interface import Data
from nokv.types.commands import GenerationIs
from nokv.types.copies import Copied, CopyRange
from nokv.types.limits import CHUNK_BYTES, FILE_BYTES_MAX
from nokv.types.values import Attr, StoredChunk
from nokv_fuse.cluster import ROOT
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.holes import seek
from nokv_fuse.files.publishing import clear
from nokv_fuse.live.permissions import check_flags
from nokv_fuse.live.statfs import StatFs
from nokv_fuse.values import FAILURES, os_error

FALLOC_FL_KEEP_SIZE: Final = 0x01
FALLOC_FL_PUNCH_HOLE: Final = 0x02
FALLOC_FL_ZERO_RANGE: Final = 0x10


class ReadWrite(StatFs):
    """The operations on the contents of open files."""

    async def read(self, handle: int, offset: int, size: int, *, direct: bool = False) -> Data:
        """Return a range of bytes, shorter only at the end of the file."""
        opened, file = await self.table.ready(handle)
        await self.table.waiting_writes.outwait(file.node.id, offset, size)
        try:
            data = await (file.read if direct else file.read_pages)(offset, size)
        except FAILURES as error:
            raise self.requests.read_error(error, file.path) from error
        await file.confirm_lock(opened)  # another machine may have got it, and changed the bytes
        return data

    def read_at_once(self, handle: int, offset: int, size: int) -> Data | None:
        """Return what `read` would, or None if that may have to wait."""
        file = self.table.use(handle)[1]
        return None if self.table.waiting_writes else file.read_at_once(offset, size)

    def chunk_at_once(self, handle: int, offset: int) -> tuple[Attr, StoredChunk] | None:
        """Return the published attributes and the map at an offset, if they are in memory."""
        file = self.table.use(handle)[1]
        return None if file.has_lapsed else file.chunk_at_once(offset)

    async def write(
        self,
        handle: int,
        offset: int,
        data: bytes,
        *,
        append: bool,
        clear_set_id: bool,
        mapped: bool = False,
    ) -> int:
        """Write bytes and return their number. They are published later.

        Args:
            handle: the open file.
            offset: the position; ignored by `append`.
            data: the bytes.
            append: write at the end of the file, also if other machines append to it meanwhile.
            clear_set_id: clear the set-id bits.
            mapped: the kernel writes back pages of a mapping.
        """
        if mapped:
            await self.table.get(handle)[1].check_mappings()
        opened, file = await self.table.ready(handle, writes=True)
        opened.check_write()
        if not data:
            return 0
        if offset + len(data) > FILE_BYTES_MAX:
            raise FileTooLarge
        with self.table.waiting_writes.note(file.node.id, offset, 0 if append else len(data)):
            fits = await self._prepare_write(opened, file, len(data), append=append)
            await file.write(
                offset, data, by=opened, append=append, clear_set_id=clear_set_id, mapped=mapped
            )
        if not fits and await file.publish() is not None:
            opened.check()
        return len(data)

    async def _prepare_write(
        self, opened: Handle, file: File, n_bytes: int, *, append: bool
    ) -> bool:
        """Check that a file may be written. Return whether the bytes certainly fit its quotas."""
        valid_s = self.replacements.valid_s
        if file.contents.unnamed and time.monotonic() >= opened.checked_s + valid_s:
            await self.replacements.check(opened, file)  # loggers never call fsync(2)
            opened.checked_s = time.monotonic()
        if file.contents.attr.flags:
            await self._check_new_flags(file, append=append)
        node, fits = file.node, True
        if node.name is not None:
            fits = await self.quotas.accept(n_bytes, node.name[0], lambda: self.tree.above(node))
        if not fits:  # what was written before must not be refused together with these bytes
            await file.publish()
            opened.check_write()
        return fits

    def write_at_once(
        self, handle: int, offset: int, data: Data, *, clear_set_id: bool, mapped: bool = False
    ) -> bool:
        """Do what `write` would at a position. Return False, and do nothing, if that may wait."""
        if mapped and self.table.get(handle)[1].may_have_lost_mapping:
            return False
        opened, file = self.table.use(handle)
        node, contents, n_bytes = file.node, file.contents, len(data)
        if opened.error or file.was_locked or contents.unnamed or contents.attr.flags:
            return False
        if (
            node.name is None
            or node.is_named(b"-wal")
            or not 0 < n_bytes <= FILE_BYTES_MAX - offset
        ):
            return False
        has_room = file.has_room(offset, n_bytes, mapped=mapped)
        if not (has_room and self.quotas.accept_at_once(n_bytes, node.name[0])):
            return False
        file.changed_by = opened.uid
        file.keep(offset, data, append=False, clear_set_id=clear_set_id, mapped=mapped)
        return True

    async def _check_new_flags(self, file: File, *, append: bool) -> None:
        """Refuse a write if chattr(1) has protected the file since it was opened."""
        flags = os.O_WRONLY | (os.O_APPEND if append else 0)
        try:
            check_flags(file.contents.attr, flags)
        except Immutable:  # another machine may have cleared the flag
            if found := await self.requests.find(file.at):
                file.seen(found.attr)
                check_flags(found.attr, flags)

    async def fallocate(self, handle: int, mode: int, offset: int, length: int) -> None:
        """Make a hole in a file, or check that there is room for a range.

        Nothing is reserved. Without KEEP_SIZE, the file grows to the end of the range.
        """
        clears = mode & (FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE)
        if mode & ~FALLOC_FL_KEEP_SIZE & ~clears:
            message = f"fallocate with mode {mode}"
            raise NotSupported(message)
        opened, file = await self.table.ready(handle, writes=True)
        end = offset + length
        if clears:
            await self._clear(opened, file, offset, end)
        if mode & FALLOC_FL_PUNCH_HOLE:
            return
        more_bytes = max(0, end - file.contents.size)
        if more_bytes > FILE_BYTES_MAX:
            raise FileTooLarge
        await self._need_space(file.node.id, more_bytes)
        if more_bytes and not mode & FALLOC_FL_KEEP_SIZE:
            await file.truncate(end, by=opened, clear_set_id=False)

    async def _clear(self, opened: Handle, file: File, offset: int, end: int) -> None:
        """Publish a file, and let a range of it read as zeros."""
        await file.must_publish()
        length = min(end, file.contents.size) - offset
        try:
            if length > 0 and not file.contents.unnamed:
                async with file.exchange:
                    clearing = partial(clear, self.requests, file.at, offset, length)
                    cleared = await file.fenced(opened, clearing)
                    file.changed_by_command(cleared)
        except Stale:
            file.lose_name()
        if file.contents.unnamed:
            raise NotSupported  # programs then write zeros

    async def lseek(self, handle: int, offset: int, whence: int) -> int:
        """Return where the next data (SEEK_DATA) or hole (SEEK_HOLE) of a file begins.

        Large files and those without a name consist of data, as far as programs learn.
        """
        _, file = await self.table.ready(handle)
        await file.publish()
        size = file.contents.size
        if offset >= size:
            raise os_error(errno.ENXIO)
        reader = None
        if not file.contents.unnamed and size <= EAGER_CHUNKS * CHUNK_BYTES:
            reader = await file.refresh()
        if reader is None:
            return offset if whence == os.SEEK_DATA else size
        return seek(await reader.body.lookup(0, 1), reader.body.size, offset, whence)

    async def copy_file_range(
        self, source: int, offset: int, target: int, target_offset: int, length: int
    ) -> int:
        """Copy a range without moving data, and return the number of copied bytes.

        After EOPNOTSUPP, the kernel copies by reading and writing.
        """
        if self.tree.snapshot:
            raise os_error(errno.EOPNOTSUPP)
        _, here = await self.table.ready(source)
        opened, there = await self.table.ready(target, writes=True)
        for file in (here, there):
            await file.must_publish()
            if file.contents.unnamed:
                raise os_error(errno.EOPNOTSUPP)
        op = CopyRange(here.node.at, there.node.at, offset, target_offset, length)
        unchanged = GenerationIs(here.node.at, here.contents.attr.generation)
        try:
            async with there.exchange:
                copying = partial(self.requests.do, op, ROOT, predicates=(unchanged,))
                result = await there.fenced(opened, copying)
        except GenerationMismatch, Stale:  # `read` knows which contents the program gets
            raise os_error(errno.EOPNOTSUPP) from None
        copied = expect(result.value, Copied)
        if copied.attr is not None:
            there.changed_by_command(copied.attr)
        return copied.copied_bytes
