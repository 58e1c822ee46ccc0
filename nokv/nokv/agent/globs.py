"""Which names a glob means."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from itertools import product
from typing import Final

from nokv.client.entries import matcher
from nokv.errors import InvalidArgument

GLOBS_MAX: Final = 100
"""Most globs that one with braces stands for."""


def matching(glob: str) -> Callable[[str], bool]:
    """Return a function that tells whether a name matches, for example `*.py` or `*.{yml,yaml}`.

    Raises:
        InvalidArgument: the glob is one of paths, or has too many braces.
    """
    names = glob.removeprefix("**/")
    if "/" in names:
        message = f"{glob!r} has a directory, and is compared with names only"
        raise InvalidArgument(message, hint="pass the directory as path, and a glob such as *.py")
    parts = re.split(r"\{([^{}]*)\}", names)
    choices = [part.split(",") if number % 2 else [part] for number, part in enumerate(parts)]
    if math.prod(map(len, choices)) > GLOBS_MAX:
        message = f"{glob!r} stands for more than {GLOBS_MAX} globs"
        raise InvalidArgument(message, hint="ask several times")
    globs = [matcher("".join(one)) for one in product(*choices)]
    return lambda name: any(one.match(name) for one in globs)
