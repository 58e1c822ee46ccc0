"""Which fields the rows of a question have, and the SQL that reads them.

A row is a file below the directory asked about, or a directory in it. A directory has its own
fields and those of all files below it: `logs/metrics.json:loss`, or `loss` from the file that
`Columns._choose` prefers.
"""

from __future__ import annotations

import difflib
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, Literal, NamedTuple

from nokv.agent.index.conditions import Both, Condition, Not, Test, quoted
from nokv.agent.index.fields.formats import MLFLOW, STEP, TENSORBOARD
from nokv.agent.index.fields.series import MEASURES
from nokv.agent.index.fields.values import Value
from nokv.agent.index.index import Tree
from nokv.agent.index.sequences import deciding, sequence_of
from nokv.agent.index.store import DIRECTORY, REGULAR
from nokv.client.inner import decode_name, encode_name
from nokv.errors import InvalidArgument, UnknownField

Rows = Literal["files", "directories"]

ATTRIBUTES: Final = {
    "size": "i.size",
    "mtime": "i.mtime / 1000000000.0",
    "modified": "strftime('%Y-%m-%dT%H:%M:%SZ', i.mtime / 1000000000, 'unixepoch')",
    "generation": "i.generation",
    "name": "CAST(n.name AS TEXT)",
}
"""Of every file. A field in a file with such a name is written `.name`."""

_INSIDE: Final = {f".{name}": name for name in ATTRIBUTES}

FEW: Final = 2000
"""If a comparison matches fewer files, SQLite begins with them."""

NAMES_COMPARED: Final = 20_000
"""To find the nearest names of a field that nothing has."""

ANY: Final = "/"
"""In place of a file's path."""

OWN_OR_ANY: Final = "//"
"""The same, unless the directory has the field itself."""

NUMBER, TEXT, BOOLEAN = "a number", "a text", "true or false"
BOUNDS: Final = {
    # SQLite orders numbers before texts, and texts before blobs, as which booleans are stored.
    NUMBER: "{0} < ''",
    TEXT: "({0} >= '' AND {0} < x'')",
    BOOLEAN: "{0} >= x''",
}

_BELOW_DIRECTORIES: Final = """
WITH RECURSIVE below(node, path, file) AS (
  SELECT n.node, x'', n.file FROM names n CROSS JOIN nodes i ON i.id=n.node
    WHERE n.parent=? AND i.type=?
  UNION ALL
  SELECT n.node, CAST(iif(path=x'', n.name, path || x'2f' || n.name) AS BLOB), n.file
    FROM below CROSS JOIN names n ON n.parent=below.node)
SELECT path, labels, count(*) FROM below LEFT JOIN sets s ON s.id=file
  LEFT JOIN shapes ON shapes.id=s.shape GROUP BY path, s.shape
"""
_WITH_FIELDS: Final = """
WITH RECURSIVE below(row, id, node, path, file) AS (
  SELECT name, id, node, x'', 0 FROM names WHERE parent=?
  UNION ALL
  SELECT row, n.id, n.node, CAST(iif(path=x'', n.name, path || x'2f' || n.name) AS BLOB), n.file
    FROM below CROSS JOIN names n ON n.parent=below.node)
SELECT row, path, s.shape, s.kind, below.id FROM below CROSS JOIN sets s ON s.id=file
  ORDER BY row, path
"""
_VALUES: Final = """
SELECT n.id, f.value FROM json_each(?) j CROSS JOIN names n ON n.id=j.value
  CROSS JOIN fields f ON f.file=n.file AND f.label=?
"""
_FILES: Final = """
SELECT x'', labels, count(*) FROM names n CROSS JOIN nodes i ON i.id=n.node
  LEFT JOIN sets s ON s.id=n.file LEFT JOIN shapes ON shapes.id=s.shape
  WHERE i.tree {} AND i.type=? {} GROUP BY s.shape
"""


class Column(NamedTuple):
    """A field or attribute of a row."""

    file: str
    """The file below a directory that has it; empty: the row itself. ANY: whichever has it.
    OWN_OR_ANY: the row itself, otherwise whichever has it."""
    label: int
    """The number of the field; 0 for an attribute."""
    attribute: str = ""
    hidden: tuple[int, ...] = ()
    """Names of the files that do not count, because their row prefers another file."""
    merged: frozenset[int] = frozenset()
    """Those of them that are part of a value, as each file of a sequence is part of its minimum."""

    @property
    def not_hidden(self) -> str:
        """The end of an SQL condition that the name `n` counts."""
        return f" AND n.id NOT IN ({','.join(map(str, self.hidden))})" if self.hidden else ""


