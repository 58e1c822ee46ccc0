"""Conditions, such as `status = 'done' and (loss < 0.3 or tag in ('a', 'b'))`, as a small tree.

Nothing of the text reaches SQLite except as a parameter (`queries.py`). So a condition cannot read
other tables or call functions.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from nokv.agent.index.fields.values import FALSE, TRUE, Value, stored
from nokv.errors import InvalidArgument

T = TypeVar("T")

LENGTH_MAX: Final = 4000
DEPTH_MAX: Final = 20

COMPARISONS: Final = {one: one for one in ("=", "<>", "<", "<=", ">", ">=")} | {
    "==": "=",
    "!=": "<>",
}

_EXAMPLE: Final = "a condition looks like status = 'done' and loss.min is not null"

_TOKEN: Final = re.compile(
    r"""\s*(?:
    (?P<text>'(?:[^']|'')*')
    | (?P<quoted>"(?:[^"]|"")+")
    | (?P<number>[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?(?![\w./:-]))
    | (?P<sign><=|>=|!=|<>|==|[=<>(),])
    | (?P<word>[\w.@/:+-]+)
    )""",
    re.VERBOSE,
)


def quoted(name: str) -> str:
    """Return a field's name as conditions and lists take it."""
    found = _TOKEN.fullmatch(name)
    return name if found and found["word"] else f'"{name.replace(chr(34), chr(34) * 2)}"'


class Test(NamedTuple):
    """A field compared with values."""

    field: str
    operator: str
    """One of COMPARISONS, or `in`, `like` or `null`."""
    values: tuple[Value, ...] = ()


class Not(NamedTuple):
    """True if the condition is false. Both are unknown where a field is missing."""

    condition: Condition


class Both(NamedTuple):
    """Conditions joined by `and` or `or`."""

    word: str
    conditions: tuple[Condition, ...]


Condition = Test | Not | Both


class Parser:
    """Reads conditions, and lists of fields with what follows them."""

    def __init__(self, text: str) -> None:
        if len(text) > LENGTH_MAX:
            message = f"{len(text)} characters are too many; the limit is {LENGTH_MAX}"
            raise InvalidArgument(message, hint="use fewer fields and conditions")
        self._tokens: list[tuple[str, str]] = []
        self._next = 0
        self._depth = 0
        at = 0
        while text[at:].strip():
            found = _TOKEN.match(text, at)
            if found is None:
                message = f"{text[at : at + 40].strip()!r} is not understood"
                raise InvalidArgument(message, hint="text has single quotes: status = 'done'")
            assert found.lastgroup is not None
            self._tokens.append((found.lastgroup, found[found.lastgroup]))
            at = found.end()

    def condition(self) -> Condition | None:
        """Return the condition, or None for an empty text."""
        if not self._tokens:
            return None
        found = self._either()
        self.end()
        return found

    def several(self, read: Callable[[], T]) -> list[T]:
        """Return what `read` returns for each part of a list with commas."""
        found: list[T] = []
        while self._tokens and (not found or self.word(",")):
            found.append(read())
        self.end()
        return found

    def end(self) -> None:
        """Raise InvalidArgument if something is left."""
        if self._next < len(self._tokens):
            hint = 'put and, or or a comma between parts, and double quotes around "a name"'
            raise self._expected("the end", hint)

    def field(self) -> str:
        """Take the name of a field."""
        kind, text = self._peek()
        if kind not in {"word", "quoted"}:
            raise self._expected("a field")
        self._next += 1
        return text if kind == "word" else text[1:-1].replace('""', '"')

    def word(self, *words: str) -> str:
        """Take the next token if it is one of these; otherwise return an empty text."""
        kind, text = self._peek()
        if kind not in {"word", "sign"} or text.lower() not in words:
            return ""
        self._next += 1
        return text.lower()

    def need(self, word: str) -> None:
        """Take this token."""
        if not self.word(word):
            raise self._expected(word)

    # ------------------------------------------------------------ conditions

    def _either(self) -> Condition:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            message = f"the condition is nested more than {DEPTH_MAX} levels deep"
            raise InvalidArgument(message, hint="use fewer parentheses")
        found = self._joined("or", lambda: self._joined("and", self._one))
        self._depth -= 1
        return found

    def _joined(self, word: str, read: Callable[[], Condition]) -> Condition:
        found = [read()]
        while self.word(word):
            found.append(read())
        return found[0] if len(found) == 1 else Both(word, tuple(found))

    def _one(self) -> Condition:
        negated = False
        while self.word("not"):
            negated = not negated
        if self.word("("):
            found = self._either()
            self.need(")")
        else:
            found = self._test()
        return Not(found) if negated else found

    def _test(self) -> Condition:
        field = self.field()
        if self.word("is"):
            negated = bool(self.word("not"))
            self.need("null")
            return Not(Test(field, "null")) if negated else Test(field, "null")
        negated = bool(self.word("not"))
        if self.word("in"):
            self.need("(")
            values = [self._value()]
            while self.word(","):
                values.append(self._value())
            self.need(")")
            found: Condition = Test(field, "in", tuple(values))
        elif self.word("like"):
            found = Test(field, "like", (self._value(),))
        elif self.word("between"):
            low = self._value()
            self.need("and")
            found = Both("and", (Test(field, ">=", (low,)), Test(field, "<=", (self._value(),))))
        elif not negated and (sign := self.word(*COMPARISONS)):
            return Test(field, COMPARISONS[sign], (self._value(),))
        else:
            raise self._expected("=, !=, <, <=, >, >=, in, like, between or is null")
        return Not(found) if negated else found

    def _value(self) -> Value:
        kind, text = self._peek()
        self._next += 1
        if kind in {"text", "quoted"}:
            return stored(text[1:-1].replace(text[0] * 2, text[0]))
        if kind == "number":
            number = float(text)  # may be infinite, which still compares
            return number if re.search("[.eE]", text) or abs(number) >= 1 << 63 else int(text)
        if text.lower() in {"true", "false"}:
            return TRUE if text.lower() == "true" else FALSE
        self._next -= 1
        raise self._expected("a value (text has single quotes)")

    def _peek(self) -> tuple[str, str]:
        return self._tokens[self._next] if self._next < len(self._tokens) else ("", "the end")

    def _expected(self, wanted: str, hint: str = "") -> InvalidArgument:
        return InvalidArgument(f"expected {wanted}, got {self._peek()[1]}", hint=hint or _EXAMPLE)
