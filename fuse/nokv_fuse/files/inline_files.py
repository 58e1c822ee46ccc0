"""Which writes are stored inline, and how small files then move to the object store.

A file moves after close(2) has returned. It is durable already, so a move that fails costs only
room in the metadata.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import islice
from typing import Final, NamedTuple

from nokv.client.inner import BodyUpload, Core, pack, uploading
from nokv.concurrency.tasks import in_parallel
from nokv.types.commands import Op, Publish, PublishMode
from nokv.types.formats import CLOSED_FILES_FORMAT, FOLD_BODY_FORMAT
from nokv.types.inline import MoveClosed
from nokv.types.limits import INLINE_BYTES_CAP
from nokv.types.values import At, Attr
from nokv_fuse.cluster import Requests
from nokv_fuse.files.contents import Contents

SYNCED: Final = 8
"""After fsync(2), up to this multiple of the volume's `inline_max` is stored inline. So a database
waits for one commit, and not for the store. Later writes move these bytes to the store."""

FILES_MAX: Final = 64
"""Files that wait for their move. Further ones are stored before close(2) returns."""

BATCH: Final = 32
"""Files that move together. They share a commit, and those of one view share a pack."""

COLLECT_S: Final = 1.0
"""How long a file waits for others."""

AGAIN_S: Final = 5.0
"""The pause after a failure, and how long `finish` waits."""


def inline_limit(core: Core) -> int:
    """Return how many bytes may be stored inline, so that a program does not wait for the store."""
    return min(SYNCED * core.volume.inline_max, INLINE_BYTES_CAP)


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
        self._is_failing = self._is_urgent = False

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

    def hurry(self) -> None:
        """Move the waiting files without waiting for others."""
        self._is_urgent = True
        self._due.set()

    async def finish(self) -> None:
        """Move the waiting files now, unless the store or the cluster fails."""
        if self._task is not None and self.is_moving:
            self.hurry()
            await asyncio.wait([self._task], timeout=AGAIN_S)

    async def close(self) -> None:
        """Leave the remaining files inline."""
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while self._files:
            if len(self._files) < BATCH and not self._is_urgent:
                self._due.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(COLLECT_S):
                        await self._due.wait()
            await self._move(dict(islice(self._files.items(), BATCH)))
            if self._is_failing:
                await asyncio.sleep(AGAIN_S)
        self._is_urgent = False

    async def _move(self, batch: dict[At, Inline]) -> None:
        requests, stored = self._requests, list[tuple[list[At], BodyUpload, Op]]()
        groups: dict[tuple[Core, int, int], list[At]] = {}
        with suppress(OSError):
            for at in sorted(batch, key=lambda at: at.inode):
                core = await requests.home(at)
                # A token could read its part of a pack only through a node, and not cache it.
                is_alone = core.caller.token or core.router.format < CLOSED_FILES_FORMAT
                groups.setdefault((core, at.view, at.inode if is_alone else 0), []).append(at)

        async def store(key: tuple[Core, int, int]) -> None:
            core, files = key[0], groups[key]
            with suppress(OSError):
                upload = await stack.enter_async_context(uploading(core, requests.options))
                stored.append(
                    (files, upload, await _store(core, upload, [batch[at] for at in files]))
                )

        async def send(files: list[At], upload: BodyUpload, op: Op) -> None:
            with suppress(OSError):
                await upload.publish(op)  # a refusal is final: the files were removed or rewritten
                for at in files:
                    if batch.pop(at) is self._files[at]:
                        del self._files[at]

        async with AsyncExitStack() as stack:
            await in_parallel(list(groups), store, BATCH)
            await in_parallel(stored, lambda one: send(*one), BATCH)
        self._is_failing = bool(batch)


async def _store(core: Core, upload: BodyUpload, files: list[Inline]) -> Op:
    """Store files of one view as one object, and return the command that points them to it."""
    chunk = await pack(upload, 0, [(0, b"".join(one.data for one in files))])
    if core.router.format < CLOSED_FILES_FORMAT:
        ((attr, data),) = files
        at, mode = At(attr.view, attr.inode), PublishMode.FOLD
        return Publish(
            at, b"", mode, 0, len(data), upload.number, (chunk,), attr.generation, body=attr.body
        )
    (part,) = chunk.parts
    moved = tuple((attr.inode, attr.body, attr.generation, len(data)) for attr, data in files)
    return MoveClosed(files[0].attr.view, moved, upload.number, part.sums)
