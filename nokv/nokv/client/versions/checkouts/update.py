"""Make the workspace equal to its checkout. An entry with new contents is stored anew."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import stat
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import BinaryIO, Final

from msgspec import Struct, msgpack

from nokv.client.files import local_tree
from nokv.client.files.publish_plan import BATCH_LEVELS, OWNER_ALL, PlannedFile
from nokv.client.files.small_file_packs import PACK_FILES_MAX, PACKED_BYTES_MAX
from nokv.client.versions.checkouts.scan import CTIME, MODE, MTIME, SIZE, Scanner, Stamp, stamp_of
from nokv.client.versions.checkouts.workspace import MANIFEST, PENDING, Workspace
from nokv.concurrency.tasks import in_parallel
from nokv.errors import NotADirectory, NotFound, SourceChanged
from nokv.objects.transfer.upload_sources import in_thread
from nokv.progress import report_step
from nokv.types import display
from nokv.types.commands import InnerOp, Mkdir, RemoveTree, SetAttr, Symlink, Unlink
from nokv.types.results import Made
from nokv.types.values import At
from nokv.wire.codec import expect

ROUNDS: Final = 8
"""Attempts to store a repository while git changes it."""
PARALLEL: Final = 4
READ_BYTES: Final = 1024 * 1024

TICK_NS: Final = 20_000_000
COARSE_TICK_NS: Final = 2_000_000_000 + TICK_NS
"""How long two changes can get the same ctime, with and without fractions of a second."""

_UNSTEADY: Final[Stamp] = (stat.S_IFREG, -1, 0, 0, 0)
"""Of a file that has changed since it was listed. It equals no real stamp."""


class Stored(Struct, array_like=True, gc=False):
    """An entry of the manifest. Only a regular file has its inode and ctime in the workspace."""

    stamp: Stamp
    inode: int = 0
    ctime_ns: int = 0
    digest: bytes = b""
    """The SHA-256 of a regular file; empty if it is not known."""


Manifest = dict[bytes, Stored]
"""By relative path, parents first."""


class Update:
    """One update. The workspace must be locked."""

    def __init__(self, workspace: Workspace, scanner: Scanner) -> None:
        self._workspace, self._scanner = workspace, scanner
        self._manifest, self._pending = (*workspace.root, MANIFEST), (*workspace.root, PENDING)
        self._stored: Manifest = {}
        self._found: dict[bytes, Stamp] = {}
        self._left_files = self._left_bytes = 0

    async def run(self) -> Manifest:
        """Return the new manifest. Raises SourceChanged if git never pauses."""
        if data := await self._workspace.read(self._manifest):
            self._stored = msgpack.decode(data, type=Manifest)
        if data := await self._workspace.read(self._pending):
            await in_parallel(paths := data.split(b"\0"), self._remove_unknown, 64)
            self._forget(set(paths))
            await self._finish()
        repository = await asyncio.to_thread(self._scanner.repository)
        for _ in range(ROUNDS):
            self._found = await asyncio.to_thread(self._scanner.whole, repository)
            await self._apply()
            # A commit or a repack meanwhile could have left a ref without its objects.
            before, repository = repository, await asyncio.to_thread(self._scanner.repository)
            if before == repository:
                return self._stored
        message = "the repository in {} keeps changing"
        raise SourceChanged(message, str(self._scanner.top), hint="wait until git has finished")

    async def _apply(self) -> None:
        found, stored = self._found, self._stored
        stale = {path: one.stamp for path, one in stored.items() if one.stamp != found.get(path)}
        alike = [path for path in stale if _may_be_alike(stored[path], found.get(path))]
        await asyncio.sleep(_racy_s([found[one][CTIME] for one in alike]))
        kept = await asyncio.to_thread(self._unchanged, alike)
        removed = _topmost(self._forget(stale.keys() - kept.keys()))
        new = [path for path in found if path not in stored]
        if not (stale or new):
            return
        touched = {path: op for path, op in kept.items() if op}
        pending = _topmost({*removed, *new, *touched})
        await self._workspace.write({self._pending: b"\0".join(pending)})
        for path in kept:
            stored[path].stamp = found[path]
        for some in self._batches([*touched]):
            results = await self._workspace.change([touched[one] for one in some])
            for path, result in zip(some, results, strict=True):
                stored[path].ctime_ns = expect(result, Made).attr.ctime_ns
        for some in self._batches(removed):
            await self._workspace.change([self._removal(one, stale[one][MODE]) for one in some])
        await asyncio.sleep(_racy_s([found[one][CTIME] for one in new]))
        for some in self._batches([one for one in new if not stat.S_ISREG(found[one][MODE])]):
            if ops := [*self._creations(some)]:
                await self._workspace.change(ops)
        sizes = {one: found[one][SIZE] for one in new if stat.S_ISREG(found[one][MODE])}
        self._left_files, self._left_bytes = len(sizes), sum(sizes.values())
        small = self._batches([one for one, size in sizes.items() if size <= PACKED_BYTES_MAX])
        large = [[one] for one, size in sizes.items() if size > PACKED_BYTES_MAX]
        await in_parallel(small + large, self._upload, PARALLEL)
        await self._finish()

    def _unchanged(self, paths: list[bytes]) -> dict[bytes, SetAttr | None]:
        """Return the entries that have kept their contents, each with its change of mode and time.

        A new hard link changes the ctime, so each install by pnpm or uv does that in all projects.
        """
        kept: dict[bytes, SetAttr | None] = {}
        for done, path in enumerate(paths):
            report_step(f"comparing the checkout: {len(paths) - done:,} files left")
            old, new, at = (
                self._stored[path],
                self._found[path],
                At(path=self._workspace.path_of(path)),
            )
            if stat.S_ISDIR(new[MODE]):
                kept[path] = SetAttr(at, new[MODE] & 0o777 | OWNER_ALL)
                continue
            with self._reading(path), _open_plain(self._scanner.source(path)) as file:
                if stamp_of(now := os.fstat(file.fileno())) != new:
                    continue
                if _digest_of(file) == old.digest and self._steady_stamp(path) == new:
                    kept[path] = None
                    if (old.stamp[MODE], old.stamp[MTIME]) != (new[MODE], new[MTIME]):
                        mode, mtime_ns = local_tree.mode_of(now), local_tree.mtime_of(now)
                        kept[path] = SetAttr(at, mode, mtime_ns=mtime_ns)
        return kept

    async def _finish(self) -> None:
        manifest = msgpack.encode(self._stored)
        await self._workspace.write({self._manifest: manifest, self._pending: b""})

    def _forget(self, paths: set[bytes]) -> set[bytes]:
        """Drop paths from the manifest with all that is below them, and return all of these."""
        for path in [*self._stored] if paths else ():
            if path in paths or path.rpartition(b"/")[0] in paths:
                paths.add(path)
                del self._stored[path]
        return paths

    def _batches(self, paths: list[bytes]) -> list[list[bytes]]:
        depth = len(self._workspace.top) + max((one.count(b"/") for one in paths), default=0)
        count = min(PACK_FILES_MAX, BATCH_LEVELS // depth or 1)
        return [paths[first : first + count] for first in range(0, len(paths), count)]

    def _place(self, path: bytes) -> tuple[At, bytes]:
        names = self._workspace.path_of(path)
        return At(path=names[:-1]), names[-1]

    def _removal(self, path: bytes, mode: int) -> InnerOp:
        return (RemoveTree if stat.S_ISDIR(mode) else Unlink)(*self._place(path))

    async def _remove_unknown(self, path: bytes) -> None:
        for mode in stat.S_IFDIR, stat.S_IFREG:
            with suppress(NotFound, NotADirectory):
                await self._workspace.change([self._removal(path, mode)])

    def _creations(self, paths: list[bytes]) -> Iterator[InnerOp]:
        for path in paths:
            with self._reading(path):
                if stat.S_ISDIR(mode := self._found[path][MODE]):
                    yield Mkdir(*self._place(path), mode & 0o777 | OWNER_ALL)
                else:
                    yield Symlink(*self._place(path), os.readlink(self._scanner.source(path)))  # noqa: PTH115
                self._stored[path] = Stored(self._found[path])

    async def _upload(self, paths: list[bytes]) -> None:
        left = f"{self._left_files:,} files, {display.size(self._left_bytes)}"
        report_step(f"uploading the checkout: {left} left")
        with ExitStack() as opened:
            files, digests = await in_thread(None, partial(self._plan, paths, opened))
            inodes, ctime_ns = await self._workspace.publish([*files.values()])
        for path, file in files.items():
            stamp = self._steady_stamp(path)
            self._stored[path] = Stored(stamp, inodes[file.path], ctime_ns, digests[path])
        self._left_files -= len(paths)
        self._left_bytes -= sum(self._found[one][SIZE] for one in paths)

    def _plan(
        self, paths: list[bytes], opened: ExitStack
    ) -> tuple[dict[bytes, PlannedFile], dict[bytes, bytes]]:
        """Read small files, open large ones, and hash both. As with cp(1), they may change."""
        files, digests = {}, {}
        for path in paths:
            with self._reading(path), ExitStack() as stack:
                file = stack.enter_context(_open_plain(self._scanner.source(path)))
                if not stat.S_ISREG((now := os.fstat(file.fileno())).st_mode):
                    continue
                there = self._workspace.path_of(path)
                rest = local_tree.mode_of(now), local_tree.mtime_of(now)
                if now.st_size <= PACKED_BYTES_MAX:
                    data = file.read(now.st_size)
                    files[path] = PlannedFile(there, data, len(data), *rest)
                    digests[path] = hashlib.sha256(data).digest()
                else:
                    digests[path] = _digest_of(file)
                    file.seek(0)
                    files[path] = PlannedFile(there, file, None, *rest)
                    opened.push(stack.pop_all())
        return files, digests

    def _steady_stamp(self, path: bytes) -> Stamp:
        with self._reading(path):
            if stamp_of(os.lstat(self._scanner.source(path))) == self._found[path]:
                return self._found[path]
        return _UNSTEADY

    @contextmanager
    def _reading(self, path: bytes) -> Iterator[None]:
        """Skip an entry that has vanished, or changed its type, since it was listed."""
        try:
            yield
        except PermissionError:
            raise self._scanner.unreadable(path) from None
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            pass
        except OSError as error:
            if error.errno not in (errno.ELOOP, errno.EINVAL, errno.ENXIO):
                raise


def _open_plain(path: bytes) -> BinaryIO:
    """Open a file for reading, without following a link or waiting for a FIFO."""
    flags = os.O_NOFOLLOW | os.O_NONBLOCK
    return open(path, "rb", opener=lambda name, usual: os.open(name, usual | flags))


def _digest_of(file: BinaryIO) -> bytes:
    digest = hashlib.sha256()
    while data := file.read(READ_BYTES):
        digest.update(data)
    return digest.digest()


def _may_be_alike(old: Stored, new: Stamp | None) -> bool:
    """Return whether a stale entry can have kept its contents. An unsteady file has no size."""
    if new is None or stat.S_IFMT(old.stamp[MODE]) != stat.S_IFMT(new[MODE]):
        return False
    return stat.S_ISDIR(new[MODE]) or (bool(old.digest) and old.stamp[SIZE] == new[SIZE])


def _topmost(paths: Collection[bytes]) -> list[bytes]:
    return [one for one in paths if one.rpartition(b"/")[0] not in paths]


def _racy_s(ctimes: Sequence[int]) -> float:
    """Return how long a further change of one of these files could leave its ctime as it is."""
    now_ns = time.time_ns()
    ends = (one + (TICK_NS if one % 10**9 else COARSE_TICK_NS) for one in ctimes if one <= now_ns)
    return max(0, max(ends, default=0) - now_ns) / 1e9
