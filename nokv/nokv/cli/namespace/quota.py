"""`nokv quota`: limits on directories."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, set_command, size_bytes
from nokv.cli.connection import warn_of_placed, with_client
from nokv.cli.error_output import each
from nokv.cli.paths import CHANGE, READ, add_path
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


def add_quota(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv quota`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    change = add_action(
        actions, "set", "limit a directory with everything below it; replaces its earlier limits"
    )
    add_path(change, "path", CHANGE, "a directory")
    change.add_argument(
        "--bytes", type=size_bytes, dest="size_bytes", metavar="SIZE",
        help="total size of all files, such as 10GiB or 500MiB (default: no limit)",
    )  # fmt: skip
    change.add_argument(
        "--entries", type=int, metavar="N",
        help="number of files and directories at any depth (default: no limit)",
    )  # fmt: skip
    set_command(change, with_client(_set))
    get = add_action(actions, "get", "show limits and usage")
    add_path(get, "paths", READ, "a directory", "+")
    add_flag(get, "--json", "print one JSON object per line")
    set_command(get, with_client(_get, only_reads=True))
    clear = add_action(actions, "clear", "remove all limits of directories")
    add_path(clear, "paths", CHANGE, "a directory", "+")
    set_command(clear, with_client(_clear))


async def _set(fs: AsyncClient, options: argparse.Namespace) -> int:
    if options.size_bytes is None and options.entries is None:
        hint = "use --bytes or --entries; to remove limits: nokv quota clear"
        raise UsageError("no limit is given", hint=hint)
    before = await fs.quota(options.path) if await fs.is_dir(options.path) else None
    await fs.set_quota(options.path, entries=options.entries, size_bytes=options.size_bytes)
    if before and before.size_bytes_max and options.size_bytes is None:
        text = f"the limit of {output.size(before.size_bytes_max)} is removed"
        output.note(text, "to have both limits, give --bytes too")
    if before and before.entries_max and options.entries is None:
        text = f"the limit of {output.plural(before.entries_max, 'entry', 'entries')} is removed"
        output.note(text, "to have both limits, give --entries too")
    await warn_of_placed(fs, options.path, "the quota", "set quotas for")
    quota = await fs.quota(options.path)
    if _exceeds(quota.size_bytes, quota.size_bytes_max) or _exceeds(
        quota.entries, quota.entries_max
    ):
        text = "it contains more than this already: nothing is removed, but it cannot grow"
        output.note(f"{options.path}: {text}")
    return 0


def _exceeds(used: int, limit: int) -> bool:
    return 0 < limit < used


async def _get(fs: AsyncClient, options: argparse.Namespace) -> int:
    async def one(path: str) -> None:
        quota = await fs.quota(path)
        limits = quota.entries_max or None, quota.size_bytes_max or None
        if options.json:
            used = {"entries": quota.entries, "bytes": quota.size_bytes}
            most = {"entries_max": limits[0], "bytes_max": limits[1]}
            output.line({**output.named("path", path), **used, **most})
            return
        size = " (no limit)" if limits[1] is None else f" of {output.size(limits[1])}"
        entries = " (no limit)" if limits[0] is None else f" of {limits[0]}"
        text = f"{output.size(quota.size_bytes)}{size}  {quota.entries} entries{entries}"
        print(f"{text}  {output.shown(path)}")

    return await each(options.paths, one)


async def _clear(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await each(options.paths, fs.set_quota)
