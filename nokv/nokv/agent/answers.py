"""Answers of the verbs: small structures that become compact JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final

import msgspec

_PLAIN: Final = re.compile(r"(?!true$|false$)[^\W\d][\w./-]*")
"""Text that needs no quotes to differ from a number, a boolean or the next field."""


class Table(msgspec.Struct, omit_defaults=True):
    """Rows with the same columns. This takes half the tokens of a list of objects."""

    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]
    total: int | None = None
    """The number of rows without a limit, if it is known."""
    after: str = ""
    """Pass it as `after` to continue; empty: this was all."""
    note: str = ""
    """Describes what was left out, and why."""
    unread: str = ""
    """The first file or directory that a search could not read."""


class Fields(Table):
    """The answer of `catalog`: a row for each field, with its count and values."""

    def compact(self) -> Table:
        """Return a row for each count, with fields as `lr=0.1|0.01 seed=0..99 title=<text>`.

        An agent reads the catalog in every conversation, and this saves a quarter of it.
        """
        rows = [
            [count, " ".join(_field(name, values) for name, _, values in fields)]
            for count, fields in groupby(self.rows, lambda row: row[1])
        ]
        return Table([self.columns[1], "fields"], rows, note=self.note)


def _field(name: str, values: str | list[object]) -> str:
    text = values if isinstance(values, str) else "|".join(map(_literal, values))
    return f"{name}={text}" if text else name


def _literal(value: object) -> str:
    if not isinstance(value, str):
        return json.dumps(value)
    return value if _PLAIN.fullmatch(value) else "'" + value.replace("'", "''") + "'"


def to_json(answer: Any) -> str:  # noqa: ANN401  any structure that a verb returns
    """Return an answer as compact JSON. Bytes that are not UTF-8 become `\\udcXX`."""
    plain = msgspec.to_builtins(answer)
    text = json.dumps(plain, ensure_ascii=False, separators=(",", ":"))
    return text.encode("utf-8", "backslashreplace").decode()
