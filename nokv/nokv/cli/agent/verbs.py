"""Runs a verb of `nokv.agent` as a command."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nokv.cli.arguments import add_at, add_cluster, add_flag
from nokv.cli.connection import with_client
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import InvalidArgument, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


def add_common(parser: argparse.ArgumentParser) -> None:
    """Add the options that every verb has."""
    add_at(parser, times=False)
    add_cluster(parser)
    add_flag(parser, "--json", "print the answer as one JSON object")


def with_verb(name: str, show: Callable[[Any], None]) -> Callable[[argparse.Namespace], int]:
    """Return a command function that runs a verb and shows its answer.

    The verb's arguments are the options of the same names that were given.
    """

    async def run(fs: AsyncClient, options: argparse.Namespace) -> int:
        from nokv.agent.answers import to_json
        from nokv.agent.arguments import check
        from nokv.agent.verbs import Verbs

        verb = getattr(Verbs, name)
        given = {
            field: getattr(options, field)
            for field in verb.takes.__struct_fields__
            if getattr(options, field, None) is not None
        }
        verbs = Verbs(fs, at=options.at or None)
        try:
            wanted = check(verb.takes, given)
        except InvalidArgument as error:
            message = re.sub(r"Expected (.*) - at `\$\.(\w+)`", r"\2 must be \1", error.message)
            raise UsageError(message.replace("`int`", "a number")) from None
        try:
            answer = await verbs.perform(verb, wanted)
        except NotFound as error:
            if re.search(r"[*?]", given.get("path", "")):
                more = "; choose files with --files '*.log'" if name == "grep" else ""
                error.hint = f"PATH is no pattern here: give the directory above{more}"
            raise
        if options.json:
            sys.stdout.write(to_json(answer) + "\n")
        else:
            show(answer)
        return EXIT_FAILED if getattr(answer, "unread", "") else 0

    return with_client(run, only_reads=True)
