"""`nokv find`, `nokv aggregate`, `nokv catalog`: questions about fields, answered by an index."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.agent.verbs import add_common, with_verb
from nokv.cli.connection import find_cluster
from nokv.cli.hints import with_options
from nokv.cli.mount_paths import present_cluster
from nokv.cli.paths import READ, add_path
from nokv.errors import IndexBuilding

if TYPE_CHECKING:
    from nokv.agent.answers import Table


def add_find(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv find`."""
    _add_path(parser)
    parser.add_argument(
        "where", nargs="?", metavar="CONDITION",
        help="e.g. \"status = 'done' and (loss.min < 0.3 or tag in ('a', 'b'))\"; also like,"
        " between, is null and not",
    )  # fmt: skip
    _add_rows(parser)
    parser.add_argument("--sort", metavar="FIELDS", help="e.g. 'loss.min desc, size'")
    parser.add_argument(
        "--show", metavar="FIELDS", help="further fields, with commas, e.g. lr,logs/out.txt:size"
    )
    parser.add_argument("-name", type=_refuse_name, help=argparse.SUPPRESS)
    _add_limit(parser, 20)
    parser.set_defaults(run=_find)


def _find(options: argparse.Namespace) -> int:
    if options.where is None and _is_condition(options.path or ""):
        options.path, options.where = None, str(options.path)
    return _answer("find")(options)


def _is_condition(text: str) -> bool:
    """Return whether the only argument is a condition. In a mount, `lr=0.1` can be a directory."""
    if text.startswith("/") or not re.search(r"[\s=<>]", text):
        return False
    return not (present_cluster() and os.path.lexists(text))


def _refuse_name(glob: str) -> str:
    """Explain conditions to those who type the options of find(1)."""
    pattern = glob.replace("'", "''").replace("*", "%").replace("?", "_")
    message = f"write a condition: \"name like '{pattern}'\""
    raise argparse.ArgumentTypeError(message)


def add_aggregate(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv aggregate`."""
    _add_path(parser, required=True)
    parser.add_argument(
        "measures", metavar="MEASURES",
        help="count, or min, max, avg and sum of fields, e.g. 'count, avg(loss.min)'",
    )  # fmt: skip
    parser.add_argument("--by", metavar="FIELDS", help="one row for each value of these fields")
    parser.add_argument("--where", metavar="CONDITION", help="as for `nokv find`")
    _add_rows(parser)
    _add_limit(parser, 100)
    parser.set_defaults(run=_answer("aggregate"))


def add_catalog(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv catalog`."""
    _add_path(parser)
    _add_rows(parser)
    _add_limit(parser, 100)
    parser.set_defaults(run=_answer("catalog"))


def add_series(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv series`."""
    add_path(parser, "path", READ.but(matches=False), "the directory of one run, or a file")
    parser.add_argument("metric", metavar="METRIC", help="e.g. loss, or eval/metrics.csv:loss")
    _add_limit(parser, 200)
    parser.set_defaults(run=with_verb("series", _show))


def _add_path(parser: argparse.ArgumentParser, *, required: bool = False) -> None:
    text = "the directory to search, with everything below"
    if required:
        add_path(parser, "path", READ.but(matches=False), text)
    else:
        text += " (default: the root)"
        add_path(parser, "path", READ.but(matches=False), text, "?")


def _add_rows(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rows", choices=("files", "directories"),
        help="files (default), or the directories in PATH with the fields of the files in them",
    )  # fmt: skip


def _add_limit(parser: argparse.ArgumentParser, default: int) -> None:
    parser.add_argument(
        "-n",
        "--limit",
        type=int,
        metavar="ROWS",
        help=f"show at most this many (default: {default})",
    )
    add_common(parser)


def _answer(verb: str) -> Callable[[argparse.Namespace], int]:
    ask = with_verb(verb, _show)

    def run(options: argparse.Namespace) -> int:
        try:
            return ask(options)
        except IndexBuilding:
            _build_in_background(options)
            raise

    return run


def _build_in_background(options: argparse.Namespace) -> None:
    """Let another process finish the index, because this one ends."""
    addresses, _ = find_cluster(options)
    at = ["--at", options.at] if options.at else []
    path = [options.path] if options.path else []
    subprocess.Popen(
        [sys.executable, "-m", "nokv", "index", "--wait", "--cluster", addresses, *at, *path],
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )


def _show(answer: Table) -> None:
    rows = [[_text(value) for value in row] for row in (answer.columns, *answer.rows)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths, strict=False)).rstrip())
    if answer.note:
        sys.stderr.write(f"nokv: {output.shown(with_options(answer.note))}\n")
    if answer.total is not None and answer.total > len(answer.rows):
        sys.stderr.write(f"nokv: {len(answer.rows)} of {answer.total} rows; for more: --limit\n")


def _text(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(_text, value))
    if isinstance(value, bool):
        return str(value).lower()
    return "-" if value is None else output.shown(str(value))
