"""`nokv publish`: publish a local directory as one atomic change."""

from __future__ import annotations

import argparse
import json
import os
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.arguments import add_flag, filled, set_command
from nokv.cli.connection import add_node, explaining_links, with_client
from nokv.cli.mount_paths import awaiting_if_relative
from nokv.cli.namespace.outcomes import note_links_out
from nokv.cli.namespace.trash import print_replaced, replaced_fields
from nokv.cli.paths import CREATE, add_path
from nokv.errors import AlreadyExists, NotADirectory, UsageError

if TYPE_CHECKING:
    from nokv.client import FileInfo
    from nokv.client.fs import AsyncClient
    from nokv.types.values import Attr


def add_publish(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv publish`."""
    parser.epilog = (
        "Files and directories keep their modes and modification times, but not their"
        " extended attributes. As with mkdir, directories inherit the set-group-id bit."
    )
    parser.add_argument("local", type=filled, metavar="DIR", help="a local directory")
    add_path(parser, "path", CREATE, "the path to publish it to")
    add_node(parser)
    how = parser.add_mutually_exclusive_group()
    add_flag(
        how, "--replace",
        "replace the contents of an existing directory; the old ones go to the trash",
    )  # fmt: skip
    add_flag(
        how, "--merge",
        "add to an existing directory, and overwrite files of the same names; fails"
        " if the change does not fit into one log entry",
    )  # fmt: skip
    add_flag(parser, "--no-trash", "with --replace: delete the old contents immediately")
    add_flag(parser, "--no-reuse", "upload unchanged files too, to replace damaged objects")
    add_flag(parser, "-p --parents", "create missing parents of PATH")
    add_flag(parser, "--skip-special", "skip FIFOs, sockets and devices")
    add_flag(parser, "--json", "print one JSON object")
    set_command(parser, with_client(explaining_links(_publish)))


async def _publish(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.names import make_parents
    from nokv.client.shell.snapshots import keep_replaced

    if options.no_trash and not options.replace:
        raise UsageError("--no-trash only works with --replace", hint="add --replace")
    local = Path(options.local)
    total = _size_of(local)
    count = await _entries_there(fs, options)
    if options.parents:
        await make_parents(fs, options.path)
    started_s, files = time.monotonic(), _Files(as_json=options.json)
    trash, name = False, ""
    if options.replace and not options.no_trash:
        trash, name = await keep_replaced(fs, options.path, count or 0)
    if name:
        text = f"the cluster is not upgraded yet, so snapshot {name} keeps the old contents for a"
        command = output.command(options, "ls", "--at", name, options.path)
        output.note(f"{text} week", f"read them: {command}")
    async with awaiting_if_relative(options, options.path) if options.replace else nullcontext():
        with output.progress(f"publish {options.path}", total) as done, _hinting(options, count):
            published = await fs.publish_tree(
                local,
                options.path,
                "replace" if options.replace else "merge" if options.merge else "create",
                skip_special=options.skip_special,
                progress=done,
                trash=trash,
                reuse=not options.no_reuse,
                on_file=files.add,
            )
    took_s = time.monotonic() - started_s
    if options.json:
        fields = {**output.named("path", published.path), "version": published.version}
        files.end(
            fields | {"bytes": files.n_bytes, "replaced": replaced_fields(published.replaced)}
        )
        return 0
    print(
        f"published {output.shown(published.path)} at version {published.version}: "
        f"{output.plural(files.count, 'file')}, {output.size(files.n_bytes)} in {took_s:.1f} s"
    )
    if published.replaced is not None:
        print_replaced(options, published.replaced)
    elif options.no_trash and count:  # below state format 2
        print(f"replaced {output.plural(count, 'entry', 'entries')}, not kept in the trash")
    return 0


class _Files:
    """Counts the published files. Prints the JSON object in pieces, because it may be huge."""

    def __init__(self, *, as_json: bool) -> None:
        self.count = self.n_bytes = 0
        self._as_json = as_json
        self._write = sys.stdout.write  # a progress bar replaces sys.stdout
        self._encode = json.JSONEncoder(separators=(",", ":")).encode

    def add(self, name: str, info: FileInfo) -> None:
        if self._as_json:
            fields = {"generation": info.generation, "size": info.size, "sha256": info.sha256}
            self._write("," if self.count else '{"files":[')
            self._write(self._encode(output.named("name", name) | fields))
        self.count += 1
        self.n_bytes += info.size

    def end(self, fields: dict[str, Any]) -> None:
        self._write(("]," if self.count else '{"files":[],') + self._encode(fields)[1:] + "\n")


async def _entries_there(fs: AsyncClient, options: argparse.Namespace) -> int | None:
    """Return the number of entries at the path, or None if it is not a directory."""
    from nokv.client.trees.walk import look_up

    there = await look_up(fs, options.path)
    if there is None or not stat.S_ISDIR(there.mode):
        return None
    if options.replace and there.view and await _is_workspace(fs, there):
        text = f"the workspace {options.path} becomes an ordinary directory"
        output.note(text, "to keep a workspace, publish to a directory in it")
    return (await fs.usage(options.path)).entries


@contextmanager
def _hinting(options: argparse.Namespace, count: int | None) -> Iterator[None]:
    """Name the options of the command if the directory exists already."""
    try:
        yield
    except AlreadyExists as error:
        if count is not None and not (options.replace or options.merge):
            error.hint = _hint(options, count)
        raise


async def _is_workspace(fs: AsyncClient, attr: Attr) -> bool:
    """Return whether a directory is the root of a view that inherits nothing."""
    views = await fs.workspaces.list()
    return any((one.view, one.root, one.origin) == (attr.view, attr.inode, -1) for one in views)


def _hint(options: argparse.Namespace, count: int) -> str:
    """Return the ways to publish to an existing directory, and what --replace would remove."""
    name = Path(options.local).resolve().name
    inside = ""
    if name and PurePosixPath(options.path).name != name:
        place = output.command(
            options, "publish", options.local, str(PurePosixPath(options.path, name))
        )
        inside = f"to put it inside: {place}; "
    if not count:
        return f"{inside}the directory is empty: use --replace"
    entries = output.plural(count, "entry", "entries")
    merge = "--merge overwrites those of the same names"
    return f"{inside}--replace moves the {entries} to the trash, {merge}"


def _size_of(local: Path) -> int:
    """Return the total size of all regular files below. Files that disappear do not count.

    Print a note if a link leads out of the directory, as in a cache of Hugging Face.
    """
    from nokv.client.files.local_tree import walk

    if not local.is_dir():
        message = f"{local} is not a local directory"
        hint = "copy single files with nokv put"
        if not local.exists():
            hint = "it does not exist; the local directory comes first, then the path in NoKV"
        raise NotADirectory(message, hint=hint)
    total = 0

    def links() -> Iterator[str]:
        nonlocal total
        for path, one in walk(os.fspath(local), lambda _: None):  # the publish raises the errors
            if stat.S_ISLNK(one.st_mode):
                yield str(local / os.fsdecode(b"/".join(path)))
            elif stat.S_ISREG(one.st_mode):
                total += one.st_size

    note_links_out(os.fspath(local), links())
    return total
