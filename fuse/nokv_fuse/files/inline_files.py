"""Moves small files from the metadata to the object store, after close(2) has returned.

Such a file is durable already. A move that fails costs only room in the metadata.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client.inner import BodyUpload, pack, uploading
from nokv.concurrency.tasks import in_parallel
from nokv.types.commands import Publish, PublishMode
from nokv.types.formats import FOLD_BODY_FORMAT
from nokv.types.values import At, Attr
from nokv_fuse.cluster import Requests
from nokv_fuse.files.contents import Contents
from nokv_fuse.files.publishing import inline_limit

FILES_MAX: Final = 64
"""Files that wait for their move. Further ones are stored before close(2) returns."""

BATCH: Final = 16
"""Files whose commands are sent together, so that they share a commit."""

COLLECT_S: Final = 0.2
"""How long a file waits for others."""

AGAIN_S: Final = 5.0
"""The pause after a failure, and how long `finish` waits."""


class Inline(NamedTuple):
    """The first bytes of a file, and its attributes after their publish."""

    attr: Attr
    data: bytes


class InlineFiles:
    """The files above the volume's `inline_max` that this mount has published inline."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._files: dict[At, Inline] = {}
        self._task: asyncio.Task[None] | None = None
        self._due = asyncio.Event()
        self._is_failing = False

    def choose(self, contents: Contents) -> bytes:
        """Return the bytes that are being published if they may be moved later, else b""."""
        changes, core = contents.sending, self._requests.core
        assert changes is not None
        if not core.volume.inline_max < changes.end <= inline_limit(core):
            return b""
        if contents.attr.size or not changes.cover(0, changes.end):
            return b""
        if self._is_failing or len(self._files) >= FILES_MAX:
            return b""
        # That format cannot move bytes, and the volume's key does not protect the metadata.
        if core.router.format < FOLD_BODY_FORMAT or core.volume.kms_key:
            return b""
        data = bytearray(changes.end)
        changes.ranges.copy_to(data, 0)
        return bytes(data)

    def add(self, attr: Attr, data: bytes) -> None:
        """Move the bytes of `choose` soon. `attr` is the result of their publish."""
        self._files[At(attr.view, attr.inode)] = Inline(attr, data)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        if len(self._files) >= BATCH:
            self._due.set()

    @property
    def is_moving(self) -> bool:
        """Whether files wait that will probably be moved soon."""
        return bool(self._files) and not self._is_failing

    async def finish(self) -> None:
        """Move the waiting files now, unless the store or the cluster fails."""
        if self._task is not None and self.is_moving:
            self._due.set()
            await asyncio.wait([self._task], timeout=AGAIN_S)

    async def close(self) -> None:
        """Leave the remaining files inline."""
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while self._files:
            if len(self._files) < BATCH:
                with suppress(TimeoutError):
                    async with asyncio.timeout(COLLECT_S):
                        await self._due.wait()
            self._due.clear()
            await self._move(dict(islice(self._files.items(), BATCH)))
            if self._is_failing:
                await asyncio.sleep(AGAIN_S)

    async def _move(self, batch: dict[At, Inline]) -> None:
        requests, stored = self._requests, list[tuple[BodyUpload, Publish]]()

        async def store(at: At) -> None:
            attr, data = batch[at]
            with suppress(OSError):
                core = await requests.home(at)
                upload = await stack.enter_async_context(uploading(core, requests.options))
                mode, chunks = PublishMode.FOLD, (await pack(upload, 0, [(0, data)]),)
                op = Publish(at, b"", mode, 0, len(data), upload.number, chunks, attr.generation)
                stored.append((upload, replace(op, body=attr.body)))

        async def send(upload: BodyUpload, op: Publish) -> None:
            with suppress(OSError):
                await upload.publish(op)  # a refusal is final: the file was removed or rewritten
                if batch.pop(op.parent) is self._files[op.parent]:
                    del self._files[op.parent]

        async with AsyncExitStack() as stack:
            await in_parallel(list(batch), store, BATCH)
            await in_parallel(stored, lambda one: send(*one), BATCH)
        self._is_failing = bool(batch)
