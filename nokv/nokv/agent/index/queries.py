"""The questions: `find`, `aggregate` and `catalog`, each a function of one state of the index."""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from nokv.agent.answers import Fields, Table
from nokv.agent.citations import shown_path
from nokv.agent.index.columns import (
    ANY,
    ATTRIBUTES,
    BOUNDS,
    NUMBER,
    OWN_OR_ANY,
    TEXT,
    Column,
    Columns,
    Rows,
    Sql,
    down_to,
    kind_name,
)
from nokv.agent.index.conditions import Both, Condition, Not, Parser, Test, quoted
from nokv.agent.index.fields.formats import NUMBERED
from nokv.agent.index.fields.series import MEASURES, number_in
from nokv.agent.index.fields.values import Value, shown
from nokv.agent.index.index import Tree
from nokv.agent.index.sequences import sequence_of
from nokv.agent.index.store import DIRECTORY, REGULAR, SYMLINK
from nokv.client.inner import decode_name, encode_name
from nokv.errors import InvalidArgument, UnknownField

COUNTED_MAX: Final = 1000
"""Further rows are not counted."""

SIBLINGS_MAX: Final = 20
"""Mappings with more entries, such as the labels of a model, are last in the catalog."""

SUM_DIGITS: Final = 12
"""Digits of a sum of fractions. Further ones may be errors of floating-point arithmetic."""

VALUES_SHOWN: Final = 6
VALUE_CHARACTERS_MAX: Final = 100
"""If a text is longer, its field is shown without values."""

UNREAD_COUNTED_MAX: Final = 100
"""Further links, and files that were not fully read, are not counted."""

TEXTS_CHECKED: Final = 1000
"""Texts of a field with numbers that are checked for being numbers in quotes."""

IGNORED_NAMED_MAX: Final = 10
"""Further files that a short name ignores are only counted."""

_BELOW: Final = """EXISTS(WITH RECURSIVE up(x) AS (SELECT n.parent UNION ALL
  SELECT m.parent FROM up CROSS JOIN names m ON m.node=up.x) SELECT 1 FROM up WHERE x={:d})"""
"""The condition that the name `n` lies below a directory."""

_UNREAD: Final = """
WITH RECURSIVE u(unread, error, about, id, parent, name, path) AS (
  SELECT n.id, s.error, s.about, n.id, n.parent, n.name, x'' FROM sets s
    CROSS JOIN names n ON n.file=s.id WHERE s.error != ''
  UNION ALL
  SELECT unread, error, about, n.id, n.parent, n.name,
      iif(path=x'', u.name, u.name || x'2f' || path)
    FROM u CROSS JOIN names n ON n.node=u.parent WHERE ?)
SELECT unread, error FROM u CROSS JOIN names r ON r.id=u.id CROSS JOIN nodes t ON t.id=r.node
"""
"""Each name with an error, in the row `r` that it is, or lies below at `u.path`."""

_HAVING: Final = """
WITH RECURSIVE u(having_name, value, id, parent, name, path) AS (
  SELECT n.id, f.value, n.id, n.parent, n.name, x'' FROM fields f CROSS JOIN names n
    ON n.file=f.file WHERE f.label=?
  UNION ALL
  SELECT having_name, value, n.id, n.parent, n.name,
      iif(path=x'', u.name, u.name || x'2f' || path)
    FROM u CROSS JOIN names n ON n.node=u.parent)
SELECT having_name, u.value, CAST(u.path AS BLOB), {} AS counted
  FROM u CROSS JOIN names r ON r.id=u.id CROSS JOIN nodes t ON t.id=r.node
"""
"""Each name that has a field, with its value, its path in the row `r`, and the value of `r`."""

_MEASURE: Final = re.compile(r"(?is)(count)(?:\(\*\))?|(min|max|avg|sum)\(\s*(\S.*)\)")


