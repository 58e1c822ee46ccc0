"""JSON and TOML: one document. Its scalars are fields, and its lists of objects are series."""

from __future__ import annotations

import json
import tomllib
from itertools import islice
from typing import Any

from nokv.agent.index.fields.series import State
from nokv.agent.index.fields.values import (
    FIELDS_MAX,
    LIST_MAX,
    TEXT_CHARACTERS_MAX,
    Extracted,
    Fields,
    decoded,
    leaves,
    load_json,
    stored,
    text_of,
)


def read_json(data: bytes) -> Extracted:
    """Return the fields of a JSON file."""
    return flatten(load_json(data))


def read_toml(data: bytes) -> Extracted:
    """Return the fields of a TOML file."""
    return flatten(tomllib.loads(decoded(data)))


def flatten(document: object) -> Extracted:
    """Return the fields of a document by their dotted names. A list of scalars is a JSON text."""
    if is_series(document):
        return Extracted.doubting(*_series("", document))
    if not isinstance(document, dict):
        return Extracted({}, "it is no object, and no list of objects" if document else "")
    fields: Fields = {}
    doubts: dict[str, str] = {}
    series = []
    for name, value in leaves(document):
        if isinstance(value, int | float):
            fields[name] = stored(value)
        elif is_series(value):
            series.append(_series(f"{name}.", value))
        elif isinstance(value, list) and any(isinstance(one, list | dict) for one in value):
            doubts[name] = f"{name} is left out: it is a nested or mixed list"
        elif isinstance(value, list) and len(value) > LIST_MAX:
            doubts[name] = f"{name} is left out: it has more than {LIST_MAX} items"
        elif value is not None:
            is_list = isinstance(value, list)
            one = json.dumps(value, default=text_of, ensure_ascii=False) if is_list else value
            fields[name] = stored(one)
            if isinstance(one, str) and len(one) > TEXT_CHARACTERS_MAX:
                doubts[name] = f"{name} is cut after {TEXT_CHARACTERS_MAX} characters"
    for more, reasons in series:  # last, because FIELDS_MAX may cut them
        fields |= more
        doubts |= reasons
    if len(fields) > FIELDS_MAX:
        fields = dict(islice(fields.items(), FIELDS_MAX))
    return Extracted.doubting(fields, doubts)


def is_series(value: object) -> bool:
    """Return whether a value is a list of objects."""
    return isinstance(value, list) and bool(value) and all(isinstance(one, dict) for one in value)


def _series(above: str, rows: Any) -> tuple[Fields, dict[str, str]]:  # noqa: ANN401
    """Return the fields of a list of objects, and the doubts about them."""
    state = State()
    for row in rows:
        state.add_object(row)
    texts = dict.fromkeys(state.texts, "only numbers are read")
    where = above.removesuffix(".") or "the list"
    return (
        {above + name: value for name, value in state.fields().items()},
        {above + name: f"in {where}, {why}" for name, why in (texts | state.doubts()).items()},
    )
