"""Upload of one file's contents, from the first byte to the answer to its publish."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.concurrency.tasks import shielded
from nokv.errors import NokvError, ObjectStoreUnavailable, UploadFailed
from nokv.objects.transfer.upload import Progress, UploadAttempt, UploadedBody
from nokv.objects.transfer.upload_sources import Buffers, SmallFiles, SourceLike
from nokv.types.commands import TIME_NOW, Op, Predicate, Publish, PublishMode
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import Published, Result
from nokv.types.values import At, ChunkMap, Extent
from nokv.wire.codec import expect


class FileInfo(NamedTuple):
    """A published file."""

    generation: int
    """The version that published the contents."""
    sha256: str
    """Hex digest of the contents; empty if only a part was written."""
    size: int
    """Number of bytes published."""
    inode: int
    offset: int = 0
    """Offset of the first appended byte."""


class BodyUpload:
    """One upload. Every one must end with `release` or `give_up`, which `uploading` ensures.

    Its upload number stays in flight until the publish is answered, or until `release` if none was
    sent.
    """

    def __init__(self, core: Core, session: Session, deadline_s: float) -> None:
        self.session: Final = session
        self._deadline_s = deadline_s
        self.body: UploadedBody | None = None
        """The uploaded contents, once `upload` has succeeded."""
        self.kept = False
        """Whether `release` and `give_up` do nothing, because a later command publishes it."""
        self._core = core
        self._attempt: UploadAttempt | None = None
        self._number = 0
        self._outcome_open = False
        """Whether a publish was sent and its outcome is unknown."""
        self._released = False
        self._settled = False

    @property
    def number(self) -> int:
        """The upload number to publish; 0 if nothing was stored as an object."""
        return self._number

    async def _lease(self) -> int:
        self._number = await self.session.take_upload(self._deadline_s)
        return self._number

    async def upload(
        self,
        source: SourceLike | SmallFiles | Buffers,
        *,
        offset: int = 0,
        inline: bool = True,
        sha256: bool = True,
        before: os.stat_result | None = None,
        progress: Progress | None = None,
    ) -> None:
        """Store a file's contents, or the bytes of a patch that starts at `offset`.

        Raises:
            UploadFailed, SourceChanged, FileTooLarge, InvalidArgument, OSError: stored objects are
                deleted.
            SessionExpired: the session ended before a block could be stored.
        """
        assert self.body is None
        self.session.check()
        if inline and isinstance(source, bytes) and len(source) <= self._core.volume.inline_max:
            small = _inline_body(source, offset, sha256=sha256)
            if small is not None:
                self.body = small
                if progress is not None:
                    progress(small.length)
                return
        uploader = await self._core.uploader(self.session)
        self._attempt = uploader.attempt(self._lease)
        try:
            self.body = await self._attempt.upload(
                source,
                offset=offset,
                inline_max=self._core.volume.inline_max if inline else 0,
                sha256=sha256,
                before=before,
                progress=progress,
            )
        except BaseException as error:
            self.give_up()
            timed_out = isinstance(error.__cause__, ObjectStoreUnavailable)
            if isinstance(error, UploadFailed) and timed_out and not self.session.valid:
                error.hint = "this client was paused or cut off for longer than its session: retry"
            raise

    def op(
        self,
        parent: At,
        name: bytes,
        mode: PublishMode,
        *,
        file_mode: int = 0o644,
        size: int | None = None,
        if_generation: int = 0,
        mtime_ns: int = TIME_NOW,
        umask: int = 0,
    ) -> Publish:
        """Return the command that publishes these contents. Default of `size`: their length."""
        assert self.body is not None, "publish before upload"
        whole = mode not in {PublishMode.PATCH, PublishMode.APPEND, PublishMode.FOLD}
        return Publish(
            parent,
            name,
            int(mode),
            file_mode,
            self.body.length if size is None else size,
            self._number,
            self.body.chunks,
            if_generation,
            self.body.sha256 if whole else b"",
            mtime_ns,
            umask,
        )

    def publish(self, op: Op, predicates: tuple[Predicate, ...] = ()) -> Awaitable[Result]:
        """Send the command that publishes it. Returns and raises like `propose_uploads`."""
        return propose_uploads(self._core, self.session, op, [self], predicates, self._deadline_s)

    @property
    def is_given_up(self) -> bool:
        """Whether it was ended, so that its objects may be deleted."""
        return self._released

    def sent(self) -> None:
        """Record that the publish is being sent.

        From now on the client must not delete the objects.
        """
        self._outcome_open = True
        if self._attempt is not None:
            self._attempt.publish_sent = True

    def answered(self, outcome: Result | NokvError) -> None:
        """Record the outcome of the publish. After a failure, the caller may send another one."""
        self._outcome_open = False
        if self._released or (isinstance(outcome, Result) and outcome.code == 0):
            self._settle()

    async def release(self) -> None:
        """End the upload like `give_up`, and wait until its objects are deleted.

        If the caller is cancelled, the deletion continues.
        """
        ending = self.give_up()
        if ending is not None:
            await shielded(ending)

    def give_up(self) -> asyncio.Future[tuple[str, ...]] | None:
        """End the upload. Delete its objects, unless a publish was ever sent.

        Return the running deletion, or None without one. The upload number remains in flight
        while a put may still arrive or the outcome of a publish is unknown.
        """
        if self.kept:
            return None
        self._released = True
        if self._outcome_open or self._settled:
            return None
        ending = None
        if self._attempt is not None and not self._attempt.publish_sent:
            ending = self._attempt.give_up()
        if ending is None or ending.done():
            self._settle()
            return None
        ending.add_done_callback(lambda _: self._settle())
        return ending

    def _settle(self) -> None:
        if self._number and not self._settled:
            self.session.uploads.settled(self._number)
        self._settled = True


def _inline_body(data: bytes, offset: int, *, sha256: bool) -> UploadedBody | None:
    """Return the map of a small body without objects; None if it spans two chunks."""
    chunk, within = divmod(offset, CHUNK_BYTES)
    if within + len(data) > CHUNK_BYTES:
        return None
    digest = hashlib.sha256(data).digest() if sha256 else b""
    if not data:
        return UploadedBody(0, digest, ())
    extent = Extent(within, len(data), data=data)
    return UploadedBody(len(data), digest, (ChunkMap(chunk, (), (extent,)),))


async def begin_upload(core: Core, deadline_s: float) -> BodyUpload:
    """Return a new upload in the current session.

    Raises:
        Unavailable, DeadlineExceeded: no session could be opened.
    """
    core.check_open()
    return BodyUpload(core, await core.session(deadline_s), deadline_s)


@asynccontextmanager
async def uploading(
    core: Core, options: Options, session: Session | None = None
) -> AsyncIterator[BodyUpload]:
    """Yield a new upload in `session`, or in the current one. Release it after the block."""
    if session is None:
        upload = await begin_upload(core, options.deadline_s)
    else:
        session.check()
        upload = BodyUpload(core, session, options.deadline_s)
    try:
        yield upload
    finally:
        await upload.release()


class Carried(Protocol):
    """An upload or staged tree whose fate depends on the outcome of one command."""

    @property
    def session(self) -> Session:
        """The session that it belongs to."""
        ...

    @property
    def is_given_up(self) -> bool:
        """Whether it was ended, so that no command may use it any more."""
        ...

    def sent(self) -> None:
        """Record that the command is being sent."""
        ...

    def answered(self, outcome: Result | NokvError) -> None:
        """Record the command's outcome. Called once, even if the caller is gone."""
        ...


