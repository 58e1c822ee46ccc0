"""Confine a client to a directory of the namespace.

Every address that the client sends names this directory as its top, so the state machine refuses
`..` and links that lead out of it. Paths remain those of the whole namespace.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from nokv.errors import OutsideRoot
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, text_of


def confine[T](value: T, root: tuple[bytes, ...]) -> T:
    """Return a command or read, whose addresses cannot leave the directory `root`.

    Raises:
        OutsideRoot: a path does not begin with `root`.
    """
    return readdress(value, lambda at: confined(at, root))


def addresses(value: object) -> list[At]:
    """Return the addresses in a command or read."""
    found: list[At] = []
    parts = [value]
    for part in parts:
        kind: type = type(part)
        if isinstance(part, At):
            found.append(part)
        elif isinstance(part, tuple):
            parts += part
        else:
            for name in _with_addresses(kind):
                parts.append(getattr(part, name))
    return found


@functools.cache
def _with_addresses(kind: type) -> tuple[str, ...]:
    """Return the fields of a message that may hold addresses."""
    fields = msgspec.structs.fields(kind) if issubclass(kind, msgspec.Struct) else ()
    return tuple([field.name for field in fields if _may_hold(field.type)])


def _may_hold(kind: object) -> bool:
    if kind is At:
        return True
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return bool(_with_addresses(kind))
    return any(map(_may_hold, get_args(kind)))


def readdress[T](value: T, change: Callable[[At], At]) -> T:
    """Return a command or read in which `change` has replaced each address."""
    found: Any = value
    kind: type = type(value)
    if isinstance(value, At):
        found = change(value)
    elif isinstance(value, tuple):
        found = tuple([readdress(one, change) for one in value]) if value else value
    else:
        for name in _with_addresses(kind):
            found = replace(found, **{name: readdress(getattr(found, name), change)})
    return found  # type: ignore[no-any-return]


def confined(at: At, root: tuple[bytes, ...]) -> At:
    """Return an address that cannot leave the directory `root`. Raises as `confine`."""
    if at.top >= 0:
        return at
    if (at.view, at.inode) == (ROOT_VIEW, ROOT_INODE):
        return replace(at, path=inside(at.path, root), top=len(root))
    return replace(at, top=0) if at.path else at


def inside(path: tuple[bytes, ...], root: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the components of an absolute path without needless `.`.

    Raises:
        OutsideRoot: the path does not begin with `root`.
    """
    path = (*(name for name in path[:-1] if name != b"."), *path[-1:])
    if path[: len(root)] != root:
        shown, top = (text_of(b"/" + b"/".join(names)) for names in (path, root))
        message = "{!r} is outside {!r}, to which this client is confined"
        hint = f"give a path that begins with {top}"
        if path == root[:-1]:  # a change of the root itself addresses its parent
            hint += "; that directory itself cannot be replaced or merged into"
        raise OutsideRoot(message, shown, top, hint=hint)
    return path
