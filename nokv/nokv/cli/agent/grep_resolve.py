"""`nokv grep` and `resolve`: search files, and show what citations name."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.agent.verbs import add_common, with_verb
from nokv.cli.arguments import add_flag
from nokv.cli.paths import READ, add_path
from nokv.errors import quoted

if TYPE_CHECKING:
    from nokv.agent.answers import Table
    from nokv.agent.reading import Evidence


def add_grep(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv grep`."""
    parser.add_argument("pattern", metavar="PATTERN", help="a regular expression of RE2")
    add_path(
        parser,
        "path",
        READ.but(matches=False),
        "a file, or a directory to search with everything below (default: the root)",
        "?",
    )
    add_flag(parser, "-i --ignore-case", "match capital and small letters alike")
    parser.add_argument(
        "-r", "-R", "-n", "-E", action="store_true", dest="habit",
        help="accepted as in grep(1): the search is always recursive, numbered and extended",
    )  # fmt: skip
    parser.add_argument(
        "--files",
        action="append",
        metavar="GLOB",
        help="search only files with such names; may be repeated",
    )
    parser.add_argument(
        "--where", metavar="CONDITION",
        help="search only below directories in PATH that nokv find --rows directories has for this",
    )  # fmt: skip
    add_flag(parser, "--last", "show only the last matching line of each file")
    parser.add_argument(
        "--limit", type=int, default=10_000, metavar="LINES",
        help="stop after this many lines (default and maximum: 10,000)",
    )  # fmt: skip
    parser.add_argument("--after", metavar="URI", help="continue after this line or file")
    add_common(parser)
    parser.set_defaults(run=_grep)


def _grep(options: argparse.Namespace) -> int:
    if options.ignore_case:
        options.pattern = f"(?i){options.pattern}"
    if options.files:
        globs = ",".join(options.files)
        options.files = f"{{{globs}}}" if len(options.files) > 1 else globs
    return with_verb("grep", _show_matches)(options)


def _show_matches(answer: Table) -> None:
    for uri, lines in answer.rows:
        for number, text in lines:
            print(f"{uri}#L{number}: {output.shown(text)}")
    if answer.after:
        sys.stderr.write(f"nokv: there may be more: --after '{answer.after}'\n")
    if answer.note:
        sys.stderr.write(f"nokv: {output.shown(answer.note)}\n")
    if answer.unread:
        sys.stderr.write(f"nokv: could not read {output.shown(answer.unread)}\n")


def add_resolve(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv resolve`."""
    parser.add_argument("uri", metavar="URI", help="a citation, as nokv grep prints it")
    add_common(parser)
    parser.set_defaults(run=with_verb("resolve", _show_evidence))


def _show_evidence(answer: Evidence) -> None:
    for _, text in answer.lines:
        print(output.bare(text))
    if answer.next or answer.note:
        why = output.shown(answer.note or "the text is cut")
        sys.stderr.write(f"nokv: {why}\nnokv: to print all of it: nokv cat {quoted(answer.uri)}\n")
    found = "still has this" if answer.current else "has changed since: it no longer has this"
    sys.stderr.write(f"nokv: the file {found}\n")
