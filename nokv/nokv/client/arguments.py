"""Validation of the arguments of public methods, before anything is sent.

`checked` finds the rule for each argument by the text of its annotation (`int`, `AnyPath | None`).
A parameter whose annotation has no rule fails an assertion at import, so none is forgotten. Rules
check types and the limits of the wire format; the cluster checks everything that depends on the
volume, such as names and quotas.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
import os
import random
import reprlib
import ssl
from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, NoReturn, SupportsIndex, TypeAlias

import msgspec

from nokv.client.paths import AnyPath
from nokv.errors import InvalidArgument, NokvError, Remedy
from nokv.types.commands import TIME_NOW, Predicate
from nokv.types.limits import UINT63_MAX
from nokv.types.trash import Replaced, Trashed, TrashRow
from nokv.types.values import Caller
from nokv.wire.secret import TokenFile
from nokv.wire.tls import TlsFiles

SECONDS_MAX: Final = UINT63_MAX // 1_000_000_000
"""292 years, the longest time whose nanoseconds fit into 63 bits."""

Time: TypeAlias = int
"""A time in ns since 1970, or NOW."""

Device: TypeAlias = int
"""A 64-bit device number, as for mknod(2)."""

Offset: TypeAlias = int
"""A position or size that may be negative, as for lseek(2) and read() of file objects."""

Encoding: TypeAlias = str
"""The name of a text encoding that Python knows."""

CacheDir: TypeAlias = str | os.PathLike[str]
"""A local directory, or an empty text for none."""

Globs: TypeAlias = str | Sequence[str]
"""A pattern of paths as in `.gitignore`, or a list of them."""

Words: TypeAlias = Sequence[str]
"""A command line, as `sys.argv` has it."""

Account: TypeAlias = int | str
"""A user, by number or name, or `USER:GROUP`."""

Accounts: TypeAlias = Sequence[int | str]
"""Groups, by number or name."""

Names: TypeAlias = str | Sequence[str]
"""A name, or any number of them."""

Places: TypeAlias = "AnyPath | Sequence[AnyPath]"
"""A path, or any number of them."""

Fields: TypeAlias = Mapping[str, object]
"""Values for `nokv find`, by their names."""

Size: TypeAlias = int | str
"""A number of bytes, or a text such as `100GiB`."""


class Rule(NamedTuple):
    """The values allowed for one annotation."""

    holds: Callable[[Any], bool]
    wanted: str
    """Description of the allowed values, used in the error's hint."""
    always: frozenset[type] = frozenset()
    """Types whose values are all allowed. This saves a call for most arguments."""
    remedy: Remedy | None = None
    """The hint, if the command line has its own words for it."""


def _whole(low: int, high: int) -> Callable[[object], bool]:
    def holds(value: object) -> bool:
        if type(value) is int:
            return low <= value <= high
        return isinstance(value, int) and not isinstance(value, bool) and low <= value <= high

    return holds


_count = _whole(0, UINT63_MAX)


def _seconds(value: object) -> bool:
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    return number and 0 <= value <= SECONDS_MAX  # type: ignore[operator]  # False for NaN


def _text(value: object) -> bool:
    if not isinstance(value, str):
        return False
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def _encoding(value: object) -> bool:
    try:
        return isinstance(value, str) and "".encode(value) is not None
    except LookupError, ValueError:
        return False


def _path(value: object) -> bool:
    return isinstance(value, (str, bytes, os.PathLike))


def _local(value: object) -> bool:
    if not isinstance(value, (str, os.PathLike)):
        return False
    path = os.fspath(value)
    try:
        return isinstance(path, str) and path != "" and b"\0" not in os.fsencode(path)
    except UnicodeEncodeError:
        return False


def _body(value: object) -> bool:
    # Text passes here because the function that reads the body has a better error for it.
    kinds = (os.PathLike, AsyncIterable, str)
    return _buffer(value) or isinstance(value, kinds) or callable(getattr(value, "read", None))


def _buffer(value: object) -> bool:
    return isinstance(value, (bytes, bytearray)) or (
        isinstance(value, memoryview) and value.c_contiguous
    )


def _several(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, (str, bytes))


def _words(value: object) -> bool:
    return isinstance(value, (list, tuple)) and all(isinstance(one, str) for one in value)


