"""Which files have fields, by their names, and how to read them."""

from __future__ import annotations

import fnmatch
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from nokv.agent.index.fields.documents import read_json, read_toml
from nokv.agent.index.fields.headers import (
    FIRST_BYTES,
    parquet_span,
    read_parquet,
    read_safetensors,
    safetensors_span,
)
from nokv.agent.index.fields.series import State, read_json_lines
from nokv.agent.index.fields.tables import read_csv
from nokv.agent.index.fields.values import FIELDS_MAX, Extracted, Fields
from nokv.agent.index.fields.yaml_file import read_yaml
from nokv.agent.text.charsets import is_utf8, narrowed, whole_characters, wide_encoding
from nokv.agent.text.lines import is_binary
from nokv.errors import InvalidArgument

DOCUMENT_BYTES_MAX: Final = 64 * 1024
SERIES_BYTES_MAX: Final = 16 * 1024 * 1024

RESUMED_BYTES_MIN: Final = 64 * 1024
"""Shorter series are read as a whole each time."""

DOCUMENTS: Final[Mapping[str, Callable[[bytes], Extracted]]] = {
    "json": read_json,
    "yaml": read_yaml,
    "toml": read_toml,
}
SERIES: Final[Mapping[str, Callable[[bytes, State], State]]] = {
    "jsonl": read_json_lines,
    "csv": read_csv,
}
HEADERS: Final = {
    "safetensors": (safetensors_span, read_safetensors),
    "parquet": (parquet_span, read_parquet),
}
FORMATS: Final = (*DOCUMENTS, *SERIES, *HEADERS)
NONE: Final = "none"
"""As the format of a rule: such files have no fields."""

_ENDINGS: Final = {
    **{f".{name}".encode(): name for name in FORMATS},
    b".yml": "yaml",
    b".ndjson": "jsonl",
    b".tsv": "csv",
}

_LONE_CR: Final = re.compile(rb"\r(?!\n)")

_GUESSED: Final = "it is not UTF-8, so its text was read as Windows-1252 and may be wrong"

Rules = Sequence[tuple[str, str]]
"""(pattern of file names, format), the first that matches counts."""


def check_rules(rules: Rules) -> None:
    """Raise InvalidArgument for an unknown format."""
    for pattern, name in rules:
        if name not in (*FORMATS, NONE):
            message = f"unknown format {name!r} for {pattern!r}"
            raise InvalidArgument(message, hint=f"use one of {', '.join((*FORMATS, NONE))}")


def format_of(name: bytes, rules: Rules = ()) -> str:
    """Return the format of a file by its name; empty if it has no fields."""
    if rules:
        text = name.decode("utf-8", "surrogateescape")
        for pattern, found in rules:
            if fnmatch.fnmatchcase(text, pattern):
                return "" if found == NONE else found
    dot = name.rfind(b".")
    return _ENDINGS.get(name[dot:].lower(), "") if dot >= 0 else ""


def bytes_max(kind: str) -> int:
    """Return about how many bytes are read of a file at most."""
    if kind in HEADERS:
        return FIRST_BYTES
    return DOCUMENT_BYTES_MAX if kind in DOCUMENTS else SERIES_BYTES_MAX


def span(kind: str, size: int, known: bytes, state: bytes = b"") -> tuple[int, int] | None:
    """Return (offset, length) of the bytes to read next, or None if `known` is enough.

    Raises:
        ValueError: the file is too large, or no file of this format.
    """
    if kind in HEADERS:
        return HEADERS[kind][0](size, known) if size else None
    limit = bytes_max(kind)
    if size > limit:
        message = f"{size} bytes; at most {limit} are read"
        raise ValueError(message)
    begin = load_state(state).end
    return None if known or begin >= size else (begin, size - begin)


def load_state(state: bytes) -> State:
    """Return the state of a series; a new one for an empty text."""
    return msgspec.convert(json.loads(state), State) if state else State()


def extract(kind: str, data: bytes, state: bytes = b"") -> Extracted:
    """Return the fields in the bytes that `span` asked for. A damaged file is no error here."""
    try:
        found = _extract(kind, data, state)
    except Exception as error:  # noqa: BLE001  the parsers are others', and the files hostile
        return Extracted({}, " ".join(f"{type(error).__name__}: {error}"[:200].split()))
    if len(found.fields) >= FIELDS_MAX:
        return found._replace(error=f"only the first {FIELDS_MAX} fields are read", about=())
    return found


def _extract(kind: str, data: bytes, state: bytes) -> Extracted:
    if kind in HEADERS:
        return Extracted(HEADERS[kind][1](data))
    is_wide = not state and bool(wide_encoding(data))
    if is_wide:
        data = narrowed(data)
    if b"\r" in data:
        data = _LONE_CR.sub(b"\n", data)
    if kind in DOCUMENTS:
        found = DOCUMENTS[kind](data) if data else Extracted({})
        if not is_utf8(data) and not _is_ascii(found.fields):
            return Extracted(found.fields, _GUESSED)
        return found
    begun = load_state(state)
    if is_binary(data):
        begun.problem = begun.problem or "it has NUL bytes, as UTF-16 without a byte order mark has"
    last = SERIES[kind](data, begun)
    fields = last.fields()
    # A writer may be in the middle of the last character.
    if not _is_ascii(fields) and not is_utf8(whole_characters(data, right=True)):
        begun.problem = last.problem = last.problem or _GUESSED
    # Offsets in converted text are not those of the file.
    can_resume = begun.end >= RESUMED_BYTES_MIN and not is_wide
    # msgspec would write infinities as null.
    resume = json.dumps(msgspec.to_builtins(begun)).encode() if can_resume else b""
    if last.problem:
        return Extracted(fields, last.problem, resume)
    return Extracted.doubting(fields, last.doubts())._replace(state=resume)


def _is_ascii(fields: Fields) -> bool:
    return all(one.isascii() for one in (*fields, *fields.values()) if isinstance(one, str))