def find(tree: Tree, path: str, where: str, rows: Rows, sort: str, show: str, limit: int) -> Table:
    """Return the first rows that fulfil a condition, sorted."""
    columns = Columns(tree, rows)
    condition = Parser(where).condition()
    keys = _sort_keys(sort)
    names = list(dict.fromkeys([*(name for name, _ in keys), *_fields(show)])) or _used(condition)
    rows_found = _rows(columns, condition)
    hits = _hits(tree, columns, rows_found, keys, limit)
    count = f"SELECT count(*) FROM (SELECT 1 {rows_found.source()} LIMIT {COUNTED_MAX + 1})"
    total = tree.db.execute(count, rows_found.args).fetchone()[0]
    values, args = _values(columns, [columns.find(name) for name in names])
    one = f"SELECT {', '.join(['r.id', *values])} FROM names r WHERE r.id=?"
    table = [
        [_path(tree, path, hit), *map(shown, tree.db.execute(one, [*args, hit]).fetchone()[1:])]
        for hit in hits
    ]
    caveats = _caveats(tree, path, columns, condition, names)
    if total > COUNTED_MAX and len(hits) == limit:
        more = (
            f"at least {limit} match" if limit > COUNTED_MAX else f"more than {COUNTED_MAX} match"
        )
        return Table(["path", *names], table, note=_note(more, caveats))
    total = max(total, len(hits))
    why = "" if total else _glob_note(condition) or _why_empty(columns, _used(condition), rows)
    needed = [*_needed(condition), *(name for name, _ in keys[:1])]
    if total and rows == "files" and not _together(columns, needed):
        why = _why_empty(columns, needed, rows)
    return Table(["path", *names], table, total=total, note=_note(why, caveats))


def _note(*parts: str) -> str:
    return "; ".join(filter(None, parts))


def _caveats(
    tree: Tree, path: str, columns: Columns, condition: Condition | None, shows: list[str]
) -> str:
    """Return a note about everything that could make an answer misleading."""
    names = dict.fromkeys([*_used(condition), *shows])
    left_out = ", ".join(name for name in names if columns.set_on_directories(columns.find(name)))
    lists = [
        f"{test.field} has lists, which are compared as text: use like '%item%'"
        for test in _tests(condition)
        if test.operator in {"=", "<>", "in"}
        and any(isinstance(one, str) and not one.startswith("[") for one in test.values)
        and columns.has_lists(columns.find(test.field))
    ]
    return _note(
        left_out and f"directories have {left_out} too: rows=directories includes them",
        *lists[:1],
        _mixed(columns, condition, names),
        _ignored(tree, path, columns, condition, names),
        _unread(tree, path, columns, condition, [columns.find(name) for name in shows]),
        _links(tree, path),
    )


def _mixed(columns: Columns, condition: Condition | None, names: Iterable[str]) -> str:
    """Return a note if a field has numbers, and its files or the condition have some as texts."""
    for name in names:
        column = columns.find(name)
        if column.label and columns.some_values(column, NUMBER, 1):
            asked = [one for test in _tests(condition) if test.field == name for one in test.values]
            for text in (*asked, *columns.some_values(column, TEXT, TEXTS_CHECKED)):
                if isinstance(text, str) and number_in(text) is not None:
                    return f"{name} has numbers and texts, and {text!r:.40} counts as a text"
    return ""


def _ignored(
    tree: Tree, path: str, columns: Columns, condition: Condition | None, names: Iterable[str]
) -> str:
    """Return a note about the files that short names ignore, if they have other values.

    Rows that other fields rule out do not count, nor those whose value was set by hand.
    """
    certain = [one for one in _parts(condition) if not any(map(columns.hides_files, _used(one)))]
    found: dict[int, tuple[str, Value, bytes]] = {}
    for name in filter(columns.hides_files, names):
        column = columns.find(name)
        value, args = columns.value(column)
        own, _ = columns.value(Column("", column.label))
        rows, first = columns.where()
        holds = [columns.condition(one) for one in certain]
        where = " AND ".join([rows, f"{own} IS NULL", *(sql for sql, _ in holds)])
        for number, other, file, counted in tree.db.execute(
            f"{_HAVING.format(value)} WHERE {where} AND u.value IS NOT counted"
            " ORDER BY r.name, u.path",
            [column.label, *args, *first, *(arg for _, more in holds for arg in more)],
        ):
            if number not in column.merged and not _is_rounded(other, counted):
                found.setdefault(number, (name, other, file))
    if not found:
        return ""
    files = [
        f"{_path(tree, path, number)} ({name} = {shown(other)!r:.{VALUE_CHARACTERS_MAX}})"
        for number, (name, other, _) in islice(found.items(), IGNORED_NAMED_MAX)
    ]
    more = f" and {len(found) - len(files)} more" if len(found) > len(files) else ""
    name, _, file = next(iter(found.values()))
    advice = f"name one as in {quoted(f'{decode_name(file)}:{name}')}"
    if NUMBERED.fullmatch(decode_name(file).rpartition("/")[2]):
        with suppress(InvalidArgument):
            columns.find(f"{name}.min")
            advice = f"{quoted(f'{name}.min')} and {quoted(f'{name}.max')} cover all steps"
    return f"ignored files with other values: {', '.join(files)}{more}; {advice}"


