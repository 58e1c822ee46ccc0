"""`nokv rollback`: restore a directory from a snapshot."""

from __future__ import annotations

import argparse
from contextlib import suppress
from typing import TYPE_CHECKING

from nokv.cli import mount_paths, output
from nokv.cli.arguments import add_flag, duration_ns, set_command
from nokv.cli.connection import explaining_links, with_client
from nokv.cli.namespace.restore import refuse_root, run_restore, warn_of_writes
from nokv.cli.paths import RESTORE, add_path
from nokv.errors import (
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    UsageError,
)

if TYPE_CHECKING:
    from nokv.client import RecentWrites
    from nokv.client.fs import AsyncClient
    from nokv.types.values import Attr


def add_rollback(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv rollback`."""
    parser.epilog = (
        "The directory gets the owner and mode that it had then, and keeps its present quota."
        " Directories below it get the quotas that they had"
        " when the snapshot was made; to change them, use `nokv quota set`."
    )
    text = "the directory to restore; with --copy any number of files and directories"
    add_path(parser, "path", RESTORE.but(keeps_links=False), text, metavar="PATH...")
    parser.add_argument(
        "snapshot",
        metavar="SNAPSHOT",
        help="a snapshot of this directory; with --copy also a time, such as @14:05 or @20m",
    )
    parser.add_argument("more", nargs="*", default=[], help=argparse.SUPPRESS)  # after two words
    parser.add_argument(
        "--ttl", "--keep", type=duration_ns, default=duration_ns("7d"), metavar="TIME",
        help="how long to keep the replaced state, as an automatic snapshot (default: 7d)",
    )  # fmt: skip
    add_flag(
        parser, "--copy",
        "change only the files that differ, so that other programs continue; also for a removed"
        " path or a part of the snapshot. Replaced and newer files go to the trash",
    )  # fmt: skip
    add_flag(parser, "--json", "print one JSON object")
    add_flag(parser, "--missing", "like --copy, but only add what is missing")
    add_flag(parser, "--dry-run", "with --copy or --missing: only print what would change")
    add_flag(
        parser, "--yes",
        "do not ask on a terminal before --missing adds to a tree that has changed otherwise",
    )  # fmt: skip
    set_command(parser, _run_rollback)


def _run_rollback(options: argparse.Namespace) -> int:
    paths: list[str] = [str(options.path), options.snapshot, *options.more]
    options.snapshot = paths.pop()
    is_time = options.snapshot.startswith("@")
    if "/" in options.snapshot and not is_time:
        message = f"{options.snapshot} is a path, not the name of a snapshot"
        raise UsageError(message, hint="the directory comes first: nokv rollback PATH SNAPSHOT")
    if options.copy or options.missing:
        del options.path
        return run_restore(options, paths)
    for is_refused, what in (
        (is_time, "to a time"),
        (len(paths) > 1, "of several paths"),
        (options.dry_run, "with --dry-run"),
    ):
        if is_refused:
            flags = ("--copy", "--dry-run") if options.dry_run else ("--copy",)
            paths = [f"./{one}" if one.startswith("-") else one for one in paths]
            again = output.command(options, "rollback", *flags, *paths, options.snapshot)
            raise UsageError(f"a rollback {what} needs --copy or --missing", hint=again)
    return with_client(explaining_links(_rollback))(options)


async def _rollback(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.files.watchers import replacing
    from nokv.client.trees.walk import look_up
    from nokv.client.versions.clones_workspaces import view_at

    keep_s = options.ttl / 1e9
    refuse_root(options, options.path)
    recent: list[RecentWrites] = []
    before = await look_up(fs, options.path)
    is_ordinary = before is not None and await view_at(fs.core, fs.core.options, before) is None
    try:
        async with (
            mount_paths.awaiting_change(options.path) as is_shown,
            replacing(fs, options.path, options.snapshot),
        ):
            undo = await fs.rollback(
                options.path, options.snapshot, keep_s=keep_s, on_recent=recent.append
            )
    except (NotADirectory, InvalidArgument, NotFound) as error:
        with suppress(NokvError):
            error.hint = await _other_way(fs, options) or error.hint
        raise
    after = await look_up(fs, options.path)
    for writes in recent:
        warn_of_writes(
            writes, f"programs that have them open now fail; their contents are in snapshot {undo}"
        )
    if is_ordinary:
        text = f"{options.path} now has a border: mv copies across it, and rename and ln fail"
        output.note(text, "a rollback with --copy makes no border")
    if before and after and _rights(before) != _rights(after):
        text = f"it has its rights of that time again: {_rights(after)}, was {_rights(before)}"
        is_lost = fs.core.caller.uid not in {0, after.uid}
        output.note(text, f"only uid {after.uid} or root can undo this" if is_lost else "")
    if options.json:
        fields = {"snapshot": options.snapshot, "before": undo, "keep_s": keep_s}
        output.line(output.named("path", options.path) | fields)
        return 0
    path = output.shown(options.path)
    print(f"{path} is restored from snapshot {options.snapshot}")
    undoing = output.command(options, "rollback", options.path, undo)
    print(f"to undo it, within {output.duration(keep_s)}: {undoing}")
    if is_shown:
        print("programs that work in it must enter it again: cd .")
    return 0


def _rights(attr: Attr) -> str:
    return f"mode {attr.mode & 0o7777:o} of {attr.uid}:{attr.gid}"


async def _other_way(fs: AsyncClient, options: argparse.Namespace) -> str:
    """Return how to restore what a rollback refuses: a part of the snapshot, or a removed path."""
    from nokv.client.versions.links import path_in

    path, snapshot, past = options.path.rstrip("/"), options.snapshot, fs.at(options.snapshot)
    shown = await past.info()
    was, exists = await path_in(fs, shown, path), await fs.exists(path)
    if exists and was in {None, shown.path_text}:
        return ""
    if was is None:
        copy = output.command(options, "clone", "--at", snapshot, shown.path_text, path)
        return f"{snapshot} has the directory {shown.path_text}; to copy all of it there: {copy}"
    if not await past.exists(was) and not await past.is_symlink(was):
        return f"{snapshot} does not have {was}"
    restore = output.command(options, "rollback", "--copy", path, snapshot)
    return (
        f"{'to restore only this part' if exists else 'if it was removed, restore it'}: {restore}"
    )
