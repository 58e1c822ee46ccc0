"""Publishes the unpublished changes of a file: stores their bytes, then sends the commands.

The results show whether another machine has changed the file, and whether a chunk is crowded.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client.inner import (
    EAGER_CHUNKS,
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
    uploading,
)
from nokv.errors import (
    FileTooLarge,
    GenerationMismatch,
    ObjectStoreUnavailable,
    ResultTooLarge,
    SessionExpired,
    UploadFailed,
)
from nokv.types.commands import (
    TIME_NOW,
    Atomic,
    ClearRange,
    GenerationIs,
    InnerOp,
    Predicate,
    Publish,
    PublishMode,
    SetAttr,
)
from nokv.types.formats import CTIME_FORMAT
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.results import AtomicDone, Made, Published, Result
from nokv.types.values import At, Attr, ChunkMap, Extent
from nokv_fuse.cluster import Requests
from nokv_fuse.files.contents import PERMISSIONS, Contents, Unpublished, pieces
from nokv_fuse.files.early_uploads import EarlyUploads
from nokv_fuse.files.inline_files import inline_limit
from nokv_fuse.files.page_merge import PageMerge

AGAIN_S: Final = 1.0
"""Pause before a failed upload is repeated."""

TURNS_MAX: Final = 16
TURN_S_MAX: Final = 1.0
"""After its n-th conflict, a piece pauses for up to n times as long as its last attempt took."""


class Piece(NamedTuple):
    """The part of a file that one command publishes."""

    chunk: int
    ranges: list[tuple[int, memoryview]]
    """The written ranges: (offset in the chunk, bytes). Empty if only the size changes."""
    ops: tuple[InnerOp, ...]
    """The operations. The bytes are still missing in the one that publishes."""

    @property
    def offset(self) -> int:
        """Offset of the chunk in the file."""
        return self.chunk * CHUNK_BYTES

    @property
    def length(self) -> int:
        """Number of bytes."""
        return sum(len(data) for _, data in self.ranges)

    @property
    def end(self) -> int:
        """Offset in the file after the last byte."""
        offset, data = self.ranges[-1] if self.ranges else (0, b"")
        return self.offset + offset + len(data)


class Source(NamedTuple):
    """What a publish needs of an open file."""

    contents: Contents
    exchange: asyncio.Lock
    """Held from the sending of a command until `contents` knows the result."""
    session: Callable[[], Awaitable[Session | None]]
    """Returns the only session that may publish the changes now; None: any."""
    epoch: int
    """The current one of `page_bases.py`."""
    on_changed: Callable[[], None]
    """Called with the last result, if the file is more than what this mount has shown."""


class Publisher:
    """Publishes the changes that `contents.begin` returned, one piece after the other.

    Args:
        core: the client.
        options: the deadline limits each command, and how long a piece is repeated.
        file: its changes are published afterwards.
        inline: store up to `inline_limit` bytes inline.
        early: uploads of these changes that have begun.
    """

    def __init__(
        self,
        core: Core,
        options: Options,
        file: Source,
        *,
        inline: bool,
        early: EarlyUploads | None,
    ) -> None:
        contents = file.contents
        assert contents.sending is not None
        self._core, self._options, self._file, self._early = core, options, file, early
        self._attr = attr = contents.attr
        """The file after the last piece."""
        self._is_changed = False
        """Whether another machine has changed the file since `contents.attr`."""
        self._is_dated = core.router.format >= CTIME_FORMAT
        self._inline_max = inline_limit(core) if inline else core.volume.inline_max
        ctime_ns = contents.sending.changed_ns if self._is_dated else 0
        self._pieces = plan(At(attr.view, attr.inode), contents.sending, ctime_ns)
        self._merge = PageMerge(core, options, attr, contents.sending, file.epoch)
        self._conflicts = 0
        self._end_s = 0.0

    async def run(self) -> None:
        """Publish all pieces.

        Raises:
            SessionExpired: the locks are lost. What was not published will never be.
            Stale: the file has no name any more.
            OSError: the cluster or the object store refused the changes, or a merge failed.
        """
        for piece in self._pieces:
            self._conflicts = 0
            self._end_s = asyncio.get_running_loop().time() + self._options.deadline_s
            is_published = False
            while not is_published:
                session = await self._file.session()
                async with _repeatable(self._core, self._end_s):
                    is_published = await self._attempt(piece, session)

    async def _attempt(self, piece: Piece, session: Session | None) -> bool:
        """Store and send a piece. Return False if a merge has changed its bytes afterwards."""
        merge, begun_s = self._merge, asyncio.get_running_loop().time()
        stored = await self._early.take(piece.chunk) if self._early is not None else None
        is_mapped = merge.has_pages(piece.offset, piece.ranges)
        is_due = is_mapped and merge.is_due and not self._conflicts
        if is_due and await merge.run(piece.offset, piece.ranges):
            stored = None
        using = nullcontext(stored[0]) if stored else uploading(self._core, self._options, session)
        async with using as upload:
            chunks = (stored[1],) if stored else await _store(upload, piece, self._inline_max)
            op = _operation(piece, upload.number, chunks)
            while not await self._commit(piece, op, upload, is_mapped=is_mapped):
                await self._back_off(begun_s)
                begun_s = asyncio.get_running_loop().time()
                if await merge.run(piece.offset, piece.ranges):
                    return False
        return True

    async def _commit(
        self, piece: Piece, op: InnerOp | Atomic, upload: BodyUpload, *, is_mapped: bool
    ) -> bool:
        """Send a piece. Return False if its mapped pages need a merge first."""
        merge, before = self._merge, self._attr
        unchanged = GenerationIs(At(before.view, before.inode), merge.generation)
        async with self._file.exchange:
            try:
                is_changed, self._attr = await self._send(
                    piece, op, upload, (unchanged,) if is_mapped else ()
                )
            except GenerationMismatch:
                merge.is_due = True
                return False
            merge.generation = self._attr.generation
            merge.is_due |= is_changed
            self._is_changed |= is_changed or bool(merge.changed_pages)
            if piece is self._pieces[-1]:
                changed, dated = self._is_changed, self._is_dated
                self._file.contents.published(self._attr, is_changed=changed, is_dated=dated)
                if changed:
                    self._file.on_changed()
        return True

    async def _back_off(self, begun_s: float) -> None:
        """Pause after a conflict, so that the writers of a file take turns."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._end_s:
            message = "other machines kept changing the pages of the mapping"
            raise OSError(errno.EIO, message)
        self._conflicts += 1
        turns = self._core.rng.uniform(0, min(self._conflicts, TURNS_MAX))
        await asyncio.sleep(turns * min(now_s - begun_s, TURN_S_MAX))

    async def _send(
        self,
        piece: Piece,
        op: InnerOp | Atomic,
        upload: BodyUpload,
        predicates: tuple[Predicate, ...],
    ) -> tuple[bool, Attr]:
        """Run an operation. If its chunk is too crowded, compact the chunk.

        Return whether another machine has changed the file before, and its attributes now.
        """
        core, options, attr = self._core, self._options, self._attr
        start, end = piece.offset, piece.end
        if isinstance(op, Publish) and op.publish_mode == PublishMode.APPEND:
            start, end = attr.size, attr.size + end
        await core.outwait_abandoned(options.deadline_s)  # or a failed publish could follow
        for _ in range(TRIES):
            result = await upload.publish(op, predicates)
            if result.code != ResultTooLarge.code or not await compact_range(
                core, options, attr, start, end
            ):
                break
        values = _values(checked(result))
        for value in values:
            if isinstance(value, Published):
                compact_later(core, options, value, start, end)
        first = values[0]
        # A truncation hides which generation was there before, so it counts as a change.
        before = first.before if isinstance(first, Published) else _attr(first).generation
        return before != attr.generation, _attr(values[-1])


