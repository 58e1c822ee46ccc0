"""An agent's private copies: the verbs `start`, `changes`, `merge` and `discard`.

A copy lies in `/.nokv`, which is outside the root of a confined client. A verb that names a path in
it gets a second client, which is confined to that copy instead.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec

from nokv.agent import arguments, edits, undo_records
from nokv.agent.answers import Table
from nokv.agent.citations import path_of
from nokv.agent.context import Context
from nokv.agent.text import replace_diff
from nokv.client import AsyncClient, Conflict, Difference
from nokv.client.inner import ReadHandle, Run, by_folder, components, decode_name, inside, reserved
from nokv.errors import (
    FileTooLarge,
    InvalidArgument,
    MergeConflict,
    NotFound,
    NotSupported,
    ResultTooLarge,
)
from nokv.types.formats import MERGE_FORMAT
from nokv.types.merges import UNDO_PREFIX
from nokv.types.shards import shard_of

ROWS_MAX: Final = 200
"""Changes or conflicts in the answer of a merge."""

ABOUT_COPIES: Final = (arguments.Start, arguments.Changes, arguments.Merge, arguments.Discard)
"""The verbs that need the original, and so keep the caller's own client."""

_IN_COPY: Final = re.compile(rf"({reserved.ABOVE}/run-\d+/(agent-[0-9a-f]{{8}}))(/.*)?", re.DOTALL)
"""A path in a copy that `start` has made. The user's other copies remain out of reach."""


class Started(msgspec.Struct):
    """The answer of `start`."""

    copy: str
    """The path of the copy."""


class Merged(msgspec.Struct, omit_defaults=True):
    """The answer of `merge`. If it has conflicts, nothing was changed."""

    merged: bool
    undo: int = 0
    """The number of the merge, for `undo`."""
    changes: Table | None = None
    conflicts: Table | None = None
    resolved: Table | None = None
    note: str = ""


class Discarded(msgspec.Struct):
    """The answer of `discard`."""

    discarded: str


async def start(context: Context, wanted: arguments.Start) -> Started:
    """Make a private copy of a directory."""
    client, path = context.client, context.path(wanted.path)
    if not await client.core.speaks(MERGE_FORMAT):
        raise NotSupported("this cluster is too old to merge copies", hint="upgrade all nodes")
    if _IN_COPY.fullmatch(path):
        raise InvalidArgument(f"{path} is in a copy already", hint="copy the original")
    inside(components(path), client.core.root)
    return Started((await client.runs.start(path, f"agent-{secrets.token_hex(4)}")).copy)


async def changes(context: Context, wanted: arguments.Changes) -> Table | edits.Difference:
    """List what was changed in a copy, or the changed lines of one of its files."""
    client, path = context.client, context.path(wanted.path)
    run = await _run_with(client, path)
    found = [one async for one in client.runs.diff(run.name)]
    below = path.removeprefix(run.copy).lstrip("/")
    if not below:
        return _changes(found, wanted.limit)
    found = [one for one in found if f"{one.path}/".startswith(f"{below}/")]
    sides = [seen for one in found[:1] for seen in (one.before, one.after) if seen]
    if len(found) != 1 or found[0].path != below or any(seen.file_type != 0o10 for seen in sides):
        return _changes(found, wanted.limit)
    change, before, after = found[0], b"", b""
    if change.before:
        before = await _text(client.at(run.snapshot), f"{run.path}/{change.old_path or below}")
    if change.after:
        async with client_for(client, path) as there:
            after = await _text(there, path)
    return edits.Difference(await asyncio.to_thread(replace_diff.unified, path, before, after))


async def merge(context: Context, wanted: arguments.Merge) -> Merged:
    """Merge a copy into its original. The copy remains, and can be merged again."""
    run = await _whole(context, wanted.path)
    ours, theirs, ignore = (
        [pattern.strip() for pattern in text.split(",") if pattern.strip()]
        for text in (wanted.ours, wanted.theirs, wanted.ignore)
    )
    try:
        done = await context.client.runs.merge(
            run.name,
            dry_run=wanted.dry_run,
            ours=ours,
            theirs=theirs,
            ignore=ignore,
            skip_ignored=wanted.skip_ignored,
            text=wanted.text,
            message=wanted.message,
        )
    except MergeConflict as error:
        cure = error.own_hint or "merge again with text, ours, theirs, ignore or skip_ignored"
        note = f"nothing was changed; {cure}"
        return Merged(merged=False, conflicts=_conflicts(error.conflicts), note=note)
    except ResultTooLarge as error:
        hint = f"ask the user to run: nokv run --merge {run.name} --replace"
        hint += "; or ignore what should never arrive"
        raise error.reworded(hint=hint) from None
    resolved = _conflicts(done.resolved) if done.resolved else None
    notes = [f"also ignored, as in earlier merges: {', '.join(done.ignored)}"] * bool(done.ignored)
    notes += [f"only in the copy: {by_folder(done.skipped)}"] * bool(done.skipped)
    notes += [f"replaced whole: {by_folder(done.rebuilt)}"] * bool(done.rebuilt)
    notes += done.warnings
    for one in done.repositories[:ROWS_MAX]:
        kept = (f"commits are kept as {ref}" for ref in one.refs[:ROWS_MAX])
        notes += [f"{one.path}: {one.summary}", *kept, *one.warnings]
    note = "; ".join(notes)
    found = _changes(done.working_changes, ROWS_MAX)
    return Merged(not wanted.dry_run, done.id, found, resolved=resolved, note=note)


