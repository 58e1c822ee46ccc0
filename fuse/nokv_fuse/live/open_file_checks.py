"""Finds other machines' changes to open files. Programs that only read or map them never ask."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from nokv.client.inner import Core, open_body, query
from nokv.types.formats import GENERATIONS_FORMAT
from nokv.types.limits import GENERATIONS_MAX
from nokv.types.reads import AttrReply, GenerationsReply, GetAttr, GetGenerations
from nokv.types.shards import shard_of
from nokv.wire.rpc import Consistency
from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import OpenFiles

ROUND_S: Final = 2.0
"""The pause between two rounds. A round sends one read to each shard that has files to check."""

QUIET_NS: Final = 600 * 10**9
QUIET_ROUNDS: Final = 14
"""A file that has not changed for QUIET_NS is checked once in so many rounds."""

OLD_NODES_MAX: Final = 8
"""Files of one round if the nodes need a read for each."""

STALE_MS: Final = 1000
"""How far a node may lag. So a follower answers without asking the leader."""


@dataclass
class _Checked:
    due_round: int
    generation: int = 0
    """The last one that has replaced the file as a whole."""


class OpenFileChecks:
    """Checks the files that remain open for reading. Its reads bypass the metadata cache."""

    def __init__(self, table: OpenFiles) -> None:
        self._table = table
        self._requests = requests = table.shared.requests
        self._options = requests.options._replace(
            deadline_s=2 * ROUND_S, consistency=Consistency.BOUNDED, max_stale_ms=STALE_MS
        )
        self._files: dict[File, _Checked] = {}
        self._shards: dict[int, asyncio.Task[None]] = {}
        """The last check of each shard. A silent one does not delay the others."""
        self._round = 0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Run rounds until no file is open."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(ROUND_S, self._next_round)

    def close(self) -> None:
        """End the rounds."""
        if self._timer is not None:
            self._timer.cancel()
        for check in self._shards.values():
            check.cancel()

    def _next_round(self) -> None:
        self._timer = None
        self._round += 1
        # Most files are closed before the round after this one, and then cost nothing.
        self._files = {
            file: self._files.get(file) or _Checked(self._round + 1)
            for file in self._table.files.values()
            if _is_followed(file)
        }
        due: defaultdict[int, list[File]] = defaultdict(list)
        for file, checked in self._files.items():
            if checked.due_round <= self._round:
                due[shard_of(file.at.view, file.at.inode)].append(file)
        for shard, files in due.items():
            if shard not in self._shards or self._shards[shard].done():
                files.sort(key=lambda one: self._files[one].due_round)
                checks = {one: self._files[one] for one in files[:GENERATIONS_MAX]}
                self._shards[shard] = asyncio.create_task(self._check(checks))
        if self._table.files:
            self.start()

    async def _check(self, checks: dict[File, _Checked]) -> None:
        files = list(checks)
        with suppress(OSError):  # the next round tries again
            core = await self._requests.home(files[0].at)
            generations = await self._generations(core, files)
            checked = zip(files, generations, strict=False)
            await asyncio.gather(*(self._update(core, one, checks[one], n) for one, n in checked))

    async def _generations(self, core: Core, files: list[File]) -> tuple[int, ...]:
        """Return the generations of the first files; 0 for a removed one."""
        if core.router.format >= GENERATIONS_FORMAT:
            request = GetGenerations(tuple(one.at for one in files))
            return (await query(core, self._options, request, GenerationsReply)).generations
        reads = (query(core, self._options, GetAttr(one.at), AttrReply) for one in files)
        replies = await asyncio.gather(*islice(reads, OLD_NODES_MAX), return_exceptions=True)
        return tuple(one.attr.generation if isinstance(one, AttrReply) else 0 for one in replies)

    async def _update(self, core: Core, file: File, checked: _Checked, generation: int) -> None:
        """Schedule the next check of a file, and pass it a newer generation with its map."""
        # After a replacement, later changes belong to the new contents.
        is_newer = generation > file.contents.attr.generation >= checked.generation
        age_ns = self._requests.clock.wall_ns() - file.contents.attr.ctime_ns
        checked.due_round = self._round + (1 if is_newer or age_ns < QUIET_NS else QUIET_ROUNDS)
        if not is_newer or file.contents.sending is not None:  # the publish will find it
            return
        with suppress(OSError):  # a removed file keeps its contents
            body = await open_body(core, self._requests.options, file.at)
            if not _is_followed(file):
                body.close()
            elif body.attr.is_whole:  # its readers keep the old contents, even if they have a lock
                body.close()
                checked.generation = body.attr.generation
                file.retire_if_replaced(body.attr)
            else:
                file.adopt(body)
                await file.refresh_end()


def _is_followed(file: File) -> bool:
    """Return whether programs read a file that has a name, and do not run it."""
    handles = [one for one in file.handles if one.number]
    is_read = any(one.reads for one in handles) and not any(one.executes for one in handles)
    return is_read and not file.contents.unnamed