class _Rivals(NamedTuple):
    """Files that have the same field, in rows that have the same files."""

    row: str
    """The name of one of these rows."""
    names: dict[str, Sequence[int]]
    """The path of each file, and its names in all these rows."""
    formats: dict[str, str]
    """By path."""
    sequences: dict[str, list[str]]
    """The paths in each sequence. Any other file is a sequence of its own."""


Sql = tuple[str, list[object]]
"""An expression or statement, and its parameters."""


class Columns:
    """The fields of the rows of one question."""

    def __init__(self, tree: Tree, rows: Rows) -> None:
        self.db = tree.db
        self._tree = tree
        self.rows = rows
        self._known: Counter[tuple[str, int]] | None = None
        self._having: dict[int, list[_Rivals]] | None = None
        self._found: dict[str, Column] = {}
        self._hiding: set[str] = set()

    # ------------------------------------------------------------ rows

    def where(self) -> Sql:
        """Return the condition that names `r` and their inodes `t` are rows."""
        if self.rows == "directories":
            return f"r.parent=? AND t.type={DIRECTORY}", [self._tree.node]
        condition, args = self._in_tree("r")
        return f"t.tree {self._tree.is_shown} AND t.type={REGULAR} {condition}", args

    def _in_tree(self, names: str) -> Sql:
        """Return a condition on names below the directory, if it is not the root of the tree."""
        root = self.db.execute("SELECT node FROM trees WHERE id=?", self._tree.numbers[:1])
        if root.fetchone()[0] == self._tree.node:
            return "", []
        below = (
            "WITH RECURSIVE b(x) AS (VALUES(?) UNION ALL SELECT n.node FROM b"
            " CROSS JOIN names n ON n.parent=b.x) SELECT x FROM b"
        )
        return f"AND {names}.parent IN ({below})", [self._tree.node]

    # ------------------------------------------------------------ names

    def known(self) -> Counter[tuple[str, int]]:
        """Return all (file, number of the field), and how many rows have it.

        Each file itself counts as field 0.
        """
        if self._known is None:
            self._known = Counter()
            if self.rows == "directories":
                found = self.db.execute(_BELOW_DIRECTORIES, (self._tree.node, DIRECTORY))
            else:
                condition, args = self._in_tree("n")
                files = _FILES.format(self._tree.is_shown, condition)
                found = self.db.execute(files, (REGULAR, *args))
            for path, labels, count in found:
                file = decode_name(path)
                for label in (0, *json.loads(labels or "[]")):
                    self._known[file, label] += count
        return self._known

    def names(self) -> Iterator[tuple[str, int, Column]]:
        """Yield the shortest name of each field, how many rows have it, and the field.

        Other files of directories have a size, which tells that they are there.
        """
        known = self.known()
        others = {file for file, _ in known} - {file for file, label in known if label}
        others -= {file.rpartition("/")[0] for file, _ in known}
        for file in others:
            yield quoted(f"{file}:size"), known[file, 0], Column(file, 0, "size")
        labels = dict(self.db.execute("SELECT id, name FROM labels"))
        by_label: dict[int, list[str]] = {}
        for file, label in known:
            if label:
                by_label.setdefault(label, []).append(file)
        for label, files in by_label.items():
            name, named = _written(labels[label]), files
            with suppress(InvalidArgument):  # it is ambiguous
                column, hidden = self._choose(name, label, files)
                counted = [one for one in files if column.file in {one, ANY, OWN_OR_ANY}]
                count = sum(known[one, label] for one in counted) - len(column.hidden)
                # A row may have it itself and in a file.
                yield quoted(name), min(count, known["", 0]), column
                named = hidden
            for file in dict.fromkeys(map(sequence_of, named)):
                column, count = self._in_file(name, label, file)
                yield quoted(f"{file}:{name}"), count, column

    def find(self, name: str) -> Column:
        """Return the field or attribute of a name.

        Raises:
            UnknownField: nothing has it.
            InvalidArgument: several files of a directory have it.
        """
        if name not in self._found:
            self._found[name] = self._find(name)
        return self._found[name]

    def hides_files(self, name: str) -> bool:
        """Return whether a short name ignores files that have the field too."""
        self.find(name)
        return name in self._hiding

    def _find(self, name: str) -> Column:
        file, colon, field = name.rpartition(":")
        of_row = not file and (self.rows == "files" or field == "name")
        if field in ATTRIBUTES and (of_row or (file and (file, 0) in self.known())):
            return Column(file, 0, field)
        label = 0 if name in ATTRIBUTES else self._label(name)
        if label and self.rows == "files":
            return Column("", label)
        if label and (files := self.files_with(label)):
            column, hidden = self._choose(name, label, files)
            if hidden:
                self._hiding.add(name)
            return column
        if colon and self.rows == "directories":
            label = self._label(field)
            if label and any(file in {one, sequence_of(one)} for one in self.files_with(label)):
                return self._in_file(field, label, file)[0]
        if colon and self.rows == "files":
            message = f"{name} names a file, but each row is a file"
            raise InvalidArgument(message, hint=f"use {field}, or rows=directories")
        raise self._unknown(name)

    def files_with(self, label: int) -> list[str]:
        """Return the paths below the rows that have a field; an empty one for the row itself."""
        return [file for file, one in self.known() if one == label]

    def _in_file(self, name: str, label: int, file: str) -> tuple[Column, int]:
        """Return the column of a field in a file or sequence, and how many rows have it."""
        if (file, label) in self.known():
            return Column(file, label), self.known()[file, label]
        hidden: list[int] = []
        count = 0
        for rivals in self._rivals()[label]:
            chosen = self._deciding(name, label, rivals, file)
            hidden += [one for some in rivals.names.values() for one in some if one not in chosen]
            count += len(chosen)
        return Column(ANY, label, hidden=tuple(hidden)), count

    def _choose(self, name: str, label: int, files: list[str]) -> tuple[Column, list[str]]:
        """Return the column of a field that is named without a file, and the files that it ignores.

        Raises:
            InvalidArgument: a row has no file that `_preferred` prefers to all others.
        """
        if len(files) == 1:
            return Column(files[0], label), []
        hidden: dict[str, set[int]] = {}
        merged: set[int] = set()
        for rivals in self._rivals().get(label, ()):
            if len(rivals.names) == 1:
                continue
            best = self._preferred(name, label, rivals)
            if len(best) > 1 and "" in files:
                return Column("", label), [file for file in files if file]
            if len(best) > 1:
                message = f"several files in {rivals.row} have the field {name}"
                choice = ", ".join(quoted(f"{file}:{name}") for file in best[:5])
                raise InvalidArgument(message, hint=f"choose one: {choice}")
            chosen = {one: self._deciding(name, label, rivals, one) for one in rivals.sequences}
            for file, names in rivals.names.items():
                hidden.setdefault(file, set()).update(set(names) - chosen[best[0]])
                if _is_measure(name):
                    merged |= set(names) - chosen[sequence_of(file)]
        known = self.known()
        used = [file for file in files if len(hidden.get(file, ())) < known[file, label]]
        ignored = [file for file, some in hidden.items() if some - merged]
        if len(used) == 1:
            return Column(used[0], label, merged=frozenset(merged)), ignored
        numbers = tuple(number for some in hidden.values() for number in some)
        file = OWN_OR_ANY if "" in files else ANY
        return Column(file, label, hidden=numbers, merged=frozenset(merged)), ignored

    def _preferred(self, name: str, label: int, rivals: _Rivals) -> list[str]:
        """Return the files or sequences that a short name may mean.

        Only those with the best format count. Of these, the files drop out that at most half as
        many rows have as the most common one. Of the others, the nearest remain.
        """
        known = self.known()
        ranks = {file: _rank(name, rivals.formats[file]) for file in rivals.names}
        first = min(ranks.values())
        files = [file for file, rank in ranks.items() if rank == first]
        most = max(known[file, label] for file in files)
        common = [file for file in files if 2 * known[file, label] > most]
        depth = min(file.count("/") for file in common)
        return list(dict.fromkeys(sequence_of(one) for one in common if one.count("/") == depth))

    def _deciding(self, name: str, label: int, rivals: _Rivals, sequence: str) -> set[int]:
        """Return, for each row, the name of the file that has the value of a sequence."""
        files = rivals.sequences.get(sequence, [])
        names = [rivals.names[file] for file in files]
        if len(files) < 2:
            return set(*names)
        values = dict(self.db.execute(_VALUES, (json.dumps([*chain(*names)]), label)))
        rows = (dict(zip(files, row, strict=True)) for row in zip(*names, strict=True))
        return {row[deciding(name, {file: values[row[file]] for file in row})] for row in rows}

    def _rivals(self) -> dict[int, list[_Rivals]]:
        """Return, by field, the files below the rows that have it."""
        if self._having is not None:
            return self._having
        # Most rows have the same files with the same fields, so each layout is examined once.
        layouts: dict[tuple[tuple[bytes, int, str], ...], tuple[bytes, list[list[int]]]] = {}
        for row, some in groupby(self.db.execute(_WITH_FIELDS, (self._tree.node,)), itemgetter(0)):
            files = list(some)
            layout = tuple(file[1:4] for file in files)
            layouts.setdefault(layout, (row, []))[1].append([file[4] for file in files])
        found = self.db.execute("SELECT id, labels FROM shapes")
        labels = {shape: json.loads(text) for shape, text in found}
        self._having = {}
        for layout, (row, rows) in layouts.items():
            formats = {decode_name(path): kind for path, _, kind in layout}
            names = dict(zip(formats, zip(*rows, strict=True), strict=True))
            having: dict[int, list[str]] = {}
            for file, (_, shape, _) in zip(formats, layout, strict=True):
                for label in labels[shape]:
                    having.setdefault(label, []).append(file)
            shared: dict[tuple[str, ...], _Rivals] = {}  # most fields are in the same files
            for label, paths in having.items():
                if (key := tuple(paths)) not in shared:
                    shared[key] = _Rivals(decode_name(row), {f: names[f] for f in key}, formats, {})
                    for file in key:
                        shared[key].sequences.setdefault(sequence_of(file), []).append(file)
                self._having.setdefault(label, []).append(shared[key])
        return self._having

    def _label(self, name: str) -> int:
        """Return the number of a field that something has; otherwise 0."""
        name = _INSIDE.get(name, name).encode(errors="replace").decode()  # as `flatten` stores it
        row = self.db.execute("SELECT id FROM labels WHERE name=?", (name,)).fetchone()
        only_files = f"AND i.type={REGULAR}" if self.rows == "files" else ""
        shows = (
            "SELECT f.label FROM fields f CROSS JOIN names n ON n.file=f.file CROSS JOIN nodes i"
            f" ON i.id=n.node WHERE f.label=? AND i.tree {self._tree.is_shown} {only_files} LIMIT 1"
        )
        found = row and self.db.execute(shows, row).fetchone()
        return int(found[0]) if found else 0

    def set_on_directories(self, column: Column | None = None) -> bool:
        """Return whether a directory has a field, or any, that rows of files leave out."""
        if self.rows != "files" or (column and not column.label):
            return False
        condition, args = self._in_tree("n")
        label = f"AND f.label={column.label:d}" if column else ""
        shows = (
            "SELECT 1 FROM nodes i INDEXED BY nodes_own CROSS JOIN names n ON n.node=i.id"
            f" CROSS JOIN fields f ON f.file=n.file {label} WHERE i.type={DIRECTORY}"
            f" AND i.own != '' AND i.tree {self._tree.is_shown} {condition} LIMIT 1"
        )
        return self.db.execute(shows, args).fetchone() is not None

    def has_lists(self, column: Column) -> bool:
        """Return whether some value of a field is a list, which is stored as JSON text."""
        shows = (
            "SELECT 1 FROM fields WHERE label=? AND value GLOB '[[]*]' AND value BETWEEN ? AND ?"
        )
        return self.db.execute(shows, (column.label, "[", "\\")).fetchone() is not None

    def some_values(self, column: Column, kind: str, limit: int) -> list[Value]:
        """Return values of a field in files that exist. `kind` is a key of BOUNDS."""
        shows = (
            "SELECT f.value FROM fields f CROSS JOIN names n ON n.file=f.file CROSS JOIN nodes i"
            f" ON i.id=n.node WHERE f.label=? AND {BOUNDS[kind].format('f.value')}"
            f" AND i.tree {self._tree.is_shown} LIMIT ?"
        )
        return [value for (value,) in self.db.execute(shows, (column.label, limit))]

    def _unknown(self, name: str) -> UnknownField:
        if self.rows == "files" and Columns(self._tree, "directories")._label(name):  # noqa: SLF001
            message = f"files have no field {name}, but directories do"
            return UnknownField(message, hint="ask about them: rows=directories")
        if name in ATTRIBUTES:
            hint = f"name a file in each, as in logs/out.txt:{name}; a field in a file is .{name}"
            return UnknownField(f"directories have no {name}", hint=hint)
        every = [one for one, _, _ in self.names()][:NAMES_COMPARED]
        near = difflib.get_close_matches(name, every, 4, 0.5)
        last = name.rpartition(".")[2]
        near = near or [one for one in every if last in one][:4]
        hint = f"did you mean {', '.join(near)}?" if near else ""
        return UnknownField(f"nothing has a field {name}", hint=hint)

    # ------------------------------------------------------------ SQL

    def value(self, column: Column) -> Sql:
        """Return an expression for the value of a row `r`."""
        return self._either(column, "{0}", "", ())

    def _either(
        self, column: Column, expression: str, condition: str, values: Sequence[Value]
    ) -> Sql:
        """Return `_select`, and its parameters after those of the expression."""
        if column.file != OWN_OR_ANY:
            sql, args = self._select(column, expression, condition)
            return sql, [*values, *args]
        itself = Column("", column.label)
        known, args = self._select(itself, "{0}", "")
        own, others = (
            self._either(one, expression, condition, values)
            for one in (itself, column._replace(file=ANY))
        )
        sql = f"(CASE WHEN {known} IS NOT NULL THEN {own[0]} ELSE {others[0]} END)"
        return sql, [*args, *own[1], *others[1]]

    def _select(self, column: Column, expression: str, condition: str) -> Sql:
        """Return a subquery with an expression of the column's value, {0}."""
        value = ATTRIBUTES[column.attribute] if column.attribute else "f.value"
        joins, where, below = ["names n"], "n.id=r.id", ""
        args: list[object] = []
        if column.file == ANY:
            below = (
                "WITH RECURSIVE b(x) AS (SELECT r.node UNION ALL"
                " SELECT n.node FROM b CROSS JOIN names n ON n.parent=b.x) "
            )
            joins, where = ["b", "names n"], f"n.parent=b.x{column.not_hidden}"
        elif column.file:
            joins, where, args = down_to(column.file)
        if column.attribute:
            joins.append("nodes i")
            where += " AND i.id=n.node"
        else:
            joins.append("fields f")
            where += f" AND f.file=n.file AND f.label={column.label:d}"
        if condition:
            where += f" AND {condition.format(value)}"
        shown = expression.format(value)
        return f"({below}SELECT {shown} FROM {' CROSS JOIN '.join(joins)} WHERE {where})", args

    def condition(self, condition: Condition | None) -> Sql:
        """Return a condition on a row `r`."""
        if condition is None:
            return "1", []
        if isinstance(condition, Both) and condition.word == "and":
            parts = [self.condition(one) for one in condition.conditions]
            return f"({' AND '.join(sql for sql, _ in parts)})", [a for _, b in parts for a in b]
        if isinstance(condition, Test) and (few := self._few(condition)):
            return few
        return self._truth(condition)

    def _truth(self, condition: Condition) -> Sql:
        """Return an expression that is true, false or, where a field is missing, NULL."""
        if isinstance(condition, Not):
            sql, args = self._truth(condition.condition)
            return f"(NOT {sql})", args
        if isinstance(condition, Both):
            parts = [self._truth(one) for one in condition.conditions]
            word = f" {condition.word.upper()} "
            return f"({word.join(sql for sql, _ in parts)})", [a for _, b in parts for a in b]
        column = self.find(condition.field)
        if column.attribute:
            _check_attribute(condition, column.attribute)
        if condition.operator == "null":
            sql, args = self.value(column)
            return f"({sql} IS NULL)", args
        test, values = self._test(condition, column)
        return self._either(column, test, _bounds(condition), values)

    def _few(self, condition: Test) -> Sql | None:
        """Return a condition that lets SQLite begin with the files that match, if they are few."""
        if self.rows != "files" or condition.operator == "null":
            return None
        column = self.find(condition.field)
        if not column.label:
            return None
        test, values = self._test(condition, column)
        matches = f"{test} AND {_bounds(condition)}".format("f.value")
        matching = f"FROM fields f WHERE f.label={column.label:d} AND {matches}"
        some = f"SELECT count(*) FROM (SELECT 1 {matching} LIMIT {FEW})"
        if self.db.execute(some, values).fetchone()[0] >= FEW:
            return None
        return f"r.file IN (SELECT f.file {matching})", list(values)

    def _test(self, test: Test, column: Column) -> tuple[str, tuple[Value, ...]]:
        if column.label:
            for value in test.values:
                self._check_kind(test.field, column, _kind(value))
        if test.operator == "in":
            return f"{{0}} IN ({','.join('?' * len(test.values))})", test.values
        return f"{{0}} {test.operator.upper()} ?", test.values

    def _check_kind(self, name: str, column: Column, kind: str) -> None:
        """Raise InvalidArgument if the field never has this type: no answer would hide that."""
        some = "SELECT 1 FROM fields f WHERE f.label=? AND {} LIMIT 1"

        def has(one: str) -> bool:
            found = self.db.execute(some.format(BOUNDS[one].format("f.value")), (column.label,))
            return found.fetchone() is not None

        if not has(kind) and (others := [one for one in BOUNDS if has(one)]):
            message = f"{name} is never {kind}"
            hint = f"compare it with {' or '.join(others)}; text has single quotes"
            raise InvalidArgument(message, hint=hint)


