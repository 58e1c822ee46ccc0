"""`nokv watch`: stream changes to a directory."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import add_cluster, add_flag, count
from nokv.cli.connection import warn_of_placed, with_client
from nokv.cli.paths import READ, add_path
from nokv.errors import Unavailable

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.watch import Change


def add_watch(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv watch`."""
    add_path(parser, "path", READ.but(follows=True), "a directory, or one file")
    add_flag(
        parser, "-r -R --recursive",
        "watch everything below the directory, not only its own entries",
    )  # fmt: skip
    parser.add_argument(
        "--since",
        type=count,
        metavar="CURSOR",
        help="start after this cursor, which an earlier watch printed (default: now)",
    )
    parser.add_argument(
        "--types",
        default="",
        metavar="TYPE,...",
        help="show only these types: create, remove, rename, moved_in, moved_out, publish (of a"
        " file), move_in (a directory is replaced or restored), setattr and others",
    )
    parser.add_argument(
        "--by", action="append", default=[], metavar="NAME",
        help="show only changes made with the token of this name; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "-n", "--count", type=count, default=0, metavar="N",
        help="exit after N changes (default, or 0: run until interrupted)",
    )  # fmt: skip
    add_flag(parser, "--bookmarks", "with --json: print the newest cursor while nothing changes")
    add_cluster(parser)
    add_flag(parser, "--json", "print one JSON object per line")
    parser.set_defaults(run=with_client(_watch, only_reads=True))


async def _watch(fs: AsyncClient, options: argparse.Namespace) -> int:
    types = [one for one in options.types.split(",") if one]
    watch = fs.watch(options.path, recursive=options.recursive, since=options.since, types=types)
    show = _show_json if options.json else _show
    left = options.count
    reported = options.since
    try:
        async with watch:
            reported = watch.cursor
            if options.recursive:
                await warn_of_placed(fs, options.path, "the watch", "watch")
            while True:
                changes = await watch.take(min(left, 1024) if options.count else 1024, 1.0)
                changes = [one for one in changes if not options.by or one.by in options.by]
                for change in changes:
                    show(change)
                    reported = change.cursor
                if not changes and options.bookmarks and options.json and watch.cursor != reported:
                    output.line({"type": "bookmark", "cursor": watch.cursor})
                reported = watch.cursor
                sys.stdout.flush()
                left -= len(changes)
                if options.count and left <= 0:
                    return 0
    except KeyboardInterrupt, asyncio.CancelledError, Unavailable:
        if reported is not None:
            print(f"nokv: to continue: --since {reported}", file=sys.stderr)
        raise


def _show_json(change: Change) -> None:
    event = change.event
    fields: dict[str, Any] = {"type": change.kind, "cursor": change.cursor}
    for key, path in (("path", change.path), ("to_path", change.to_path)):
        if path is not None:
            fields |= output.named(key, path)
        elif key == "path":
            fields[key] = None
    if change.kind in {"snapshot", "rollback"}:
        fields["snapshot"] = event.to_name.decode(errors="replace")
    if change.names:
        fields["names"] = [output.named("name", name) for name in change.names]
    fields |= {
        "inode": change.inode,
        "view": change.view,
        "size": change.size,
        "generation": change.generation,
        "time_ns": change.wall_ns,
        "session": event.session,
        "seq": event.seq,
        "by": change.by or None,
        "uid": change.uid,
        "host": change.host or None,
        "client": event.client or None,
    }
    output.line(fields)


def _show(change: Change) -> None:
    seconds, rest_ns = divmod(change.wall_ns, 1_000_000_000)
    when = time.strftime("%H:%M:%S", time.localtime(seconds))
    path = f"inode {change.inode}" if change.path is None else output.shown(change.path)
    if change.to_path is not None:
        path += f" -> {output.shown(change.to_path)}"
    if change.names:
        path += f": {output.plural(len(change.names), 'file')}"
    if change.who:
        path += f"  by {output.shown(change.who)}"
    print(f"{when}.{rest_ns // 1_000_000:03d}  {change.cursor:>10}  {change.kind:<9}  {path}")
