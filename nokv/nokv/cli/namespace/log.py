"""`nokv log` and `lineage`: what became of a directory, and where contents come from."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import add_flag, set_command
from nokv.cli.connection import with_client
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.client import AsyncClient, Lineage, LogEntry


def add_log(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv log`."""
    parser.epilog = (
        "The newest entry comes first. Its parents are the entry before it, and the one that it"
        " took contents from, which may be in another directory's log. Plain writes have no entry."
    )
    add_path(parser, "path", READ.but(follows=True), "a directory", metavar="DIR")
    add_flag(parser, "--json", "print one JSON object per line; the last one describes the end")
    set_command(parser, with_client(_log, only_reads=True))


async def _log(fs: AsyncClient, options: argparse.Namespace) -> int:
    log = await fs.log(options.path)
    kept = set(log.kept)
    for entry in log.entries:
        if options.json:
            output.line(_fields(entry) | {"kept": entry.id in kept})
            continue
        print(_text(entry, is_gone=entry.kind == "snapshot" and entry.id not in kept))
        if entry.before and entry.id in kept:
            print(f"    before it: snapshot {entry.before}")
    if options.json:
        output.line({"kind": "end", "dropped": log.dropped, "note": log.end})
    else:
        print(log.end)
    return 0


def add_lineage(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv lineage`."""
    parser.epilog = (
        "For a directory, it shows the entries of its log that the present contents come from."
        " Only its author and root see a command line."
    )
    add_path(parser, "path", READ.but(follows=True), "a file or directory")
    add_flag(parser, "--json", "print one JSON object")
    set_command(parser, with_client(_lineage, only_reads=True))


async def _lineage(fs: AsyncClient, options: argparse.Namespace) -> int:
    found = await fs.lineage(options.path)
    attr, is_directory = found.attr, found.attr.mode >> 12 == 0o4
    if options.json:
        output.line(_lineage_fields(found))
        return 0
    what = "directory" if is_directory else f"generation {attr.generation}"
    when = output.moment(attr.mtime_ns)
    print(f"{output.shown(found.path)}  {what}  modified {when}  owner uid {attr.uid}")
    for step in found.steps:
        print(f"{'from' if is_directory else 'brought by'} {_text(step, in_path=True)}")
    if found.maker:
        print(f"{'' if found.is_certain else 'probably '}made by", _text(found.maker, in_path=True))
        if not found.is_certain:
            print("the file or a directory above it has changed since, so it may have moved here")
    elif is_directory:
        print("plain writes have no record, and changes of directories above are in their logs")
    else:
        print("no record names its maker; plain writes, as through a mount, have no record")
    for gap in found.gaps:
        print(output.shown(gap))
    return 0


def _text(entry: LogEntry, *, is_gone: bool = False, in_path: bool = False) -> str:
    """Return the lines of an entry. Those after the first are indented."""
    head = [f"{entry.kind} {entry.id}", output.moment(entry.wall_ns), f"uid {entry.uid}"]
    if in_path and entry.path:
        head.append(f"in {entry.path}")
    if entry.run or entry.source:
        head.append(f"from copy {entry.run}" if entry.run else f"from {entry.source}")
    if entry.token:
        head.append(f"token {entry.token}")
    if entry.snapshot:
        word = {"rollback": "to ", "clone": "at "}.get(entry.kind, "")
        mark = " (deleted or expired)" if is_gone else ""
        head.append(f"{word}{entry.snapshot}{mark}")
    if entry.undoes:
        head.append(f"undoes {entry.undoes}")
    if entry.base and entry.kind in {"accept", "merge"}:
        head.append(f"base {entry.base}")
    if entry.parents:
        head.append(f"parents {', '.join(map(str, entry.parents))}")
    lines = ["  ".join(head)]
    if entry.command:
        lines.append(f"    command: {entry.command}")
    lines += [f"    | {line}" for line in entry.message.splitlines()]
    return "\n".join(map(output.shown, lines))


def _fields(entry: LogEntry) -> dict[str, Any]:
    fields = entry._asdict()
    for name in ("path", "source", "command"):
        fields |= output.named(name, fields[name])
    return fields


def _lineage_fields(found: Lineage) -> dict[str, Any]:
    return {
        **output.named("path", found.path),
        "generation": found.attr.generation,
        "uid": found.attr.uid,
        "mtime_ns": found.attr.mtime_ns,
        "maker": _fields(found.maker) if found.maker else None,
        "certain": found.is_certain,
        "steps": [_fields(step) for step in found.steps],
        "gaps": found.gaps,
    }
