"""The program of a reader. Its arguments are the mounted directory and its socket's descriptor.

It never sends an error to the kernel. It returns a job that it cannot answer with verified bytes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from typing import Final

import uvloop
from msgspec import msgpack

from nokv.concurrency.unused_memory import collect_rarely, free_regularly
from nokv.errors import ObjectMissing
from nokv.host.log_lines import line_handler
from nokv.host.parent_death import set_parent_death_signal
from nokv.objects.cache.default_place import is_suitable
from nokv.objects.cache.disk import QUEUE_BYTES, CacheSettings, DiskCache
from nokv.objects.cache.memory import BlockCache
from nokv.objects.cache.shared_settings import SharedCounts, find_shared
from nokv.objects.interface import Data, ObjectStore
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.retry import Outcomes
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.stores.open import as_reached, open_store
from nokv.objects.transfer.read import Chunks, PackedBody, Reader, Shared
from nokv.objects.volume_marker import await_volume
from nokv.types.values import StoredChunk, StoredExtent
from nokv_fuse.files.memory import reuse_blocks
from nokv_fuse.kernel.protocol import encode_reply
from nokv_fuse.readers.messages import BATCH, MESSAGE_BYTES, Counts, Job, Report, Setup
from nokv_fuse.readers.scheduling import OPEN_MAX

REPORT_S: Final = 0.02
"""Replies are reported together, because each report wakes the server."""

JOB_S: Final = 5.0
"""A job is returned after this time. The server knows how long its program may wait."""

RECENT_BYTES: Final = 4 << 20
"""Cache for the last samples, because the kernel may ask for one in several parts."""


_encode: Final = msgpack.Encoder().encode
_decode: Final = msgpack.Decoder(list[Job]).decode


class Worker:
    """Answers the jobs of one server."""

    def __init__(self, server: socket.socket, setup: Setup) -> None:
        self._loop = asyncio.get_running_loop()
        self._server = server
        self._setup = setup
        self._device = -1
        self._outcomes = Outcomes()
        self._store: ObjectStore = MemoryStore()
        if setup.uses_store:
            self._store = open_store(as_reached(setup.volume), outcomes=self._outcomes)
        self._shared_counts = SharedCounts()
        self._shared_of: Callable[[int], Shared | None] = lambda _: None
        if setup.uses_store and (settings := find_shared()):
            from nokv.objects.transfer.shared_cache import SharedCaches, SharedReads

            caches = SharedCaches(settings, self._shared_counts)
            self._shared_of = partial(SharedReads, caches, store=self._store)
        cache_dir = os.fsdecode(setup.cache_dir)
        check = is_suitable if setup.is_default_cache else None
        self._disk = DiskCache(CacheSettings(cache_dir, None), check) if cache_dir else None
        self._budget = ByteBudget(setup.memory_bytes // (2 if self._disk else 1))
        self._recent = BlockCache(RECENT_BYTES)
        self._readers: dict[int, Reader] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._buffer = memoryview(bytearray(MESSAGE_BYTES))
        self._report = Report()
        self._timer: asyncio.TimerHandle | None = None
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Work until the server closes the socket, then finish the writes to the disk cache."""
        if self._disk is not None:
            self._disk.folder.token = self._setup.token
            self._disk.queue_share = self._setup.memory_bytes / 2 / QUEUE_BYTES
            await self._disk.open()
        if self._setup.uses_store:  # the first request imports the client, and finds the keys
            with suppress(OSError):
                async with asyncio.timeout(JOB_S):
                    await await_volume(self._store, self._setup.volume.volume, 0.0)
        collect_rarely()
        free_regularly()
        self._send()
        if not (files := socket.recv_fds(self._server, 1, 1)[1]):
            return
        self._device = files[0]
        os.set_inheritable(self._device, False)  # noqa: FBT003
        self._loop.add_reader(self._server, self._receive)
        self._server.setblocking(True)  # noqa: FBT003 - reports wait for a busy server
        await self._ended.wait()
        self._loop.remove_reader(self._server)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        os.close(self._device)
        if self._disk is not None:
            await self._disk.close()

    def _receive(self) -> None:
        try:
            length = self._server.recv_into(self._buffer)
        except ConnectionError:
            length = 0
        if not length:
            self._ended.set()
            return
        for job in _decode(self._buffer[:length]):
            reader = self._readers.get(job.shard) or self._open(job.shard)
            if job.sha256:
                data = reader.packed_at_once(_packed(job))
            else:
                data = reader.view_at_once(_map(job), 0, job.length)
            if data is not None:
                self._answer(job, data)
            else:
                self._tasks.add(task := self._loop.create_task(self._work(reader, job)))
                task.add_done_callback(self._tasks.discard)
        self._send_soon()

    def _open(self, shard: int) -> Reader:
        reader = self._readers[shard] = Reader(
            self._store,
            volume=self._setup.volume.volume,
            shard=shard,
            parallel=OPEN_MAX,
            budget=self._budget,
            cache=self._recent,
            disk=self._disk,
            shared=self._shared_of(shard),
        )
        return reader

    async def _work(self, reader: Reader, job: Job) -> None:
        reader = reader.observed(partial(self._missed, job))
        if job.count == job.length:
            reader.cache = None
        data: Data
        try:
            async with asyncio.timeout(JOB_S):
                if job.sha256:
                    (data,) = await reader.read_packed([_packed(job)])
                else:
                    data = await reader.view(_map(job), 0, job.length)
        except Exception:  # noqa: BLE001 - the server meets the error itself, if it lasts
            self._return(job)
        else:
            self._answer(job, data)
            self._send_soon()

    def _missed(self, job: Job, *_: object) -> None:
        """Report that a job needs the store, so that the server can prefetch; or fail the job."""
        if not (job.is_sample and self._setup.uses_store):
            if self._disk is not None:
                self._disk.misses -= 1  # the server counts it
            raise ObjectMissing("it is not in the disk cache")
        self._report.fetching.append(job.unique)
        self._send()

    def _answer(self, job: Job, data: Data) -> None:
        part = memoryview(data)[job.skip : job.skip + job.count]
        try:
            os.writev(self._device, (encode_reply(job.unique, job.count), part))
        except OSError:  # usually, the server has taken it back and was faster
            self._return(job)
        else:
            self._report.answered.append((job.unique, time.monotonic()))

    def _return(self, job: Job) -> None:
        self._report.returned.append(job.unique)
        self._send()

    def _send_soon(self) -> None:
        if len(self._report.answered) >= BATCH:
            self._send()
        elif self._timer is None:
            self._timer = self._loop.call_later(REPORT_S, self._send)

    def _send(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        report, self._report, self._timer = self._report, Report(), None
        reads = 0, 0, 0, 0
        if (disk := self._disk) is not None:
            reads = disk.hits, disk.hit_bytes, disk.misses, disk.refused_bytes
            report.cache = disk.folder.usage.used_bytes, disk.error
        store, shared = self._outcomes, self._shared_counts
        report.counts = Counts(
            *reads, store.attempts, store.failures, shared.hits, shared.hit_bytes, shared.misses
        )
        with suppress(ConnectionError):  # `_receive` finds the end too
            self._server.send(_encode(report))


def _packed(job: Job) -> PackedBody:
    return PackedBody(job.object, job.offset, job.length, job.sha256)


def _map(job: Job) -> Chunks:
    """Return the map of a file that consists of a job's range."""
    return {0: StoredChunk((job.object,), (StoredExtent(0, job.length, 0, job.offset, 0),))}


def _crash(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """End after an unexpected error, because a job may be lost. The server repeats them all."""
    loop.default_exception_handler(context)
    os._exit(1)


async def _main(server: socket.socket) -> None:
    asyncio.get_running_loop().set_exception_handler(_crash)
    with suppress(ConnectionError):
        if message := server.recv(MESSAGE_BYTES):
            if msgpack.decode(message)["version"] == version("nokv"):
                await Worker(server, msgpack.decode(message, type=Setup)).run()
            else:
                text = "another release is installed: readers need nokv mount --reload %s"
                logging.getLogger("nokv.mount").warning(text, sys.argv[1])
    os._exit(0)  # without waiting for the threads of the store


if __name__ == "__main__":
    set_parent_death_signal(signal.SIGKILL)
    handler = line_handler("%(asctime)s %(levelname)s %(name)s: a reader: %(message)s")
    logging.basicConfig(handlers=[handler])
    reuse_blocks()
    uvloop.run(_main(socket.socket(fileno=int(sys.argv[2]))))
