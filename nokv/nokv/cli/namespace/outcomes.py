"""Prints the outcomes of work on trees."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED

if TYPE_CHECKING:
    from nokv.client import Outcome


class Failures:
    """Prints the errors among the outcomes that it is called with."""

    def __init__(self) -> None:
        self._last: OSError | None = None
        self._is_stopped = False

    def __call__(self, outcome: Outcome) -> None:
        """Print an error, once for all files that share it."""
        if outcome.state == "abandoned":
            self._is_stopped = True
        elif outcome.error is not None and outcome.error is not self._last:
            self._last = outcome.error
            complain(outcome.error, about=outcome.subject)

    def finish(self) -> int:
        """Return the exit code; print first if the work ended early."""
        if self._is_stopped:
            sys.stderr.write("nokv: stopped, because the others would fail too\n")
        return EXIT_FAILED if self._last or self._is_stopped else 0


def note_links_out(top: str, links: Iterable[str]) -> None:
    """Print a note if one of some links below a local directory leads out of it."""
    count, example = 0, None
    for link in map(Path, links):
        with suppress(OSError):  # it has disappeared, or leads to a closed directory
            target = link.readlink()
            first = os.path.normpath(link.relative_to(top).parent / target).partition("/")[0]
            if first == ".." or (target.is_absolute() and target.exists()):
                count, example = count + 1, example or link
    if count == 1:
        text = f"the link {example} leads out of {top}"
        output.note(text, "to store its target: cp -rL first")
    elif count:
        text = f"{count:,} links lead out of {top}, such as {example}"
        output.note(text, "to store their targets: cp -rL first")
