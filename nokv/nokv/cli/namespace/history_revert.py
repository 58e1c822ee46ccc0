"""`nokv history` and `revert`: list the earlier states of a path, and restore those of a file."""

from __future__ import annotations

import argparse
import sys
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import SnapshotName, add_flag, count, set_command
from nokv.cli.connection import with_client
from nokv.cli.paths import CHANGE, READ, add_path, note_time
from nokv.errors import NotFound
from nokv.types.diffs import Holder, HolderKind
from nokv.types.values import FileType

if TYPE_CHECKING:
    from nokv.client import PathState
    from nokv.client.fs import AsyncClient
    from nokv.client.versions.file_history import Generation


def add_history(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv history`."""
    parser.epilog = (
        "For a directory or a removed path, it lists the times of the history, and suggests the"
        " last one before the path shrank. It names who removed it. For an existing file,"
        " the columns are the generation, its time and size, the file's owner, the session that"
        " wrote it, and what keeps it. If the time of its publish is not known, the line has the"
        " file's mtime instead, says so, and lacks the session. A copy made by nokv cite is not"
        " listed: read it with nokv cat CITATION."
    )
    add_path(parser, "path", READ.but(follows=True), "a file or directory, also a removed one")
    add_flag(parser, "--json", "print one JSON object per line")
    set_command(parser, with_client(_history, only_reads=True))


async def _history(fs: AsyncClient, options: argparse.Namespace) -> int:
    if not await fs.is_file(options.path):
        return await _timeline(fs, options)
    generations = await fs.history(options.path)
    for one in generations:
        if options.json:
            output.line(_generation_fields(one))
        else:
            when = output.moment(one.published_ns or one.mtime_ns)
            who = f"{one.uid:>5}  session {one.session:x}" if one.session else f"{one.uid:>5}"
            names = ["now"] if one.live else []
            names += [_holder(holder) for holder in one.holders]
            if not one.revertible:
                names.append("not revertible")
            if not one.published_ns:
                names.append("time is mtime")
            print(f"{one.generation:>8}  {when}  {one.size:>12}  {who}  {', '.join(names)}")
    times = [by.name for one in generations for by in one.holders if by.kind == HolderKind.HISTORY]
    if times and not options.json:
        command = output.command(options, "rollback", "--copy", options.path, times[0])
        sys.stdout.flush()
        output.note(f"to get earlier contents back: {command}")
    return 0


async def _timeline(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.versions.history_view import why_empty
    from nokv.client.versions.remover import remover

    path, found = options.path, await fs.timeline(options.path)
    states = list(dropwhile(lambda one: one.file_type is None, found.states))
    if not states:
        message = "{} does not exist, and is not in the history"
        raise NotFound(message, path, hint=why_empty(fs.core, is_on=found.is_on))
    who = await remover(fs.core, path, found)
    if options.json:
        for one in states:
            fields = one._asdict() | {"suggested": one is found.suggested}
            fields["removed_by"] = who if who and one is found.suggested else None
            output.line({"type": output.TYPES.get(fields.pop("file_type"))} | fields)
        return 0
    print(output.table(("TIME", "ENTRIES", "SIZE"), [_row(one) for one in states]))
    if who:
        print(f"removed by {output.shown(who)}")
    if len(states) == 1:
        output.note(f"{path} has no earlier state", why_empty(fs.core, is_on=found.is_on))
    elif found.suggested is None or not path.strip("/"):
        at = (found.suggested or states[-2]).at
        print(f"to see what has changed: {output.command(options, 'diff', at, path)}")
    else:
        how = ("--copy", "--missing") if found.is_removal else ("--copy",)
        goal = "get back what was removed" if found.is_removal else "go back to before it shrank"
        times = (one.at for one in (*found.written, found.suggested))
        commands = (output.command(options, "rollback", *how, path, at) for at in times)
        print(f"to {goal}: {'; '.join(commands)}")
    return 0


def _row(state: PathState) -> tuple[str, ...]:
    if state.file_type is None:
        return state.at or "now", "-", "removed"
    entries = f"{state.entries:,}" if state.file_type == FileType.DIRECTORY else "-"
    return state.at or "now", entries, output.size(state.size_bytes)


def _holder(holder: Holder) -> str:
    kind = HolderKind(holder.kind).name.lower()
    if holder.name:
        return f"{kind} {holder.name}"
    number = f"{holder.number:x}" if kind in ("session", "lease") else str(holder.number)
    return f"{kind} {number}" if holder.number else kind


def _generation_fields(one: Generation) -> dict[str, Any]:
    return {
        "generation": one.generation,
        "live": one.live,
        "size": one.size,
        "mtime_ns": one.mtime_ns,
        "published_ns": one.published_ns,
        "uid": one.uid,
        "gid": one.gid,
        "session": f"{one.session:x}" if one.session else "",
        "sha256": one.sha256.hex(),
        "held_by": [_holder(holder) for holder in one.holders],
        "revertible": one.revertible,
    }


def add_revert(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv revert`."""
    parser.epilog = "The present contents are lost, unless the history or a snapshot has them."
    add_path(parser, "path", CHANGE.but(follows=True), "a regular file")
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument(
        "--at",
        action=SnapshotName,
        metavar="@TIME",
        help="the generation of this time, or of a snapshot",
    )
    which.add_argument(
        "--generation",
        type=count,
        metavar="N",
        help="a generation that `nokv history` lists",
    )
    set_command(parser, with_client(_revert))


async def _revert(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.watchers import replacing

    if options.at:
        past = fs.at(options.at)
        options.generation = (await past.stat(options.path)).generation
        note_time(await past.taken_ns(options.path))
    async with replacing(fs, options.path):
        attr = await fs.revert(options.path, options.generation)
    print(f"{output.shown(options.path)}: generation {attr.generation}, {output.size(attr.size)}")
    return 0
