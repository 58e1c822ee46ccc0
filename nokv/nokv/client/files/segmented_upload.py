"""Upload of files over 32 GiB in segments, because their map exceeds one command.

Each segment has its own upload number. The first one creates a staged file, the others patch it,
and one swap makes the complete file visible. Such a file has no SHA-256; its blocks are verified by
their checksums as always.
"""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.files.kept_rights import keep_rights
from nokv.client.files.stage import staged
from nokv.client.files.upload import (
    BodyUpload,
    Carried,
    FileInfo,
    propose_uploads,
    uploading,
)
from nokv.client.paths import AnyPath, split
from nokv.objects.transfer.upload import Progress
from nokv.objects.transfer.upload_sources import Source, open_source
from nokv.types.commands import (
    TIME_NOW,
    Atomic,
    InnerOp,
    Op,
    Predicate,
    PublishMode,
    SetAttr,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import AtomicDone, Published, Result
from nokv.types.values import At
from nokv.wire.codec import checked, expect

SEGMENT_BYTES: Final = 512 * CHUNK_BYTES
"""32 GiB, whose map takes about 1.4 MB. A multiple of the chunk size, so no object spans chunks."""

Place = Callable[[BodyUpload, int], Awaitable[Published]]
"""Publishes an uploaded segment at an offset of the file."""


class _Segment:
    """Yields the next bytes of a source, up to the end of a segment."""

    def __init__(self, source: Source, n_bytes: int) -> None:
        self.sparse = source.sparse
        self._source = source
        self._left = n_bytes

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while self._left:
            data = bytes(await self._source.read(min(self._left, BLOCK_BYTES)))
            if not data:
                return
            self._left -= len(data)
            yield data


async def upload_segments(
    core: Core,
    options: Options,
    session: Session,
    local: os.PathLike[str],
    before: os.stat_result,
    place: Place,
    progress: Progress | None,
) -> Published:
    """Upload and publish a local file segment by segment. Return the last result.

    Raises:
        UploadFailed, SourceChanged, SessionExpired: segments already published remain.
    """
    uploader = await core.uploader(session)
    placed: Published | None = None
    with uploader.using() as threads:
        source = await open_source(local, threads, before=before)
        try:
            for offset in range(0, before.st_size, SEGMENT_BYTES):
                async with uploading(core, options, session) as upload:
                    n_bytes = min(SEGMENT_BYTES, before.st_size - offset)
                    await upload.upload(
                        _Segment(source, n_bytes),
                        offset=offset,
                        inline=False,
                        sha256=False,
                        progress=progress,
                    )
                    if offset + n_bytes == before.st_size:
                        await source.finish()
                    placed = await place(upload, offset)
        finally:
            await source.close()
    assert placed is not None, "a body of several segments is not empty"
    return placed


def segment_op(
    upload: BodyUpload, parent: At, name: bytes, offset: int, file_mode: int, mtime_ns: int
) -> InnerOp:
    """Return the command for a segment: the first one creates the file, others patch it."""
    assert upload.body is not None
    if offset == 0 and name:
        return upload.op(parent, name, PublishMode.CREATE, file_mode=file_mode, mtime_ns=mtime_ns)
    end = offset + upload.body.length
    return upload.op(parent, name, PublishMode.PATCH, size=end, mtime_ns=mtime_ns)


async def write_large(
    core: Core,
    options: Options,
    path: AnyPath,
    local: os.PathLike[str],
    before: os.stat_result,
    *,
    mode: int,
    create: bool,
    predicates: tuple[Predicate, ...],
    mtime_ns: int = TIME_NOW,
    progress: Progress | None = None,
) -> FileInfo:
    """Publish a large local file at `path`, replacing an existing file.

    Unlike `write_bytes` of a smaller file, this creates a new inode. If the path is a symbolic
    link, it replaces the link itself.

    Raises:
        NokvError: the errors of `AsyncClient.write_bytes`. Only after DeadlineExceeded may the file
            still become visible.
    """
    parent, name = split(path)
    above = At(0, 1, parent)
    directory = await query(core, options, GetAttr(above), AttrReply)
    view = directory.attr.view  # the stage must lie in the target's view
    session = await core.session(options.deadline_s)
    begin = StageBegin(view, stat.S_IFREG | mode, above, name)
    async with staged(core, session, begin, options.deadline_s) as stage:
        root = stage.root

        async def send(op: Op, carried: Carried, when: tuple[Predicate, ...] = ()) -> Result:
            return checked(
                await propose_uploads(core, session, op, [carried], when, options.deadline_s)
            )

        async def place(upload: BodyUpload, offset: int) -> Published:
            op = segment_op(upload, root, b"", offset, mode, mtime_ns)
            return expect((await send(op, upload)).value, Published)

        await upload_segments(core, options, session, local, before, place, progress)
        kind = StageMode.CREATE if create else StageMode.REPLACE
        ops: list[InnerOp] = []
        if mtime_ns != TIME_NOW:
            ops.append(SetAttr(root, mtime_ns=mtime_ns))
        ops.append(StageSwap(root.view, root.inode, above, name, int(kind)))
        rights = [] if create else await keep_rights(core, options, above, name)
        result = await send(Atomic((*ops, *rights)), stage, predicates)
    done = expect(expect(result.value, AtomicDone).values[len(ops) - 1], Published)
    return FileInfo(done.generation, "", before.st_size, done.inode)
