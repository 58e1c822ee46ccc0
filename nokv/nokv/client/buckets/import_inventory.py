"""A bucket's listing and the previously imported one, in a temporary database.

So the order of the listing does not matter. Every method may block.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from nokv.client.buckets.s3_urls import MANIFEST
from nokv.client.scratch import open_scratch, scratch_errors
from nokv.types.limits import IMPORT_BYTES_MAX
from nokv.types.sources import (
    ForeignObject,
    ImportedFile,
    digest_of,
    key_flaw,
    map_bytes,
    tag_flaw,
)

if TYPE_CHECKING:
    from nokv.objects.external.listing import Listed

ROWS: Final = 1024
"""Rows that are read at a time."""

ARCHIVED: Final = "it is archived: restore it, and copy it to another storage class"

_TABLES: Final = """
    CREATE TABLE files (
        directory TEXT, name TEXT, size, mtime_ns, etag, version, digest,
        PRIMARY KEY (directory, name)
    ) WITHOUT ROWID;
    CREATE TABLE directories (
        directory TEXT, name TEXT, PRIMARY KEY (directory, name)
    ) WITHOUT ROWID;
    CREATE TABLE old (
        directory TEXT, name TEXT, is_directory, digest, PRIMARY KEY (directory, name)
    ) WITHOUT ROWID;
    CREATE TABLE waiting (path TEXT, inode);
    CREATE TABLE gone (path TEXT PRIMARY KEY) WITHOUT ROWID;
"""
"""An archived file has no digest. It is not imported, and one that was imported before remains."""

_PATH: Final = "CASE directory WHEN '' THEN name ELSE directory || '/' || name END"
_SAME: Final = "(directory, name) = (one.directory, one.name)"
_ORDER: Final = "ORDER BY directory, name"

CLASHES: Final = f"SELECT {_PATH} FROM directories JOIN files USING (directory, name)"  # noqa: S608
"""Keys that are both a file and a directory."""

TOTALS: Final = """
    SELECT count(*), count(digest), coalesce(sum(size), 0), (SELECT count(*) FROM directories)
    FROM files
"""
"""Files with and without the archived ones, bytes, and directories."""

REMOVED: Final = f"""
    SELECT directory, name, is_directory FROM old AS one
    WHERE directory NOT IN gone AND CASE is_directory
        WHEN 1 THEN NOT EXISTS (SELECT 1 FROM directories WHERE {_SAME})
        ELSE NOT EXISTS (SELECT 1 FROM files WHERE {_SAME}) END
"""  # noqa: S608
"""Old entries that the bucket lacks, except those in a directory that it lacks."""

NEW_DIRECTORIES: Final = f"""
    SELECT directory, name FROM directories AS one
    WHERE NOT EXISTS (SELECT 1 FROM old WHERE {_SAME} AND is_directory) {_ORDER}
"""  # noqa: S608

NEW_FILES: Final = f"""
    SELECT directory, name, size, mtime_ns, etag, version FROM files AS one
    WHERE digest IS NOT NULL
    AND NOT EXISTS (SELECT 1 FROM old WHERE {_SAME} AND digest = one.digest) {_ORDER}
"""  # noqa: S608
"""Files that are new or have changed."""


class Inventory:
    """The tables of one import or refresh. Use it from one thread at a time."""

    def __init__(self, source: int) -> None:
        self._source = source
        self._db = open_scratch()
        # Not at the end of the import: after a cancellation, a thread may still use it.
        weakref.finalize(self, self._db.close).atexit = False
        self._db.executescript(_TABLES)

    def add(self, page: Iterable[Listed]) -> list[tuple[str, str]]:
        """Add objects of the bucket. Return (key, reason) of those that cannot be imported."""
        files: list[tuple[object, ...]] = []
        directories: set[str] = set()
        invalid = []
        for one in page:
            key = one.key
            if f"/{MANIFEST}/" in f"/{key}":
                continue
            flaw = _flaw(one)
            if flaw:
                invalid.append((key, flaw))
            if not key or flaw not in ("", ARCHIVED):
                continue
            directory, _, name = key.rpartition("/")
            directories.add(directory)
            if flaw:
                files.append((directory, name, 0, 0, "", "", None))
            elif name:
                digest = digest_of(
                    ForeignObject(self._source, key, one.size, one.etag, one.version)
                )
                files.append((directory, name, *one[1:5], digest))
        entries: set[tuple[str, str]] = set()
        for directory in directories:
            above = directory
            while above and (entry := above.rpartition("/")[::2]) not in entries:
                entries.add(entry)
                above = entry[0]
        with scratch_errors():
            self._db.executemany("INSERT OR REPLACE INTO files VALUES (?,?,?,?,?,?,?)", files)
            self._db.executemany("INSERT OR IGNORE INTO directories VALUES (?,?)", entries)
        return invalid

    def drop_clashes(self) -> None:
        """Remove the files of CLASHES."""
        with scratch_errors():
            self._db.execute(
                "DELETE FROM files WHERE (directory, name) IN (SELECT * FROM directories)"
            )

    def add_old(self, directory: str, entries: Iterable[tuple[str, int, bytes]]) -> None:
        """Add (name, inode of a directory or 0, digest) of what was imported before."""
        with scratch_errors():
            for name, inode, digest in entries:
                row = directory, name, bool(inode), digest
                self._db.execute("INSERT INTO old VALUES (?,?,?,?)", row)
                if inode:
                    path = f"{directory}/{name}" if directory else name
                    self._db.execute("INSERT INTO waiting VALUES (?,?)", (path, inode))
                    self._db.execute(
                        "INSERT INTO gone SELECT ? WHERE NOT EXISTS"
                        " (SELECT 1 FROM directories WHERE directory = ? AND name = ?)",
                        (path, directory, name),
                    )

    def next_old(self) -> tuple[str, int] | None:
        """Return (path, inode) of an old directory whose entries are not added yet, or None."""
        with scratch_errors():
            row = self._db.execute("SELECT rowid, * FROM waiting LIMIT 1").fetchone()
            if row is None:
                return None
            self._db.execute("DELETE FROM waiting WHERE rowid = ?", row[:1])
        return row[1], row[2]

    def pages(self, query: str) -> Iterator[list[Any]]:
        """Yield the rows of one of the queries above."""
        with scratch_errors():
            cursor = self._db.execute(query)
            while rows := cursor.fetchmany(ROWS):
                yield rows


def _flaw(one: Listed) -> str:
    """Return why an object cannot be imported; empty if it can."""
    key = one.key
    if not key or key.endswith("/"):
        if one.size:
            return "it ends with a slash, like a folder, but has contents"
        return key_flaw(key[:-1]) if key else ""
    if flaw := key_flaw(key):
        return flaw
    if one.is_archived:
        return ARCHIVED
    if map_bytes(key, ImportedFile("", *one[1:5])) > IMPORT_BYTES_MAX:
        return "it is too large"
    return tag_flaw(one.etag, one.version)
