"""`nokv trash`: list, restore and delete what was removed or replaced."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, duration_ns, set_command
from nokv.cli.connection import warning_if_partial, with_client
from nokv.cli.error_output import each
from nokv.cli.paths import CREATE, READ, Role, add_path
from nokv.errors import AlreadyExists, NokvError, NotFound, UsageError, quoted

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.trash import Replaced, TrashRow
    from nokv.types.values import Attr

_RESTORED: Final = CREATE.but(takes_local=True)


def add_trash(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv trash`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    listing = add_action(actions, "list", "list your entries in the trash; root sees all entries")
    add_path(
        listing,
        "path",
        READ.but(matches=False),
        "only entries that were at or below this path, or the paths that match this pattern",
        "?",
    )
    add_flag(listing, "--json", "print one JSON object per line")
    set_command(listing, with_client(warning_if_partial(_list), only_reads=True))
    restore = add_action(actions, "restore", "restore entries of the trash")
    restore.epilog = "Without --to, an entry returns to its directory, even if that was renamed."
    restore.add_argument(
        "entries", nargs="+", type=partial(_entry, role=_RESTORED), metavar="ENTRY",
        help="an id, or an original path or a pattern of such: restores the newest entry of each",
    )  # fmt: skip
    restore.add_argument(
        "--to", type=_RESTORED, metavar="PATH", help="restore one entry to this path"
    )
    add_flag(
        restore, "--exchange",
        "move what is there now to the trash; a directory keeps quota, mode and snapshots",
    )  # fmt: skip
    set_command(restore, with_client(_restore))
    empty = add_action(actions, "empty", "delete entries of the trash permanently")
    empty.add_argument(
        "entries",
        nargs="*",
        type=_entry,
        metavar="ENTRY",
        help="an id, or a path: its newest entry (default: all)",
    )
    empty.add_argument(
        "--older-than", type=duration_ns, default=0, metavar="TIME",
        help="only entries older than this, such as 7d or 12h; a path then means all its entries",
    )  # fmt: skip
    set_command(empty, with_client(warning_if_partial(_empty)))
    keep = add_action(actions, "keep", "set how long the trash keeps entries; only for root")
    keep.add_argument("time", type=duration_ns, metavar="TIME", help="30d, 12h; 0s deletes at once")
    set_command(keep, with_client(_keep))


def _entry(text: str, role: Role = CREATE) -> str:
    """Argument type: the id of an entry, or its original path."""
    from nokv.client.shell.trash import is_id

    return text if is_id(text) else role(text)


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.trash import id_text, listed

    for row in await listed(fs, options.path):
        if options.json:
            kind = output.TYPES.get(row.file_type, "unknown")
            output.line(
                {
                    "id": id_text(row),
                    **output.named("path", row.path_text),
                    "type": kind,
                    "entries": row.entries,
                    "bytes": row.size_bytes,
                    "uid": row.uid,
                    "trashed_ns": row.trashed_wall_ns,
                    "view": row.inode_view,
                    "inode": row.inode,
                }
            )
            continue
        when, path = output.moment(row.trashed_wall_ns), output.shown(row.path_text)
        print(f"{id_text(row):>12}  {when}  {path}  {_contents(row)}")
    return 0


def _contents(row: TrashRow) -> str:
    size = output.size(row.size_bytes)
    if output.TYPES.get(row.file_type) != "directory":
        return size
    return f"{output.plural(row.entries, 'entry', 'entries')}, {size}"


async def _restore(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.entries import is_same
    from nokv.client.files.watchers import replacing
    from nokv.client.shell import globs, trash

    rows = await fs.trash.list()
    newest = {row.path_text: row for row in sorted(rows, key=lambda row: row.trash)}
    names = [path for name in options.entries for path in await globs.matching(fs, newest, name)]
    if options.to is not None and len(names) > 1:
        raise UsageError("--to takes one ENTRY")

    async def one(name: str) -> None:
        row = newest.get(name) or await trash.find(fs, rows, name)
        path = options.to or row.path_text
        where, before = output.shown(path), await _lstat(fs, path)
        try:
            async with replacing(fs, path):
                replaced = await trash.restore(fs, row, options.to, exchange=options.exchange)
        except AlreadyExists:
            hint = "restore it elsewhere: --to PATH; or move what is there to the trash:"
            message = f"{path} already exists"
            if before is None:
                message = f"the directory of {path} has another path now, and this name is taken"
            raise AlreadyExists(message, hint=f"{hint} --exchange") from None
        except NotFound as error:
            hint = "create its directory: nokv mkdir -p; or restore it elsewhere: --to PATH"
            if above := trash.holding(rows, path):
                hint = f"first restore its directory: nokv trash restore {quoted(above[0])}"
            raise error.reworded(hint=error.own_hint or hint) from None
        after = await _lstat(fs, path)
        if options.to is None and (after is None or (before and is_same(before, after))):
            where += " into its directory, which has another path now"
            if replaced is not None and replaced.trash:
                other = await trash.find(fs, await fs.trash.list(), trash.id_text(replaced))
                where += f", as {output.shown(other.path_text)}"
        print(
            f"restored {where}, removed at {output.moment(row.trashed_wall_ns)}: {_contents(row)}"
        )
        if replaced is not None:
            print_replaced(options, replaced)

    return await each(names, one)


async def _lstat(fs: AsyncClient, path: str) -> Attr | None:
    try:
        return await fs.lstat(path)
    except NokvError:
        return None


def print_replaced(options: argparse.Namespace, replaced: Replaced) -> None:
    """Print what happened to replaced contents, and the command that restores them."""
    from nokv.client.shell.trash import id_text

    is_directory = output.TYPES.get(replaced.file_type) == "directory"
    what = output.plural(replaced.entries, "entry", "entries") if is_directory else "the file"
    if not replaced.trash:
        print(f"replaced {what}, deleted permanently")
        return
    print(f"replaced {what}, kept in the trash for {output.duration(replaced.keep_ns / 1e9)}")
    undo = output.command(options, "trash", "restore", "--exchange", id_text(replaced))
    print(f"to undo it: {undo}")


def replaced_fields(replaced: Replaced | None) -> dict[str, Any] | None:
    """Return the replaced contents for JSON."""
    from nokv.client.shell.trash import id_text

    if replaced is None:
        return None
    return {
        "entries": replaced.entries,
        "bytes": replaced.size_bytes,
        "trash": id_text(replaced) if replaced.trash else None,
        "keep_s": replaced.keep_ns / 1e9,
    }


async def _empty(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.trash import empty, id_text

    removed, older = await empty(fs, options.entries, options.older_than)
    print(f"{output.plural(removed, 'entry', 'entries')} deleted permanently")
    if older:
        print(f"older entries of the same paths remain: {' '.join(map(id_text, older))}")
    return 0


async def _keep(fs: AsyncClient, options: argparse.Namespace) -> int:
    await fs.trash.keep(options.time / 1e9)
    return 0
