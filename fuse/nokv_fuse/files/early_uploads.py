"""Stores the bytes of a publish before its turn, so that the line to the store remains full."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from nokv.client.inner import BodyUpload, Session, pack, uploading
from nokv.types.limits import INLINE_BYTES_CAP
from nokv.types.values import At, ChunkMap
from nokv_fuse.cluster import Requests, ignore_error
from nokv_fuse.files.contents import Unpublished, pieces

Stored = tuple[BodyUpload, ChunkMap]


class EarlyUploads:
    """One upload for each chunk of changes whose bytes do not change any more.

    `session` is the only one that may publish them; None: any.
    """

    def __init__(
        self, requests: Requests, at: At, changes: Unpublished, session: Session | None
    ) -> None:
        self.changes: Final = changes
        self.session: Final = session
        self._requests = requests
        self._uploads: list[BodyUpload] = []
        self._tasks = {
            chunk: asyncio.create_task(self._store(at, chunk, ranges))
            for chunk, ranges in pieces(changes)
            if sum(len(data) for _, data in ranges) > INLINE_BYTES_CAP
        }

    async def _store(self, at: At, chunk: int, ranges: Sequence[tuple[int, memoryview]]) -> Stored:
        core = await self._requests.home(at)
        async with uploading(core, self._requests.options, self.session) as upload:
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