def _is_rounded(one: Value, other: Value) -> bool:
    """Return whether two fractions differ only beyond the 32 bits of an event file."""
    return (
        isinstance(one, float)
        and isinstance(other, float)
        and math.isclose(one, other, rel_tol=2**-23)
    )


def _links(tree: Tree, path: str) -> str:
    """Return a note about symbolic links. The index gets no events from where they lead."""
    found = tree.db.execute(
        "SELECT n.id, n.kind FROM nodes i INDEXED BY nodes_links CROSS JOIN names n ON n.node=i.id"
        f" WHERE i.type={SYMLINK} AND i.tree {tree.is_shown} LIMIT {UNREAD_COUNTED_MAX + 1}"
    ).fetchall()
    if not found:
        return ""
    name, _ = max(found, key=lambda one: bool(one[1]))  # one that would have fields
    return f"symbolic links not followed: {_count(found)}, such as {_path(tree, path, name)}"


def _count(found: Sequence[object]) -> str:
    return f"over {UNREAD_COUNTED_MAX}" if len(found) > UNREAD_COUNTED_MAX else str(len(found))


def _glob_note(condition: Condition | None) -> str:
    """Return a note if a pattern of `like` has the wildcards of a shell."""
    patterns = (str(test.values[0]) for test in _tests(condition) if test.operator == "like")
    is_glob = any(set(pattern) & set("*?") for pattern in patterns)
    return "the wildcards of like are % and _, not * and ?" if is_glob else ""


def _why_empty(columns: Columns, used: list[str], rows: Rows) -> str:
    """Return what callers often mean instead of a condition on these fields that nothing meets."""
    for name in used:
        if name in ATTRIBUTES:
            with suppress(InvalidArgument):
                columns.find(f".{name}")
                return f"{name} is that of the row itself; files have a field .{name}"
    inside = [name for name in used if columns.find(name).label]
    if rows == "files" and len(inside) > 1:
        return f"no file has all of {', '.join(inside)}: rows=directories joins the files in each"
    return ""


def _parts(condition: Condition | None) -> Sequence[Condition | None]:
    """Return the conditions that must all hold."""
    if isinstance(condition, Both) and condition.word == "and":
        return condition.conditions
    return [condition]


def _needed(condition: Condition | None) -> list[str]:
    """Return fields without which no row fulfils a condition."""
    parts = _parts(condition)
    return [one.field for one in parts if isinstance(one, Test) and one.operator != "null"]


def _together(columns: Columns, names: list[str]) -> bool:
    """Return whether some row has all these fields. One field alone always counts."""
    tests = [Not(Test(name, "null")) for name in set(names) if columns.find(name).label]
    if len(tests) < 2:
        return True
    found = _rows(columns, Both("and", tuple(tests)))
    return (
        columns.db.execute(f"SELECT 1 {found.source()} LIMIT 1", found.args).fetchone() is not None
    )


