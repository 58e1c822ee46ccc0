"""The result of `fs.runs.follow`."""

from __future__ import annotations

from typing import NamedTuple


class Followed(NamedTuple):
    """The refs that a copy has got from its checkout, by names such as `origin/main`."""

    moved: tuple[str, ...] = ()
    """The refs that are new in the copy, or have moved."""
    left: tuple[str, ...] = ()
    """Those that the owner has moved, but the copy has changed, removed or checked out."""
    reviewed: tuple[str, ...] = ()
    """The refs in the copy that have commits which others have added to its branch."""
