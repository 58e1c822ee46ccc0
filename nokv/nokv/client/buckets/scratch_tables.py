"""Temporary tables for lists of keys, so that memory does not grow with their number."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

from nokv.errors import NoSpace


def open_scratch() -> sqlite3.Connection:
    """Return a database that spills into a file without a name, so that a kill leaves nothing."""
    database = sqlite3.connect("", check_same_thread=False)
    database.execute("PRAGMA journal_mode = OFF")
    return database


@contextmanager
def scratch_errors() -> Iterator[None]:
    """Raise NoSpace if such a database fails."""
    try:
        yield
    except sqlite3.OperationalError as error:
        message = f"cannot keep the list of keys in a temporary file: {error}"
        raise NoSpace(message, hint="set TMPDIR to a directory with more room") from error
