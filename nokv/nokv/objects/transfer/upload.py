"""Upload of bodies: split into blocks, hash and store them in parallel with bounded memory.

An `Uploader` is shared by all uploads of a session and contains the limits. An `UploadAttempt`
stores one body under its own upload number.

An attempt that fails or is cancelled deletes its objects, unless its publish was already sent.
After that the publish may still be applied, so only the collector may delete them.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

from nokv.concurrency.tasks import all_or_none, shielded
from nokv.concurrency.threads import Threads
from nokv.errors import FileTooLarge, ObjectStoreError, UploadFailed
from nokv.objects.cache.disk import DiskCache
from nokv.objects.interface import DELETE_NAMES_MAX, Data, ObjectStore
from nokv.objects.layout import ObjectName, check_volume_id, format_name, sums_of
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.transfer.upload_sources import (
    Buffers,
    SmallFiles,
    Source,
    SourceLike,
    open_source,
)
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, FILE_BYTES_MAX, INLINE_BYTES_CAP, SUM_BYTES
from nokv.types.values import ChunkMap, Extent, ObjectPart

T = TypeVar("T")

PARALLEL_DEFAULT = 16
"""Blocks stored in parallel by all uploads of a session."""

BUDGET_BYTES_DEFAULT = 128 * 1024 * 1024
"""Limit of the bytes that all uploads of a session have read and not yet stored."""

SETTLE_S_DEFAULT = 1.0
"""How long an abandoned upload waits for its puts in flight before it cancels them."""

DISCARD_S = 5.0
"""Limit of one deletion after that. The collector deletes what remains."""

QUIET_S = 0.5
"""A stream that needs longer for a block gives its share of the budget back until it has it.

