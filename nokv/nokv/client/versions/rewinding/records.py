"""How the states of a private copy are stored, and how they end.

State 3 of the copy that began with the snapshot `run-1000-fix` is the held snapshot
`run-1000-fix:3`. No copy can have such a name. Its message has its cause, and the pauses after the
earlier states, because the times of those that remain do not show them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Final, NamedTuple

from nokv.client import reserved
from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.versions.moments import keeps_history
from nokv.client.versions.snapshots import snapshots_named
from nokv.errors import NoAttribute, NotADirectory, NotFound, PermissionDenied
from nokv.types.commands import SetXattr
from nokv.types.reads import BytesReply, GetXattr
from nokv.types.runs import COPY_NAME
from nokv.types.shards import shard_of
from nokv.types.tokens import LABEL_CHARACTERS
from nokv.types.values import At
from nokv.types.views import SnapshotDelete, SnapshotReply


class Cause(StrEnum):
    """Why a state was kept."""

    BEFORE = "before a command"
    AFTER = "after a command"
    QUIET = "in a pause"
    PRESENT = "before a rewind"
    REWOUND = "after a rewind"


_NAME: Final = re.compile(rf"(run-({reserved.OWNER})-{COPY_NAME}):([1-9][0-9]{{0,17}})")
_MESSAGE: Final = re.compile(rf"({'|'.join(Cause)})(?:; pauses((?: \d+=\d+s)+))?")

_ENDED: Final = b"user.nokv.ended-states"
"""An attribute of the directory with a user's copies: the highest number and version that ended."""


class State(NamedTuple):
    """A state, as its snapshot describes it."""

    number: int
    cause: Cause
    pauses_s: dict[int, int]
    """How long the copy remained in earlier states, by their numbers."""
    start: str
    """The name of the snapshot with which its copy began."""
    directory: At
    """The directory that has the copy."""
    snapshot: SnapshotReply


def state_name(start: str, number: int) -> str:
    """Return the name of a state's snapshot."""
    return f"{start}:{number}"


def message_of(cause: Cause, pauses_s: Mapping[int, int]) -> str:
    """Return the message of a state's snapshot."""
    pauses = "".join(f" {number}={seconds}s" for number, seconds in sorted(pauses_s.items()))
    return f"{cause}; pauses{pauses}" if pauses else cause.value


def states_among(rows: Sequence[SnapshotReply]) -> list[State]:
    """Return the snapshots that are states, the oldest first."""
    states = []
    for row in rows:
        name, message = _NAME.fullmatch(row.name), _MESSAGE.fullmatch(row.message)
        if name and message:
            pairs = re.findall(r"(\d+)=(\d+)", message[2] or "")
            pauses_s = {int(number): int(seconds) for number, seconds in pairs}
            directory = _directory_of(name[2], row)
            states.append(State(int(name[3]), Cause(message[1]), pauses_s, name[1], directory, row))
    return sorted(states, key=lambda state: state.snapshot.version)


def _directory_of(owner: str, row: SnapshotReply) -> At:
    uid = row.maker if len(owner) == LABEL_CHARACTERS else int(owner)
    path = reserved.directory(owner, uid, reserved.RUN, shard_of(row.version))
    return At(path=path, follow=False, top=len(path))


async def first_number(core: Core, options: Options, start: SnapshotReply) -> int:
    """Return the number for a copy without states, which may have had some before."""
    number, version = await _ended(core, options, _directory_of(start.name.split("-")[1], start))
    return number + 1 if start.version < version else 1


async def _ended(core: Core, options: Options, directory: At) -> tuple[int, int]:
    with suppress(NoAttribute, NotFound, NotADirectory, PermissionDenied):
        reply = await ask(core, options, GetXattr(directory, _ENDED), BytesReply)
        if found := re.fullmatch(rb"(\d{1,18}) (\d{1,20})", reply.data):
            return int(found[1]), int(found[2])
    return 0, 0


async def delete_state(core: Core, options: Options, state: State) -> None:
    """Delete a state, unless another client has just done so."""
    home = await core.shards.core(shard_of(state.snapshot.version))
    with suppress(NotFound):
        await home.propose(
            SnapshotDelete(state.snapshot.name), (), options.deadline_s, options.caller
        )


async def end_states(core: Core, options: Options, states: Sequence[State]) -> None:
    """Delete all states of some copies. A copy that lives on, or returns, gets higher numbers."""
    for directory in {state.directory for state in states}:
        here = [state for state in states if state.directory == directory]
        number, version = await _ended(core, options, directory)
        number = max(number, *(state.number for state in here))
        version = max(version, *(state.snapshot.version for state in here))
        with suppress(NotFound, NotADirectory, PermissionDenied):  # it went with its token
            await change(core, options, SetXattr(directory, _ENDED, b"%d %d" % (number, version)))
    for state in states:
        await delete_state(core, options, state)


async def end_states_of_view(core: Core, options: Options, view: int) -> None:
    """Delete the states that show a view, if it is a private copy."""
    rows = await snapshots_named(await core.shards.core(shard_of(view)), options, "run-")
    await end_states(core, options, states_among([row for row in rows if row.view == view]))


async def orphans(core: Core, options: Options) -> list[State]:
    """Return the states on the shard of `core` whose copy, or the volume's history, has ended.

    A copy that begins during the listing can be missed, so callers ask twice.
    """
    rows = await snapshots_named(core, options, "run-")
    states = states_among(rows)
    if states and not await keeps_history(core):
        return states
    identities = {row.name: row.identity for row in rows}
    return [state for state in states if identities.get(state.start) != state.snapshot.identity]
