"""The client that writes for fsspec: it creates missing parents, and holds back transactions."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from nokv.client import AsyncClient, FileInfo
from nokv.client.inner import (
    DIRECTORY_MODE,
    NOW,
    AnyPath,
    BodyUpload,
    Components,
    Core,
    Options,
    checked,
    components,
    join,
    propose_uploads,
    split,
)
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    InvalidArgument,
    NotFound,
    SessionExpired,
    TooLarge,
)
from nokv.types.commands import Atomic, InnerOp, Mkdir, Predicate, PublishMode
from nokv.types.limits import ATOMIC_MAX, COMMAND_BYTES_MAX
from nokv.types.values import At
from nokv.wire.codec import encode

MKDIR_BYTES: Final = 64
"""Upper estimate of the size of a `Mkdir` without its names."""


class Held:
    """Uploaded files and new directories that one command will make visible."""

    def __init__(self) -> None:
        self.uploads: list[BodyUpload] = []
        self.ops: list[InnerOp] = []
        self.directories: set[Components] = set()
        """New directories, and the parents of files. Some of them may exist."""
        self._n_bytes = 0
        self._ended = False

    def add_directory(self, path: Components) -> None:
        """Add a directory with all its ancestors. Raise TooLarge if the command gets too large."""
        for depth in range(len(path), 0, -1):
            if path[:depth] in self.directories:
                break
            self.directories.add(path[:depth])
            self._grow(MKDIR_BYTES + sum(len(name) + 5 for name in path[:depth]))

    def add_file(self, upload: BodyUpload, op: InnerOp, parent: Components) -> None:
        """Add an uploaded file. Raise TooLarge if the command gets too large."""
        self.add_directory(parent)
        self._grow(len(encode(op)))
        upload.kept = True
        self.uploads.append(upload)
        self.ops.append(op)

    def _grow(self, n_bytes: int) -> None:
        if self._ended:
            message = "the transaction ended before this write"
            raise InvalidArgument(message, hint="wait for all writes inside the transaction")
        self._n_bytes += n_bytes
        if len(self.ops) + len(self.directories) >= ATOMIC_MAX or self._n_bytes > COMMAND_BYTES_MAX:
            message = f"a transaction of {len(self.ops)} files does not fit into one log entry"
            raise TooLarge(message, hint="write fewer files in each transaction")

    async def release(self) -> None:
        """Refuse further writes, and delete the objects of files that were not published."""
        self._ended = True
        for upload in self.uploads:
            upload.kept = False
        await asyncio.gather(*(upload.release() for upload in self.uploads))


class Writer(AsyncClient):
    """A client whose writes create missing parents.

    With `held`, they wait there until `publish_held`.
    """

    def __init__(self, core: Core, options: Options, held: Held | None = None) -> None:
        super().__init__(core, options)
        self.held: Final = held

    def holding(self) -> Writer:
        """Return a handle that holds back its writes."""
        return Writer(self._core, self._options, Held())

    async def create_directory(self, path: str, *, parents: bool, exist_ok: bool) -> None:
        """Create a directory, like `mkdir`."""
        parts = components(path)
        if not parts and exist_ok:
            return
        if self.held is None:
            await self.mkdir(path, parents=parents, exist_ok=exist_ok)
            return
        if not await self.exists(path):
            self.held.add_directory(parts)
        elif not exist_ok or not await self.is_dir(path):
            message = f"{path} already exists"
            raise AlreadyExists(message)

    async def _check_room(self, path: AnyPath, n_bytes: int, *, is_new: bool) -> None:
        with suppress(NotFound):  # the publish creates the parents
            await super()._check_room(path, n_bytes, is_new=is_new)

    async def _publish_body(
        self,
        upload: BodyUpload,
        path: AnyPath,
        kind: PublishMode,
        mode: int,
        if_generation: int = 0,
        mtime_ns: int = NOW,
        predicates: tuple[Predicate, ...] = (),
    ) -> FileInfo:
        parent, name = split(path)
        if self.held is not None:
            op = upload.op(At(0, 1, parent), name, kind, file_mode=mode, mtime_ns=mtime_ns)
            self.held.add_file(upload, op, parent)
            return FileInfo(0, op.sha256.hex(), op.size, 0)
        publish = super()._publish_body
        try:
            return await publish(upload, path, kind, mode, if_generation, mtime_ns, predicates)
        except NotFound:
            if not parent:
                raise
            await self._make_parents(parent)
            return await publish(upload, path, kind, mode, if_generation, mtime_ns, predicates)

    # ------------------------------------------------------------ transactions

    async def publish_held(self) -> None:
        """Make the held writes visible in one change.

        Raises:
            SessionExpired: the session ended meanwhile; nothing was published.
            DeadlineExceeded: the change may still be applied.
            NokvError: nothing was published.
        """
        assert self.held is not None
        try:
            await self._publish(self.held)
        finally:
            await self.held.release()

    async def _publish(self, held: Held) -> None:
        core, deadline_s = self._core, self._options.deadline_s
        shards = {upload.session.shard for upload in held.uploads}
        if len(shards) > 1:
            message = "a transaction cannot write to several shards"
            raise CrossesShard(message, hint="use one for each placed directory")
        for shard in shards:
            core = await core.shards.core(shard)
        session = await core.session(deadline_s)
        if any(upload.session is not session for upload in held.uploads):
            message = "the session ended during the transaction; nothing was published"
            raise SessionExpired(message, hint="repeat the transaction")
        before: list[Components] | None = None
        while True:
            missing = await self._missing(held.directories)
            made = [Mkdir(At(0, 1, path[:-1]), path[-1], DIRECTORY_MODE) for path in missing]
            op = Atomic((*made, *held.ops))
            if not op.ops:
                return
            result = await propose_uploads(core, session, op, held.uploads, (), deadline_s)
            # Another client may have created or removed one of the directories in between.
            if result.code not in {AlreadyExists.code, NotFound.code} or missing == before:
                checked(result)
                return
            before = missing

    async def _missing(self, directories: set[Components]) -> list[Components]:
        """Return the directories that do not exist, parents first."""
        missing: dict[Components, None] = {}
        depth = len(self._core.root)  # a client that is confined cannot look above
        for path in sorted(path for path in directories if len(path) > depth):
            if path[:-1] in missing or not await self.exists(join(path)):
                missing[path] = None
        return list(missing)
