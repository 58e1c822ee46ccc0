"""Fields as SQLite stores them, and how nested documents become fields."""

from __future__ import annotations

import json
import math
from collections import deque
from datetime import datetime
from itertools import islice
from typing import Final

Value = int | float | str | bytes | None
"""Booleans are TRUE and FALSE, because SQLite has none and 1 is a number. None: not a number."""

Fields = dict[str, Value]

TRUE: Final = b"\1"
FALSE: Final = b"\0"

FIELDS_MAX: Final = 1000
"""Fields of one file. Further ones are left out."""

VISITS_MAX: Final = 10 * FIELDS_MAX
"""Values looked at in one document. Aliases can make a small YAML file a huge tree."""

NAME_CHARACTERS_MAX: Final = 200
"""Fields with longer names are left out."""

TEXT_CHARACTERS_MAX: Final = 1000
"""Longer values are cut."""

LIST_MAX: Final = 100
"""Lists with more items are left out."""


def stored(value: object) -> Value:
    """Return a scalar as it is stored. NaN becomes None."""
    kind = type(value)
    if kind is float:
        return None if math.isnan(value) else value  # type: ignore[arg-type, return-value]
    if kind is bool:
        return TRUE if value else FALSE
    if isinstance(value, str):
        value = value[:TEXT_CHARACTERS_MAX]
        return value if value.isascii() else value.encode(errors="replace").decode()
    if isinstance(value, int):
        if -(1 << 63) <= value < 1 << 63:
            return value
        try:
            return float(value)
        except OverflowError:
            return math.inf if value > 0 else -math.inf
    return stored(_text(value))


def _text(value: object) -> str:
    """Return another value as text; a time as TOML and JSON files have it."""
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    return str(value)


def shown(value: Value) -> object:
    """Return a stored value as people write it. Infinities are texts, because JSON has none."""
    if isinstance(value, float) and math.isinf(value):
        return str(value)
    return value == TRUE if isinstance(value, bytes) else value


def flatten(document: object) -> Fields:
    """Return the scalars of nested mappings by their dotted names; a list of scalars as JSON text.

    Outer fields come first, because FIELDS_MAX may cut the rest.
    """
    fields: Fields = {}
    waiting = deque([("", document)])
    left = VISITS_MAX
    while waiting:
        above, mapping = waiting.popleft()
        if not isinstance(mapping, dict):
            continue
        for key, value in islice(mapping.items(), max(left, 0)):
            name = f"{above}{key}"
            if value is None or len(name) > NAME_CHARACTERS_MAX:
                continue
            if not name.isascii():
                name = name.encode(errors="replace").decode()
            if isinstance(value, dict):
                waiting.append((f"{name}.", value))
            elif not isinstance(value, list):
                fields[name] = stored(value)
            elif len(value) <= LIST_MAX and not any(isinstance(one, list | dict) for one in value):
                fields[name] = stored(json.dumps(value, default=_text, ensure_ascii=False))
            if len(fields) == FIELDS_MAX:
                return fields
        left -= len(mapping)
    return fields