Otherwise a few open writers would stop all other uploads."""

HASH_INLINE_BYTES = 128 * 1024
"""Smaller blocks are hashed in the event loop, which is faster than using a thread."""

PIECES_MAX = 2**16

_HOLE = bytes(SUM_BYTES)

Progress = Callable[[int], None]
"""Called with the size of each stored block; for an inline body once, with its size."""


class UploadedBody(NamedTuple):
    """The description of a body that its publish contains."""

    length: int
    """Number of bytes uploaded."""
    sha256: bytes
    """Digest of those bytes; empty if it was not requested."""
    chunks: tuple[ChunkMap, ...]
    """In ascending order; empty for an empty body."""


class Uploader:
    """The limits and threads that all uploads of a session share.

    Args:
        store: the object store.
        once: the same store without retries, to delete what an abandoned upload stored. A program
            that was interrupted must end soon, even if the store is away. Default: `store`.
        volume, shard, session: parts of the objects' names.
        parallel: maximum number of puts in flight.
        budget: limits the bytes in flight. Reads must have another budget (see `ByteBudget`).
        settle_s: see SETTLE_S_DEFAULT.
        disk: the cache that gets a copy of each stored object. The default cache gets only those
            of small files, because a checkpoint would fill it.
    """

    def __init__(
        self,
        store: ObjectStore,
        *,
        volume: str,
        shard: int,
        session: int,
        once: ObjectStore | None = None,
        parallel: int = PARALLEL_DEFAULT,
        budget: ByteBudget | None = None,
        settle_s: float = SETTLE_S_DEFAULT,
        threads: int = 4,
        disk: DiskCache | None = None,
    ) -> None:
        self.store = store
        self.once = once or store
        self.volume = check_volume_id(volume)
        self.shard = shard
        self.session = session
        self.budget = budget or ByteBudget(BUDGET_BYTES_DEFAULT)
        assert self.budget.limit_bytes >= BLOCK_BYTES
        self.slots = asyncio.Semaphore(parallel)
        self.settle_s = settle_s
        self.disk = disk
        self.threads = Threads(threads, thread_name_prefix="nokv-upload")
        self._cleanups: set[asyncio.Task[Any]] = set()
        self._users = 0
        """Open `using` blocks, which keep the threads alive."""
        self._closed = False

    def attempt(self, lease: Callable[[], Awaitable[int]]) -> UploadAttempt:
        """Return a new attempt.

        It calls `lease` for its upload number just before the first put.
        """
        return UploadAttempt(self, lease)

    def begin_cleanup(self, cleanup: Coroutine[object, object, T]) -> asyncio.Task[T]:
        """Run a cleanup to completion, even if its caller is cancelled."""
        task = asyncio.get_running_loop().create_task(cleanup)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)
        return task

    @contextmanager
    def using(self) -> Iterator[Threads]:
        """Keep the threads alive during a block, even if `close` is called meanwhile."""
        self._users += 1
        try:
            yield self.threads
        finally:
            self._users -= 1
            self._end_threads()

    async def close(self) -> None:
        """Wait for cleanups, and stop the threads when no upload runs. The store stays open."""
        self._closed = True
        self._end_threads()
        while self._cleanups:
            await asyncio.wait(set(self._cleanups))

    def _end_threads(self) -> None:
        if self._closed and not self._users:
            self.threads.shutdown(wait=False)


class UploadAttempt:
    """The upload of one body.

    One attempt may upload several ranges of a file (patches) one after the other. They share its
    upload number.
    """

    def __init__(self, uploader: Uploader, lease: Callable[[], Awaitable[int]]) -> None:
        self._uploader = uploader
        self._lease = lease
        self.number: int | None = None
        """The upload number; None until the first object is stored."""
        self.publish_sent = False
        """Set by the caller before it first sends the publish, and never cleared."""
        self._places: dict[tuple[int, int], int] = {}
        """Maps (chunk, block) to the next piece number there."""
        self._puts: set[asyncio.Task[None]] = set()
        """Puts in flight. No put starts after the attempt was given up."""
        self._given_up = False
        self.is_small = False
        """Whether the body that is being uploaded consists of the first block of a file."""
        self._discarding: asyncio.Task[tuple[str, ...]] | None = None
        """The running or finished deletion; set by `give_up`."""

    async def upload(
        self,
        source: SourceLike | SmallFiles | Buffers,
        *,
        offset: int = 0,
        inline_max: int = 0,
        sha256: bool = True,
        before: os.stat_result | None = None,
        progress: Progress | None = None,
    ) -> UploadedBody:
        """Store the bytes of `source` as the file's bytes from `offset` on.

        Args:
            source: bytes, a local file's path, a binary file object or an async iterable of bytes.
            offset: position of the bytes in the file (for patches); 0 for appends.
            inline_max: bodies up to this size are stored in the extents themselves, without
                objects.
            sha256: whether to hash the whole body.
            before: the status of a local file when the caller decided to upload it.
            progress: called for each stored block.

        Raises:
            UploadFailed: an object could not be stored; the cause is the store's error.
            SourceChanged: a local file changed or disappeared during the upload.
            FileTooLarge: the file would exceed its maximum size.
            InvalidArgument, OSError: the source cannot be read.

        After an error or a cancellation, the stored objects are deleted as far as possible.
        """
        assert not self._given_up
        assert not self.publish_sent
        assert 0 <= inline_max <= INLINE_BYTES_CAP
        try:
            with self._uploader.using() as threads:
                opened = await open_source(source, threads, before=before)
                try:
                    body = _Body(self, opened, offset, progress, sha256=sha256)
                    return await body.run(inline_max)
                finally:
                    await opened.close()
        except BaseException as error:
            await shielded(self.give_up())
            if isinstance(error, ObjectStoreError):
                raise UploadFailed(f"upload failed: {error.message}", hint=error.hint) from error
            raise

    def give_up(self) -> asyncio.Task[tuple[str, ...]]:
        """Start to delete the objects, once. When the task is done, no put is in flight."""
        if self._discarding is None:
            self._discarding = self._uploader.begin_cleanup(self.discard())
        return self._discarding

    async def discard(self) -> tuple[str, ...]:
        """End the attempt, and delete its objects unless its publish was sent.

        Return the names of the objects that may remain for the collector.
        """
        self._given_up = True
        await self._settle()
        names = tuple(
            self._name(chunk, block, piece)
            for (chunk, block), pieces in self._places.items()
            for piece in range(pieces)
        )
        if self.publish_sent:
            return names
        left: list[str] = []
        for at in range(0, len(names), DELETE_NAMES_MAX):
            try:
                async with asyncio.timeout(DISCARD_S):
                    left += await self._uploader.once.delete(names[at : at + DELETE_NAMES_MAX])
            except ObjectStoreError, TimeoutError:
                return (*left, *names[at:])
        return tuple(left)

    async def _settle(self) -> None:
        # A cancelled put may still take effect after the deletion that follows, so give the puts
        # some time to finish. The collector deletes what remains.
        if self._puts:
            await asyncio.wait(set(self._puts), timeout=self._uploader.settle_s)
        for put in self._puts:
            put.cancel()
        if self._puts:
            await asyncio.wait(set(self._puts))

    async def ensure_number(self) -> None:
        """Lease an upload number, unless this upload has one."""
        if self.number is None:
            self.number = await self._lease()

    def begin_put(
        self, chunk: int, block: int, data: Data, n_bytes: int, digest: asyncio.Future[bytes]
    ) -> _Put:
        """Start to store a block.

        The slot is released when the block is stored, the budget's `n_bytes` when it is also
        hashed.
        """
        assert not self._given_up
        piece = self._places.get((chunk, block), 0)
        assert piece < PIECES_MAX
        self._places[chunk, block] = piece + 1
        name = self._name(chunk, block, piece)
        task = asyncio.ensure_future(self._put(name, data, n_bytes, digest))
        self._puts.add(task)
        task.add_done_callback(self._ended)
        return _Put(piece, task)

    async def _put(
        self, name: str, data: Data, n_bytes: int, digest: asyncio.Future[bytes]
    ) -> None:
        try:
            await self._uploader.store.put(name, data)
            disk = self._uploader.disk
            if disk is not None and (self.is_small or not disk.is_default):
                await disk.put(name, len(data), 0, bytes(data))  # the source may reuse its buffer
        finally:
            self._uploader.slots.release()
            try:
                if not digest.done():
                    await asyncio.wait([digest])
            finally:
                self._uploader.budget.release(n_bytes)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._puts.discard(task)
        if not task.cancelled():
            task.exception()  # mark as retrieved, because the waiter may be gone

    def _name(self, chunk: int, block: int, piece: int) -> str:
        assert self.number is not None
        owner = self._uploader
        return format_name(
            ObjectName(owner.volume, owner.shard, owner.session, self.number, chunk, block, piece)
        )


class _Put(NamedTuple):
    piece: int
    task: asyncio.Task[None]


class _Body:
    """Uploads one source: reads a block and hashes it while earlier blocks are being stored."""

    def __init__(
        self,
        attempt: UploadAttempt,
        source: Source,
        offset: int,
        progress: Progress | None,
        *,
        sha256: bool,
    ) -> None:
        self._attempt = attempt
        self._uploader = attempt._uploader  # noqa: SLF001 - two halves of one upload
        self._source = source
        self._start = offset
        self._offset = offset
        """File offset of the next byte to read."""
        self._progress = progress
        self._hash = hashlib.sha256() if sha256 else None
        self._chunks: dict[int, tuple[list[ObjectPart], list[Extent]]] = {}

    async def run(self, inline_max: int) -> UploadedBody:
        """Upload everything and return the description of the body."""
        n_bytes = self._next_bytes()
        remaining = self._source.remaining
        if remaining is not None and remaining <= inline_max:
            n_bytes = remaining  # an inline body may span two blocks
        data = await self._read(n_bytes)
        held = n_bytes if data else 0
        try:
            last = len(data) < n_bytes or self._source.remaining == 0
            if last:
                await self._source.finish()
            if last and len(data) <= inline_max:
                self._inline(data)
                return self._result()
            held = 0  # `_store` releases it
            self._attempt.is_small = last and not self._start
            if last:
                put = await self._store(data, n_bytes)
                if put is not None:
                    await self._wait(put, len(data))
            else:
                await self._run_parallel(data, n_bytes)
        finally:
            self._uploader.budget.release(held)
        return self._result()

    async def _run_parallel(self, data: Data, n_bytes: int) -> None:
        """Store this block and all following ones in parallel."""
        async with all_or_none() as waiters:
            while data:
                put = await self._store(data, n_bytes)
                if put is not None:
                    waiters.create_task(self._wait(put, len(data)))
                if len(data) < n_bytes or self._source.remaining == 0:
                    break
                data = b""  # free the memory together with the budget of its put
                await asyncio.sleep(0)  # the put begins, and other work gets a turn
                n_bytes = self._next_bytes()
                data = await self._read(n_bytes)
            await self._source.finish()

    async def _read(self, n_bytes: int) -> Data:
        """Read a block. Keep `n_bytes` of the budget for it unless the source is at its end."""
        budget = self._uploader.budget
        await budget.acquire(n_bytes)
        held, timer = n_bytes, None

        def give_back() -> None:
            nonlocal held
            budget.release(held)
            held = 0

        if self._source.remaining is None:
            timer = asyncio.get_running_loop().call_later(QUIET_S, give_back)
        data: Data = b""
        try:
            data = await self._source.read(n_bytes)
        finally:
            if timer is not None:
                timer.cancel()
            if not data:
                give_back()
        if data and not held:
            await budget.acquire(n_bytes)
        return data

    async def _wait(self, put: asyncio.Task[None], n_bytes: int) -> None:
        await shielded(put)
        self._report(n_bytes)

    def _next_bytes(self) -> int:
        """Return the length of the next block, which ends at a block boundary of the file."""
        remaining = self._source.remaining
        if self._offset + (1 if remaining is None else remaining) > FILE_BYTES_MAX:
            raise FileTooLarge(f"{self._source.label} exceeds the maximum size of a file")
        room = BLOCK_BYTES - self._offset % BLOCK_BYTES
        return room if remaining is None else min(room, remaining)

    async def _store(self, data: Data, n_bytes: int) -> asyncio.Task[None] | None:
        """Store a block and hash it at the same time. Takes over `n_bytes` of the budget.

        Return None if the block is a hole, so that nothing is stored.
        """
        assert data
        runs = _data_runs(data) if self._source.sparse else [(0, len(data))]
        stored = data if runs == [(0, len(data))] else b"".join(data[a:b] for a, b in runs)
        if not stored:
            await shielded(self._digest(data, stored))
            self._uploader.budget.release(n_bytes)
            self._offset += len(data)
            self._report(len(data))
            return None
        slot = False
        try:
            await self._attempt.ensure_number()
            await self._uploader.slots.acquire()
            slot = True
            digest = self._digest(data, stored)
            chunk, within = divmod(self._offset, CHUNK_BYTES)
            block = within // BLOCK_BYTES
            put = self._attempt.begin_put(chunk, block, stored, n_bytes, digest)
        except BaseException:
            if slot:
                self._uploader.slots.release()
            self._uploader.budget.release(n_bytes)
            raise
        sums = await shielded(digest)
        parts, extents = self._chunks.setdefault(chunk, ([], []))
        start = 0
        for first, end in runs:
            extents.append(Extent(within + first, end - first, len(parts), start))
            start += end - first
        parts.append(ObjectPart(chunk, block, put.piece, len(stored), sums))
        self._offset += len(data)
        return put.task

    def _inline(self, data: Data) -> None:
        """Store the data in extents, one per chunk, without objects."""
        if self._hash is not None:
            self._hash.update(data)
        rest = bytes(data)
        while rest:
            chunk, within = divmod(self._offset, CHUNK_BYTES)
            piece = rest[: CHUNK_BYTES - within]
            self._chunks[chunk] = ([], [Extent(within, len(piece), data=piece)])
            self._offset += len(piece)
            rest = rest[len(piece) :]
        self._report(len(data))

    def _digest(self, data: Data, stored: Data) -> asyncio.Future[bytes]:
        """Start to hash a block, in a thread for a large SHA-256. Return the sums of `stored`.

        Blocks are hashed in order, because the next one is read only after this one is hashed.
        """
        loop = asyncio.get_running_loop()
        if self._hash is not None and len(data) > HASH_INLINE_BYTES:
            return loop.run_in_executor(self._uploader.threads, self._hash_block, data, stored)
        done: asyncio.Future[bytes] = loop.create_future()
        done.set_result(self._hash_block(data, stored))
        return done

    def _hash_block(self, data: Data, stored: Data) -> bytes:
        if self._hash is not None:
            self._hash.update(data)
        return sums_of(stored)

    def _report(self, n_bytes: int) -> None:
        if self._progress is not None:
            self._progress(n_bytes)

    def _result(self) -> UploadedBody:
        chunks = tuple(
            ChunkMap(index, tuple(parts), tuple(extents))
            for index, (parts, extents) in sorted(self._chunks.items())
        )
        digest = self._hash.digest() if self._hash is not None else b""
        return UploadedBody(self._offset - self._start, digest, chunks)


def _data_runs(data: Data) -> list[tuple[int, int]]:
    """Return (start, end) of the data between holes of SUM_BYTES or more."""
    runs: list[tuple[int, int]] = []
    for at in range(0, len(data), SUM_BYTES):
        end = min(at + SUM_BYTES, len(data))
        if data[at] == 0 and bytes(data[at:end]) == _HOLE[: end - at]:
            continue
        joined = bool(runs) and runs[-1][1] == at
        runs.append((runs.pop()[0] if joined else at, end))
    return runs
