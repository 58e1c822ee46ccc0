"""Keep and list the states of one private copy."""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client.cluster.calls import find_snapshot, query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import components, join
from nokv.client.reads import Part
from nokv.client.versions.diff import Comparison
from nokv.client.versions.moments import list_moments
from nokv.client.versions.rewinding import records, thinning
from nokv.client.versions.rewinding.records import Cause, State
from nokv.client.versions.snapshots import (
    differs,
    send_snapshot,
    snapshots_named,
    temporary_snapshot,
)
from nokv.errors import AlreadyExists, NotFound, NotSupported, PermissionDenied, ResultTooLarge
from nokv.types.formats import REWIND_FORMAT
from nokv.types.moments import BUDGET_BYTES_MIN
from nokv.types.reads import GetUsage, UsageReply
from nokv.types.shards import shard_of
from nokv.types.values import At
from nokv.types.views import (
    HELD,
    ListSnapshots,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotReply,
    SnapshotsReply,
)

QUIET_S: Final = 2.0
"""A copy that has not changed for so long is in a pause."""

BETWEEN_COMMANDS_S: Final = 60
"""The pause between two commands counts as at least so long, because it ends a turn."""

COMPARE_S: Final = 600.0
"""Lease of the snapshot with which the present is compared."""

TRIES: Final = 16
"""Numbers to try while other commands keep states of the same copy."""

EXAMPLES: Final = 3


class CopyState(NamedTuple):
    """A state to which a private copy can be rewound."""

    number: int
    wall_ns: int
    cause: str
    """Such as `before a command`, `in a pause` or `after a rewind`."""
    snapshot: str
    """The snapshot that has it, for `fs.at` and `fs.diff`."""
    changes: int
    """Names outside of `.git` that differ from the previous state. A whole folder counts once."""
    examples: tuple[str, ...]
    """The first three of them."""
    has_git_changes: bool