@asynccontextmanager
async def _repeatable(core: Core, end_s: float) -> AsyncIterator[None]:
    """Swallow an error after which the caller should store and send its bytes again."""
    try:
        yield
    except SessionExpired:  # nothing was published, and the next session can do it
        if asyncio.get_running_loop().time() >= end_s:
            raise
    except (UploadFailed, ObjectStoreUnavailable) as error:
        if not may_repeat(core, error, end_s):
            raise
        await asyncio.sleep(AGAIN_S)


def may_repeat(core: Core, error: OSError, end_s: float) -> bool:
    """Return whether a failed upload is worth repeating before a time of the event loop."""
    is_down = any(isinstance(one, ObjectStoreUnavailable) for one in (error, error.__cause__))
    # The store's own retries end up to one pause before their deadline.
    pause_s = core.storage.retries.backoff_max_s
    return is_down and asyncio.get_running_loop().time() + pause_s < end_s


async def publish_name(requests: Requests, contents: Contents, directory: At, name: bytes) -> Attr:
    """Store a file that has no name yet, and create it with one command.

    Raises:
        FileTooLarge: its map does not fit a command.
        NokvError: the cluster or the object store refused the file.
    """
    attr = contents.shown()
    if attr.size > EAGER_CHUNKS * CHUNK_BYTES:
        raise FileTooLarge
    core, mode = await requests.home(directory), attr.mode & PERMISSIONS
    owner = SetAttr(
        replace(directory, path=(name,)),
        mode=mode,
        uid=attr.uid,
        gid=attr.gid,
        atime_ns=attr.atime_ns,
        mtime_ns=attr.mtime_ns,
    )
    end_s = asyncio.get_running_loop().time() + requests.options.deadline_s
    while True:
        async with _repeatable(core, end_s), uploading(core, requests.options) as upload:
            await upload.upload(_blocks(contents, attr.size))
            create = upload.op(directory, name, PublishMode.CREATE, file_mode=mode)
            return _attr(_values(checked(await upload.publish(Atomic((create, owner)))))[-1])


