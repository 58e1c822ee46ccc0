"""`nokv put`, `get` and `cat`: copy files into and out of the namespace."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Self

from nokv.cli import output
from nokv.cli.arguments import add_at, add_flag, filled, set_command, size_bytes
from nokv.cli.connection import with_client, with_reader
from nokv.cli.error_output import each
from nokv.cli.namespace.outcomes import Failures, note_links_out
from nokv.cli.paths import CREATE, READ, add_path
from nokv.cli.streams import standard_input, write_out
from nokv.errors import (
    UsageError,
)
from nokv.types.values import FileType

if TYPE_CHECKING:
    from nokv.client import Outcome
    from nokv.client.fs import AsyncClient
    from nokv.client.reads import ReadHandle


PIECE_BYTES: Final = 4 * 1024 * 1024


UPDATE_HELP: Final = "skip files whose copy is a newer regular file, or has the same time and size"

STANDARD: Final = "-"
"""The path that means standard input or output."""


# ---------------------------------------------------------------- put


def add_put(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv put`."""
    parser.epilog = "To resume or update a copy of a directory: nokv put -ru DIR/. PATH."
    parser.add_argument(
        "sources", nargs="+", type=filled, metavar="LOCAL",
        help="a local file or directory, or - for standard input",
    )  # fmt: skip
    add_path(parser, "target", CREATE, "a new path, or a directory to copy into")
    add_flag(
        parser, "-r -R --recursive",
        "copy directories too, in several steps; `nokv publish` makes one atomic change",
    )  # fmt: skip
    existing = parser.add_mutually_exclusive_group()
    add_flag(existing, "-n --no-replace", "fail for files that exist")
    add_flag(existing, "-u --update", f"{UPDATE_HELP}; implies -p")
    add_flag(parser, "-p --keep-times", "keep the files' modification times")
    add_flag(parser, "--parents", "create the missing directories of PATH")
    set_command(parser, _run_put)


def _run_put(options: argparse.Namespace) -> int:
    if STANDARD in options.sources:
        if len(options.sources) > 1:
            raise UsageError("standard input must be the only source")
        if sys.stdin is None:
            raise UsageError("standard input is closed")
        if options.update:
            raise UsageError("standard input has no modification time", hint="omit --update")
    return with_client(_put)(options)


async def _put(fs: AsyncClient, options: argparse.Namespace) -> int:
    if STANDARD in options.sources:
        if options.parents and (parent := options.target.rpartition("/")[0]):
            await fs.mkdir(parent, parents=True, exist_ok=True)
        with output.progress("standard input", None) as done:
            await fs.write_bytes(
                options.target,
                standard_input(),
                mode=0o666,
                if_absent=options.no_replace,
                progress=done,
            )
        return 0
    links: list[str] = []
    failures = Failures()

    def seen(outcome: Outcome) -> None:
        failures(outcome)
        if outcome.file_type == FileType.SYMLINK:
            links.append(outcome.source)

    def note() -> None:
        for top in options.sources:
            note_links_out(top, [one for one in links if one.startswith(f"{top.rstrip('/')}/")])

    with Bar("put", note) as bar:
        await fs.put_tree(
            options.sources,
            options.target,
            recursive=options.recursive,
            replace=not options.no_replace,
            update=options.update,
            keep_times=options.keep_times,
            parents=options.parents,
            on_start=bar.start,
            progress=bar.advance,
            on_outcome=seen,
        )
        return failures.finish()