def directories(tree: Tree, path: str, where: str) -> tuple[list[str], str]:
    """Return the directories in a path that fulfil a condition, ordered by name, and a note."""
    columns, condition = Columns(tree, "directories"), Parser(where).condition()
    found = _rows(columns, condition)
    names = tree.db.execute(f"SELECT r.name {found.source()} ORDER BY r.name", found.args)
    paths = [f"{path.rstrip('/')}/{decode_name(name)}" for (name,) in names]
    return paths, _caveats(tree, path, columns, condition, [])


def aggregate(
    tree: Tree, path: str, measures: str, by: str, where: str, rows: Rows | None, limit: int
) -> Table:
    """Return measures of all rows that fulfil a condition, or of each group of them.

    Without `rows`, they are files, unless only directories have the fields together.
    """
    columns = Columns(tree, rows or "files")
    condition = Parser(where).condition()
    groups, wanted = _fields(by), [one.strip() for one in _split(measures)]
    found = [_MEASURE.fullmatch(one) for one in wanted]
    if not wanted or not all(found):
        message = f"{measures!r} is no list of measures"
        raise InvalidArgument(message, hint="count, min(FIELD), max(FIELD), avg(FIELD), sum(FIELD)")
    measured = [_field(one[3]) for one in found if one and one[3]]
    needs = [[*groups, *_needed(condition), name] for name in measured or groups[:1]]
    needs = needs or [_needed(condition)]
    joined = ""
    apart = [] if rows else [names for names in needs if not _together(columns, names)]
    if apart:
        directories = Columns(tree, "directories")
        with suppress(UnknownField):
            if any(_together(directories, names) for names in apart):
                columns, joined = directories, "rows are directories: no file has all these fields"
    fields = [columns.find(name) for name in (*groups, *measured)]
    values, args = _values(columns, fields)
    inner = "".join(f"{one} AS c{number}, " for number, one in enumerate(values))
    rows_found = _rows(columns, condition)
    numbers = iter(range(len(groups), len(fields)))
    shows = [f"c{number}" for number in range(len(groups))]
    for one in found:
        assert one is not None
        if one[1]:
            shows.append("count(*)")
        else:
            shows.append(_measure(one[2].lower(), f"c{next(numbers)}"))
    group = ", ".join(f"c{number}" for number in range(len(groups)))
    order = ", ".join(f"c{number} NULLS LAST" for number in range(len(groups)))
    statement = (
        # Without LIMIT, SQLite would copy the subqueries into every measure.
        f"SELECT {', '.join(shows)} FROM (SELECT {inner} 1 {rows_found.source()} LIMIT -1)"
        + (f" GROUP BY {group} ORDER BY {order}" if group else "")
        + f" LIMIT {limit + 1:d}"
    )
    # Sums and averages are rounded. Values that the files have are not: one may ask for them.
    formatters: list[Callable[[Value], object]] = [shown] * len(groups)
    rounding: dict[str, Callable[[Value], object]] = {
        "sum": lambda value: _rounded(value, SUM_DIGITS),
        "avg": _rounded,
    }
    formatters += [rounding.get(str(one[2]).lower(), shown) if one else shown for one in found]
    table = [
        [tell(value) for tell, value in zip(formatters, row, strict=True)]
        for row in tree.db.execute(statement, [*args, *rows_found.args])
    ]
    caveats = _caveats(tree, path, columns, condition, [*groups, *measured])
    note = f"only the first {limit} groups" if len(table) > limit else ""
    return Table([*groups, *wanted], table[:limit], note=_note(joined, note, caveats))


def _measure(function: str, column: str) -> str:
    """Return SQL for a measure of numbers. Without any, `min` and `max` take texts, like times."""
    numbers = f"iif({column} < '', {column}, NULL)"
    if function in {"min", "max"}:
        return f"coalesce({function}({numbers}), {function}(iif({column} < x'', {column}, NULL)))"
    return f"{'total' if function == 'sum' else function}({numbers})"


