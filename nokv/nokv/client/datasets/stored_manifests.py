"""The copy of a manifest that the machines of a job share, in the caller's private directory.

Each manifest has a directory, which its builder locks. If the builder dies, a waiting client takes
over. If it fails, it removes the directory, and all waiting clients build their own. The worker
removes the directory after the snapshot.
"""

from __future__ import annotations

import asyncio
import logging
import re
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from nokv.client import reserved
from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.session import Session
from nokv.client.datasets.manifest import Manifest
from nokv.client.fs import AsyncClient
from nokv.client.paths import decode_name, join
from nokv.errors import (
    LockHeld,
    NokvError,
    NotFound,
    ObjectCorrupt,
    ObjectMissing,
    PermissionDenied,
    Stale,
)
from nokv.types.formats import MANIFEST_FORMAT
from nokv.types.limits import CHUNK_BYTES, SESSION_TTL_NS_DEFAULT
from nokv.types.locks import LockConflict, LockKind, SetLock, TestLock
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr
from nokv.types.views import SnapshotReply
from nokv.wire.codec import checked

log = logging.getLogger("nokv.client")

USE: Final = b"manifest"
NAME: Final = re.compile(r"[0-9a-f]{32}-([0-9]{1,20})-([\w.:-]{1,100})", re.ASCII)
"""A manifest's directory: its key, and the version and name of its snapshot."""

PAUSE_MIN_S: Final = 0.05
PAUSE_MAX_S: Final = 5.0
WAIT_S: Final = 3600.0
"""After this wait for a builder that is alive, a client builds its own manifest."""


async def load_or_build(
    core: Core,
    snapshot: SnapshotReply,
    key: str,
    build: Callable[[], Awaitable[Manifest]],
    outdated: bytes,
) -> Manifest:
    """Return the stored manifest, unless its checksum is `outdated`. Otherwise build and store it.

    It raises only the errors of `build`.
    """
    async with AsyncExitStack() as stack:
        mine = None
        try:
            if await core.speaks(MANIFEST_FORMAT) and _may_share(core):
                if core.root:
                    core = await stack.enter_async_context(core.confined_to(()))
                place = _Place(core, snapshot, key, outdated)
                async with asyncio.timeout(WAIT_S):
                    if found := await place.load_or_lock(stack):
                        return found
                mine = place
        except (NokvError, TimeoutError) as error:
            log.warning("this machine lists the dataset by itself: %r", error)
        return await (build() if mine is None else mine.fill(build))


def _may_share(core: Core) -> bool:
    """Return False for a token that is not made for one job: any holder could forge a manifest."""
    return not core.caller.token or core.router.token_clients > 0


@asynccontextmanager
async def _lock_in_short_session(core: Core, directory: Attr) -> AsyncIterator[None]:
    """Hold a lock in a session of its own, which uses the same connections. Raises LockHeld."""
    core = await core.shards.core(shard_of(directory.view, directory.inode))
    deadline_s = core.options.deadline_s
    session = await Session.open(
        core.router,
        ttl_ns=SESSION_TTL_NS_DEFAULT,
        caller=core.caller,
        timeout_s=deadline_s,
        rng=core.rng,
        clock_ns=core.clock_ns,
    )
    try:
        op = SetLock(At(directory.view, directory.inode), LockKind.FLOCK, 1, write=True)
        checked(await session.stream.submit(op, timeout_s=deadline_s))
        yield
    finally:
        await session.close(deadline_s)


class _Place:
    def __init__(self, core: Core, snapshot: SnapshotReply, key: str, outdated: bytes) -> None:
        self._fs = AsyncClient(core, core.options)
        self._key = key
        self._outdated = outdated
        self._home = decode_name(join(reserved.own(core, USE).path))
        self._directory = f"{self._home}/{key}-{snapshot.version}-{snapshot.name}"
        self._file = f"{self._directory}/manifest"

    async def _own(self, path: str) -> Attr:
        """Return the attributes of an entry that no other user can have written."""
        attr = await self._fs.lstat(path)
        if attr.uid != self._fs.core.caller.uid or attr.mode & 0o022 or stat.S_ISLNK(attr.mode):
            raise PermissionDenied("other users can change {}", path, hint="remove it")
        return attr

    async def _load(self) -> Manifest | None:
        with suppress(NotFound, ObjectCorrupt, ObjectMissing, PermissionDenied):
            data = bytearray()
            for offset in range(0, (await self._own(self._file)).size, CHUNK_BYTES):
                data += await self._fs.read(self._file, offset, CHUNK_BYTES)  # needs no session
            if (found := Manifest(self._key, data)).checksum != self._outdated:
                return found
        return None

    async def load_or_lock(self, stack: AsyncExitStack) -> Manifest | None:
        """Return the manifest, or None once this client is its builder."""
        fs, core, pause_s = self._fs, self._fs.core, PAUSE_MIN_S
        await reserved.prepare(core, USE)
        await self._own(self._home)
        if not await fs.exists(self._directory):
            await fs.mkdir(self._directory, 0o700, exist_ok=True)
        first = await self._own(self._directory)
        # Clients poll, because the queue of a lock has a limit, and needs a session of each.
        test = TestLock(At(first.view, first.inode), 0, LockKind.FLOCK, 0, write=True)
        while True:
            if not (await ask(core, core.options, test, LockConflict)).held:
                if found := await self._load():
                    return found
                if (await self._own(self._directory)).inode != first.inode:
                    raise Stale("another client could not store {}", self._file)
                with suppress(LockHeld):
                    await stack.enter_async_context(self._lock(first))
                    return await self._load()
            await asyncio.sleep(core.rng.uniform(pause_s / 2, pause_s))
            pause_s = min(1.5 * pause_s, PAUSE_MAX_S)

    def _lock(self, directory: Attr) -> AbstractAsyncContextManager[object]:
        """Return the builder's lock. It outlives a dead builder by a usual session at most."""
        if self._fs.core.config.session_ttl_s * 1e9 > SESSION_TTL_NS_DEFAULT:
            return _lock_in_short_session(self._fs.core, directory)
        return self._fs.lock(self._directory, timeout_s=0)

    async def fill(self, build: Callable[[], Awaitable[Manifest]]) -> Manifest:
        """Build the manifest, and store it if that is possible."""
        made = None
        try:
            made = await build()
            await self._fs.unlink(self._file, missing_ok=True)
            await self._fs.write_bytes(self._file, memoryview(made.data), mode=0o600)
        except NokvError as error:
            with suppress(NokvError):
                await self._fs.remove_tree(self._directory)
            if made is None:
                raise
            log.warning("each machine lists the dataset, as its manifest is not stored: %s", error)
        return made
