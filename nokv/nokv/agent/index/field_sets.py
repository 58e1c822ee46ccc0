"""Sets of fields. Each belongs to (inode, generation, format, fields set by hand).

The fields under such a key never change. So renames, clones, rollbacks and snapshots parse nothing.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple

from nokv.agent.index.fields.documents import flatten
from nokv.agent.index.fields.formats import STEP
from nokv.agent.index.fields.series import MEASURES
from nokv.agent.index.fields.values import Extracted, Fields, Value
from nokv.agent.index.schema import ROWS, insert

LABELS_MAX: Final = 100_000
"""Different names of fields. Later ones are left out."""

UNUSED_MAX: Final = 20_000
"""Sets that are kept although no name shows them: a rollback may bring them back."""

SHAPES_KEPT: Final = 250

Key = tuple[int, int, str, str]
"""(inode, generation, format, fields set by hand as JSON)."""


class _Shape(NamedTuple):
    """Which fields a set has."""

    number: int
    labels: list[int]
    """The numbers of the fields, in their order in the file; 0 where there are too many."""


class Sets:
    """The tables `sets`, `shapes`, `labels` and `fields`. The caller begins the transactions."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._labels: dict[str, int] = {}
        self._shapes: dict[tuple[str, ...], _Shape] = {}

    def forget(self) -> None:
        """Forget what a transaction found that was rolled back."""
        self._labels.clear()
        self._shapes.clear()

    def add(self, keys: Sequence[Key], found: Sequence[Extracted]) -> list[int]:
        """Return the numbers of the sets with these keys. Add those that are not known yet."""
        numbers: dict[Key, int] = {}
        for start in range(0, len(keys), ROWS):
            inodes = [key[0] for key in keys[start : start + ROWS]]
            known = "SELECT inode, generation, kind, own, id FROM sets WHERE inode IN"
            rows = self._db.execute(f"{known} ({','.join('?' * len(inodes))})", inodes)
            numbers |= {tuple(row[:4]): row[4] for row in rows}
        last = self._db.execute("SELECT max(id) FROM sets").fetchone()[0] or 0
        sets: list[tuple[object, ...]] = []
        fields: list[tuple[int, int, Value]] = []
        for key, one in zip(keys, found, strict=True):
            if key in numbers:
                continue
            last += 1
            numbers[key] = last
            names = tuple(one.fields)
            shape = self._shapes.get(names) or self._shape(names)
            fields += zip(repeat(last), shape.labels, one.fields.values(), strict=False)
            error, about = one.error, json.dumps(one.about) if one.about else "[]"
            if 0 in shape.labels:
                error, about = f"the index is full: it has {LABELS_MAX} different fields", "[]"
            sets.append(
                (
                    last,
                    *key,
                    shape.number,
                    error.encode(errors="replace").decode(),
                    about,
                    one.state,
                )
            )
        insert(self._db, "sets", sets)
        insert(self._db, "fields", [row for row in fields if row[1]])
        return [numbers[key] for key in keys]

    def merge(self, inode: int, generation: int, kind: str, own: str) -> int:
        """Return a set with the fields of a file and those set by hand, which win.

        Returns 0 if those of the file were not read yet.
        """
        fields: Fields = {}
        error, about = "", ()
        if kind and kind != STEP:
            row = self._of_file("id, error, about", inode, generation, kind)
            if row is None:
                return 0
            found = "SELECT name, value FROM fields JOIN labels ON id=label WHERE file=?"
            fields = dict(self._db.execute(found, row[:1]))
            error, about = row[1], tuple(json.loads(row[2]))
        document = json.loads(own)
        added = Extracted({}, "the attribute user.fields is not a JSON object")
        if isinstance(document, dict):
            added = flatten(document)
        if kind == STEP:
            numbers = {n: v for n, v in added.fields.items() if not isinstance(v, str | bytes)}
            fields = {f"{name}.{one}": value for name, value in numbers.items() for one in MEASURES}
        merged = added._replace(fields=fields | added.fields)
        if error:  # two errors affect all names
            merged = merged._replace(error=error, about=() if added.error else about)
        return self.add([(inode, generation, kind, own)], [merged])[0]

    def state(self, inode: int, generation: int, kind: str, kept: int) -> bytes:
        """Return where to go on in a series of which `kept` bytes did not change."""
        row = self._of_file("state", inode, generation, kind)
        state = row[0] if row else b""
        assert isinstance(state, bytes)
        return state if state and json.loads(state)[0] <= kept else b""

    def _of_file(self, what: str, inode: int, generation: int, kind: str) -> tuple[Any, ...] | None:
        one = f"SELECT {what} FROM sets WHERE inode=? AND generation=? AND kind=? AND own=''"
        row: tuple[Any, ...] | None = self._db.execute(one, (inode, generation, kind)).fetchone()
        return row

    def prune(self) -> None:
        """Delete the oldest sets that no name shows."""
        unused = (
            "SELECT id FROM sets WHERE NOT EXISTS (SELECT 1 FROM names WHERE file=sets.id)"
            " ORDER BY id DESC LIMIT -1 OFFSET ?"
        )
        old = self._db.execute(unused, (UNUSED_MAX,)).fetchall()
        self._db.executemany("DELETE FROM fields WHERE file=?", old)
        self._db.executemany("DELETE FROM sets WHERE id=?", old)

    def _label(self, name: str) -> int:
        """Return the number of a field's name; 0 if there are too many."""
        known = self._labels.get(name)
        if known is None:
            row = self._db.execute("SELECT id FROM labels WHERE name=?", (name,)).fetchone()
            if row is None:
                last = self._db.execute("SELECT max(id) FROM labels").fetchone()[0] or 0
                if last >= LABELS_MAX:
                    return 0
                row = (self._db.execute("INSERT INTO labels(name) VALUES(?)", (name,)).lastrowid,)
            known = self._labels[name] = row[0]
        return known

    def _shape(self, names: tuple[str, ...]) -> _Shape:
        """Return the shape of sets with these fields."""
        labels = [self._label(name) for name in names]
        text = json.dumps(sorted(set(labels) - {0}))
        row = self._db.execute("SELECT id FROM shapes WHERE labels=?", (text,)).fetchone()
        if row is None:
            row = (self._db.execute("INSERT INTO shapes(labels) VALUES(?)", (text,)).lastrowid,)
        if len(self._shapes) >= SHAPES_KEPT:
            self._shapes.clear()
        shape = self._shapes[names] = _Shape(row[0], labels)
        return shape
