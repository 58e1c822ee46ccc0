"""Selects the READs for readers, so that the server's prefetching and read-ahead keep working."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from nokv.client.inner import Named, note_miss
from nokv.objects.transfer.read import Part
from nokv_fuse.kernel.protocol import Header, Read
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.cache import remember
from nokv_fuse.readers.messages import Job, job_of


class Selection:
    """Turns the READs of a snapshot into jobs."""

    def __init__(self, fs: LiveFilesystem) -> None:
        assert fs.tree.snapshot, "a late reply would be wrong for a file that changes"
        self._fs = fs
        self._core = core = fs.requests.core
        self._storage = core.storage
        self.uses_store: Final = not core.caller.token and core.volume.kind != "memory"
        self.has_jobs: Final = self.uses_store or core.storage.disk is not None
        self._kept: dict[int, None] = {}
        """The nodes with a returned READ. The server has to see their next ones to read ahead."""
        self._attempts = 0

    def job(self, header: Header, read: Read) -> Job | None:
        """Return the job for a READ; None if the server has to answer it."""
        if header.node in self._kept:
            return None
        try:
            found = self._fs.chunk_at_once(read.handle or header.node, read.offset)
            job = found and job_of(header.unique, *found, read.offset, read.size)
        except Exception:  # noqa: BLE001 - the server's own attempt answers with the error
            return None
        storage = self._storage
        if job is None or (storage.disk is None and not (job.is_sample and self.uses_store)):
            return None
        if storage.prefetched.held_bytes:
            core, end = self._core.shards.core_now(job.shard), job.offset + job.length
            reader = None if core is None else core.reader_now
            if reader and storage.prefetched.find(reader.name(job.object), job.offset, end):
                return None
        return job

    def note_fetch(self, header: Header, job: Job) -> None:
        """Start the prefetches that a reader's request to the store suggests."""
        fs = self._fs

        async def note() -> None:
            with suppress(OSError, KeyError):  # the kernel may have forgotten the node by now
                named = Named(fs.nodes.in_parent(fs.nodes.get(header.node)), fs.requests.options)
                part = Part(job.object, job.offset, job.length)
                await note_miss(await self._core.shards.core(job.shard), named, job.size, part)

        self._core.cancel_at_close(asyncio.create_task(note()))

    def note_return(self, header: Header) -> None:
        """Keep the next READs of a file that a reader could not read."""
        remember(self._kept, header.node, None)

    def tick(self) -> None:
        """Offer all files again, if the server has not asked the store since the last tick."""
        if self._attempts == self._storage.outcomes.attempts:
            self._kept.clear()
        self._attempts = self._storage.outcomes.attempts