class Bar(contextlib.ExitStack):
    """A progress bar that appears when the files are counted, after some notes."""

    def __init__(self, verb: str, note: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self._verb, self._note = verb, note

    def __enter__(self) -> Self:
        self.enter_context(output.status())
        return self

    def start(self, files: int, n_bytes: int) -> None:
        """Show the bar."""
        self.close()
        self._note()
        title = f"{self._verb} {output.plural(files, 'file')}"
        self._advance = self.enter_context(output.progress(title, n_bytes))

    def advance(self, n_bytes: int) -> None:
        """Add bytes that are done."""
        self._advance(n_bytes)


# ---------------------------------------------------------------- get


def add_get(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv get`."""
    parser.epilog = "To resume or update a copy of a directory: nokv get -ru PATH/. DIR."
    add_path(parser, "paths", READ, "a file or directory to copy", "+")
    # Not nargs="?", with which argparse gives every argument to `paths`.
    parser.add_argument(
        "local", default=".", type=filled, metavar="[LOCAL]",
        help="a new local path, or a directory to copy into (default: the current one); - means"
        " standard output",
    ).required = False  # fmt: skip
    add_flag(parser, "-r -R --recursive", "copy directories too")
    add_flag(parser, "-u --update", UPDATE_HELP)
    add_flag(parser, "--force", "also copy a directory that is marked as incomplete")
    add_at(parser)
    set_command(parser, with_reader(_get))


async def _get(fs: ReadHandle, options: argparse.Namespace) -> int:
    if options.local == STANDARD:
        return await each(options.paths, lambda path: copy_out(fs, path))
    newer: list[str] = []
    failures = Failures()

    def seen(outcome: Outcome) -> None:
        failures(outcome)
        if options.at and outcome.state == "newer" and outcome.file_type != FileType.SYMLINK:
            newer.append(outcome.target)

    def note() -> None:
        if newer:
            text = f"kept {output.plural(len(newer), 'newer local file')}, such as {newer[0]}"
            output.note(text, "omit --update to replace them with those of the snapshot")

    with Bar("get", note) as bar:
        await fs.get_tree(
            options.paths,
            options.local,
            recursive=options.recursive,
            force=options.force,
            update=options.update,
            on_start=bar.start,
            progress=bar.advance,
            on_outcome=seen,
        )
        return failures.finish()


# ---------------------------------------------------------------- cat


def add_cat(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv cat`."""
    add_path(parser, "paths", READ, "a file, or a citation as nokv grep prints it", "+")
    parser.add_argument(
        "--offset",
        type=size_bytes,
        default=0,
        metavar="BYTES",
        help="first byte to write, such as 4096 or 1MiB (default: 0)",
    )
    parser.add_argument(
        "--length", type=size_bytes, default=-1, metavar="BYTES",
        help="number of bytes (default: to the end)",
    )  # fmt: skip
    add_at(parser)
    set_command(parser, with_client(_cat, only_reads=True))


async def _cat(fs: AsyncClient, options: argparse.Namespace) -> int:
    snapshot = fs.at(options.at) if options.at else None
    if snapshot is not None:
        await snapshot.top()  # report a missing snapshot once, not for each path

    async def one(path: str) -> None:
        if path.startswith("nokv-native://"):
            await _copy_cited(fs, path, options)
        else:
            await copy_out(snapshot or fs, path, options.offset, options.length)

    return await each(options.paths, one)


async def _copy_cited(fs: AsyncClient, uri: str, options: argparse.Namespace) -> None:
    """Write the cited bytes to standard output. `--offset` counts from the first of them."""
    from nokv.agent.context import Context
    from nokv.agent.reading import cited_bytes

    context = await Context.of(fs, options.at or None)
    start = options.offset
    end = sys.maxsize if options.length < 0 else start + options.length
    async with contextlib.aclosing(cited_bytes(context, uri)) as pieces:
        async for piece in pieces:
            await write_out(piece[start:end])
            start, end = max(0, start - len(piece)), end - len(piece)
            if end <= 0:
                return


async def copy_out(fs: ReadHandle, path: str, offset: int = 0, length: int = -1) -> None:
    """Write the verified bytes of a file, or of a range of it, to standard output."""
    async with fs.open(path, "rb") as file:
        file.seek(offset)
        left = file.size if length < 0 else length
        while left > 0 and (data := await file.read(min(left, PIECE_BYTES))):
            await write_out(data)
            left -= len(data)