def catalog(tree: Tree, path: str, rows: Rows, limit: int) -> Fields:
    """Return the fields that the rows have, the most frequent first, with their common values."""
    every = Columns(tree, rows)
    found = _series(every.names())
    above = {name: name.rpartition(".")[0] for name, _, _ in found}
    siblings = Counter(one for one in above.values() if one)

    def rank(one: tuple[str, int, list[Column]]) -> tuple[object, ...]:
        name, count, columns = one
        return siblings[above[name]] > SIBLINGS_MAX, not columns[0].label, -count, name

    found.sort(key=rank)
    table = [[name, count, _summary(tree, rows, columns)] for name, count, columns in found[:limit]]
    more = f"{len(found) - limit} more fields" if len(found) > limit else ""
    left_out = "directories have fields too: rows=directories" * every.set_on_directories()
    note = _note(more, left_out, _unread_where(tree, path, every, "1", []), _links(tree, path))
    return Fields(["field", rows, "values"], table, total=len(found), note=note)


# ---------------------------------------------------------------- files that were not fully read


def _unread(
    tree: Tree, path: str, columns: Columns, condition: Condition | None, shows: list[Column]
) -> str:
    """Return a note about the files with an error that could change an answer; or nothing.

    Such a file counts if it could have a field of the question, unless other fields rule out its
    row.
    """
    if not tree.db.execute("SELECT 1 FROM sets WHERE error != '' LIMIT 1").fetchone():
        return ""
    where, args = _in_doubt(columns, [*shows, *map(columns.find, _used(condition))])
    for part in _parts(condition):
        doubt, more = _in_doubt(columns, map(columns.find, _used(part)))
        holds, values = columns.condition(part)
        where += f" AND ({doubt} OR {holds})"
        args += [*more, *values]
    return _unread_where(tree, path, columns, where, args)


def _in_doubt(columns: Columns, fields: Iterable[Column]) -> Sql:
    """Return the condition that the error of `u` may affect one of the fields in the row `r`.

    An error that lists no names does so if the row lacks the field, or files such as `u` have it.
    """
    parts, args = ["0"], []
    for field in dict.fromkeys(fields):
        if not field.label:
            continue
        parts.append(
            f"EXISTS(SELECT 1 FROM json_each(u.about) a CROSS JOIN labels l ON l.id={field.label:d}"
            " WHERE instr(l.name || '.', a.value || '.') = 1)"
        )
        if columns.rows == "files":
            parts.append("u.about = '[]'")
        else:
            value, more = columns.value(field)
            usual = set(map(sequence_of, columns.files_with(field.label)))
            files = [encode_name(one).hex().upper() for one in usual]
            is_usual = "hex(sequence(CAST(u.path AS BLOB))) IN (SELECT value FROM json_each(?))"
            parts.append(f"(u.about = '[]' AND ({value} IS NULL OR {is_usual}))")
            args += [*more, json.dumps(files)]
    return f"({' OR '.join(parts)})", args


def _unread_where(tree: Tree, path: str, columns: Columns, where: str, args: list[object]) -> str:
    """Return how many files have an error in rows that fulfil a condition, with an example."""
    rows, first = columns.where()
    found = tree.db.execute(
        f"{_UNREAD} WHERE {rows} AND {where} LIMIT {UNREAD_COUNTED_MAX + 1}",
        [columns.rows == "directories", *first, *args],
    ).fetchall()
    if not found:
        return ""
    name, error = found[0]
    return f"files not fully read: {_count(found)}, such as {_path(tree, path, name)} ({error})"


def explaining[T](tree: Tree, path: str, question: Callable[[Tree], T]) -> T:
    """Answer a question. If a field is unknown, name the files and links that may have it."""
    try:
        return question(tree)
    except UnknownField as error:
        unread = _unread_where(tree, path, Columns(tree, "files"), "1", [])
        raise UnknownField(
            error.message, hint=_note(error.hint, unread, _links(tree, path))
        ) from None


# ---------------------------------------------------------------- lists of fields


def _field(text: str) -> str:
    parser = Parser(text)
    name = parser.field()
    parser.end()
    return name


def _fields(text: str) -> list[str]:
    parser = Parser(text)
    return parser.several(parser.field)


def _sort_keys(text: str) -> list[tuple[str, bool]]:
    """Return (field, whether it descends) of each key."""
    parser = Parser(text)
    return parser.several(lambda: (parser.field(), parser.word("asc", "desc") == "desc"))


