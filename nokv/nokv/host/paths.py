"""Tells a missing file from one that cannot be examined."""

from __future__ import annotations

from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path leads to a file or folder. Raises OSError if that is unknown.

    `Path.exists` returns False for every error, also for EACCES and EIO. So do not use that one
    where the answer lets you create, delete or skip data.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
