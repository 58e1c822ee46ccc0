"""The copy of a manifest that the processes of a machine map, in a private folder of TMPDIR.

    KEY            the manifest; its modification time is when a node last confirmed its snapshot
    KEY.lock       held by the process that fetches or builds it
    KEY.outdated   the checksum of a manifest in which a map has failed

Any of them may be removed at any time. Without a usable folder, the manifest remains in memory.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import mmap
import os
import stat
import tempfile
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from nokv.client.datasets.manifest import Manifest
from nokv.errors import PermissionDenied

log = logging.getLogger("nokv.client")

UNUSED_BYTES_MAX: Final = 1 << 30
"""A new manifest evicts the unused ones beyond this size, and those older than KEEP_S."""
KEEP_S: Final = 86_400.0
IDLE_S: Final = 120.0
"""A manifest or lock that no process has touched for so long is unused."""
POLL_S: Final = 0.05


class LocalCopy:
    """A manifest, and when its snapshot was confirmed. It closes `fd`, the mapped file."""

    def __init__(self, manifest: Manifest, fd: int | None = None) -> None:
        self.manifest: Final = manifest
        self._fd = fd
        self._confirmed_s = 0.0
        if fd is not None:
            weakref.finalize(self, os.close, fd).atexit = False

    @property
    def is_whole(self) -> bool:
        """Whether the file still has its size. A read beyond its end would kill the process."""
        return self._fd is None or os.fstat(self._fd).st_size == len(self.manifest.data)

    @property
    def age_s(self) -> float:
        """Seconds since the snapshot was confirmed."""
        confirmed_s = self._confirmed_s if self._fd is None else os.fstat(self._fd).st_mtime
        return abs(time.time() - confirmed_s)

    def stamp(self, confirmed_s: float) -> None:
        """Record that time for all processes. With 0, each asks a node before its next read."""
        self._confirmed_s = confirmed_s
        if self._fd is not None:
            with suppress(OSError):
                os.utime(self._fd, (confirmed_s, confirmed_s))


def folder() -> Path:
    """Return this user's folder. Raise OSError if another user could have written to it."""
    path = Path(tempfile.gettempdir(), f"nokv-manifests-{os.geteuid()}")
    path.mkdir(0o700, exist_ok=True)
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise PermissionDenied("{} is not private", str(path), hint="remove it, or set TMPDIR")
    return path


def find(key: str) -> LocalCopy | None:
    """Return this machine's copy, if it has an intact one."""
    with suppress(OSError, ValueError), (folder() / key).open("rb") as file:
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return LocalCopy(Manifest(key, data), os.dup(file.fileno()))
    return None


def mark_outdated(key: str, manifest: Manifest) -> None:
    """Let the next job on this machine replace a manifest."""
    with suppress(OSError):
        _write(folder() / f"{key}.outdated", manifest.checksum)


async def find_or_fetch(key: str, fetch: Callable[[bytes], Awaitable[Manifest]]) -> LocalCopy:
    """Return this machine's copy. One process calls `fetch`, with the checksum to reject."""
    async with AsyncExitStack() as stack:
        outdated = b""
        with suppress(OSError):
            await stack.enter_async_context(_locked(folder() / f"{key}.lock"))
            outdated = (folder() / f"{key}.outdated").read_bytes()
        if (found := find(key)) and found.manifest.checksum != outdated:
            return found
        manifest = await fetch(outdated)
        try:
            await asyncio.to_thread(_save, key, manifest)
        except OSError as error:
            log.warning("each process keeps the dataset's manifest in its memory: %s", error)
            return LocalCopy(manifest)
        return find(key) or LocalCopy(manifest)


@asynccontextmanager
async def _locked(path: Path) -> AsyncIterator[None]:
    """Hold a lock. Go on without it if its holder was stopped, or has left it to a forked child."""

    async def touch() -> None:
        while True:
            await asyncio.sleep(IDLE_S / 8)
            os.utime(fd)

    fd, touching = os.open(path, os.O_RDWR | os.O_CREAT, 0o600), None
    try:
        os.utime(fd)
        while abs(time.time() - os.fstat(fd).st_mtime) < IDLE_S:
            with suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                touching = asyncio.create_task(touch())
                break
            await asyncio.sleep(POLL_S)
        yield
    finally:
        if touching is not None:
            touching.cancel()
            fcntl.flock(fd, fcntl.LOCK_UN)
        os.close(fd)


def _save(key: str, manifest: Manifest) -> None:
    top, files, unused_bytes = folder(), [], 0
    for path in top.iterdir():
        with suppress(FileNotFoundError):
            found = path.lstat()
            files.append((abs(time.time() - found.st_ctime), found.st_size, path))
    for age_s, size, path in sorted(one for one in files if one[0] > IDLE_S):
        unused_bytes += size
        if age_s > KEEP_S or unused_bytes > UNUSED_BYTES_MAX:
            path.unlink(missing_ok=True)
    _write(top / key, memoryview(manifest.data))
    (top / f"{key}.outdated").unlink(missing_ok=True)


def _write(path: Path, data: bytes | memoryview) -> None:
    fd, name = tempfile.mkstemp(dir=path.parent)
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(data)
        os.utime(name, (0, 0))
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
