"""The private workspace of a checkout, and the commands that change it.

It has these entries:

- `files`, and below it the checkout at its local path;
- `manifest`, with the local stamp of each stored entry;
- `pending`, with the paths for which an unfinished update makes the manifest wrong;
- `lock`. Its holder touches it, and each command requires that version. So a client that has lost
  the lock can change nothing.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from nokv.client import reserved
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.locks import AsyncLock
from nokv.client.files.publish import stored_bundles
from nokv.client.files.publish_plan import OWNER_ALL, PlannedFile
from nokv.client.files.read import read_at
from nokv.client.files.upload import propose_uploads
from nokv.client.paths import Components, components, join
from nokv.client.reads import Part
from nokv.client.versions.moments import change_history
from nokv.errors import AlreadyExists, Forbidden, NotFound, NotSupported, PredicateFailed
from nokv.progress import report_step
from nokv.types.commands import (
    TIME_NOW,
    Atomic,
    Create,
    InnerOp,
    Mkdir,
    Predicate,
    PublishMode,
    SetAttr,
    VersionIs,
)
from nokv.types.moments import HistoryChange
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.results import AtomicDone, Made
from nokv.types.values import At
from nokv.types.views import WorkspaceCreate
from nokv.wire.codec import checked, expect

log = logging.getLogger("nokv.client")

MANIFEST, PENDING, LOCK = b"manifest", b"pending", b"lock"


class Workspace(Part):
    """The caller's workspace for the checkout at a real path of this machine."""

    def __init__(self, core: Core, options: Options, checkout: Path) -> None:
        super().__init__(core, options)
        key = hashlib.sha256(os.fsencode(f"{os.uname().nodename}:{checkout}")).hexdigest()[:16]
        self.root: Final = reserved.own(core, reserved.CHECKOUT, key.encode()).path
        self.top: Final = (*self.root, b"files", *components(bytes(checkout)))
        self._lock = At(path=(*self.root, LOCK))
        self._touch = SetAttr(At(path=self.root), mtime_ns=TIME_NOW)
        """Postpones the expiry."""
        self._chmod = SetAttr(At(path=self.top), mode=checkout.stat().st_mode & 0o777 | OWNER_ALL)
        self._fence: tuple[Predicate, ...] = ()

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Create it if it is missing, and keep other clients out during the block."""
        directory = await reserved.prepare(self._core, reserved.CHECKOUT)
        try:
            await self._ask(GetAttr(self._lock), AttrReply)
        except NotFound:
            await self._create(directory)
        report_step("waiting for another start in this checkout")
        core, options = self._core, self._options
        async with AsyncLock(core, options, self._lock, shared=False, span=None, timeout_s=None):
            take = SetAttr(self._lock, mtime_ns=TIME_NOW)
            done = await self._do(Atomic((take, self._touch, self._chmod)))
            touched = expect(expect(done.value, AtomicDone).values[0], Made)
            self._fence = (VersionIs(self._lock, touched.attr.version),)
            try:
                yield
            except PredicateFailed:
                message = "this start has lost the lock of the checkout's workspace"
                raise PredicateFailed(message, hint="try again") from None

    async def _create(self, directory: At) -> None:
        with suppress(AlreadyExists):
            await self._do(WorkspaceCreate(directory, self.root[-1], 0o700))
        try:
            await change_history(self._core, self._options, join(self.root), HistoryChange.OFF)
        except NotSupported:
            pass  # the cluster is too old to keep any
        except Forbidden:
            log.warning("an access token cannot keep the checkout out of the volume's history")
        depths = range(len(self.root), len(self.top))
        ops: list[InnerOp] = [Mkdir(At(path=self.top[:n]), self.top[n], 0o700) for n in depths]
        ops += [Create(At(path=self.root), name, 0o600) for name in (MANIFEST, PENDING, LOCK)]
        with suppress(AlreadyExists):
            await self._do(Atomic(tuple(ops)))

    def path_of(self, path: bytes) -> Components:
        """Return where a relative path of the checkout is stored."""
        return (*self.top, *path.split(b"/"))

    async def read(self, path: Components) -> bytes:
        """Return the contents of a file."""
        return (await read_at(self._core, self._options, At(path=path), 0, None))[1]

    async def change(self, ops: Sequence[InnerOp]) -> Sequence[object]:
        """Run some operations atomically, and return their results."""
        return expect((await self._do(Atomic(tuple(ops)), self._fence)).value, AtomicDone).values

    async def write(self, contents: dict[Components, bytes]) -> None:
        """Replace the contents of some files atomically."""
        await self.publish([PlannedFile(at, one, len(one), 0o600) for at, one in contents.items()])

    async def publish(self, files: Sequence[PlannedFile]) -> tuple[dict[Components, int], int]:
        """Store some files atomically. Return their inodes and their common ctime."""
        core, deadline_s = self._core, self._options.deadline_s
        session = await core.session(deadline_s)
        async with stored_bundles(core, session, files, deadline_s) as stored:
            ops = [op for one in stored for op in one.ops(At(), PublishMode.REPLACE)]
            whole, uploads = Atomic((self._touch, *ops)), [one.upload for one in stored]
            done = await propose_uploads(core, session, whole, uploads, self._fence, deadline_s)
            values = iter(expect(checked(done).value, AtomicDone).values)
            ctime_ns = expect(next(values), Made).attr.ctime_ns
            inodes = {file.path: info.inode for one in stored for file, info in one.infos(values)}
        return inodes, ctime_ns
