"""Stores the bytes of a publish before its turn, so that the line to the store remains full."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from nokv.client.inner import BodyUpload, Session, pack, uploading
from nokv.objects.interface import Data
from nokv.objects.transfer.upload_sources import Buffers
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, INLINE_BYTES_CAP
from nokv.types.values import At, ChunkMap
from nokv_fuse.cluster import Requests, ignore_error
from nokv_fuse.files.contents import Unpublished, pieces

Stored = tuple[BodyUpload, ChunkMap]


class _Growing(Buffers):
    """The blocks of one chunk, from `offset` in the file on, while a program writes them."""

    def __init__(self, offset: int) -> None:
        self.offset: Final = offset
        self.remaining = None
        self.blocks: Final = asyncio.Queue[Data]()
        """An empty one marks the end."""
        self._room_bytes = CHUNK_BYTES - offset % CHUNK_BYTES

    async def read(self, n_bytes: int) -> Data:
        """Wait for the next block."""
        block = await self.blocks.get()
        assert len(block) <= n_bytes
        self._room_bytes -= len(block)
        if not self._room_bytes:
            self.remaining = 0
        return block


class EarlyUploads:
    """One upload for each chunk of some changes.

    `session` is the only one that may publish them; None: any.
    """

    def __init__(
        self, requests: Requests, at: At, changes: Unpublished, session: Session | None
    ) -> None:
        self.changes: Final = changes
        self.session: Final = session
        self._requests = requests
        self._at = at
        self._uploads: list[BodyUpload] = []
        self._tasks: dict[int, asyncio.Task[Stored]] = {}
        self._growing: dict[int, _Growing] = {}
        self._followed = 0
        """The offset in the file up to which `follow` has taken the bytes."""

    def follow(self) -> None:
        """Store the completed blocks of changes that have no gap, and only grow at their end."""
        end = self.changes.end
        for chunk, ranges in pieces(self.changes):
            for within, data in ranges:
                offset = chunk * CHUNK_BYTES + within
                if self._followed <= offset < end - end % BLOCK_BYTES:
                    if chunk not in self._growing:
                        self._growing[chunk] = _Growing(offset)
                        self._tasks[chunk] = asyncio.create_task(self._store(chunk, ()))
                    # A later write may resize a partial block, which a view would prevent.
                    block = data if len(data) == BLOCK_BYTES else bytes(data)
                    self._growing[chunk].blocks.put_nowait(block)
                    self._followed = offset + len(data)

    def store_rest(self) -> None:
        """Store all other bytes. They must not change any more."""
        for chunk, ranges in pieces(self.changes):
            if chunk in self._growing:
                within, last = ranges[-1]
                is_taken = chunk * CHUNK_BYTES + within < self._followed
                self._growing[chunk].blocks.put_nowait(b"" if is_taken else last)
            elif sum(len(data) for _, data in ranges) > INLINE_BYTES_CAP:
                self._tasks[chunk] = asyncio.create_task(self._store(chunk, ranges))

    async def _store(self, chunk: int, ranges: Sequence[tuple[int, memoryview]]) -> Stored:
        core = await self._requests.home(self._at)
        async with uploading(core, self._requests.options, self.session) as upload:
            if source := self._growing.get(chunk):
                await upload.upload(source, offset=source.offset, inline=False, sha256=False)
                assert upload.body is not None
                (stored,) = upload.body.chunks
            else:
                stored = await pack(upload, chunk, ranges)
            upload.kept = True
            self._uploads.append(upload)
        return upload, stored

    async def take(self, chunk: int) -> Stored | None:
        """Wait for the upload of a chunk, once. Return None without one. Raises as `pack`."""
        if chunk not in self._tasks:
            return None
        upload, stored = await self._tasks.pop(chunk)
        return (upload, stored) if upload.session.valid else None

    def close(self) -> None:
        """End all uploads. Those that were not published delete their objects."""
        for task in self._tasks.values():
            task.cancel()
            task.add_done_callback(ignore_error)
        for upload in self._uploads:
            upload.kept = False
            upload.give_up()
