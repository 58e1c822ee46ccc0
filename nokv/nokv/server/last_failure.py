"""Keeps the reason of a node's last failure for `nokv doctor`, which cannot read its log."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

FILE: Final = "last-failure"
CHARACTERS_MAX: Final = 2000


class Failure(NamedTuple):
    """The last critical line of shard 0's process."""

    text: str
    time_s: float
    """Seconds since the epoch."""


class Recorder(logging.Handler):
    """Writes each critical message to a data directory, if its disk allows that."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(logging.CRITICAL)
        self._path = data_dir / FILE

    def emit(self, record: logging.LogRecord) -> None:
        """Replace the last failure."""
        with suppress(OSError):
            self._path.write_text(record.getMessage()[:CHARACTERS_MAX], "utf-8", "replace")


def forget(data_dir: Path) -> None:
    """Delete the last failure, because the node has stopped in order."""
    with suppress(OSError):
        (data_dir / FILE).unlink()


def read(data_dir: Path) -> Failure | None:
    """Return the last failure since the node has stopped in order, or None."""
    path = data_dir / FILE
    try:
        return Failure(path.read_text("utf-8", "replace"), path.stat().st_mtime)
    except OSError:
        return None