def _pairs(
    first: Callable[[object], bool], second: Callable[[object], bool]
) -> Callable[[object], bool]:
    def holds(value: object) -> bool:
        return isinstance(value, (list, tuple)) and all(
            isinstance(one, tuple) and len(one) == 2 and first(one[0]) and second(one[1])
            for one in value
        )

    return holds


def _some(one: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: all(map(one, value)) if isinstance(value, list) and value else one(value)


def _each(one: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, (list, tuple)) and all(map(one, value))


def _account(value: object) -> bool:
    return _count(value) or (_text(value) and "\0" not in str(value))


def _entry(value: object) -> bool:
    if isinstance(value, (Trashed, TrashRow, Replaced)):
        return _count(value.view) and _count(value.trash)
    return isinstance(value, tuple) and len(value) == 2 and all(map(_count, value))


def _predicates(value: object) -> bool:
    """Return whether these are valid predicates whose fields the wire format can carry."""
    if not value:
        return value == ()
    try:
        data = msgspec.msgpack.encode(value)
        return msgspec.msgpack.decode(data, type=tuple[Predicate, ...]) == value
    except msgspec.MsgspecError, OverflowError, TypeError, UnicodeEncodeError:
        return False


def _caller(value: object) -> bool:
    return (
        isinstance(value, Caller)
        and isinstance(value.groups, tuple)
        and all(map(_count, (value.uid, value.gid, *value.groups)))
        and _text(value.principal)
    )


_PATH: Final = "an absolute path: text, bytes or a PurePosixPath"
_NAMES: Final = frozenset({str, bytes})
_BYTES: Final = frozenset({bytes})
_MODES: Final = ("create", "replace", "merge")

RULES: Final[Mapping[str, Rule]] = {
    "Account": Rule(_account, "a uid, a user's name, or USER:GROUP"),
    "Accounts": Rule(_each(_account), "a list of gids or names of groups"),
    "AnyPath": Rule(_path, _PATH, _NAMES),
    "CacheDir": Rule(lambda value: value == "" or _local(value), "the path of a local directory"),
    "Caller": Rule(_caller, "a nokv.types.values.Caller of whole numbers, with groups in a tuple"),
    "ClientConfig": Rule(lambda value: hasattr(value, "session_ttl_s"), "a nokv.ClientConfig"),
    "Device": Rule(_whole(0, 2**64 - 1), "a device number of 64 bits"),
    "Draft": Rule(lambda value: hasattr(value, "workspace"), "the result of begin"),
    "Encoding": Rule(_encoding, "the name of a text encoding, such as utf-8"),
    "Entry": Rule(_entry, "an entry returned by trash.put or trash.list"),
    "FaultPoint": Rule(callable, "a coroutine function that takes a str"),
    "Fields": Rule(lambda value: isinstance(value, Mapping), "a dict of names and values"),
    "Globs": Rule(lambda value: isinstance(value, str) or _words(value), "a pattern, or a list"),
    "Held": Rule(lambda value: hasattr(value, "step"), "the result of hold"),
    "Iterable[AnyPath]": Rule(_several, "an iterable of paths, such as a list"),
    "Iterable[Entry]": Rule(_several, "entries returned by trash.list"),
    "Iterable[str | bytes]": Rule(_several, "an iterable of names, such as a list"),
    "Iterable[str | int]": Rule(_several, "an iterable of kinds, such as a list"),
    "Locals": Rule(_some(_local), "a local path, or a list of them"),
    "Mapping[str, SourceLike]": Rule(
        lambda value: isinstance(value, Mapping), "a dict of paths and file contents"
    ),
    "Mode": Rule(lambda value: _text(value) and value in _MODES, "create, replace or merge"),
    "Names": Rule(lambda value: _text(value) or _each(_text)(value), "a name, or a list of them"),
    "OnChange": Rule(callable, "a function that takes a kind of change and a path"),
    "OnError": Rule(callable, "a function that takes an error"),
    "OnInvalid": Rule(callable, "a function that takes a key and a reason"),
    "OnExported": Rule(callable, "a function that takes an outcome"),
    "OnFile": Rule(callable, "a function that takes a path and a FileInfo"),
    "OnMixed": Rule(callable, "a function that takes a list of names"),
    "OnOutcome": Rule(callable, "a function that takes an outcome"),
    "OnPlan": Rule(callable, "a function that takes a MergeResult"),
    "OnRecent": Rule(callable, "a function that takes RecentWrites"),
    "OnStart": Rule(callable, "a function that takes a number of files and one of bytes"),
    "OnStep": Rule(callable, "a function that takes the name of a step and two numbers"),
    "Offset": Rule(_whole(-UINT63_MAX, UINT63_MAX), "a whole number of 64 bits"),
    "Paths": Rule(_some(_path), f"{_PATH}; or a list of them"),
    "Places": Rule(lambda value: _path(value) or _each(_path)(value), f"{_PATH}; or a list"),
    "Progress": Rule(callable, "a function that takes a number of bytes"),
    "Sequence[tuple[AnyPath, str | os.PathLike[str]]]": Rule(
        _pairs(_path, _local), "a list of tuples: a path and a local path"
    ),
    "Sequence[tuple[str | os.PathLike[str], AnyPath]]": Rule(
        _pairs(_local, _path), "a list of tuples: a local path and a path"
    ),
    "Sequence[str]": Rule(
        lambda value: _several(value) and all(map(_text, value)), "a list of str"
    ),
    "Size": Rule(lambda value: _count(value) or _text(value), "bytes, or a text such as 100GiB"),
    "SourceLike": Rule(
        _body,
        "bytes, a contiguous memoryview, a pathlib.Path, a binary file object or an async iterator",
    ),
    "Time": Rule(
        _whole(TIME_NOW, UINT63_MAX), "nanoseconds since 1970, or NOW", remedy=Remedy.GIVE_TIME
    ),
    "TlsFiles": Rule(lambda value: isinstance(value, TlsFiles), "nokv.TlsFiles(ca, cert, key)"),
    "Words": Rule(_words, "a list of str"),
    "bool": Rule(lambda value: isinstance(value, bool), "True or False", frozenset({bool})),
    "bytes": Rule(_buffer, "bytes", _BYTES),
    "bytes | bytearray | memoryview": Rule(_buffer, "bytes", _BYTES),
    "bytearray | memoryview": Rule(
        lambda value: _buffer(value) and not memoryview(value).readonly, "a writable buffer"
    ),
    "float": Rule(_seconds, f"seconds, from 0 to {SECONDS_MAX}"),
    "int": Rule(_count, f"a whole number from 0 to {UINT63_MAX}"),
    "int | str": Rule(
        lambda value: _count(value) or isinstance(value, str), "a node number or address"
    ),
    "random.Random": Rule(lambda value: isinstance(value, random.Random), "a random.Random"),
    "ssl.SSLContext": Rule(lambda value: isinstance(value, ssl.SSLContext), "an SSLContext"),
    "str": Rule(_text, "text: a str that is valid Unicode"),
    "str | TokenFile": Rule(lambda value: _text(value) or isinstance(value, TokenFile), "text"),
    "str | Sequence[str]": Rule(
        lambda value: _text(value) or (_several(value) and all(map(_text, value))),
        "addresses host:port, separated by commas or in a list",
    ),
    "str | os.PathLike[str]": Rule(_local, "the path of a local file or directory"),
    "str | bytes": Rule(lambda value: isinstance(value, (str, bytes)), "text or bytes", _NAMES),
    "tuple[Predicate, ...]": Rule(
        _predicates, "a tuple such as (Exists(at),); `at` is fs.locate(path)[0]"
    ),
    "tuple[int, int]": Rule(
        lambda value: isinstance(value, tuple) and len(value) == 2 and all(map(_count, value)),
        "(first byte, length), whole numbers",
    ),
}
"""Rules by the text of the annotation, without ` | None`."""

_OBJECTS: Final = frozenset({"ObjectStore"})
"""Not checked: any object with the right methods is accepted."""


def check(where: str, name: str, annotation: str, value: object) -> None:
    """Check the argument `name` of the function `where`.

    Raises:
        InvalidArgument: the value is not allowed.
    """
    rule = rule_of(annotation)
    if rule is not None and not rule.holds(value):
        _refuse(where, name, rule, value)


@functools.cache
def rule_of(annotation: str) -> Rule | None:
    """Return the rule for an annotation; None if any value is allowed."""
    plain = annotation.removesuffix(" | None")
    if plain in _OBJECTS:
        return None
    assert plain in RULES, f"arguments of type {annotation} have no rule"
    rule = RULES[plain]
    if plain == annotation:
        return rule
    return Rule(
        lambda value: value is None or rule.holds(value),
        f"{rule.wanted}; or None",
        rule.always | {type(None)},
    )


def _refuse(where: str, name: str, rule: Rule, value: object) -> NoReturn:
    shown = f"a {type(value).__name__}" if name == "token" else reprlib.repr(value)
    message = f"{where}: invalid {name}: {shown}"
    raise InvalidArgument(message, hint=rule.remedy or f"give {rule.wanted}")


def _plain(where: str, name: str, rule: Rule, value: object) -> object:
    """Check an argument and convert it to the builtin type that the wire needs (from numpy, say).

    Raises:
        InvalidArgument: the value is not allowed.
    """
    if rule.holds(value):
        if isinstance(value, str):
            return str.__str__(value)
        return bytes(value) if isinstance(value, bytes) else value
    is_bool = getattr(value, "dtype", None) == "bool"  # older versions of numpy give it an index
    if not isinstance(value, int) and not is_bool and isinstance(value, SupportsIndex):
        with contextlib.suppress(TypeError):  # an array with several elements
            number = operator.index(value)
            if rule.holds(number):
                return number
    _refuse(where, name, rule, value)


def checked[C: Callable[..., Any]](function: C) -> C:
    """Wrap a function, coroutine function or method so that it checks its arguments first.

    Raises:
        InvalidArgument: raised by the wrapped function; it names the argument and what is allowed.
    """
    if hasattr(function, "checks_arguments"):
        return function
    parameters = inspect.signature(function).parameters
    rules = _rules(parameters)
    if not any(rule is not None for _, rule in rules):
        return function
    by_name = dict(rules)
    for name, parameter in parameters.items():
        if parameter.kind == parameter.POSITIONAL_ONLY:
            del by_name[name]  # a keyword of this name is something else
    where = function.__name__

    def look(args: tuple[object, ...], kwargs: dict[str, object]) -> tuple[object, ...]:
        """Check all arguments.

        Return the positional ones, and update `kwargs`, with plain values.
        """
        plain = list(args)
        for place, ((name, rule), value) in enumerate(zip(rules, args, strict=False)):
            if rule is not None and type(value) not in rule.always:
                plain[place] = _plain(where, name, rule, value)
        for name, value in kwargs.items():
            rule = by_name.get(name)
            if rule is not None and type(value) not in rule.always:
                kwargs[name] = _plain(where, name, rule, value)
        return tuple(plain)

    paths = [
        (place, name)
        for place, (name, parameter) in enumerate(parameters.items())
        if parameter.annotation == "AnyPath"
    ]

    def add_paths(error: NokvError, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Set the `filename` and `filename2` of an error, like the functions of `os`."""
        values = [args[place] if place < len(args) else kwargs.get(name) for place, name in paths]
        if error.filename is None and values:
            error.filename, error.filename2 = (*map(_filename, values), None)[:2]

    call: Callable[..., Any]
    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def call(*args: object, **kwargs: object) -> object:
            args = look(args, kwargs)
            try:
                return await function(*args, **kwargs)
            except NokvError as error:
                add_paths(error, args, kwargs)
                raise

    else:

        @functools.wraps(function)
        def call(*args: object, **kwargs: object) -> object:
            return function(*look(args, kwargs), **kwargs)

    call.checks_arguments = True  # type: ignore[attr-defined]
    return call  # type: ignore[return-value]


def _filename(path: object) -> object:
    return os.fspath(path) if isinstance(path, os.PathLike) else path


def _rules(parameters: Mapping[str, inspect.Parameter]) -> list[tuple[str, Rule | None]]:
    """Return the names of a function's parameters with their rules; `self` has no rule."""
    found: list[tuple[str, Rule | None]] = []
    for name, parameter in parameters.items():
        several = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.annotation is parameter.empty or several:
            found.append((name, None))
        else:
            found.append((name, rule_of(parameter.annotation)))
    return found


def checked_methods[T: type](cls: T) -> T:
    """Class decorator: make all public methods check their arguments."""
    for name, method in list(vars(cls).items()):
        if not name.startswith("_") and inspect.isfunction(method):
            setattr(cls, name, checked(method))
    return cls
