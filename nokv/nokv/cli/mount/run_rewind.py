"""`nokv run`: keep the states of a copy while a command works, list them, and rewind to one."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.hints import hint_of
from nokv.errors import NokvError, NotSupported

if TYPE_CHECKING:
    from nokv.client import AsyncClient, CopyState
    from nokv.client.inner import Cause, Run


class Recorder:
    """Keeps the states of one command. A failure costs only a state, and is reported once."""

    def __init__(self, fs: AsyncClient, mount: AsyncClient, run: Run) -> None:
        from nokv.client.inner import CopyStates

        # A snapshot by another session would end the mount's write-back.
        options = mount.core.options._replace(caller=fs.core.caller)
        self._states = CopyStates(mount.core, options, run.snapshot, run.copy)
        self._first = self._last = 0
        self._failure: NokvError | None = None
        self._has_warned = False

    async def before(self) -> None:
        """Keep the state that the command begins with."""
        from nokv.client.inner import Cause

        self._first = await self._keep(Cause.BEFORE)
        self._warn()

    async def in_pause(self) -> None:
        """Keep the present state. It prints nothing, because the command may use the terminal."""
        from nokv.client.inner import Cause

        await self._keep(Cause.QUIET)

    async def after(self) -> None:
        """Keep the state that the command has left."""
        from nokv.client.inner import Cause

        self._last = await self._keep(Cause.AFTER)
        self._warn()

    @property
    def undo(self) -> int:
        """The state that undoes the command; 0 if there is none, or nothing to undo."""
        return 0 if self._first == self._last else self._first

    async def _keep(self, cause: Cause) -> int:
        try:
            # Another command in this copy may have begun since.
            return (await self._states.keep(cause, {self._first})).number
        except NotSupported:  # the volume keeps no history
            pass
        except NokvError as error:
            self._failure = error
        return 0

    def _warn(self) -> None:
        if self._failure is not None and not self._has_warned:
            text = f"a state for --rewind was not kept: {self._failure.message}"
            output.warn(text, hint_of(self._failure))
            self._has_warned = True


def rewind_command(options: argparse.Namespace, name: str, number: int) -> str:
    """Return the command that rewinds a copy."""
    return output.command(options.printed, "run", "--rewind", name, str(number))


async def rewind_copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Rewind the copy of `--rewind`, or list its states."""
    if options.state is None:
        return await _list_states(fs, options)
    with output.status():
        done = await fs.runs.rewind(options.rewind, options.state)
    if options.json:
        output.line({"name": options.rewind, "state": options.state, **done._asdict()})
        return 0
    counts = {kind: count for kind, count in done._asdict().items() if kind != "undo"}
    changes = ", ".join(f"{count} {kind}" for kind, count in counts.items() if count)
    print(f"copy {options.rewind} is in state {options.state}: {changes or 'no change'}")
    if changes:
        print(f"undo: {rewind_command(options, options.rewind, done.undo)}")
    return 0


async def _list_states(fs: AsyncClient, options: argparse.Namespace) -> int:
    states = await fs.runs.states(options.rewind)
    for state in states:
        if options.json:
            output.line(state._asdict() | {"examples": [*map(output.shown, state.examples)]})
        else:
            when = output.moment(state.wall_ns)
            print(f"{state.number:>3}  {when}  {state.cause:<16}  {_changes(state)}")
    sys.stdout.flush()
    if not states:
        output.note(f"copy {options.rewind} has no states yet")
    return 0


def _changes(state: CopyState) -> str:
    names = [*map(output.shown, state.examples)]
    if state.changes > len(names):
        names.append(f"{state.changes - len(names)} more")
    if state.has_git_changes:
        names.append("git's own files")
    return ", ".join(names) or "no change"