def down_to(file: str) -> tuple[list[str], str, list[object]]:
    """Return the tables that lead from a row `r` down to the file `n`, their condition and names.

    The last table is that of the file.
    """
    *above, last = map(encode_name, file.split("/"))
    tables, where, parent = [], "", "r.node"
    for number in range(len(above)):
        tables.append(f"names p{number}")
        where += f"p{number}.parent={parent} AND p{number}.name=? AND "
        parent = f"p{number}.node"
    return [*tables, "names n"], f"{where}n.parent={parent} AND n.name=?", [*above, last]


def _is_measure(name: str) -> bool:
    return "." in name and name.rpartition(".")[2] in MEASURES


def _rank(name: str, kind: str) -> int:
    """Return the place of a format among those in which a job may log the same field.

    Events have only 32 bits of each number, and checkpoints remain of only some steps.
    """
    if kind == STEP and _is_measure(name):
        return 3
    return 2 if kind == TENSORBOARD else int(kind.startswith(MLFLOW))


def _written(name: str) -> str:
    """Return the name of a field in a file as `Columns.find` takes it."""
    return f".{name}" if name in ATTRIBUTES else name


def _check_attribute(test: Test, attribute: str) -> None:
    """Raise InvalidArgument for a comparison with another type: no answer would hide that."""
    wanted = TEXT if attribute in {"name", "modified"} else NUMBER
    for kind in map(_kind, test.values):
        if kind != wanted:
            message = f"{test.field} is never {kind}"
            hint = f"compare it with {wanted}; modified is a text such as '2024-05-31T12:00:00Z'"
            raise InvalidArgument(message, hint=hint)
    for value in test.values if attribute == "modified" else ():
        if re.match(r"[\d-]+ ", str(value)):  # it would sort before every time of its day
            message = f"{test.field} has a T before the time, and is in UTC; got {value!r}"
            raise InvalidArgument(message, hint="write '2024-05-31T12:00:00Z'")
        if not re.match(r"\d{4}(-|$)|.*[%_]", str(value)):  # the second: a pattern of `like`
            message = f"{test.field} is compared with a date, got {value!r}"
            raise InvalidArgument(message, hint="write '2024-05-31' or '2024-05-31T12:00:00Z'")


def _bounds(test: Test) -> str:
    """Return the condition that a value has the type of one of those it is compared with."""
    kinds = dict.fromkeys(map(_kind, test.values))
    return f"({' OR '.join(BOUNDS[kind] for kind in kinds)})"


def _kind(value: Value) -> str:
    if isinstance(value, str):
        return TEXT
    return BOOLEAN if isinstance(value, bytes) else NUMBER


def kind_name(value: Value) -> str:
    """Return the type of a value in one word."""
    if isinstance(value, str):
        return "text"
    return "boolean" if isinstance(value, bytes) else "number"
