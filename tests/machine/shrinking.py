"""From a failure to the few actions that still show it (A. Zeller, R. Hildebrandt, ddmin, 2002)."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

import msgspec
from tests.machine.world import Action, World

from nokv.types import (
    commands,
    copies,
    diffs,
    encryption,
    formats,
    locks,
    logs,
    merges,
    moments,
    reads,
    shards,
    sources,
    tokens,
    trash,
    values,
    views,
    write_back,
)

MakeWorld = Callable[[], World]
REPLAYS_MAX = 1_000
MESSAGE_CHARS = 22
"""So much of a message tells one failure from another."""

Signature = tuple[str, str, str]


def signature(error: BaseException) -> Signature:
    """What makes two failures the same one: class, place, and the beginning of the message."""
    place = traceback.extract_tb(error.__traceback__)[-1].name
    return type(error).__name__, place, str(error)[:MESSAGE_CHARS]


def replay(make: MakeWorld, actions: list[Action]) -> None:
    """Run the actions against a new world."""
    world = make()
    try:
        for name, arguments, named in actions:
            getattr(world, name)(*arguments, **named)
    finally:
        world.close()


class Shrinker:
    """Removes actions and commands of entries, as long as the failure stays the same."""

    def __init__(self, make: MakeWorld, error: BaseException) -> None:
        self._make = make
        self._wanted = signature(error)
        self._left = REPLAYS_MAX

    def _fails(self, actions: list[Action]) -> bool:
        self._left -= 1
        try:
            replay(self._make, actions)
        except Exception as error:  # noqa: BLE001  any failure may be the one
            return signature(error) == self._wanted
        return False

    def shrink(self, actions: list[Action]) -> list[Action]:
        """Return as few actions as the budget finds."""
        if not self._fails(actions):
            return actions
        actions = self._fewer(actions, self._fails)
        for at, (name, arguments, named) in enumerate(actions):
            if name == "apply":
                before, after = actions[:at], actions[at + 1 :]

                def fails(commands: list[Any]) -> bool:
                    entry = ("apply", (commands,), named)  # noqa: B023  used at once
                    return self._fails([*before, entry, *after])  # noqa: B023

                actions = [*before, (name, (self._fewer(arguments[0], fails),), named), *after]
        return self._fewer(actions, self._fails)

    def _fewer(self, things: list[Any], fails: Callable[[list[Any]], bool]) -> list[Any]:
        """Leave out ever smaller parts, in the end each thing alone."""
        size = len(things) // 2
        while size > 0 and self._left > 0:
            at, before = 0, len(things)
            while at < len(things) and self._left > 0:
                fewer = things[:at] + things[at + size :]
                if fewer and fails(fewer):
                    things = fewer
                else:
                    at += size
            if size > 1 or len(things) == before:
                size //= 2
        return things


# ---------------------------------------------------------------- programs as text


def program(actions: list[Action]) -> str:
    """Return the actions as Python, which `play` runs."""
    lines = []
    for name, arguments, named in actions:
        shown = [_shown(argument) for argument in arguments]
        shown += [f"{key}={_shown(value)}" for key, value in named.items()]
        lines.append(f"{name}({', '.join(shown)})\n")
    return "".join(lines)


def _shown(value: Any) -> str:
    """Return an expression for a value, without the fields that have their default."""
    if value == commands.RaiseFormat(formats.STATE_FORMAT):  # the draft has another number soon
        return "RaiseFormat(STATE_FORMAT)"
    if isinstance(value, msgspec.Struct):
        fields = [(field, getattr(value, field.name)) for field in msgspec.structs.fields(value)]
        shown = [f"{f.name}={_shown(value)}" for f, value in fields if value != f.default]
        return f"{type(value).__name__}({', '.join(shown)})"
    if isinstance(value, list):
        return "[" + "".join(f"\n    {_shown(inner)}," for inner in value) + "\n]"
    if isinstance(value, tuple):
        return "(" + "".join(f"{_shown(inner)}, " for inner in value) + ")"
    return repr(int(value) if isinstance(value, int) and not isinstance(value, bool) else value)


def play(make: MakeWorld, text: str) -> None:
    """Run a program against a new world."""
    world = make()
    names: dict[str, Any] = {}
    for module in (
        commands,
        copies,
        diffs,
        formats,
        locks,
        logs,
        merges,
        moments,
        reads,
        sources,
        encryption,
        shards,  # its `Place` is the command
        tokens,
        trash,
        values,
        views,
        write_back,
    ):
        names |= vars(module)
    names |= {name: getattr(world, name) for name in dir(world)}
    try:
        exec(text, names)
    finally:
        world.close()