class CopyStates(Part):
    """The states of the copy at the path `copy`, which began with the snapshot `start`."""

    def __init__(self, core: Core, options: Options, start: str, copy: str) -> None:
        super().__init__(core, options)
        self._start_name, self.copy = start, copy
        path = components(copy)
        self._root = At(path=path, follow=False, top=len(path) - 1)

    async def _home(self) -> tuple[Core, SnapshotReply]:
        """Return the client for the copy's shard, and the copy's first snapshot."""
        start = await find_snapshot(self._core, self._options, self._start_name)
        return await self._core.shards.core(shard_of(start.version)), start

    async def _named(self, home: Core) -> list[State]:
        """Return the states with the copy's name. Some may be left of an earlier copy."""
        rows = await snapshots_named(home, self._options, f"{self._start_name}:")
        return records.states_among(rows)

    async def stored(self) -> list[State]:
        """Return the states, the oldest first."""
        home, start = await self._home()
        return [one for one in await self._named(home) if one.snapshot.identity == start.identity]

    async def find(self, number: int, name: str) -> State:
        """Return a state, or raise NotFound. `name` is that of the copy."""
        for state in await self.stored():
            if state.number == number:
                return state
        hint = f"list its states: nokv run --rewind {name}"
        raise NotFound(f"copy {name} has no state {number}", hint=hint)

    async def described(self) -> tuple[CopyState, ...]:
        """Return the states with their changes."""
        found, previous = [], self._start_name
        for state in await self.stored():
            row, paths, has_git_changes = state.snapshot, [], False
            changes = Comparison(self._core, self._options).diff(previous, row.name, expand=False)
            try:
                async for change in changes:
                    if ".git" in change.path.split("/"):
                        has_git_changes = True
                    else:
                        paths.append(change.path or ".")
            except NotFound:  # a running command has just ended one of the two
                continue
            described = len(paths), tuple(paths[:EXAMPLES]), has_git_changes
            cause, previous = state.cause.value, row.name
            found.append(CopyState(state.number, row.created_wall_ns, cause, row.name, *described))
        return tuple(found)

    async def need_history(self) -> None:
        """Raise NotSupported if the copy keeps no states."""
        home, _ = await self._home()
        if not await home.speaks(REWIND_FORMAT):
            raise NotSupported("this cluster is too old to keep states", hint="upgrade all nodes")
        if not (await list_moments(self._core, self._options, self._root)).is_on:
            message = "the history is off, so copies keep no states"
            raise NotSupported(message, hint="an operator can change that: nokv volume history on")

    async def keep(self, cause: Cause, spared: Collection[int] = ()) -> State:
        """Return a state that equals the present. Only that before a command is always new.

        The states in `spared` do not end for it.

        Raises:
            NotSupported: see `need_history`.
            ResultTooLarge: states would take the room of other snapshots.
        """
        await self.need_history()
        home, start = await self._home()
        named = await self._named(home)
        states = [one for one in named if one.snapshot.identity == start.identity]
        await records.end_states(self._core, self._options, [s for s in named if s not in states])
        if states and cause != Cause.BEFORE and not await self._differs(home, states[-1]):
            return states[-1]
        page = await query(home, self._options, ListSnapshots(limit=1), SnapshotsReply)
        if page.is_half_full:
            message = "half of the snapshots that you or the volume may have exist"
            hint = "discard copies, or delete snapshots: nokv snapshot list"
            raise ResultTooLarge(message, hint=hint)
        made = await self._create(start, states, cause)
        await self._thin(home, {made.number, *spared})
        return made

    async def _differs(self, home: Core, state: State) -> bool:
        now = f"{self._start_name}-{os.urandom(4).hex()}-new"
        pin = temporary_snapshot(self._root, now, self.copy, COMPARE_S)
        await send_snapshot(self._core, self._options, pin)
        try:
            return await differs(home, self._options, state.snapshot.name, now)
        except NotFound:  # another command has just ended the state
            return True
        finally:
            options = self._options
            await home.propose(SnapshotDelete(now), (), options.deadline_s, options.caller)

    async def _create(self, start: SnapshotReply, states: list[State], cause: Cause) -> State:
        if states:
            first = states[-1].number + 1
        else:
            first = await records.first_number(self._core, self._options, start)
        message = records.message_of(cause, _pauses_s(states, cause))
        for number in range(first, first + TRIES):
            name = records.state_name(start.name, number)
            path = join(self._root.path)
            op = SnapshotCreate(self._root, name, path, HELD, message, is_temporary=True)
            with suppress(AlreadyExists):
                await send_snapshot(self._core, self._options, op)
                made = await find_snapshot(self._core, self._options, name)
                return records.states_among([made])[0]
        message = "other snapshots have the names of the next states, such as {}"
        raise AlreadyExists(message, name, hint="delete them: nokv snapshot delete")

    async def _thin(self, home: Core, spared: set[int]) -> None:
        states = {state.number: state for state in await self.stored()}
        if not states:  # the history was just forgotten
            return
        numbers = sorted(states)
        starts = [number for number in numbers if states[number].cause == Cause.BEFORE]
        needed = {*spared, numbers[-1], *starts[-1:]}
        ended = await self._over_budget(home, states, needed)
        left = [number for number in numbers if number not in ended]
        ended += thinning.over_count(left, states[numbers[-1]].pauses_s, needed)
        for number in ended:
            await records.delete_state(self._core, self._options, states[number])

    async def _over_budget(
        self, home: Core, states: dict[int, State], needed: set[int]
    ) -> list[int]:
        """Apply the history's budget: twice the largest size among the states."""
        costs = {number: state.snapshot.last_bytes for number, state in states.items()}
        if sum(costs.values()) <= BUDGET_BYTES_MIN:
            return []
        budget_bytes = BUDGET_BYTES_MIN
        for row in (state.snapshot for state in states.values()):
            request = GetUsage(At(row.view, row.inode), at_version=row.version)
            with suppress(PermissionDenied):
                options = self._options._replace(at_version=row.version)
                usage = await query(home, options, request, UsageReply)
                budget_bytes = max(budget_bytes, 2 * usage.bytes)
        return thinning.over_budget(costs, needed, budget_bytes)


def _pauses_s(states: list[State], cause: Cause) -> dict[int, int]:
    """Return the pauses after these states, for the message of the next one."""
    if not states:
        return {}
    newest = states[-1]
    pauses_s = {one.number: newest.pauses_s.get(one.number, 0) for one in states}
    pause_s = max(0, round((time.time_ns() - newest.snapshot.created_wall_ns) / 1e9))
    if cause == Cause.BEFORE:
        pause_s = max(pause_s, BETWEEN_COMMANDS_S)
    return pauses_s | {newest.number: pause_s}
