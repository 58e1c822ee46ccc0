"""`nokv cp`: copy files within the namespace, without copying their data."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_at, add_flag, set_command
from nokv.cli.connection import with_client
from nokv.cli.namespace.outcomes import Failures
from nokv.cli.paths import CREATE, READ, add_path

if TYPE_CHECKING:
    from nokv.client import Outcome
    from nokv.client.fs import AsyncClient


def add_cp(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv cp`."""
    parser.epilog = "To copy local files into the namespace or out of it: nokv put, nokv get."
    add_path(parser, "sources", READ, "a file or directory to copy", "+", metavar="SOURCE")
    add_path(
        parser,
        "target",
        CREATE.but(enters=True),
        "a new path, or a directory to copy into",
        metavar="TARGET",
    )
    add_flag(
        parser, "-r -R --recursive",
        "copy directories too, file by file; `nokv clone` copies one at once",
    )  # fmt: skip
    add_flag(
        parser, "-f --force",
        "also copy a directory that is marked as incomplete; cp never asks",
    )  # fmt: skip
    add_flag(parser, "-n --no-replace", "fail for files that exist")
    add_flag(
        parser, "-p --preserve",
        "keep modes, times and extended attributes; also owners, if you are root",
    )  # fmt: skip
    add_flag(parser, "-a --archive", "like -rp, but copy a SOURCE that is a link as a link")
    add_at(parser)
    set_command(parser, with_client(_cp))


async def _cp(fs: AsyncClient, options: argparse.Namespace) -> int:
    failures = Failures()
    advance: Callable[[int], None] | None = None

    def start(files: int, _: int) -> None:
        nonlocal advance
        bar.close()
        advance = bar.enter_context(output.progress("cp", files, in_bytes=False))

    def seen(outcome: Outcome) -> None:
        failures(outcome)
        if advance is not None:
            advance(1)

    with ExitStack() as bar:
        bar.enter_context(output.status())
        await fs.copy_tree(
            options.sources,
            options.target,
            at=options.at or None,
            recursive=options.recursive or options.archive,
            replace=not options.no_replace,
            preserve=options.preserve or options.archive,
            keep_links=options.archive,
            force=options.force,
            on_start=start,
            on_outcome=seen,
        )
    return failures.finish()
