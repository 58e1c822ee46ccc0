"""The tables of an index, and how a database is opened."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from nokv.agent.index.sequences import sequence_of
from nokv.client.inner import decode_name, encode_name
from nokv.types.values import FileType

SCHEMA_VERSION: Final = 12
"""A database with another one is deleted."""

STATEMENTS_MAX: Final = 512
"""Prepared statements that a connection keeps. Each new placed directory leads to new ones."""

DATABASE_BYTES_MAX: Final = 16 * 1024**3
ROWS: Final = 250
"""Rows of one INSERT. Each statement releases the interpreter's lock once."""

_PAGE_BYTES: Final = 4096

_SCHEMA: Final = f"""
CREATE TABLE trees(id INTEGER PRIMARY KEY, at_version INTEGER UNIQUE, node INTEGER, cursor INTEGER,
  ahead INTEGER, used REAL, tidied INTEGER);
CREATE TABLE nodes(id INTEGER PRIMARY KEY, tree INTEGER, view INTEGER, inode INTEGER,
  version INTEGER, type INTEGER, size INTEGER, mtime INTEGER, generation INTEGER, open INTEGER,
  todo INTEGER, own TEXT, base INTEGER, kept INTEGER);
CREATE UNIQUE INDEX nodes_place ON nodes(inode, view, tree);
CREATE INDEX nodes_todo ON nodes(tree) WHERE todo;
CREATE INDEX nodes_own ON nodes(tree) WHERE type={FileType.DIRECTORY:d} AND own != '';
CREATE INDEX nodes_links ON nodes(tree) WHERE type={FileType.SYMLINK:d};
CREATE TABLE names(id INTEGER PRIMARY KEY, parent INTEGER, name BLOB, node INTEGER, kind TEXT,
  file INTEGER);
CREATE UNIQUE INDEX names_name ON names(parent, name);
CREATE INDEX names_node ON names(node);
CREATE INDEX names_file ON names(file);
CREATE TABLE sets(id INTEGER PRIMARY KEY, inode INTEGER, generation INTEGER, kind TEXT, own TEXT,
  shape INTEGER, error TEXT, about TEXT, state BLOB);
CREATE UNIQUE INDEX sets_key ON sets(inode, generation, kind, own);
CREATE INDEX sets_error ON sets(id) WHERE error != '';
CREATE TABLE shapes(id INTEGER PRIMARY KEY, labels TEXT UNIQUE);
CREATE TABLE labels(id INTEGER PRIMARY KEY, name TEXT UNIQUE);
CREATE TABLE fields(file INTEGER, label INTEGER, value, PRIMARY KEY(file, label)) WITHOUT ROWID;
CREATE TABLE rules(pattern TEXT, format TEXT);
PRAGMA user_version = {SCHEMA_VERSION};
"""
# An index of `fields` by (label, value) follows when a tree is complete: that takes half the time.
# trees.ahead: the version at which the last page was read that others followed.
# trees.tidied: the newest set when unused ones were deleted.
# nodes.open: a directory that the user may list and search, or a file that the user may read.
# nodes.own: the fields set by hand, as JSON; NULL: to be read.
# nodes.base, kept: the generation whose fields were read last, and the first bytes unchanged since.
# names.file: the set of fields; NULL: to be read; 0: none.
# sets.about: the names that the error affects, as JSON; an empty list: all names.
# shapes: which fields a set has. Thousands of files share a few.


def connect(path: Path) -> sqlite3.Connection:
    """Open a database, and create its tables if it is new.

    Raises:
        sqlite3.DatabaseError: it is damaged, or of another version.
    """
    db = sqlite3.connect(
        path, isolation_level=None, cached_statements=STATEMENTS_MAX, check_same_thread=False
    )
    try:
        db.create_function("sequence", 1, lambda path: encode_name(sequence_of(decode_name(path))))
        db.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA cache_size=-65536;"
            f" PRAGMA max_page_count={DATABASE_BYTES_MAX // _PAGE_BYTES};"
            " PRAGMA wal_autocheckpoint=8192; PRAGMA busy_timeout=60000"
        )
        version = db.execute("PRAGMA user_version").fetchone()[0]
        if version == 0:
            db.executescript(f"BEGIN IMMEDIATE; {_SCHEMA} COMMIT")
        elif version != SCHEMA_VERSION:
            message = f"it has version {version}, not {SCHEMA_VERSION}"
            raise sqlite3.DatabaseError(message)
    except BaseException:
        db.close()
        raise
    return db


def insert(db: sqlite3.Connection, table: str, rows: Sequence[tuple[object, ...]]) -> None:
    """Insert many rows."""
    if not rows:
        return
    whole = len(rows) - len(rows) % ROWS
    one = f"({','.join('?' * len(rows[0]))})"
    many = f"INSERT INTO {table} VALUES {','.join([one] * ROWS)}"
    for start in range(0, whole, ROWS):
        db.execute(many, [value for row in rows[start : start + ROWS] for value in row])
    db.executemany(f"INSERT INTO {table} VALUES {one}", rows[whole:])
