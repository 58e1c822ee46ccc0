"""`nokv history` and `revert`: list the earlier states of a path, and restore those of a file."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import SnapshotName, add_flag, count, set_command
from nokv.cli.connection import with_client
from nokv.cli.paths import READ_PAST, RESTORE, add_path, follow_links, note_time
from nokv.errors import NotFound
from nokv.types.diffs import Holder, HolderKind
from nokv.types.values import FileType

if TYPE_CHECKING:
    from nokv.client import Losses, PathState, Removal, Timeline
    from nokv.client.fs import AsyncClient
    from nokv.client.versions.file_history import Generation


def add_history(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv history`."""
    parser.epilog = (
        "For a directory or a removed path, it lists the times of the history and the recent"
        " removals, and suggests how to undo your last one. For an existing file,"
        " the columns are the generation, its time and size, the file's owner, the session that"
        " wrote it, and what keeps it. If the time of its publish is not known, the line has the"
        " file's mtime instead, says so, and lacks the session. A copy made by nokv cite is not"
        " listed: read it with nokv cat CITATION."
    )
    add_path(parser, "path", READ_PAST, "a file or directory, also a removed one")
    add_flag(parser, "--json", "print one JSON object per line")
    set_command(parser, with_client(_history, only_reads=True))


async def _history(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.restoring.newer_work import with_journals
    from nokv.client.versions.timeline import replaced_by_link

    async def may_follow(link: str, _: bool) -> bool:  # noqa: FBT001 - a MayFollow
        if await replaced_by_link(fs.core, fs.core.options, link) is None:
            return True
        output.note(f"{link} is a link to {await fs.readlink(link)}, which it was not always")
        return False

    options.path, has_link = await follow_links(fs, options, options.path, may_follow)
    if has_link or not await fs.is_file(options.path):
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
        before = (await fs.timeline(options.path)).suggested
        at = before.at if before else times[0]
        paths = await with_journals(fs.at(at), options.path)
        command = output.command(options, "rollback", "--copy", *paths, at)
        hint = ""
        if at != times[0]:
            hint = f"that is from before it shrank; for its last earlier contents, use {times[0]}"
        sys.stdout.flush()
        output.note(f"to get earlier contents back: {command}", hint)
    return 0


async def _timeline(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.versions.history_view import why_empty

    path, found = options.path, await fs.timeline(options.path)
    states = list(dropwhile(lambda one: one.file_type is None, found.states))
    losses = await fs.losses(path)
    if not states:
        if not options.json:
            _print_removals(losses)
        message = "{} does not exist, and is not in the history"
        raise NotFound(message, path, hint=why_empty(fs.core, is_on=found.is_on))
    if options.json:
        for one in states:
            output.line(_state_fields(one, found, losses))
        return 0
    print(output.table(("TIME", "ENTRIES", "SIZE"), [_row(one) for one in states]))
    _print_removals(losses)
    if len(states) == 1:
        output.note(f"{path} has no earlier state", why_empty(fs.core, is_on=found.is_on))
    else:
        print(_advice(options, found, losses))
    return 0


def _print_removals(losses: Losses) -> None:
    if rows := [_removal_row(one) for one in losses.removals]:
        print("\n" + output.table(("REMOVED", "BY", "COUNT", "NAMES"), rows) + "\n", flush=True)


def _advice(options: argparse.Namespace, found: Timeline, losses: Losses) -> str:
    """Return the commands to paste. They are a dry run if they might undo work of others."""
    path, present = options.path, found.states[-1].file_type
    if losses.restores and losses.is_own:
        return f"to get back what was removed: {_adding(options, losses.restores)}"
    if losses.restores:
        commands = _adding(options, losses.restores, "--dry-run")
        return f"to see what another user has removed: {commands}"
    if losses.suggested is not None and present == FileType.DIRECTORY and path != "/":
        # The sizes of the states can hide a removal, if others have added files.
        earlier = [one for one in found.states[:-1] if one.wall_ns < losses.suggested.wall_ns]
        if earlier and not found.is_removal:
            command = _adding(options, [((path,), earlier[-1].at)], "--dry-run")
            return f"to see what a restore would add: {command}"
    if found.suggested is None or not path.strip("/"):
        at = (found.suggested or found.states[-2]).at
        return f"to see what has changed: {output.command(options, 'diff', at, path)}"
    if not found.is_removal:
        words = "--copy", path, found.suggested.at
        if present == FileType.DIRECTORY:
            command = output.command(options, "rollback", "--dry-run", *words)
            return f"to see what a restore would change: {command}"
        return f"to get earlier contents back: {output.command(options, 'rollback', *words)}"
    restores = [((path,), one.at) for one in (*found.written, found.suggested)]
    if present is None:
        return f"to get back what was removed: {_adding(options, restores)}"
    return f"to see what a restore would add: {_adding(options, restores, '--dry-run')}"


def _adding(
    options: argparse.Namespace, restores: Sequence[tuple[Sequence[str], str]], *flags: str
) -> str:
    commands: list[str] = []
    for paths, at in restores:
        yes = ("--yes",) if commands else ()  # the other changes are those of the first command
        commands.append(output.command(options, "rollback", "--missing", *flags, *yes, *paths, at))
    return "; ".join(commands)


def _removal_row(one: Removal) -> tuple[str, ...]:
    names = [output.shown(path) for path in one.paths]
    if one.has_more:
        names.append("...")
    return output.moment(one.wall_ns), output.shown(one.who), f"{one.names:,}", ", ".join(names)


def _state_fields(state: PathState, found: Timeline, losses: Losses) -> dict[str, Any]:
    """Return a line of JSON. That of the present also has the removals."""
    fields = state._asdict()
    fields.update(suggested=state is found.suggested, removed_by=None)
    if state is found.suggested and losses.suggested is not None:
        fields["removed_by"] = losses.suggested.who or None
    if not state.at:
        fields["removals"] = [one._asdict() for one in losses.removals]
        fields["restores"] = [one._asdict() for one in losses.restores if losses.is_own]
    return {"type": output.TYPES.get(fields.pop("file_type"))} | fields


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
    add_path(parser, "path", RESTORE, "a regular file")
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
    from nokv.client.files.watchers import replacing
    from nokv.client.versions.links import is_unchanged

    async def may_follow(link: str, is_last: bool) -> bool:  # noqa: FBT001 - a MayFollow
        return not options.at or await is_unchanged(fs, fs.at(options.at), link, is_last)

    options.path, has_link = await follow_links(fs, options, options.path, may_follow)
    if options.at:
        past = fs.at(options.at)
        if not has_link:
            options.generation = (await past.stat(options.path)).generation
        note_time(await past.taken_ns(options.path))
    async with replacing(fs, options.path):
        if has_link:  # the link has replaced the file, and its target must remain
            await fs.restore(options.path, options.at)
            attr = await fs.lstat(options.path)
        else:
            attr = await fs.revert(options.path, options.generation)
    print(f"{output.shown(options.path)}: generation {attr.generation}, {output.size(attr.size)}")
    return 0
