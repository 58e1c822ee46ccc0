"""`nokv clone` and `workspace`: create and manage writable copies of directories."""

from __future__ import annotations

import argparse
import asyncio
import os
import posixpath
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, set_command
from nokv.cli.connection import explaining_links, warning_if_partial, with_client
from nokv.cli.error_output import each
from nokv.cli.namespace.chmod_chown import new_mode
from nokv.cli.namespace.retention import retaining
from nokv.cli.paths import CHANGE, CREATE, READ, add_path
from nokv.errors import (
    AlreadyExists,
    NotADirectory,
    NotFound,
    PermissionDenied,
    UsageError,
    quoted,
)
from nokv.types.values import text_of

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.views import ViewMade, ViewReply

TOGETHER: Final = 256
"""Reads that a listing sends at once."""


# ---------------------------------------------------------------- clone


def add_clone(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv clone`."""
    parser.epilog = (
        "The copy has the owners and modes of its source, so you can change only what you could"
        " change there. You can remove it as a whole, unless a file has chattr +i or +a."
        " For a copy of your own: nokv cp -r."
    )
    add_path(parser, "source", READ.but(follows=True), "the directory to copy", metavar="SOURCE")
    add_path(
        parser,
        "target",
        CREATE.but(follows=True),
        "the path of the copy, which must not exist",
        metavar="TARGET",
    )
    parser.add_argument(
        "--at", metavar="SNAPSHOT",
        help="copy the state in this snapshot of the source (default: the present state)",
    )  # fmt: skip
    add_flag(
        parser, "--keep-base",
        "keep the copied state for as long as the copy exists, so that nokv merge always works",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object")
    set_command(parser, with_client(_clone))


async def _clone(fs: AsyncClient, options: argparse.Namespace) -> int:
    try:
        await _copy(fs, options, options.target, keep_base=options.keep_base)
    except AlreadyExists as error:
        if await fs.is_dir(options.target):
            inside = posixpath.join(options.target, "NAME")
            error.hint = f"give the path of the new directory, such as {quoted(inside)}"
        raise
    return 0


async def _copy(
    fs: AsyncClient, options: argparse.Namespace, path: str, *, keep_base: bool = False
) -> None:
    """Clone the source. Warn if the copy does not belong to the user who made it."""
    try:
        made = await fs.clone(options.source, path, at=options.at, keep_base=keep_base)
    except NotADirectory as error:
        error.filename2 = None  # a message without a path is about the source
        raise
    at = f" at snapshot {options.at}" if options.at else ""
    _print_result(options, made, path, f"a copy of {output.shown(options.source)}{at}")
    if fs.core.caller.uid and (owner := (await fs.stat(path)).uid) != fs.core.caller.uid:
        text = f"the copy belongs to uid {owner}, as its source does, so you can change only what"
        output.warn(f"{text} you could change there", "for a copy of your own: nokv cp -r")


def _print_result(options: argparse.Namespace, made: ViewMade, path: str, what: str) -> None:
    if options.json:
        fields = {"view": made.view, "inode": made.inode, "version": made.created}
        output.line(output.named("path", path) | fields)
    else:
        print(f"{output.shown(path)} is {what}")


# ---------------------------------------------------------------- workspace


def add_workspace(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv workspace`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    create = add_action(
        actions,
        "create",
        "create a workspace: a directory whose snapshots keep no data outside it",
    )
    add_path(create, "path", CREATE, "the new directory, which must not exist")
    # Released scripts may use these two. `nokv clone` does the same.
    create.add_argument("--from", dest="source", type=READ, help=argparse.SUPPRESS)
    create.add_argument("--at", help=argparse.SUPPRESS)
    create.add_argument(
        "-m", "--mode", type=new_mode, metavar="MODE",
        help="permission bits (default: 755 less the umask)",
    )  # fmt: skip
    add_flag(create, "--json", "print one JSON object")
    set_command(create, with_client(_create))
    convert = add_action(actions, "convert", "make a directory a workspace, without copying data")
    convert.epilog = (
        "As after a rollback, files that are open below it become stale. A file that also has a"
        " name outside becomes two files."
    )
    add_path(convert, "path", CHANGE.but(matches=False), "the directory")
    add_flag(convert, "--json", "print one JSON object")
    set_command(convert, with_client(explaining_links(_convert)))
    listing = add_action(actions, "list", "list workspaces, clones and rolled-back directories")
    add_flag(
        listing, "--own",
        "also show the bytes of its own, inherited ones too once it is flattened; can be slow",
    )  # fmt: skip
    add_flag(listing, "--json", "print one JSON object per line")
    set_command(listing, with_client(warning_if_partial(_list)))
    history = add_action(actions, "history", "end a workspace's history, or switch it off or on")
    add_path(
        history, "path", CHANGE.but(matches=False), "a workspace, or / for all outside of them"
    )
    history.add_argument(
        "change", choices=("forget", "off", "on"), metavar="forget|off|on",
        help="forget ends it, even for its readers; off also keeps no new history",
    )  # fmt: skip
    history.epilog = (
        "Workspaces below it keep their own history. The ordinary directories that are placed on"
        " one shard have a common history, for which root can name any of them."
    )
    set_command(history, with_client(_change_history))
    delete = add_action(
        actions, "delete", "delete workspaces or clones with their contents; their clones remain"
    )
    add_path(delete, "paths", CHANGE, "a workspace or clone", "+")
    delete.add_argument(
        "--expect", metavar="VALUE",
        help="refuse if the clone has changed since nokv merge --dry-run --json printed this",
    )  # fmt: skip
    set_command(delete, with_client(_delete))


async def _create(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.names import complete_mode
    from nokv.client.trees.walk import look_up

    path, source = options.path, options.source
    if source is None:
        if options.at is not None:
            raise UsageError("--at needs a directory to copy", hint="use nokv clone --at")
        mode = 0o755 if options.mode is None else options.mode
        made = await fs.workspaces.create(path, int(mode))
        if options.mode is not None:
            await complete_mode(fs, path, int(mode))
        _print_result(options, made, path, "an empty workspace")
        return 0
    if options.mode is not None:
        raise UsageError(
            "a copy has the mode of its source", hint="omit --mode; use nokv chmod afterwards"
        )
    await _copy(fs, options, path)
    if not options.json and (found := await look_up(fs, source)) and not found.view:
        text = "as a clone of an ordinary directory, it keeps data that is deleted elsewhere"
        output.note(text, "to avoid this, fill an empty workspace with nokv cp -a")
    return 0


async def _convert(fs: AsyncClient, options: argparse.Namespace) -> int:
    _print_result(options, await fs.workspaces.convert(options.path), options.path, "a workspace")
    fs.core.shards.on_silent = lambda _: None  # its snapshots are on its own shard
    async for text, advice in retaining(fs, options.path):
        output.warn(text, advice)
    return 0


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    rows = [row for row in await fs.workspaces.list() if not row.dead]
    is_detached = any(not row.path.startswith(b"/") for row in rows)
    trash = (
        {b".../%016x" % one.trash: one.path for one in await fs.trash.list()} if is_detached else {}
    )
    marks: list[bool | None] = []
    for first in range(0, len(rows), TOGETHER):
        marks += await asyncio.gather(*[_mark(fs, row) for row in rows[first : first + TOGETHER]])
    for row, is_incomplete in zip(rows, marks, strict=True):
        fields = _fields(row)
        fields["incomplete"] = is_incomplete
        if options.own:
            fields["own_bytes"] = await fs.workspaces.own_bytes(row.view)
        if options.json:
            output.line(fields)
            continue
        age = output.duration(max(0.0, time.time() - row.created_wall_ns / 1e9))
        if fields["rolled_back"]:
            kind = "rolled-back directory"
        elif row.origin >= 0:
            origin = fields["origin_path"]  # for a copy of an unchanged copy, that of the first one
            kind = f"copy based on {output.shown(origin)}" if origin else "copy"
        else:
            kind = "workspace without an origin"
        if row.depth > 1:
            kind += f", {row.depth} deep"
        size = f"{output.plural(row.entries, 'entry', 'entries')}, {output.size(row.size_bytes)}"
        if options.own:
            size += f", {output.size(fields['own_bytes'])} its own"
        if is_incomplete:
            size += "  incomplete"
        path = row.path_text
        top = b"/".join(row.path.split(b"/")[:2])
        if top in trash:
            path = f"{os.fsdecode(trash[top] + row.path.removeprefix(top))} (in the trash)"
        print(f"{output.shown(path)}  {kind}  {age}  {size}")
    return 0


async def _mark(fs: AsyncClient, row: ViewReply) -> bool | None:
    """Return whether a view is incomplete; None if the user cannot reach it by a path."""
    if row.path.startswith(b"/"):
        with suppress(NotFound, NotADirectory, PermissionDenied):
            return await fs.workspaces.is_incomplete(row.path)
    return None


def _fields(row: ViewReply) -> dict[str, Any]:
    origin = output.named("origin_path", text_of(row.origin_path))
    return {
        **output.named("path", row.path_text),
        "view": row.view,
        "root": row.root,
        "version": row.created,
        "created_ns": row.created_wall_ns,
        "origin": None if row.origin < 0 else row.origin,
        **(origin if row.origin_path else {"origin_path": None}),
        "origin_version": None if row.origin < 0 else row.origin_version,
        "depth": row.depth,
        "replaces": None if row.replaces < 0 else row.replaces,
        "rolled_back": row.identity not in {(0, 0), (row.view, row.root)},
        "parent_view": row.parent_view,
        "entries": row.entries,
        "bytes": row.size_bytes,
    }


async def _change_history(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.space.report import retainers_of
    from nokv.client.versions.moments import keeps_history

    path, change = options.path, options.change
    if change == "forget":
        await fs.workspaces.forget_history(path)
    else:
        await fs.workspaces.set_history(path, is_on=change == "on")
    print(f"the history of {output.shown(path)} is {'forgotten' if change == 'forget' else change}")
    if change != "on":
        print("these may still hold its earlier contents:")
        for one in await retainers_of(fs.core, path):
            print(output.shown(f"  {f'{one.kind} {one.name}'.rstrip()}: {one.command}"))
        print("  the bucket and continuous backup, until they are collected: nokv gc status")
        print("  copies of its files, open files, and the caches of clients")
    elif not await keeps_history(fs.core):
        output.warn("the volume keeps no history", "an operator can run: nokv volume history on")
    return 0


async def _delete(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await each(options.paths, lambda path: fs.workspaces.delete(path, expect=options.expect))
