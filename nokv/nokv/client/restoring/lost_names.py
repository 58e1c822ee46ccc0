"""Choose the paths that bring back removed names from one state, and nothing else."""

from __future__ import annotations

import posixpath
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import child, encode_name
from nokv.client.reads import ReadHandle
from nokv.client.restoring import newer_work
from nokv.client.restoring.plan import PARALLEL, is_directory
from nokv.client.trees.walk import look_up
from nokv.client.versions.history_view import past_of
from nokv.client.versions.removals import Feed, is_within
from nokv.client.versions.timeline import SEARCHED_MAX, has_newer
from nokv.client.watch import Change
from nokv.concurrency.tasks import in_parallel
from nokv.errors import CrossesShard, NotFound, VersionNotPinned
from nokv.types.moments import Moment

FEW: Final = 20
"""More paths are replaced by their directories, where that changes nothing else."""

_NOT_SHOWN: Final = CrossesShard, NotFound, PermissionError, VersionNotPinned


class LostNames:
    """Compares a state with the present, below the path that the user has asked about.

    `top` is the directory whose changes are known.
    """

    def __init__(self, core: Core, options: Options, at: str, path: str, top: str) -> None:
        self._core, self._options, self._path, self._top = core, options, path, top
        self._past, self._live = past_of(core, options, at), ReadHandle(core, options)
        self._changed: set[int] = set()
        """The directories with other changes below them."""
        self._journals: dict[str, set[str]] = {}
        self._is_quiet: dict[str, bool] = {}
        self._is_repository: dict[str, bool] = {}

    async def begin(self, feed: Feed, version: int, removal: Sequence[Change]) -> None:
        """Take note of a removal, and of the other changes since the state's version."""
        own = {one.cursor for one in removal}
        for change in feed.changes:
            if change.cursor > version and (change.kind != "remove" or change.cursor not in own):
                self._changed.update(change.event.chain, change.event.to_chain)
        with suppress(*_NOT_SHOWN):
            await self._past.stat(self._top)  # the handle then starts its lookups there

    async def has_newer(self, path: str, version: int) -> bool:
        """Return whether a path has a file that was written after a version."""
        with suppress(*_NOT_SHOWN):
            was = await self._past.lstat(path)
            if not is_directory(was):
                return was.generation > version
            entries = (await self._past.usage(path)).entries
            state = Moment((await self._past.locate(path))[1], 0, was, entries)
            return await has_newer(self._core, self._options, state, version)
        return False

    async def missing(self, paths: Iterable[str]) -> list[str]:
        """Return the removed paths that the state has, and that can return without harm.

        For a directory that exists again, return the names that it lacks.
        """
        found: set[str] = set()
        waiting, searched = list(paths), 0

        async def compare(path: str) -> None:
            with suppress(*_NOT_SHOWN):
                was = await look_up(self._past, path, follow=False)
                now = was and await look_up(self._live, path, follow=False)
                if was is not None and now is None:
                    found.update(await self._with_journals(path, is_file=not is_directory(was)))
                elif is_directory(was) and is_directory(now):
                    waiting.extend(await self._differing(path))

        while waiting and searched < SEARCHED_MAX:
            level, searched = waiting.copy(), searched + len(waiting)
            waiting.clear()
            await in_parallel(level, compare, PARALLEL)
        return [path for path in sorted(found) if await self._is_harmless(path)]

    async def _differing(self, directory: str) -> list[str]:
        """Return the earlier names in a directory that are missing, or have names below them."""
        present = set(await self._live.listdir(directory))
        return [
            child(directory, entry.name)
            async for entry in self._past.scandir(directory)
            if entry.is_dir() or entry.name not in present
        ]

    async def _with_journals(self, path: str, *, is_file: bool) -> list[str]:
        """Return a path, and the journals that it had. They may hold the newest rows."""
        above = posixpath.dirname(path)
        if not is_file:
            return [path]
        if above not in self._journals:
            self._journals[above] = {
                entry.path
                async for entry in self._past.scandir(above)
                if entry.name.endswith(newer_work.JOURNALS)
            }
        journals = self._journals[above] & {path + suffix for suffix in newer_work.JOURNALS}
        return [path, *[one for one in journals if not await self._live.exists(one)]]

    async def _is_harmless(self, path: str) -> bool:
        if path == self._path:
            return True
        with suppress(*_NOT_SHOWN):
            for above in map(str, PurePosixPath(path).parents):
                is_in_repository = await self._has_git(above)
                if is_in_repository and (newer_work.is_lock(path) or not await self._quiet(above)):
                    return False
            return not await newer_work.is_stale_journal(self._past, path, self._live, path)
        return False

    async def _has_git(self, directory: str) -> bool:
        """Return whether a directory is a repository."""
        if directory not in self._is_repository:
            names: set[str] = set()
            with suppress(PermissionError):  # above the scopes of a token
                for name in newer_work.REPOSITORY_NAMES:
                    if await look_up(self._live, child(directory, name), follow=False):
                        names.add(name)
            self._is_repository[directory] = newer_work.is_repository(directory, names)
        return self._is_repository[directory]

    async def _quiet(self, directory: str) -> bool:
        """Return whether the removal is known to be the only change below a directory."""
        if directory not in self._is_quiet:
            self._is_quiet[directory] = False
            if is_within(directory, self._top):
                with suppress(*_NOT_SHOWN):
                    was, now = await self._past.stat(directory), await self._live.stat(directory)
                    placed = await self._core.shards.below(encode_name(directory))
                    is_known = was.inode == now.inode and not placed
                    self._is_quiet[directory] = is_known and now.inode not in self._changed
        return self._is_quiet[directory]

    async def shortened(self, paths: list[str]) -> list[str]:
        """Replace many paths with the directories above them that have no other changes."""
        if len(paths) <= FEW:
            return paths
        common, found = posixpath.commonpath(paths), set[str]()
        for path in paths:
            highest = path
            for above in map(str, PurePosixPath(path).parents):
                if above == "/" or not is_within(above, common) or not await self._quiet(above):
                    break
                highest = above
            found.add(highest)
        return sorted(found)

    async def repositories(self, begun: Sequence[str]) -> list[str]:
        """Return the removed repositories in paths that a later state has restored partly.

        They then differ from this state, so a restore completes them only if it names them.
        """
        found: list[str] = []
        for path in begun:
            with suppress(*_NOT_SHOWN):
                is_tree = is_directory(await self._past.lstat(path))
                if is_tree and (await self._past.usage(path)).entries <= SEARCHED_MAX:
                    found += [one async for one in self._repositories_in(path)]
        return found

    async def _repositories_in(self, path: str) -> AsyncIterator[str]:
        async for directory, directories, others in self._past.walk(path):
            names = {entry.name for entry in directories + others}
            if newer_work.is_repository(directory, names & newer_work.REPOSITORY_NAMES):
                yield directory
