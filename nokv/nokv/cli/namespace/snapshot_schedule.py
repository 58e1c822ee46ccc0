"""`nokv snapshot schedule`: set, list and remove schedules of snapshots."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, set_command
from nokv.cli.connection import warn_of_placed, warning_if_partial, with_client
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.types.schedules import ScheduleInfo

PERIODS: Final = {"minutely": "minutes", "hourly": "hours", "daily": "days", "weekly": "weeks"}

PROBLEMS: Final = {
    "gone": (
        "the directory is gone",
        "restore it with nokv clone --at SNAPSHOT, or run nokv snapshot schedule remove",
    ),
    "denied": (
        "the directory has another owner",
        "the owner or root can continue the schedule: nokv snapshot schedule set",
    ),
    "late": (
        "a limit of snapshots is reached, or a disk is full",
        "see nokv status and the leader's log; delete snapshots that you do not need",
    ),
}
"""Why a schedule in each state takes no snapshots, and what to do."""


def add_schedule(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv snapshot schedule`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    setting = add_action(
        actions, "set", "create the schedule of a directory, or replace its counts"
    )
    add_path(setting, "path", READ.but(follows=True), "a workspace or another directory")
    for name, unit in PERIODS.items():
        text = f"retain a snapshot for each of the last N {unit} with changes"
        setting.add_argument(f"--{name}", type=int, default=0, metavar="N", help=text)
    add_flag(setting, "--json", "print one JSON object")
    set_command(setting, with_client(_set))
    listing = add_action(actions, "list", "list the schedules")
    role = READ.but(matches=False, follows=True)
    add_path(listing, "path", role, "list only those at this path or below it", "?")
    add_flag(listing, "--json", "print one JSON object per line")
    set_command(listing, with_client(warning_if_partial(_list), only_reads=True))
    remove = add_action(actions, "remove", "remove a schedule; its snapshots remain")
    add_path(remove, "path", role, "its directory, which may be gone")
    set_command(remove, with_client(_remove))


def problem_of(row: ScheduleInfo) -> tuple[str, str]:
    """Return a warning and a remedy for a schedule that is not active."""
    cause, remedy = PROBLEMS.get(row.state, (row.state, ""))
    return f"{output.shown(row.path_text)} gets no snapshots: {cause}", remedy


def _show(row: ScheduleInfo, options: argparse.Namespace) -> None:
    if options.json:
        fields = {name: getattr(row, name) for name in (*PERIODS, "state", "maker", "snapshots")}
        output.line({**output.named("path", row.path_text), **fields})
        return
    counts = ", ".join(f"{getattr(row, name)} {name}" for name in PERIODS if getattr(row, name))
    taken = output.plural(len(row.snapshots), "snapshot")
    newest = f", newest {row.snapshots[-1]}" if row.snapshots else ""
    print(f"{output.shown(row.path_text)}  {counts}  {row.state}  {taken}{newest}")
    if row.state != "active":
        output.warn(*problem_of(row))


async def _set(fs: AsyncClient, options: argparse.Namespace) -> int:
    row = await fs.schedules.set(options.path, **{name: getattr(options, name) for name in PERIODS})
    await warn_of_placed(fs, options.path, "the schedule", "set schedules for")
    _show(row, options)
    return 0


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    for row in await fs.schedules.list(options.path):
        _show(row, options)
    return 0


async def _remove(fs: AsyncClient, options: argparse.Namespace) -> int:
    row = await fs.schedules.remove(options.path)
    which = ("the former " if row.state == "gone" else "") + output.shown(row.path_text)
    kept = output.plural(len(row.snapshots), "snapshot")
    print(f"removed the schedule of {which}, and kept its {kept}")
    return 0