def _split(text: str) -> list[str]:
    """Return the parts between commas that are outside of quotes."""
    return re.findall(r'(?:"[^"]*"|[^,"])+', text)


def _used(condition: Condition | None) -> list[str]:
    """Return the fields of a condition, in their order."""
    return list(dict.fromkeys(test.field for test in _tests(condition)))


def _tests(condition: Condition | None) -> list[Test]:
    if isinstance(condition, Not):
        return _tests(condition.condition)
    if isinstance(condition, Both):
        return [test for one in condition.conditions for test in _tests(one)]
    return [] if condition is None else [condition]


# ---------------------------------------------------------------- rows


class _Found(NamedTuple):
    """The rows that fulfil a condition."""

    where: str
    args: list[object]

    def source(self, names: str = "names r") -> str:
        """Return FROM and WHERE. The first table is where SQLite begins."""
        return f"FROM {names} CROSS JOIN nodes t ON t.id=r.node WHERE {self.where}"


def _rows(columns: Columns, condition: Condition | None) -> _Found:
    rows, args = columns.where()
    where, more = columns.condition(condition)
    return _Found(f"{rows} AND {where}", [*args, *more])


def _values(columns: Columns, fields: Sequence[Column]) -> tuple[list[str], list[object]]:
    found = [columns.value(field) for field in fields]
    return [sql for sql, _ in found], [arg for _, args in found for arg in args]


def _hits(
    tree: Tree, columns: Columns, found: _Found, keys: list[tuple[str, bool]], limit: int
) -> list[int]:
    """Return the names of the first rows.

    In both directions, numbers come first, then texts, booleans, and missing values or NaN.
    """
    fields = [columns.find(name) for name, _ in keys]
    if (
        len(fields) == 1
        and fields[0].label
        and not fields[0].file
        and "r.file IN" not in found.where
    ):
        # The values are in order already: read them until there are enough rows.
        source = found.source("fields s CROSS JOIN names r ON r.file=s.file")
        order = f"s.value{' DESC' * keys[0][1]}, r.name, r.id LIMIT ?"
        hits: list[int] = []
        for bounds in BOUNDS.values():
            only = f"s.label={fields[0].label:d} AND {bounds.format('s.value')}"
            statement = f"SELECT r.id {source} AND {only} ORDER BY {order}"
            hits += [row[0] for row in tree.db.execute(statement, [*found.args, limit - len(hits)])]
            if len(hits) == limit:
                return hits
    values, args = _values(columns, fields)
    shows = "".join(f", {one} AS k{number}" for number, one in enumerate(values))
    order = "".join(
        f"CASE typeof(k{number}) WHEN 'null' THEN 3 WHEN 'blob' THEN 2 WHEN 'text' THEN 1"
        f" ELSE 0 END, k{number}{' DESC' * descends}, "
        for number, (_, descends) in enumerate(keys)
    )
    order += f"r.name, r.id LIMIT {limit:d}"
    rows = tree.db.execute(
        f"SELECT r.id{shows} {found.source()} ORDER BY {order}", [*args, *found.args]
    )
    return [row[0] for row in rows]


def _path(tree: Tree, top: str, name: int) -> str:
    """Return the path of a name."""
    parts: list[bytes] = []
    while True:
        row = tree.db.execute("SELECT parent, name FROM names WHERE id=?", (name,)).fetchone()
        parts.append(row[1])
        if row[0] == tree.node:
            return shown_path(f"{top.rstrip('/')}/{decode_name(b'/'.join(reversed(parts)))}")
        name = tree.db.execute("SELECT id FROM names WHERE node=?", (row[0],)).fetchone()[0]


# ---------------------------------------------------------------- values


