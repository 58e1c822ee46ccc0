"""Fields as SQLite stores them, and what the readers of all formats share."""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple, Self

import msgspec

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
"""Longer lists of scalars are left out."""

REASONS_MAX: Final = 3
"""Doubts that the error of one file lists."""


class Extracted(NamedTuple):
    """The result of reading a file."""

    fields: Fields
    error: str = ""
    """Why the fields are missing, or may be incomplete."""
    state: bytes = b""
    """Of a long series: where to go on if it grows."""
    about: tuple[str, ...] = ()
    """The names that the error affects, with the dotted names below them. Empty: all names."""

    @classmethod
    def doubting(cls, fields: Fields, doubts: Mapping[str, str]) -> Self:
        """Return fields with an error that affects only some names: name -> reason."""
        reasons = list(dict.fromkeys(doubts.values()))
        if len(reasons) > REASONS_MAX:
            reasons[REASONS_MAX:] = [f"{len(reasons) - REASONS_MAX} more"]
        return cls(fields, "; ".join(reasons), about=tuple(doubts))


def decoded(data: bytes) -> str:
    """Return bytes as text: UTF-8, or else Windows-1252, which `formats` reports."""
    try:
        return data.decode().removeprefix("\ufeff")
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace")


def load_json(data: bytes) -> object:
    """Return a JSON document. Python's own parser accepts NaN, and is slower."""
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError:
        return json.loads(decoded(data))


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
    return stored(text_of(value))


def text_of(value: object) -> str:
    """Return another value as text; a time as TOML and JSON files have it."""
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    return str(value)


def shown(value: Value) -> object:
    """Return a stored value as people write it. Infinities are texts, because JSON has none."""
    if isinstance(value, float) and math.isinf(value):
        return str(value)
    return value == TRUE if isinstance(value, bytes) else value


def leaves(document: Mapping[object, object]) -> Iterator[tuple[str, object]]:
    """Yield the scalars and lists of nested mappings by their dotted names.

    Outer ones come first, because FIELDS_MAX may cut the rest.
    """
    waiting = deque([("", document)])
    left = VISITS_MAX
    while waiting:
        above, mapping = waiting.popleft()
        for key, value in islice(mapping.items(), max(left, 0)):
            name = f"{above}{key}"
            if len(name) > NAME_CHARACTERS_MAX:
                continue
            if not name.isascii():
                name = name.encode(errors="replace").decode()
            if isinstance(value, dict):
                waiting.append((f"{name}.", value))
            else:
                yield name, value
        left -= len(mapping)
