"""`nokv history` and `revert`: list and restore earlier generations of a file."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import add_flag, count, set_command
from nokv.cli.connection import with_client
from nokv.cli.paths import CHANGE, READ, add_path
from nokv.errors import NotFound
from nokv.types.diffs import Holder, HolderKind

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.versions.file_history import Generation


def add_history(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv history`."""
    parser.epilog = (
        "The columns are the generation, its time and size, the file's owner, the session that"
        " wrote it, and what keeps it. If the time of its publish is not known, the line has the"
        " file's mtime instead, says so, and lacks the session. A copy made by nokv cite is not"
        " listed: read it with nokv cat CITATION."
    )
    add_path(parser, "path", READ.but(follows=True), "a regular file")
    add_flag(parser, "--json", "print one JSON object per line")
    set_command(parser, with_client(_history, only_reads=True))


async def _history(fs: AsyncClient, options: argparse.Namespace) -> int:
    try:
        generations = await fs.history(options.path)
    except NotFound as error:
        hint = "a removed file may be in the trash (nokv trash list) or a snapshot (nokv cp --at)"
        raise error.reworded(hint=error.own_hint or hint) from None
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
    return 0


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
    parser.epilog = "The present contents are lost, unless a snapshot or a copy has them."
    add_path(parser, "path", CHANGE.but(follows=True), "a regular file")
    parser.add_argument(
        "--generation",
        type=count,
        required=True,
        metavar="N",
        help="a generation that `nokv history` lists",
    )
    set_command(parser, with_client(_revert))


async def _revert(fs: AsyncClient, options: argparse.Namespace) -> int:
    attr = await fs.revert(options.path, options.generation)
    print(f"{output.shown(options.path)}: generation {attr.generation}, {output.size(attr.size)}")
    return 0
