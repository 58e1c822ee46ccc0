"""Finds in the texts of released nodes what newer ones send as fields.

No other code reads the English of a node. These texts never change: the released builds are fixed,
and under state format 1 the text is a part of the replicated result.
"""

from __future__ import annotations

import re
from typing import Final

from nokv.errors import Remedy
from nokv.types.results import ErrorFields

_NUMBER: Final = re.compile(r"(?:operation (\d+): |predicate (\d+): )?")
_PATH: Final = re.compile(r"(?<!\S)[^\s']*/.*?(?=: | is | has | allows | does | leads |[,;]|$)")
_REMEDIES: Final = {
    "list the snapshots: nokv snapshot list": Remedy.LIST_SNAPSHOTS,
    "read one of those, or pin it: fs.pinned(path)": Remedy.PIN_PLACED,
    "say where to restore it to": Remedy.RESTORE_ELSEWHERE,
}


def error_fields(message: str, hint: str) -> ErrorFields:
    """Return the fields of an error that came without them."""
    found = _NUMBER.match(message)
    assert found is not None, "the pattern matches every text"
    operation, predicate = (None if number is None else int(number) for number in found.groups())
    remedy = _REMEDIES[hint].name if hint in _REMEDIES else ""
    return ErrorFields(tuple(_PATH.findall(message)), operation, predicate, remedy)


def is_full(not_ready: str) -> bool:
    """Return `StatusReply.is_full` of a node that does not send it."""
    return not_ready.startswith("no space")


def is_lagging(not_ready: str) -> bool:
    """Return whether a node lags. The first release reports a full disk like that."""
    return not_ready.startswith("lagging")


def warning(problem: str) -> str:
    """Return `StatusReply.warning` of a node that does not send it."""
    return problem.partition("the log's disk is slow")[0].removesuffix("; ")