async def _blocks(contents: Contents, size: int) -> AsyncIterator[bytes]:
    assert contents.sending is not None
    for offset in range(0, size, BLOCK_BYTES):
        block = bytearray(min(BLOCK_BYTES, size - offset))
        contents.sending.ranges.copy_to(block, offset)
        yield bytes(block)


def plan(at: At, changes: Unpublished, ctime_ns: int = 0) -> list[Piece]:
    """Return the commands that publish changes, one for each chunk.

    So no upload remains in flight for long, and a file can be larger than the map that fits one
    command. The first command also cuts the file, the last one sets its attributes.

    With `ctime_ns`, the last command sets that ctime, and each other one an earlier ctime.
    """
    mode = PublishMode.APPEND if changes.append else PublishMode.PATCH
    ops: list[Publish | SetAttr] = []
    if changes.cut == 0:
        mode = PublishMode.REPLACE
    elif changes.cut is not None:
        ops.append(SetAttr(at, size=changes.cut))
    attributes = dict(changes.attributes)
    if "mode" in attributes:
        attributes["mode"] &= PERMISSIONS
    mtime_ns = attributes.pop("mtime_ns") if changes.has_body else TIME_NOW
    todo = list(pieces(changes)) or [(0, [])]
    found: list[Piece] = []
    for number, (index, ranges) in enumerate(todo, 1):
        piece = Piece(index, ranges, ())
        if changes.has_body:
            size = piece.end if changes.append or number < len(todo) else changes.end
            clears = changes.clears_set_id
            ops.append(
                Publish(at, b"", mode, 0, size, 0, (), mtime_ns=mtime_ns, clear_set_id=clears)
            )
        if attributes and number == len(todo):
            ops.append(SetAttr(at, **attributes))
        if ctime_ns:
            ops = [replace(op, ctime_ns=ctime_ns - len(todo) + number) for op in ops]
        found.append(piece._replace(ops=tuple(ops)))
        mode, ops = PublishMode.PATCH, []
    return found


async def _store(upload: BodyUpload, piece: Piece, inline_max: int) -> tuple[ChunkMap, ...]:
    """Store the bytes of a piece, and return their map. It contains up to `inline_max` itself."""
    if piece.length > inline_max:
        return (await pack(upload, piece.chunk, piece.ranges),)
    extents = tuple(Extent(offset, len(data), data=bytes(data)) for offset, data in piece.ranges)
    return (ChunkMap(piece.chunk, (), extents),) if extents else ()


def _operation(piece: Piece, upload: int, chunks: tuple[ChunkMap, ...]) -> InnerOp | Atomic:
    """Return the complete operation of a piece."""
    ops = tuple(
        replace(op, upload=upload, chunks=chunks) if isinstance(op, Publish) else op
        for op in piece.ops
    )
    return ops[0] if len(ops) == 1 else Atomic(ops)


async def clear(
    requests: Requests, at: At, offset: int, length: int, session: Session | None
) -> Attr:
    """Let a range of a file read as zeros, and return its attributes.

    Args:
        requests: the client.
        at: the file. Its changes are published.
        offset, length: the range, which lies in the file.
        session: the only session that may change the file; None: any.
    """
    core, options = await requests.home(at), requests.options
    end = offset + length
    for _ in range(TRIES):
        try:
            result = await requests.do(ClearRange(at, offset, length), session=session)
            break
        except ResultTooLarge:  # the hole splits an extent of a crowded chunk
            reply = await requests.attributes(at)
            await compact_range(core, options, reply.attr, offset, end)
    else:
        raise ResultTooLarge
    done = expect(result.value, Published)
    compact_later(core, options, done, offset, end)
    return _attr(done)


def _values(result: Result) -> tuple[object, ...]:
    """Return the results of the operations of a command."""
    value = result.value
    return value.values if isinstance(value, AtomicDone) else (value,)


def _attr(value: object) -> Attr:
    """Return the attributes after an operation."""
    return expect(value.attr if isinstance(value, Made | Published) else None, Attr)