async def discard(context: Context, wanted: arguments.Discard) -> Discarded:
    """Remove a copy. One with unmerged work goes to the trash."""
    run = await _whole(context, wanted.path)
    await context.client.runs.discard(run.name)
    return Discarded(run.copy)


async def undo(context: Context, wanted: arguments.Undo) -> edits.Changed:
    """Undo a merge, or any other change."""
    client, number = context.client, wanted.undo
    if not await client.core.speaks(MERGE_FORMAT) or await _record(client, number):
        return await edits.undo(context, wanted)
    try:
        path = decode_name((await client.snapshots.get(f"{UNDO_PREFIX}{number}")).path)
    except NotFound:
        return await edits.undo(context, wanted)  # for its error
    try:
        return edits.Changed(path, (await client.undo_merge(path, number)).id)
    except MergeConflict as error:
        raise error.reworded(hint="undo the later changes first, or edit the files") from None


# ---------------------------------------------------------------- reaching a copy


@asynccontextmanager
async def reaching(client: AsyncClient, wanted: arguments.Arguments) -> AsyncIterator[AsyncClient]:
    """Yield the client for the path, citation or change that the arguments of a verb name."""
    path, number = "", getattr(wanted, "undo", 0)
    if client.core.root:
        path = path_of(getattr(wanted, "path", "") or getattr(wanted, "uri", ""))
        if number and (record := await _record(client, number)):
            path = decode_name(record.path)
    async with client_for(client, path, number) as there:
        yield there


@asynccontextmanager
async def client_for(client: AsyncClient, path: str, change: int = 0) -> AsyncIterator[AsyncClient]:
    """Yield a client for a path: another one if it is in a copy of something in the client's root.

    `change` is the number of a change at that path, which must be newer than the copy.
    """
    run = await _run_with(client, path) if client.core.root and _IN_COPY.fullmatch(path) else None
    if run is None or (change and change < (await client.snapshots.get(run.snapshot)).version):
        yield client
        return
    async with client.core.confined_to(components(run.copy)) as core:
        yield AsyncClient(core, core.options)


async def _run_with(client: AsyncClient, path: str) -> Run:
    """Return the copy that contains a path.

    Raises:
        NotFound: the path is in no copy that `start` has made for this user.
        OutsideRoot: the original is outside the client's root.
    """
    if parts := _IN_COPY.fullmatch(path):
        with suppress(NotFound):
            run = await client.runs.get(parts[2])
            if run.copy == parts[1]:
                inside(components(run.path), client.core.root)
                return run
    message = f"{path} is not in a copy, or that was discarded"
    raise NotFound(message, hint="use the path that start has returned")


async def _whole(context: Context, text: str) -> Run:
    """Return the copy that an argument names. The caller of a part would not expect the rest."""
    run = await _run_with(context.client, path := context.path(text))
    if path != run.copy:
        raise InvalidArgument(f"{path} is only a part of a copy", hint=f"name all: {run.copy}")
    return run


async def _record(client: AsyncClient, number: int) -> undo_records.Record | None:
    return await undo_records.find(await edits.on(client, shard_of(number)), number)


# ---------------------------------------------------------------- answers


async def _text(fs: ReadHandle, path: str) -> bytes:
    if (size := (await fs.stat(path)).size) > edits.TEXT_BYTES_MAX:
        message = f"the file has {size} bytes; the limit is {edits.TEXT_BYTES_MAX}"
        raise FileTooLarge(message, hint="read the parts that matter")
    return await fs.read(path)


def _changes(found: Iterable[Difference], limit: int) -> Table:
    rows = [
        (one.kind + "M" * bool(one.old_path and one.what), one.path, one.old_path) for one in found
    ]
    return Table(("change", "path", "was"), rows[:limit], len(rows))


def _conflicts(found: Iterable[Conflict]) -> Table:
    rows = [(one.kind, one.path, one.their_path, one.ours, one.theirs) for one in found]
    return Table(("kind", "path", "their_path", "ours", "theirs"), rows[:ROWS_MAX], len(rows))
