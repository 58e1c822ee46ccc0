"""How commands print errors and their hints."""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable

from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.hints import hint_of
from nokv.cli.output import shown
from nokv.errors import (
    NokvError,
)


def complain(error: OSError, *, about: str = "") -> None:
    """Print an error to standard error, and its hint on a second line."""
    if isinstance(error, NokvError):
        text, hint = error.message, hint_of(error)
        about = about or error.omitted_path
    else:
        text = error.strerror or str(error)
        hint = ""
        if error.filename is not None:
            text = f"{os.fsdecode(error.filename)}: {text[0].lower()}{text[1:]}"
            about = ""
    text, about = shown(text), shown(about)
    if about and about not in text:
        text = f"{about}: {text}"
    sys.stdout.flush()
    sys.stderr.write(f"nokv: {text}\n")
    if hint:
        sys.stderr.write(f"hint: {shown(hint)}\n")


class Skipped:
    """Reports the directories that a walk or pattern skips. Pass it as `onerror`."""

    code = 0
    """The exit code: EXIT_FAILED if any directory was skipped."""

    def __call__(self, error: NokvError) -> None:
        """Report a directory that the caller may not read."""
        complain(error, about=os.fsdecode(error.filename))
        self.code = EXIT_FAILED


async def each(
    paths: list[str], work: Callable[[str], Awaitable[int | None]], *, target: str = ""
) -> int:
    """Run `work` for every path. Report errors and continue; return the exit code.

    `work` may return an exit code. `target` is added to the errors' paths.
    """
    code = 0
    for path in paths:
        try:
            code = await work(path) or code
        except NokvError as error:
            complain(error, about=f"{path} to {target}" if target else path)
            code = EXIT_FAILED
    return code
