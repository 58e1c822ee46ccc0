"""`nokv help` and `version`."""

from __future__ import annotations

import argparse

from nokv.cli.main import main, print_version


def add_help(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv help`."""
    parser.add_argument(
        "words", nargs="*", metavar="COMMAND", help="a command, such as ls or snapshot create"
    )
    parser.set_defaults(run=lambda options: main([*options.words, "--help"]))


def add_version(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv version`."""
    parser.set_defaults(run=_version)


def _version(options: argparse.Namespace) -> int:
    del options
    print_version()
    return 0
