"""`fs.at("@14:05")`: a read-only handle of the history at one time."""

from __future__ import annotations

import stat
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from nokv.client.cluster.calls import is_time
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import Entry
from nokv.client.paths import AnyPath, Components, components, decode_name, join, without_dots
from nokv.client.readonly import SnapshotView
from nokv.client.reads import ReadHandle
from nokv.client.versions.moments import holding, list_moments
from nokv.errors import InvalidArgument, NokvError, NotFound, VersionNotPinned, quoted
from nokv.times import age_ns, local_text, moment_ns, moment_text
from nokv.types.moments import HOUR_NS, Moment
from nokv.types.reads import PRESENT
from nokv.types.shards import shard_of
from nokv.types.values import At

SKEW_NS: Final = 60 * 10**9
"""How far the leader's clock may be ahead of this machine's."""

STARTS_MAX: Final = 4096
"""Directories that a handle remembers."""

OR_LATER: Final = " or later"
"""Ends the fixed form of `@1d`. The history has at most a day, so that means its oldest state."""


def time_ns(at: str) -> int:
    """Return the time of `@14:05` or `@20m`. Raises InvalidArgument."""
    now_ns = time.time_ns()
    text = at.removesuffix(OR_LATER)
    found = moment_ns(text[1:], now_ns) or moment_ns(text, now_ns)
    if found is None or found < 0:
        hint = "write @14:05, '@yesterday 14:05', @2027-01-04T14:05Z, or @20m for 20 minutes ago"
        raise InvalidArgument(f"{at!r} is not a time", hint=hint)
    if found > now_ns + SKEW_NS:
        hint = f"it is {local_text(now_ns)} here; add the day or the zone: '@yesterday 23:50 UTC'"
        raise InvalidArgument(f"{at} is in the future", hint=hint)
    return found


def past_of(core: Core, options: Options, at: str) -> SnapshotView:
    """Return the handle of a snapshot, or of a time."""
    options = options._replace(at_version=PRESENT, snapshot=fixed(at))
    return (HistoryView if is_time(at) else SnapshotView)(core, options)


def fixed(at: str) -> str:
    """Return a snapshot's name, or a time that means the same later and in other zones."""
    if not is_time(at):
        return at
    text = f"@{moment_text(time_ns(at))}"
    if at.endswith(OR_LATER) or age_ns(at[1:]) == 24 * HOUR_NS:
        return text + OR_LATER
    return text


class HistoryView(SnapshotView):
    """Reads the newest state of each shard up to a time.

    `_at` sets the handle's version to that of the path's shard. So a method must take the version
    before it awaits anything else.
    """

    def __init__(self, core: Core, options: Options) -> None:
        super().__init__(core, options)
        until_ns = time_ns(options.snapshot)
        self._end_ns = until_ns + (1000 if until_ns % 10**9 else 10**9)  # printed times are cut off
        self._versions: dict[int, int] = {}
        self._starts: dict[Components, Moment] = {}
        """Reads begin at these, because a workspace can reach further back than its parent."""
        self._holds: AsyncExitStack | None = None
        self._held: set[int] = set()

    async def _taken_ns(self, parts: Components) -> int:
        return (await self._start(parts))[1].wall_ns

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Keep the states that the block reads from expiring."""
        async with AsyncExitStack() as stack:
            self._holds, self._starts, self._held = stack, {}, set()
            try:
                yield
            finally:
                self._holds = None

    def _children(self, base: str, skip: Callable[[NokvError, str], None]) -> AsyncIterator[Entry]:
        return ReadHandle._children(self, base, skip)  # noqa: SLF001

    async def _at(self, path: AnyPath, *, follow: bool = True) -> At:
        parts = components(path)
        depth, start = await self._start(parts)
        if start.attr is None:
            hint = f"list its times: nokv history {quoted(decode_name(join(parts)))}"
            message = f"{{}} did not exist at {local_text(start.wall_ns)}"
            raise NotFound(message, decode_name(join(parts)), hint=hint)
        self._options = self._options._replace(at_version=start.version)
        return At(start.attr.view, start.attr.inode, parts[depth:], follow)

    async def _start(self, parts: Components) -> tuple[int, Moment]:
        """Return the state of a path or of a directory above it, and the depth of that."""
        least = 0
        if self._core.router.sharded:
            placed = (await self._core.shards.placed()).values()
            tops = [components(one.path) for one in placed if one.path]
            least = max((len(top) for top in tops if parts[: len(top)] == top), default=0)
        for depth in range(len(parts), least - 1, -1):
            if known := self._starts.get(parts[:depth]):
                return depth, known
        found = await self._choose(parts)
        if found.attr is None:
            return len(parts), found
        if not stat.S_ISDIR(found.attr.mode):  # a link is followed from its directory
            with suppress(PermissionError, VersionNotPinned):
                depth, above = await self._start(parts[:-1])
                if above.version == found.version:
                    return depth, above
        if self._holds is not None and found.attr.view not in self._held:
            self._held.add(found.attr.view)
            place = At(found.attr.view, found.attr.inode, follow=False)
            with suppress(PermissionError):  # it lies above the scopes of a token
                hold = holding(self._core, self._options, place, found.version)
                await self._holds.enter_async_context(hold)
        if len(self._starts) < STARTS_MAX:
            self._starts[parts] = found
        return len(parts), found

    async def _choose(self, parts: Components) -> Moment:
        listed = await list_moments(self._core, self._options, At(path=parts, follow=False))
        path, rows = decode_name(join(without_dots(parts))), listed.rows
        if not rows:
            raise VersionNotPinned(
                "{} has no history", path, hint=why_empty(self._core, is_on=listed.is_on)
            )
        earlier = {one.version: one for one in rows if one.wall_ns < self._end_ns}
        if not earlier and self.name.endswith(OR_LATER):
            earlier = {rows[0].version: rows[0]}
        hint = f"list its times: nokv history {quoted(path)}"
        if not earlier:
            message = f"the history of {{}} reaches back only to @{local_text(rows[0].wall_ns)}"
            raise VersionNotPinned(message, path, hint=hint)
        version = self._versions.setdefault(shard_of(rows[0].version), max(earlier))
        if version not in earlier:
            raise VersionNotPinned("the history of {} lacks that time", path, hint=hint)
        return earlier[version]


def why_empty(core: Core, *, is_on: bool) -> str:
    """Return the hint for a path without any earlier state."""
    if core.caller.token:
        return "a token sees only its write scopes, from its creation on, and if history is on"
    if is_on:
        return "a state is kept each minute, and you see only those that you may read"
    return "history is off here; see: nokv trash list; nokv snapshot list"
