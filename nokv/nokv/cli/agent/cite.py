"""`nokv cite`: keep a version of a file permanently."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from nokv.cli.agent.verbs import with_verb
from nokv.cli.arguments import add_cluster, add_flag
from nokv.cli.paths import READ, add_path

if TYPE_CHECKING:
    from nokv.agent.cite import Kept


def add_cite(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv cite`."""
    add_path(
        parser,
        "uri",
        READ.but(matches=False),
        "a citation, or the path of a file for its present contents",
        metavar="URI",
    )
    add_cluster(parser)
    add_flag(parser, "--json", "print the answer as agents get it")
    parser.set_defaults(run=with_verb("cite", _show), at=None)


def _show(answer: Kept) -> None:
    print(answer.uri)
