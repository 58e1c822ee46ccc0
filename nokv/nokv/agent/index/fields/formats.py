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
from nokv.agent.index.fields.mlflow import HEAD_BYTES, is_metric, read_metric
from nokv.agent.index.fields.series import State, read_json_lines
from nokv.agent.index.fields.tables import read_csv
from nokv.agent.index.fields.tensorboard import read_events
from nokv.agent.index.fields.values import FIELDS_MAX, NAME_CHARACTERS_MAX, Extracted, Fields
from nokv.agent.index.fields.yaml_file import read_yaml
from nokv.agent.text.charsets import is_utf8, narrowed, whole_characters, wide_encoding
from nokv.agent.text.lines import is_binary
from nokv.errors import InvalidArgument

DOCUMENT_BYTES_MAX: Final = 64 * 1024
SERIES_BYTES_MAX: Final = 16 * 1024 * 1024
EVENTS_BYTES_MAX: Final = 128 * 1024 * 1024
"""Event files may have images between their scalars."""

RESUMED_BYTES_MIN: Final = 64 * 1024
"""Shorter series are read as a whole each time."""

TENSORBOARD: Final = "tensorboard"
LONG_JSON: Final = "long-json"
"""JSON that may be as long as a series, such as Trainer's state with its history."""
MLFLOW: Final = "mlflow:"
"""The format of a directory `metrics`. The names below it add their path, which names a metric."""
STEP: Final = "step"
"""The format of a directory such as `step-7`: its own fields are one row of its run's series."""

NUMBERED: Final = re.compile(
    r"(?<![a-z])((?:checkpoint|ckpt|epoch|iter|step|version)[-_=]?)([0-9]+)", re.IGNORECASE
)

DOCUMENTS: Final[Mapping[str, Callable[[bytes], Extracted]]] = {
    "json": read_json,
    LONG_JSON: read_json,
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
FORMATS: Final = (*DOCUMENTS, *SERIES, *HEADERS, TENSORBOARD)
NONE: Final = "none"
"""As the format of a rule: such files have no fields."""

_ENDINGS: Final = {
    **{f".{name}".encode(): name for name in FORMATS if name not in {LONG_JSON, TENSORBOARD}},
    b".yml": "yaml",
    b".ndjson": "jsonl",
    b".tsv": "csv",
}

_LONE_CR: Final = re.compile(rb"\r(?!\n)")

_TOO_MANY: Final = f"only the first {FIELDS_MAX} fields are read"
_GUESSED: Final = "it is not UTF-8, so its text was read as Windows-1252 and may be wrong"

Rules = Sequence[tuple[str, str]]
"""(pattern of file names, format), the first that matches counts."""


def check_rules(rules: Rules) -> None:
    """Raise InvalidArgument for an unknown format."""
    for pattern, name in rules:
        if name not in (*FORMATS, NONE):
            message = f"unknown format {name!r} for {pattern!r}"
            raise InvalidArgument(message, hint=f"use one of {', '.join((*FORMATS, NONE))}")


def format_of(name: bytes, rules: Rules = (), above: str = "") -> str:
    """Return the format of a name; empty if it has no fields. `above` is that of its directory."""
    if rules:
        text = name.decode("utf-8", "surrogateescape")
        for pattern, found in rules:
            if fnmatch.fnmatchcase(text, pattern):
                return "" if found == NONE else found
    if name == b"trainer_state.json":
        return LONG_JSON
    dot = name.rfind(b".")
    if dot >= 0 and (kind := _ENDINGS.get(name[dot:].lower())):
        return kind
    if b".tfevents." in name:
        return TENSORBOARD
    if name == b"metrics" and above != MLFLOW:  # a metric may be named `metrics/recall`
        return MLFLOW
    text = name.decode(errors="replace")
    if above.startswith(MLFLOW) and len(above) < NAME_CHARACTERS_MAX:
        return above + text if above == MLFLOW else f"{above}/{text}"
    return STEP if NUMBERED.fullmatch(text) else ""


def bytes_max(kind: str) -> int:
    """Return about how many bytes are read of a file at most."""
    if kind in HEADERS:
        return FIRST_BYTES
    if kind == TENSORBOARD:
        return EVENTS_BYTES_MAX
    return DOCUMENT_BYTES_MAX if kind in DOCUMENTS and kind != LONG_JSON else SERIES_BYTES_MAX


def span(kind: str, size: int, known: bytes, state: bytes = b"") -> tuple[int, int] | None:
    """Return (offset, length) of the bytes to read next, or None if `known` is enough.

    Raises:
        ValueError: the file is too large, or no file of this format.
    """
    if kind in HEADERS:
        return HEADERS[kind][0](size, known) if size else None
    if kind.startswith(MLFLOW) and not state and len(known) < size:
        if not known:
            return 0, min(size, HEAD_BYTES)
        if not is_metric(known):
            return None
        known = b""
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
        return found._replace(error=_TOO_MANY, about=())
    return found


def _extract(kind: str, data: bytes, state: bytes) -> Extracted:
    if kind in HEADERS:
        return Extracted(HEADERS[kind][1](data))
    if kind == TENSORBOARD or kind.startswith(MLFLOW):
        return _extract_log(kind, data, load_state(state))
    is_wide = not state and bool(wide_encoding(data))
    data = plain_text(data, is_start=not state)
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
    found = _summary(fields, begun, last)
    # Offsets in converted text are not those of the file.
    return found._replace(state=b"") if is_wide else found


def plain_text(data: bytes, *, is_start: bool = True) -> bytes:
    """Return text with newlines instead of lone CRs, and as UTF-8 if it is UTF-16 or UTF-32."""
    data = narrowed(data) if is_start and wide_encoding(data) else data
    return _LONE_CR.sub(b"\n", data) if b"\r" in data else data


def _extract_log(kind: str, data: bytes, begun: State) -> Extracted:
    if kind == TENSORBOARD:
        last = read_events(data, begun)
    elif kind != MLFLOW and (begun.end or is_metric(data)):
        last = read_metric(kind.removeprefix(MLFLOW), data, begun)
    else:
        return Extracted({})
    fields = last.fields()
    if len(fields) >= FIELDS_MAX:
        last.problem = _TOO_MANY
    del fields["rows"]  # a run has several such files, and none is a table
    return _summary(fields, begun, last)


def _summary(fields: Fields, begun: State, last: State) -> Extracted:
    """Return the result for a series, which can be resumed from `begun`."""
    can_resume = begun.end >= RESUMED_BYTES_MIN
    # msgspec would write infinities as null.
    resume = json.dumps(msgspec.to_builtins(begun)).encode() if can_resume else b""
    if last.problem:
        return Extracted(fields, last.problem, resume)
    return Extracted.doubting(fields, last.doubts())._replace(state=resume)


def _is_ascii(fields: Fields) -> bool:
    return all(one.isascii() for one in (*fields, *fields.values()) if isinstance(one, str))
