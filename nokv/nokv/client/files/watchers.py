"""Let programs that watch a mount of this machine notice a change that did not pass through it.

The kernel sends IN_ATTRIB after setxattr(2), and a mount accepts REFRESH_XATTR without any change.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv.errors import NokvError
from nokv.host.mounts import FILESYSTEM, REFRESH_XATTR, REMEMBERED_S, mount_table

if TYPE_CHECKING:
    from nokv.client import AsyncClient, Difference, MergeResult

STEP_S: Final = 2.0
"""The time for each step, because a mount may hang, and a change may be huge."""

HELD_MAX: Final = 512
"""Replaced files and directories that are open at once."""


class _Watchers:
    """The watchers at and below one path of the namespace. Close it after use."""

    def __init__(self, fs: AsyncClient, path: str) -> None:
        self._path, self._held = path, list[int]()
        self._mounts: dict[Path, Path] = {}
        """Local directory -> the directory of the namespace that it shows."""
        addresses = {node.address for node in fs.core.router.nodes}
        with suppress(OSError):  # not Linux
            for top, one in mount_table().items():
                named, _, below = one.source.removeprefix("nokv:").partition("/")
                is_ours = one.filesystem == FILESYSTEM and addresses & {*named.split(",")}
                shown = Path("/", below)
                overlaps = shown.is_relative_to(path) or Path(path).is_relative_to(shown)
                if is_ours and overlaps and not one.is_read_only:
                    self._mounts[Path(top)] = shown

    def __bool__(self) -> bool:
        """Whether a mount shows any part of the path."""
        return bool(self._mounts)

    def hold(self, paths: Sequence[str]) -> None:
        """Open relative paths before they are replaced, because watches remain on old inodes."""
        self.close()
        flags = getattr(os, "O_PATH", 0) | os.O_NOFOLLOW
        _each(self._local(paths)[:HELD_MAX], lambda one: self._held.append(os.open(one, flags)))

    async def notify(self, paths: Sequence[str], *, waits: bool = False) -> None:
        """Send events for relative paths and the held inodes, once the mounts show the change."""
        if waits or self._held:
            await asyncio.sleep(REMEMBERED_S)
        if not (places := self._local(paths)):
            return
        held = [Path(f"/proc/self/fd/{one}") for one in self._held]
        await asyncio.to_thread(_each, [*self._mounts], lambda one: os.getxattr(one, REFRESH_XATTR))
        await asyncio.to_thread(
            _each,
            held + places,
            lambda one: os.setxattr(one, REFRESH_XATTR, b"", follow_symlinks=one in held),
        )

    def close(self) -> None:
        """Release the held inodes."""
        while self._held:
            os.close(self._held.pop())

    def _local(self, paths: Sequence[str]) -> list[Path]:
        return [
            top / whole.relative_to(shown)
            for top, shown in self._mounts.items()
            for path in paths
            if (whole := Path(self._path, path)).is_relative_to(shown)
        ]


async def merging(
    fs: AsyncClient,
    target: str,
    merge: Callable[..., Awaitable[MergeResult]],
    *,
    waits: bool = False,
) -> MergeResult:
    """Call a merge with `on_plan`, and notify the watchers of what it has changed.

    With `waits`, return only when every kernel has forgotten the old files.
    """

    def hold(plan: MergeResult) -> None:
        is_whole = plan.is_replaced or plan.rebuilt
        watchers.hold(_paths([one for one in plan.changes if is_whole or _takes_a_name(one)]))

    with closing(_Watchers(fs, target)) as watchers:
        done = await merge(on_plan=hold)
        is_for_git = done.repositories and done.changes  # `git add` skips a file with its old time
        is_stale = done.is_replaced or is_for_git or any(map(_takes_a_name, done.changes))
        if done.id:
            await watchers.notify(_paths(done.changes), waits=waits and bool(is_stale))
    return done


@asynccontextmanager
async def replacing(fs: AsyncClient, path: str, new: str = "") -> AsyncIterator[None]:
    """Notify the watchers of a path that the block replaces. `new` is a side of `fs.diff`."""
    with closing(_Watchers(fs, path)) as watchers:
        changes = []
        if watchers and new:
            with suppress(NokvError, TimeoutError):
                async with asyncio.timeout(STEP_S):
                    changes = await _changes(fs, path, new)
        watchers.hold(paths := _paths(changes) or [""])
        yield
        await watchers.notify(paths)


async def _changes(fs: AsyncClient, path: str, new: str) -> list[Difference]:
    """Return how a path would change. A snapshot may show a directory above it."""
    top = path if new[0] in "/@" else (await fs.snapshots.get(new)).path_text
    below = path.removeprefix(top).strip("/") if Path(path).is_relative_to(top) else ""
    return [one async for one in fs.diff(top if below else path, new, below)]


def _takes_a_name(change: Difference) -> bool:
    """Return whether a name no longer leads to the inode that a kernel may remember."""
    before, after = change.before, change.after
    return before is not None and (change.kind != "M" or not after or after.inode != before.inode)


def _paths(changes: Sequence[Difference]) -> list[str]:
    """Return changed paths and their directories, the uppermost first. Nobody watches new ones."""
    added = {one.path for one in changes if one.before is None}
    found: set[str] = set()
    for path in (path for one in changes for path in (one.path, one.old_path) if path):
        if (above := path.rpartition("/")[0]) not in added:
            found |= {above, path}
    return sorted(found, key=lambda path: (path.count("/"), path))


def _each(places: Iterable[Path], call: Callable[[Path], object]) -> None:
    """Make calls to mounts, for at most STEP_S. They cannot be cancelled."""
    end_s = time.monotonic() + STEP_S

    def work() -> None:
        for one in places:
            if time.monotonic() < end_s:
                with suppress(OSError):
                    call(one)

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(STEP_S)
