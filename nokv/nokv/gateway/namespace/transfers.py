"""Move the bytes of objects, within memory limits that hold for all tokens together."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final
from weakref import WeakKeyDictionary

from nokv.client.inner import Core, OpenBody, uploading
from nokv.gateway.namespace.changes import Target
from nokv.gateway.namespace.objects import Properties
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.payload import SMALL_BYTES, Contents
from nokv.objects.interface import Data
from nokv.objects.memory_budget import ByteBudget
from nokv.types.commands import InnerOp, PublishMode
from nokv.types.limits import BLOCK_BYTES, SUM_BYTES
from nokv.types.values import At

UPLOAD_BYTES: Final = 16 * BLOCK_BYTES
"""Blocks on their way to the store. A slow client's unfinished block does not count."""
RECEIVING_MAX: Final = 24
"""Large bodies that are received at a time, each into one block."""
RECEIVING_PER_TOKEN_MAX: Final = 16
TURN_S: Final = 50.0
"""How long a body waits for its turn. The AWS SDKs give up after a minute."""
READ_BLOCKS: Final = 20
"""Blocks that all downloads hold together."""
AHEAD_BLOCKS_MAX: Final = 8
STEP_BYTES: Final = 2 * SUM_BYTES
"""A download that gets no block reads in such steps, so it never waits for a slow client."""


class Transfers:
    """The uploads and downloads of one gateway."""

    def __init__(self) -> None:
        self.upload_budget: Final = ByteBudget(UPLOAD_BYTES)
        self.received_bytes = self.sent_bytes = 0
        self._free_blocks = READ_BLOCKS
        self._turns = asyncio.Semaphore(RECEIVING_MAX)
        self._turns_of = WeakKeyDictionary[Core, asyncio.Semaphore]()

    @asynccontextmanager
    async def turn(self, core: Core, size: int) -> AsyncIterator[None]:
        """Wait until the client of a token may receive a body of this size."""
        async with AsyncExitStack() as held:
            if size > SMALL_BYTES:
                own = self._turns_of.setdefault(core, asyncio.Semaphore(RECEIVING_PER_TOKEN_MAX))
                try:
                    async with asyncio.timeout(TURN_S):
                        await held.enter_async_context(own)
                        await held.enter_async_context(self._turns)
                except TimeoutError:
                    raise S3Error("SlowDown", "too many uploads are running") from None
            yield

    async def write(
        self, target: Target, contents: Contents, headers: dict[str, str]
    ) -> tuple[Properties, int]:
        """Store contents under a planned key. Return the object's properties and mtime."""
        if target.is_marker:
            async for block in contents.blocks():
                if block:
                    raise S3Error("InvalidRequest", "a key that ends in '/' cannot have contents")
            properties = Properties(contents.etag, headers, (), contents.checksum)
            return properties, await target.commit(None, properties)
        is_small = contents.size <= SMALL_BYTES
        if not is_small:
            target.use_new_inode()
            await target.need_writable()
        async with uploading(target.core, target.bucket.options) as upload:
            async with self.turn(target.bucket.core, contents.size):
                source = await contents.whole() if is_small else contents.blocks()
                await upload.upload(source, sha256=is_small, progress=self._count)
            properties = Properties(contents.etag, headers, (), contents.checksum)

            def make(at: At, name: bytes, mode: int) -> InnerOp:
                how = PublishMode.REPLACE if target.keeps_inode else PublishMode.CREATE
                return upload.op(at, name, how, file_mode=mode)

            return properties, await target.commit(make, properties, upload)

    def _count(self, n_bytes: int) -> None:
        self.received_bytes += n_bytes

    async def read(self, body: OpenBody | None, start: int, end: int) -> AsyncGenerator[memoryview]:
        """Yield a range of a body, and close it. Only that range is fetched."""
        if body is None:
            return
        ahead: deque[asyncio.Task[Data]] = deque()
        try:
            while ahead or start < end:
                while end - start > STEP_BYTES and len(ahead) < min(
                    AHEAD_BLOCKS_MAX, self._free_blocks
                ):
                    size = min(end - start, BLOCK_BYTES - start % BLOCK_BYTES)
                    ahead.append(asyncio.create_task(body.view(start, size)))
                    start, self._free_blocks = start + size, self._free_blocks - 1
                if ahead:
                    yield self._sending(await ahead[0])
                    ahead.popleft()
                    self._free_blocks += 1
                else:
                    size = min(end - start, STEP_BYTES - start % SUM_BYTES)
                    yield self._sending(await body.view(start, size))
                    start += size
        finally:
            body.close()
            self._free_blocks += len(ahead)
            for task in ahead:
                task.cancel()
            await asyncio.gather(*ahead, return_exceptions=True)

    def _sending(self, data: Data) -> memoryview:
        self.sent_bytes += len(data)
        return memoryview(data)