async def propose_uploads(
    core: Core,
    session: Session,
    op: Op,
    carried: Sequence[Carried],
    predicates: tuple[Predicate, ...],
    deadline_s: float,
    for_uid: int = 0,
) -> Result:
    """Send a command that publishes uploads, and return its result, even a failed one.

    If the client runs as root, the command's events name the user `for_uid`.

    Raises:
        TooLarge: the command exceeds its size limit and was not sent.
        SessionExpired: the session ended first; the command will never be applied.
        DeadlineExceeded: the command may still be applied. The client keeps asking for its outcome.
        NokvError: every attempt was refused with this error.
    """
    await core.fault_point("publish")
    if core.shard or core.router.sharded:
        op, predicates = await core.here((op, predicates))
    stream = session.stream
    if stream.full:
        await stream.room(deadline_s)

    def settled(outcome: Result | NokvError) -> None:
        for one in carried:
            one.answered(outcome)

    for one in carried:
        assert one.session is session, "an upload of another session"
        assert not one.is_given_up, "a publish of objects that are deleted"
    caller = replace(stream.caller, principal=str(for_uid)) if for_uid else None
    answer = stream.submit(
        op, timeout_s=deadline_s, predicates=predicates, on_settled=settled, caller=caller
    )
    for one in carried:
        one.sent()
    try:
        await core.fault_point("sent")
    except BaseException:
        answer.cancel()
        raise
    return await answer


def file_info(upload: BodyUpload, result: Result) -> FileInfo:
    """Return the FileInfo of an upload that was published successfully."""
    assert upload.body is not None
    value = expect(result.value, Published)
    sha256 = upload.body.sha256.hex()
    return FileInfo(value.generation, sha256, upload.body.length, value.inode, value.offset)
