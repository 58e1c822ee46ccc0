"""Reads recorded histories of any system: JSON lines, Jepsen's EDN, and Jepsen's text logs.

All of them have a record for each request and each answer, in the order of time. Its fields are
those of Jepsen: `process`, `type` (invoke, ok, fail, info), `f`, `value`, and perhaps `key` and
`time` in nanoseconds.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv_campaign import edn
from nokv_model.linearizability.checkers import ABSENT, AnyOf
from nokv_model.linearizability.history import FOREVER, Operation

OBJECTS: Final = ("register", "kv", "set")
_REGISTER: Final = {"read", "write", "cas"}
_TEXT: Final = {"get", "put", "append"}
_SET: Final = {"add", "read"}
_JSON: Final = re.compile(r'[\s\[]*\{\s*"')
_COMMENT_LINE: Final = re.compile(r"^[ \t]*(#|//|;).*", re.MULTILINE)
_LEADING_COMMENTS: Final = re.compile(r"(\s*((//|;|#(?![\w{:])).*|/\*(?s:.*?)\*/))*")
"""In EDN, `#` directly before a word or a brace begins a value."""
_LOGGED: Final = re.compile(r" - (\d+)\s+:(\w+)\s+:(\w+)\s+(.+)")


class Truth(Enum):
    """True or false in a history. In Python, these are equal to 1 and 0."""

    TRUE = "true"
    FALSE = "false"

    def __repr__(self) -> str:
        return self.value


class HistoryError(ValueError):
    """The file is not a history of this object."""


class History(NamedTuple):
    """The operations of a file, divided into independent parts."""

    kind: str
    """The kind of each part: 'register', 'text' or 'set'."""
    parts: dict[Any, list[Operation]]
    """By key; a history of one object has the key None."""
    guess_initial: bool
    """Whether the format says nothing about the state before the first operation."""

    def initial(self, key: object) -> Any:
        """Return the state before the first operation, or all that are possible."""
        if self.kind != "register":
            return ""
        return _first_values(self.parts[key]) if self.guess_initial else ABSENT


class _Format(NamedTuple):
    records: Iterator[dict[str, Any]]
    missed_is_fail: bool
    """Whether a cas that failed compared a value; otherwise it did not happen."""
    nil_is_value: bool
    """Whether a read of nil observed that there is no value; otherwise it observed nothing."""


def read(path: Path, kind: str) -> History:
    """Return the history in a file.

    Raises:
        HistoryError: the file does not contain a history of this kind.
        OSError: the file cannot be read.
    """
    text = path.read_text(encoding="utf-8-sig", errors="replace")
    text = _LEADING_COMMENTS.sub(lambda found: "\n" * found[0].count("\n"), text, count=1)
    if _JSON.match(without_comments := _COMMENT_LINE.sub("", text)):
        form = _Format(_json(without_comments), missed_is_fail=False, nil_is_value=True)
    elif text.lstrip()[:1] in {"{", "[", "(", "#", ";"}:
        form = _Format(_edn(text), missed_is_fail=False, nil_is_value=False)
    else:
        form = _Format(_text_log(text), missed_is_fail=True, nil_is_value=True)
    parts: dict[Any, list[Operation]] = {}
    functions: set[str] = set()
    try:
        for key, operation in _pair(form, kind):
            functions.add(operation.argument[0])
            parts.setdefault(key, []).append(operation)
    except RecursionError:
        raise HistoryError("a value is nested too deeply") from None
    if kind == "set":
        return History("set", parts, guess_initial=False)
    if functions <= _REGISTER:
        return History("register", parts, guess_initial=not form.nil_is_value)
    if kind == "kv" and functions <= _TEXT:
        return History("text", parts, guess_initial=False)
    raise HistoryError(f"a {kind} has no operations {', '.join(sorted(functions))}")


# ---------------------------------------------------------------- formats


def _json(text: str) -> Iterator[dict[str, Any]]:
    """Yield the objects of a file, which has one in each line, or an array of them."""
    lines = [text] if text.lstrip().startswith("[") else text.split("\n")
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            found = json.loads(line)
        except ValueError as error:
            raise HistoryError(f"line {number}: not JSON: {error}") from None
        for record in found if isinstance(found, list) else [found]:
            if not isinstance(record, dict):
                message = "expected an object with process, type, f and value"
                raise HistoryError(f"line {number}: {message}")
            yield record


def _edn(text: str) -> Iterator[dict[str, Any]]:
    """Yield the maps of a file, which lie in one vector or one after the other."""
    try:
        for value in edn.read_all(text):
            for record in (value,) if isinstance(value, dict) else value:
                if not isinstance(record, dict):
                    raise HistoryError(f"expected a map with :process and :type, got {record!r}")
                yield record
    except edn.EdnError as error:
        raise HistoryError(str(error)) from None


def _text_log(text: str) -> Iterator[dict[str, Any]]:
    """Yield the operations of `INFO  jepsen.util - 0  :invoke  :write  4`; skip other lines."""
    for process, kind, function, value in _LOGGED.findall(text):
        yield {
            "process": int(process),
            "type": kind,
            "f": function,
            "value": next(edn.read_all(value)),
        }


# ---------------------------------------------------------------- operations


class _Request(NamedTuple):
    place: int
    at_ns: int
    key: Any
    argument: tuple[Any, ...]


def _pair(form: _Format, kind: str) -> Iterator[tuple[Any, Operation]]:
    """Combine requests and answers; yield each operation with its key."""
    open_: dict[Any, _Request] = {}
    at_ns = 0
    for place, record in enumerate(form.records, 1):
        try:
            process, event, function = record["process"], record["type"], record["f"]
        except KeyError as error:
            raise HistoryError(f"record {place} has no {error}") from None
        if process == "nemesis":
            continue  # a fault
        if not isinstance(process, int):
            raise HistoryError(f"record {place}: process must be a number, got {process!r}")
        if event not in {"invoke", "ok", "fail", "info"}:
            raise HistoryError(f"record {place}: unknown type {event!r}")
        time = record.get("time")
        at_ns = max(at_ns + 1, time if isinstance(time, int) else place)  # a clock may be coarse
        key, value = _key(record, kind, place)
        if event == "invoke":
            if process in open_:
                raise HistoryError(
                    f"record {place}: process {process} asks again before the answer to record"
                    f" {open_[process].place}"
                )
            open_[process] = _Request(place, at_ns, key, _argument(function, value, kind, place))
            continue
        request = open_.pop(process, None)
        if request is None:
            raise HistoryError(f"record {place}: process {process} has no operation under way")
        call_ns, argument = request.at_ns, request.argument
        if event == "info":
            yield request.key, Operation(process, call_ns, FOREVER, argument, known=False)
        elif event == "ok":
            result = _result(argument, value, form, kind, place)
            if result is not None:
                yield request.key, Operation(process, call_ns, at_ns, argument, result)
        elif argument[0] == "cas" and form.missed_is_fail:
            yield request.key, Operation(process, call_ns, at_ns, argument, result=False)
    for process, request in open_.items():
        yield request.key, Operation(process, request.at_ns, FOREVER, request.argument, known=False)


def _key(record: dict[str, Any], kind: str, place: int) -> tuple[Any, Any]:
    """Return the key and the value of a record; Jepsen may write both as `value`."""
    value = _frozen(record.get("value"))
    if kind != "kv":
        return None, value
    if "key" in record:
        return _frozen(record["key"]), value
    if isinstance(value, tuple) and len(value) == 2:
        return value
    raise HistoryError(f"record {place} has no key, which kv needs")


def _argument(function: str, value: Any, kind: str, place: int) -> tuple[Any, ...]:
    allowed = {"register": _REGISTER, "kv": _REGISTER | _TEXT, "set": _SET}[kind]
    if function not in allowed:
        raise HistoryError(f"record {place}: a {kind} has no operation {function!r}")
    if function in {"read", "get"}:
        return (function,)
    if function in {"put", "append"} and not isinstance(value, str):
        raise HistoryError(f"record {place}: {function} needs a string, got {value!r}")
    if function == "cas":
        if not isinstance(value, tuple) or len(value) != 2:
            raise HistoryError(f"record {place}: cas needs [old, new], got {value!r}")
        return ("cas", *value)
    return (function, value)


def _result(argument: tuple[Any, ...], value: Any, form: _Format, kind: str, place: int) -> Any:
    """Return what an answer observed; None if nothing."""
    if argument[0] not in {"read", "get"}:
        return value is not Truth.FALSE  # a cas may answer that it missed
    if kind == "set" or argument == ("get",):
        kinds = (tuple, frozenset) if kind == "set" else (str,)
        if value is None:
            return kinds[0]()
        if not isinstance(value, kinds):
            raise HistoryError(f"record {place}: {argument[0]} cannot return {value!r}")
        return value
    return ABSENT if value is None and form.nil_is_value else value


def _frozen(value: Any) -> Any:
    if isinstance(value, bool):
        return Truth.TRUE if value else Truth.FALSE
    if isinstance(value, list | tuple):
        return tuple(map(_frozen, value))
    if isinstance(value, dict):
        return frozenset((key, _frozen(one)) for key, one in value.items())
    return value


def _first_values(operations: Iterable[Operation]) -> AnyOf:
    """Return the values that may have been there before the first write."""
    ordered = sorted(operations, key=lambda one: one.call_ns)
    writes = (one.return_ns for one in ordered if one.argument != ("read",) and one.known)
    first_ns = min(writes, default=FOREVER)
    early = [one for one in ordered if one.call_ns <= first_ns]
    seen = {one.result for one in early if one.argument == ("read",) and one.known}
    return AnyOf({ABSENT} | seen | {one.argument[1] for one in early if one.argument[0] == "cas"})
