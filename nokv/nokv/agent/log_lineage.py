"""The verbs `log` and `lineage`."""

from __future__ import annotations

import msgspec

from nokv.agent import arguments
from nokv.agent.citations import Citation, citation_of
from nokv.agent.context import Context
from nokv.agent.reading import time_of
from nokv.client import AsyncClient, LogEntry
from nokv.errors import GenerationMismatch, NotSupported


class Event(msgspec.Struct, omit_defaults=True):
    """An entry of a log, with the fields of `LogEntry`."""

    id: int
    kind: str
    time: str
    uid: int
    path: str = ""
    parents: tuple[int, ...] = ()
    message: str = ""
    snapshot: str = ""
    source: str = ""
    command: str = ""
    base: int = 0
    undoes: int = 0
    token: str = ""


class Events(msgspec.Struct):
    """The answer of `log`."""

    entries: list[Event]
    note: str
    """Reports where the list ends."""


class Origin(msgspec.Struct, omit_defaults=True):
    """The answer of `lineage`."""

    uri: str
    modified: str
    owner: int
    maker: Event | None
    steps: tuple[Event, ...] = ()
    note: str = ""


async def log(context: Context, wanted: arguments.Log) -> Events:
    """Return the newest entries of a directory's log."""
    path = context.path(wanted.path)
    found = await _present(context).log(path)
    more = len(found.entries) - wanted.limit
    entries = [_event(entry, path) for entry in found.entries[: wanted.limit]]
    return Events(entries, f"{more} older entries are left out" if more > 0 else found.end)


async def lineage(context: Context, wanted: arguments.Lineage) -> Origin:
    """Return what made the present contents of a path."""
    found = await _present(context).lineage(context.path(wanted.path))
    attr, notes = found.attr, list(found.gaps)
    if citation_of(wanted.path).generation not in {None, attr.generation}:
        message = f"{found.path} has generation {attr.generation} now"
        raise GenerationMismatch(
            message, hint="only present contents have a lineage: give the path"
        )
    if found.maker is None and (attr.generation or not found.steps):
        notes.insert(0, "no record names the maker; plain writes have no record")
    elif not found.is_certain:
        notes.append("the maker is only probable: the file may have moved here later")
    uri = str(Citation(found.path, attr.generation)) if attr.generation else found.path
    maker = _event(found.maker) if found.maker else None
    steps = tuple(map(_event, found.steps))
    return Origin(uri, time_of(attr.mtime_ns), attr.uid, maker, steps, "; ".join(notes))


def _present(context: Context) -> AsyncClient:
    if context.fs is not context.client:
        message = "only the present has logs, and this reads a snapshot"
        raise NotSupported(message, hint="use stat for the time of a file")
    return context.client


def _event(entry: LogEntry, known: str = "") -> Event:
    """Return an entry, without its path if that is `known`."""
    return Event(
        *(entry.id, entry.kind, time_of(entry.wall_ns), entry.uid),
        *("" if entry.path == known else entry.path, entry.parents, entry.message, entry.snapshot),
        *(entry.source or entry.run, entry.command, entry.base, entry.undoes),
        token=entry.token,
    )
