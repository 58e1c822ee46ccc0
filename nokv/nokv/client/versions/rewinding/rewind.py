"""Bring a private copy back to one of its states."""

from __future__ import annotations

import asyncio
import stat
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import at, decode_name
from nokv.client.versions.recent_events import SEARCH_S, events_since
from nokv.client.versions.rewinding.records import Cause, State
from nokv.client.versions.rewinding.states import QUIET_S, CopyStates
from nokv.errors import NokvError, PredicateFailed
from nokv.types.commands import SetAttr
from nokv.types.events import EventKind
from nokv.types.reads import AttrReply, GetAttr

Restore = Callable[[str, str], Awaitable[tuple[int, int, int, int]]]
"""`fs.restore`."""


class Rewound(NamedTuple):
    """The result of a rewind. It counts names as `Restored` does."""

    undo: int
    """The state that the copy had before. A rewind to it undoes this one."""
    added: int
    replaced: int
    removed: int
    adjusted: int


class Rewind:
    """One rewind of the copy with this name."""

    def __init__(self, core: Core, options: Options, name: str, states: CopyStates) -> None:
        self._core, self._options = core, options
        self._name, self._states = name, states

    async def run(self, number: int, restore: Restore, *, is_running: bool) -> Rewound:
        """Keep the present, and restore a state. `is_running`: a command works in the copy."""
        wanted = await self._states.find(number, self._name)
        newest = (await self._states.stored())[-1]
        was_closed = await self._open_root()
        try:
            present = await self._states.keep(Cause.PRESENT, {number})
        except NokvError as error:
            message = f"the present of copy {self._name} cannot be kept: {error.message}"
            raise error.reworded(message) from None
        # Nothing is under way if a finished command or a rewind has made the last changes.
        is_settled = present.number == newest.number and (
            newest.cause == Cause.REWOUND or not is_running
        )
        if not (is_settled or was_closed) and (changed := await self._just_changed(newest)):
            message = f"{{}} in copy {self._name} has changed within the last {QUIET_S:g} seconds"
            hint = "wait until the program that changes it pauses, or stop that"
            raise PredicateFailed(message, changed, hint=hint)
        try:
            restored = await restore(self._states.copy, wanted.snapshot.name)
        except NokvError as error:
            undo = f"nokv run --rewind {self._name} {present.number}"
            raise error.reworded(hint=f"repeat the rewind, or undo its part: {undo}") from None
        with suppress(NokvError):
            await self._states.keep(Cause.REWOUND, {number, present.number})
        return Rewound(present.number, *restored)

    async def _open_root(self) -> bool:
        """Undo `chmod 0` of the copy, which a restore would replace. Return whether it did."""
        root = at(self._states.copy, follow=False)
        mode = (await ask(self._core, self._options, GetAttr(root), AttrReply)).attr.mode
        if mode & stat.S_IRWXU == stat.S_IRWXU:
            return False
        opening = SetAttr(root, mode=stat.S_IMODE(mode) | stat.S_IRWXU)
        await change(self._core, self._options, opening)
        return True

    async def _just_changed(self, newest: State) -> str:
        """Return a name that has changed within QUIET_S, or nothing."""
        since_ns, row = time.time_ns() - round(QUIET_S * 1e9), newest.snapshot
        oldest = row.version if row.created_wall_ns < since_ns else 0
        events = events_since(self._core, self._options, self._states.copy, since_ns, oldest)
        with suppress(TimeoutError):  # the newest events come first
            async with asyncio.timeout(SEARCH_S):
                async for event, _ in events:
                    if event.kind != EventKind.SNAPSHOT:
                        return decode_name(event.name) or "a file"
        return ""
