"""The results of an export."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

ExportState = Literal["written", "unchanged", "deleted", "skipped", "failed"]


class Exported(NamedTuple):
    """The outcome of an export for one file, directory or object."""

    key: str
    """Relative to the prefix, and to the exported directory. A directory's key ends with `/`."""
    state: ExportState
    """`written`, `unchanged` or `deleted`; `skipped`: a bucket cannot hold it, or the object is not
    the export's to delete; `failed`: the target lacks data, or retains an old object."""
    size: int = 0
    error: OSError | None = None
    """Why it was skipped or has failed."""


OnExported = Callable[[Exported], object]


class ExportResult(NamedTuple):
    """The number of keys in each state of `Exported`."""

    written: int = 0
    unchanged: int = 0
    deleted: int = 0
    skipped: int = 0
    failed: int = 0
    written_bytes: int = 0
