"""Match file names against a glob with braces."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from nokv.client.inner import matcher
from nokv.errors import InvalidArgument

GLOBS_MAX: Final = 100
"""Maximum number of globs that the braces of one expand to."""


def matching(glob: str) -> Callable[[str], bool]:
    """Return a function that checks whether a name matches, for example `*.py` or `*.{yml,yaml}`.

    Raises:
        InvalidArgument: the glob is one of paths, or has too many braces.
    """
    names = glob.removeprefix("**/")
    if "/" in names:
        message = f"{glob!r} has a directory, and is compared with names only"
        raise InvalidArgument(message, hint="pass the directory as path, and a glob such as *.py")
    globs = {names}
    while (further := {new for one in globs for new in _expanded(one)}) != globs:
        globs = further
        if len(globs) > GLOBS_MAX:
            message = f"{glob!r} expands to more than {GLOBS_MAX} globs"
            raise InvalidArgument(message, hint="ask several times")
    patterns = [matcher(one) for one in globs]
    return lambda name: any(one.match(name) for one in patterns)


def _expanded(glob: str) -> list[str]:
    """Return a glob for each choice of the first pair of braces that contains no other pair."""
    found = re.search(r"\{([^{}]*)\}", glob)
    if found is None:
        return [glob]
    return [glob[: found.start()] + one + glob[found.end() :] for one in found[1].split(",")]
