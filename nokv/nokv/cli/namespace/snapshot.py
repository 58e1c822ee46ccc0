"""`nokv snapshot`: create, list, renew and delete snapshots."""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import (
    SnapshotName,
    add_action,
    add_flag,
    duration_ns,
    set_command,
)
from nokv.cli.connection import warn_of_placed, warning_if_partial, with_client
from nokv.cli.error_output import each
from nokv.cli.namespace.snapshot_schedule import add_schedule
from nokv.cli.paths import READ, add_path
from nokv.types.values import text_of

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.views import SnapshotReply


def add_snapshot(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv snapshot`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    create = add_action(
        actions, "create", "keep the present state of a directory readable, with --at NAME"
    )
    add_path(create, "path", READ.but(follows=True), "a directory of any size")
    create.add_argument(
        "--name", action=SnapshotName, default="", metavar="NAME",
        help="unique in the volume, of letters, digits, '_', '-' and, not first, '.' and ':'"
        " (default: a name from the path and the time, which is printed)",
    )  # fmt: skip
    create.add_argument(
        "-m", "--message", default="", metavar="TEXT", help="a note for listings and nokv log"
    )
    _add_lease(create)
    add_flag(create, "--json", "print one JSON object")
    set_command(create, with_client(_create, only_reads=True))
    listing = add_action(actions, "list", "list the snapshots")
    add_path(
        listing,
        "path",
        READ.but(matches=False, follows=True),
        "list only those that contain this path, or were made below it",
        "?",
    )
    add_flag(listing, "--above", "with --json, also list those of directories above PATH")
    add_flag(listing, "--json", "print one JSON object per line")
    set_command(listing, with_client(warning_if_partial(_list), only_reads=True))
    renew = add_action(actions, "renew", "extend the leases of snapshots")
    renew.epilog = "Only --ttl shortens a lease or ends a hold."
    renew.add_argument("names", nargs="+", metavar="SNAPSHOT", help="a snapshot")
    _add_lease(renew)
    set_command(renew, with_client(_renew))
    delete = add_action(actions, "delete", "delete snapshots; their clones remain")
    delete.add_argument("names", nargs="+", metavar="SNAPSHOT", help="a snapshot")
    set_command(delete, with_client(_delete))
    add_schedule(add_action(actions, "schedule", "let the cluster take snapshots in intervals"))


def _add_lease(parser: argparse.ArgumentParser) -> None:
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--ttl", type=duration_ns, metavar="TIME",
        help="when it expires, from now on: 1y, 30d, 12h, 5m (minutes) or 10s (default: 7d)",
    )  # fmt: skip
    add_flag(how, "--hold", "it never expires; only for the directory's owner and root")


def _ttl_s(options: argparse.Namespace) -> float | None:
    return None if options.ttl is None else options.ttl / 1e9


def _new_name(path: str) -> str:
    """Return a name for a snapshot of `path`, such as `20261223T101500-run-7-3fa9`."""
    from nokv.client.paths import basename

    last = re.sub(r"[^A-Za-z0-9._-]+", "-", basename(path))[:60] or "root"
    return f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}-{last}-{os.urandom(2).hex()}"


async def _create(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.versions.snapshots import LEASE_S

    name = options.name or _new_name(options.path)
    made = await fs.snapshots.create(
        options.path, name, ttl_s=_ttl_s(options), hold=options.hold, message=options.message
    )
    await warn_of_placed(fs, options.path, "the snapshot", "create snapshots of")
    if options.json:
        output.line({"name": name, **output.named("path", options.path), "version": made.version})
        return 0
    ttl_s = LEASE_S if options.ttl is None else options.ttl / 1e9
    ends = "held until it is deleted" if options.hold else f"for {output.duration(ttl_s)}"
    print(f"snapshot {name} of {output.shown(options.path)} at version {made.version}, {ends}")
    return 0


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    # A script that deletes the snapshots of a directory must not get those of its parents.
    rows = await fs.snapshots.list(options.path, above=options.above or not options.json)
    if options.path and not rows:
        sys.stderr.write(
            f"nokv: no snapshot that you may read is at or below {output.shown(options.path)}\n"
            "hint: a snapshot keeps the path that it was made with, also that of a link or of a"
            " moved directory; to list all, omit PATH\n"
        )
    for row in rows:
        if options.json:
            output.line(_fields(row))
        else:
            print(_line(row))
    return 0


def _fields(row: SnapshotReply) -> dict[str, object]:
    return {
        "name": row.name,
        **output.named("path", row.path_text),
        "version": row.version,
        "created_ns": row.created_wall_ns,
        "left_s": row.left_s,
        "automatic": row.automatic,
        "maker": row.maker,
        "message": row.message,
        "views": row.views,
        "clones": row.clones,
        "backups": row.backups,
        **_holders(row),
        "alone_bytes": row.alone_bytes,
        "view": row.view,
        "inode": row.inode,
    }


def _holders(row: SnapshotReply) -> dict[str, list[str]]:
    """Return the clones and backups that use a snapshot. Removed clones have no path."""
    clones = [text_of(path) for path in row.clone_paths if path]
    return {"clone_paths": clones, "backup_names": list(row.backup_names)}


def _named(count: str, names: list[str]) -> str:
    return f"{count} ({', '.join(map(output.shown, names))})" if names else count


def _line(row: SnapshotReply) -> str:
    made = output.moment(row.created_wall_ns)
    ends = "held" if row.left_s is None else f"{output.duration(row.left_s)} left"
    marks = [ends, f"by uid {row.maker}"]
    holders = _holders(row)
    pathless = row.clone_paths.count(b"")
    if row.clones > pathless:
        marks.append(_named(output.plural(row.clones - pathless, "clone"), holders["clone_paths"]))
    if pathless:
        marks.append(f"{output.plural(pathless, 'removed or replaced view')} not reclaimed yet")
    if row.backups:
        marks.append(_named(output.plural(row.backups, "backup"), holders["backup_names"]))
    if row.views > 1:
        marks.append(f"{output.plural(row.views - 1, 'view')} inside")
    if row.automatic:
        marks.append("automatic")
    if row.alone_bytes:
        marks.append(f"{output.size(row.alone_bytes)} exclusive")
    path = output.shown(row.path_text)
    note = f"  | {output.shown(row.message)}" if row.message else ""
    return f"{row.name}  {path}  version {row.version}  {made}  {', '.join(marks)}{note}"


async def _renew(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.snapshots import extend

    async def one(name: str) -> None:
        if options.ttl is None and not options.hold:
            await extend(fs, name)
        else:
            await fs.snapshots.renew(name, ttl_s=_ttl_s(options), hold=options.hold)

    return await each(options.names, one)


async def _delete(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await each(options.names, fs.snapshots.delete)