def _series(found: Iterable[tuple[str, int, Column]]) -> list[tuple[str, int, list[Column]]]:
    """Return fields with their columns. `loss.min`, `.max` and `.last` of a file are one."""
    known = {name: (count, column) for name, count, column in found}
    together = []
    for name, (count, column) in known.items():
        quote = '"' if name[-1:] == '"' else ""
        top, _, last = name.removesuffix(quote).rpartition(".")
        series = [known.get(f"{top}.{kind}{quote}", (0, column)) for kind in MEASURES]
        if last not in MEASURES or {one[0] for one in series} != {count}:
            together.append((name, count, [column]))
        elif last == MEASURES[0]:
            together.append(
                (f"{top}.{'/'.join(MEASURES)}{quote}", count, [one[1] for one in series])
            )
    return together


def _summary(tree: Tree, rows: Rows, columns: Sequence[Column]) -> object:
    """Return a few values; or the range of numbers; or the types."""
    if not columns[0].label:
        return ""
    if len(columns) == 1:
        values = _some_values(tree, rows, columns[0])
        is_short = all(len(one) <= VALUE_CHARACTERS_MAX for one in values if isinstance(one, str))
        if len(values) <= VALUES_SHOWN and is_short:
            return [shown(value) for value in values]
        kinds = {kind_name(value) for value in values if value is not None}
        if kinds != {"number"}:
            return f"<{'/'.join(sorted(kinds))}>"
    ends = [
        _value(tree, rows, column, f"< '' ORDER BY f.value {order}")
        for column in columns
        for order in ("ASC", "DESC")
    ]
    numbers = [one for one in ends if isinstance(one, int | float)]
    if not numbers:
        return ""
    low, high = min(numbers), max(numbers)
    digits = next((n for n in range(3, SUM_DIGITS) if _rounded(low, n) != _rounded(high, n)), 3)
    return f"{_rounded(low, digits)}..{_rounded(high, digits)}"


def _some_values(tree: Tree, rows: Rows, column: Column) -> list[Value]:
    """Return the lowest values of a field, one more than are shown."""
    found: list[Value] = []
    value: Value = float("-inf")
    while len(found) <= VALUES_SHOWN:
        value = _value(tree, rows, column, f"{'>' if found else '>='}? ORDER BY f.value", value)
        if value is None:
            break
        found.append(value)
    return found


def _value(tree: Tree, rows: Rows, column: Column, condition: str, *args: Value) -> Value:
    """Return the first value of a field in a file that exists: those of old files are kept."""
    joins, where, names = _in_file(tree, rows, column)
    shows = (
        "SELECT f.value FROM fields f CROSS JOIN names n ON n.file=f.file CROSS JOIN nodes i"
        f" ON i.id=n.node{joins} WHERE f.label=? AND i.tree {tree.is_shown}{where}"
        f" AND f.value {condition} LIMIT 1"
    )
    row = tree.db.execute(shows, (column.label, *names, *args)).fetchone()
    return row[0] if row else None


def _in_file(tree: Tree, rows: Rows, column: Column) -> tuple[str, str, list[object]]:
    """Return joins and a condition by which a name `n` is that of the column's file in some row.

    SQLite begins with the file, of which the index knows the fields, and goes up.
    """
    if column.file in {"", ANY, OWN_OR_ANY}:
        is_row = f"n.parent={tree.node:d} AND i.type={DIRECTORY}"
        in_row = f"n.parent!={tree.node:d} AND {_BELOW.format(tree.node)}"
        where = {"": is_row, ANY: in_row, OWN_OR_ANY: f"{is_row} OR {in_row}"}[column.file]
        if rows == "files":
            where = f"i.type={REGULAR} AND {_BELOW.format(tree.node)}"
        return "", f" AND ({where}){column.not_hidden}", []
    tables, where, names = down_to(column.file)
    joins = [f" CROSS JOIN {table}" for table in (*reversed(tables[:-1]), "names r")]
    return "".join(joins), f" AND {where} AND r.parent=?", [*names, tree.node]


def _rounded(value: Value, digits: int = 6) -> object:
    """Return a value with so many digits, or as a whole number. Six are enough for averages."""
    if isinstance(value, float) and math.isfinite(value):
        value = float(round(value)) if abs(value) >= 10**digits else value
        return (
            int(value)
            if value.is_integer() and abs(value) < 1 << 53
            else float(f"{value:.{digits}g}")
        )
    return shown(value)
