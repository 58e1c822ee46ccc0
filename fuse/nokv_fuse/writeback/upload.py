"""Stores the bytes of a sealed batch, and sends it as one command."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from nokv.client.inner import (
    TRIES,
    BodyUpload,
    Core,
    Options,
    Session,
    checked,
    compact_later,
    compact_range,
    expect,
    pack,
    propose_uploads,
)
from nokv.concurrency.tasks import all_or_none
from nokv.errors import ResultTooLarge
from nokv.types.commands import Pack, Publish, PublishMode, PublishPacked, Replay, SetAttr, Step
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, SUM_BYTES
from nokv.types.results import Published, Replayed
from nokv.types.values import At, Attr, ChunkMap, Extent
from nokv_fuse.files.contents import PERMISSIONS, pieces
from nokv_fuse.writeback.batch import Body, new_inode

INLINE_BYTES: Final = 1 << 20
"""Of one batch. With them, its command remains far below the limit."""

_CREATE, _REPLACE, _PATCH = map(int, (PublishMode.CREATE, PublishMode.REPLACE, PublishMode.PATCH))

Ranges = list[tuple[int, memoryview]]


class BatchUpload:
    """The steps of a batch with their objects, which belong to one session.

    End it with `release`.
    """

    def __init__(self, core: Core, options: Options, session: Session) -> None:
        self.session: Final = session
        self._core = core
        self._options = options
        self._steps: list[Step] = []
        self._packs: list[Step] = []
        """They are declared before all other steps."""
        self._uploads: list[BodyUpload] = []
        self._patches: list[tuple[int, Attr, int]] = []
        """Each step that writes into an existing chunk, the file, and where the chunk begins."""
        self._inline_bytes = 0

    async def store(self, drafts: Sequence[Step | Body], inline_max: int) -> None:
        """Make the steps. Files up to `inline_max` need no object, and small ones share one."""
        large: list[tuple[int, int, Ranges]] = []
        packs: list[list[tuple[int, memoryview]]] = []
        room = 0
        for draft in drafts:
            if isinstance(draft, Step):
                self._steps.append(draft)
                continue
            for at, chunk, ranges in self._add(draft, inline_max):
                op, data = self._steps[at].op, ranges[0][1]
                is_whole = isinstance(op, Publish) and op.publish_mode != _PATCH
                if not is_whole or not len(data) == draft.attr.size <= SUM_BYTES:
                    large.append((at, chunk, ranges))
                    continue
                if len(data) > room:
                    packs.append([])
                    room = BLOCK_BYTES
                packs[-1].append((at, data))
                room -= len(data)
        async with all_or_none() as uploads:
            for one in large:
                uploads.create_task(self._store_ranges(*one))
            for files in packs:
                uploads.create_task(self._store_pack(files))

    def _add(self, body: Body, inline_max: int) -> list[tuple[int, int, Ranges]]:
        """Add one publish for each chunk. Return step, chunk and bytes of those with objects."""
        time_ns, attr, changes, place = body
        steps, at, missing = self._steps, At(attr.view, attr.inode), []
        mode = _CREATE if place else _REPLACE if changes.cut == 0 else _PATCH
        is_patch = mode == _PATCH
        if is_patch and changes.cut is not None:
            steps.append(Step(time_ns, SetAttr(at, size=changes.cut)))
        for index, ranges in list(pieces(changes)) or [(0, [])]:
            chunks: tuple[ChunkMap, ...] = ()
            length = sum([len(data) for _, data in ranges])
            if length > min(inline_max, INLINE_BYTES - self._inline_bytes):
                missing.append((len(steps), index, ranges))
            elif ranges:
                self._inline_bytes += length
                extents = [Extent(start, len(data), -1, 0, bytes(data)) for start, data in ranges]
                chunks = (ChunkMap(index, (), tuple(extents)),)
            if is_patch and ranges:
                self._patches.append((len(steps), attr, index * CHUNK_BYTES))
            parent, name = place or (at, b"")
            permissions = attr.mode & PERMISSIONS
            op = Publish(
                parent, name, mode, permissions, attr.size, 0, chunks, 0, b"", attr.mtime_ns
            )
            steps.append(Step(time_ns, op, new_inode(attr) if place else None))
            mode, place, time_ns = _PATCH, None, attr.ctime_ns
        return missing

    def _upload(self) -> BodyUpload:
        self._uploads.append(BodyUpload(self._core, self.session, self._options.deadline_s))
        return self._uploads[-1]

    async def _store_ranges(self, at: int, chunk: int, ranges: Ranges) -> None:
        upload, step = self._upload(), self._steps[at]
        stored = await pack(upload, chunk, ranges)
        op = replace(step.op, upload=upload.number, chunks=(stored,))
        self._steps[at] = replace(step, op=op)

    async def _store_pack(self, files: list[tuple[int, memoryview]]) -> None:
        upload, offset = self._upload(), 0
        joined, digests = await asyncio.to_thread(_joined, [data for _, data in files])
        await upload.upload(joined, inline=False, sha256=False)
        assert upload.body is not None
        part = upload.body.chunks[0].parts[0]
        self._packs.append(Step(0, Pack(upload.number, part.length, part.sums)))
        for (at, data), digest in zip(files, digests, strict=True):
            step = self._steps[at]
            op = expect(step.op, Publish)
            # With a digest, readers on other machines would take a rewritten file for another one.
            sha256 = digest if step.new else b""
            packed = PublishPacked(
                *(op.parent, op.name, op.publish_mode, op.mode, op.size),
                *(upload.number, offset, 0, sha256, op.mtime_ns),
            )
            self._steps[at] = Step(step.time_ns, packed, step.new)
            offset += len(data)

    async def send(self, root: At, fencing_number: int, number: int, uid: int) -> Replayed:
        """Commit the batch for a user. If a chunk is too crowded, compact it first."""
        core, options = self._core, self._options
        op = Replay(root, fencing_number, number, (*self._packs, *self._steps))
        for _ in range(TRIES):
            result = await propose_uploads(
                core, self.session, op, self._uploads, (), options.deadline_s, uid
            )
            if result.code != ResultTooLarge.code:
                break
            for _, attr, start in self._patches:
                await compact_range(core, options, attr, start, start + CHUNK_BYTES)
        done = expect(checked(result).value, Replayed)
        for at, _, start in self._patches if done.values else ():
            published = expect(done.values[len(self._packs) + at], Published)
            compact_later(core, options, published, start, start + CHUNK_BYTES)
        return done

    def release(self) -> None:
        """End the uploads, and delete their objects unless they were sent."""
        for upload in self._uploads:
            upload.give_up()


def _joined(files: list[memoryview]) -> tuple[bytes, list[bytes]]:
    """Return a pack, and the digest with which a reader can fetch each file alone."""
    return b"".join(files), [hashlib.sha256(data).digest() for data in files]
