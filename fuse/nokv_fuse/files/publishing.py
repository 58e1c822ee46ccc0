"""Publishes the unpublished changes of a file: stores their bytes, then sends the command.

Its result shows whether another machine has changed the file, and whether a chunk is crowded.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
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
    propose_uploads,
    uploading,
)
from nokv.concurrency.tasks import in_parallel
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
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, COMMAND_BYTES_MAX
from nokv.types.results import AtomicDone, Made, Published, Result
from nokv.types.values import At, Attr, ChunkMap, Extent
from nokv_fuse.cluster import Requests
from nokv_fuse.files.contents import PERMISSIONS, Contents, Unpublished, pieces
from nokv_fuse.files.early_uploads import EarlyUploads, Stored
from nokv_fuse.files.inline_files import inline_limit
from nokv_fuse.files.page_merge import PageMerge

AGAIN_S: Final = 1.0
"""Pause before a failed upload is repeated."""

UPLOADS_AT_ONCE: Final = 16

INLINE_BYTES_MAX: Final = COMMAND_BYTES_MAX // 4
"""For all pieces of a command together."""

TURNS_MAX: Final = 16
TURN_S_MAX: Final = 1.0
"""After its n-th conflict, a publish pauses for up to n times as long as its last attempt took."""


class Piece(NamedTuple):
    """The part of a publish that lies in one chunk."""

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
    uid: int
    """The user who has made the last change."""


class Publisher:
    """Publishes the changes that `contents.begin` returned, with one command.

    So a reader never sees a later write without an earlier one, such as a header without its data.

    Args:
        core: the client.
        options: the deadline limits the command, and how long its uploads are repeated.
        file: its changes are published afterwards.
        inline: store up to `inline_limit` bytes of a chunk inline.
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
        changes = file.contents.sending
        assert changes is not None
        self._core, self._options, self._file, self._early = core, options, file, early
        self._attr = attr = file.contents.attr
        self._at = At(attr.view, attr.inode)
        self._is_dated = core.router.format >= CTIME_FORMAT
        self._pieces = plan(self._at, changes, changes.changed_ns if self._is_dated else 0)
        self._inline_max = min(
            inline_limit(core) if inline else core.volume.inline_max,
            INLINE_BYTES_MAX // len(self._pieces),
        )
        self._stored: dict[int, Stored] = {}
        """The uploads that have the present bytes of their pieces, by chunk."""
        self._merge = (
            PageMerge(core, options, attr, changes, file.epoch) if changes.mapped else None
        )
        self._conflicts = 0
        self._end_s = asyncio.get_running_loop().time() + options.deadline_s

    async def run(self) -> None:
        """Store the bytes, and send the command.

        Raises:
            SessionExpired: the locks are lost, so nothing was published.
            Stale: the file has no name any more.
            OSError: the cluster or the object store refused the changes, or a merge failed.
        """
        try:
            while True:
                session = await self._file.session()
                begun_s = asyncio.get_running_loop().time()
                async with _repeatable(self._core, self._end_s):
                    session = await self._prepare(session)
                    if await self._commit(session):
                        return
                    await self._back_off(begun_s)
        finally:
            for upload, _ in self._stored.values():
                await upload.release()

    async def _prepare(self, session: Session | None) -> Session:
        """Merge the pieces if that is due, and store those that lack an upload in the session."""
        for piece in self._pieces:
            if self._early is not None and (stored := await self._early.take(piece.chunk)):
                self._stored[piece.chunk] = stored
        if self._merge is not None and self._merge.is_due:
            await self._merge.run(self._discard)
        session = session or await self._core.session(self._options.deadline_s)
        session.check()
        for chunk in [n for n, one in self._stored.items() if one[0].session is not session]:
            self._discard(chunk)
        missing = [
            one
            for one in self._pieces
            if one.length > self._inline_max and one.chunk not in self._stored
        ]
        await in_parallel(missing, partial(self._store, session), UPLOADS_AT_ONCE)
        return session

    async def _store(self, session: Session, piece: Piece) -> None:
        upload = BodyUpload(self._core, session, self._options.deadline_s)
        try:
            self._stored[piece.chunk] = upload, await pack(upload, piece.chunk, piece.ranges)
        except BaseException:
            await upload.release()
            raise

    def _discard(self, chunk: int) -> None:
        if chunk in self._stored:
            self._stored.pop(chunk)[0].give_up()

    async def _commit(self, session: Session) -> bool:
        """Send the command. Return False if mapped pages need a merge first."""
        merge, contents = self._merge, self._file.contents
        predicates = () if merge is None else (GenerationIs(self._at, merge.generation),)
        async with self._file.exchange:
            result = await self._send(session, predicates)
            if merge is not None and result.code == GenerationMismatch.code:
                merge.is_due = True
                return False
            values = _values(checked(result))
            published = (one for one in values if isinstance(one, Published))
            for piece, done in zip(self._pieces, published, strict=False):
                compact_later(self._core, self._options, done, *self._span(piece))
            first = values[0]
            # A truncation hides which generation was there before, so it counts as a change.
            before = first.before if isinstance(first, Published) else _attr(first).generation
            is_changed = before != self._attr.generation or bool(merge and merge.has_changed)
            contents.published(_attr(values[-1]), is_changed=is_changed, is_dated=self._is_dated)
            if is_changed:
                self._file.on_changed()
        return True

    async def _send(self, session: Session, predicates: tuple[Predicate, ...]) -> Result:
        """Return the result of the command. If a chunk is too crowded for it, compact that."""
        core, options = self._core, self._options
        ops = [op for one in self._pieces for op in _operations(one, self._stored.get(one.chunk))]
        op = ops[0] if len(ops) == 1 else Atomic(tuple(ops))
        uploads = [upload for upload, _ in self._stored.values()]
        await core.outwait_abandoned(options.deadline_s)  # or a failed publish could follow
        for _ in range(TRIES):
            result = await propose_uploads(
                core, session, op, uploads, predicates, options.deadline_s, self._file.uid
            )
            if result.code != ResultTooLarge.code:
                break
            for piece in self._pieces:
                if not await compact_range(core, options, self._attr, *self._span(piece)):
                    return result
        return result

    def _span(self, piece: Piece) -> tuple[int, int]:
        """Return the offsets in the file between which a piece lies."""
        first = piece.ops[0]
        if isinstance(first, Publish) and first.publish_mode == PublishMode.APPEND:
            return self._attr.size, self._attr.size + piece.end
        return piece.offset, piece.end

    async def _back_off(self, begun_s: float) -> None:
        """Pause after a conflict, so that the writers of a file take turns."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._end_s:
            message = "other machines kept changing the pages of the mapping"
            raise OSError(errno.EIO, message)
        self._conflicts += 1
        turns = self._core.rng.uniform(0, min(self._conflicts, TURNS_MAX))
        await asyncio.sleep(turns * min(now_s - begun_s, TURN_S_MAX))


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
    """Return the operations that publish changes, with a piece for each chunk.

    The first piece also cuts the file, the last one sets its attributes.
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
            ops = [replace(op, ctime_ns=ctime_ns) for op in ops]
        found.append(piece._replace(ops=tuple(ops)))
        mode, ops = PublishMode.PATCH, []
    return found


def _operations(piece: Piece, stored: Stored | None) -> list[InnerOp]:
    """Return the complete operations of a piece. Without an upload, they contain its bytes."""
    if stored is not None:
        upload, chunks = stored[0].number, [stored[1]]
    else:
        extents = [Extent(offset, len(data), data=bytes(data)) for offset, data in piece.ranges]
        upload, chunks = 0, [ChunkMap(piece.chunk, (), tuple(extents))] if extents else []
    return [
        replace(op, upload=upload, chunks=tuple(chunks)) if isinstance(op, Publish) else op
        for op in piece.ops
    ]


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
