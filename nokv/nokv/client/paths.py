"""Conversion between paths as users write them and the components of addresses.

Paths are absolute, and names are bytes. As for local file names, `str` is encoded in UTF-8 with
surrogateescape (PEP 383), so every name can be written as text.
"""

from __future__ import annotations

import os
from typing import TypeAlias

from nokv.errors import (
    InvalidArgument,
    IsADirectory,
    NameTooLong,
    Remedy,
)
from nokv.types.limits import NAME_BYTES_MAX, PATH_BYTES_MAX
from nokv.types.values import At

AnyPath: TypeAlias = "str | bytes | os.PathLike[str] | os.PathLike[bytes]"
"""The types that methods accept as a path in the namespace."""

Paths: TypeAlias = "AnyPath | list[str] | list[AnyPath]"
"""One path, or several."""

Components: TypeAlias = tuple[bytes, ...]


def encode_name(name: str | bytes) -> bytes:
    """Return the bytes of a name or path.

    Raises:
        InvalidArgument: the text has a lone surrogate, or the argument is not text or bytes.
    """
    if isinstance(name, bytes):
        return name
    try:
        return name.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        message = f"{name[:80]!r} is not a valid file name"
        raise InvalidArgument(message, hint="pass the name as bytes") from None
    except AttributeError:
        message = f"a name cannot be of type {type(name).__name__}"
        raise InvalidArgument(message, hint="pass str or bytes") from None


def decode_name(name: bytes) -> str:
    """Return a name as text. `encode_name` reverses this."""
    return name.decode("utf-8", "surrogateescape")


def texts(paths: Paths) -> list[str]:
    """Return one path or several as a list of texts."""
    several = paths if isinstance(paths, list) else [paths]
    return [decode_name(encode_name(os.fspath(path))) for path in several]


def components(path: AnyPath) -> Components:
    """Return the names from the root down to `path`. The root has no components.

    Repeated slashes count as one. A trailing slash requires a directory, as in path_resolution(7);
    it becomes a final `.` component.

    Raises:
        InvalidArgument: the path is relative, or contains `..` or a NUL byte.
        NameTooLong: a name exceeds NAME_BYTES_MAX, or the path exceeds PATH_BYTES_MAX.
    """
    raw = encode_name(path if isinstance(path, str | bytes) else os.fspath(path))
    if raw == b"/":
        return ()
    plain = raw[:1] == b"/" and len(raw) <= NAME_BYTES_MAX and raw[-1:] != b"/"
    if plain and b"//" not in raw and b"/.." not in raw and b"\0" not in raw:
        return tuple(raw[1:].split(b"/"))
    return _components_checked(raw)


def _components_checked(raw: bytes) -> Components:
    """Handle the paths that `components` cannot split quickly: normalise them or raise an error."""
    if raw[:1] != b"/":
        message = f"{_shown(raw)} is not an absolute path"
        raise InvalidArgument(message, hint=Remedy.ABSOLUTE_PATH)
    if len(raw) - 1 > PATH_BYTES_MAX:
        message = f"the path has {len(raw) - 1} bytes; the limit is {PATH_BYTES_MAX}"
        raise NameTooLong(message, hint="use a shorter path")
    parts = [part for part in raw.split(b"/") if part]
    if parts and raw[-1:] == b"/":
        parts.append(b".")
    for part in parts:
        if len(part) > NAME_BYTES_MAX or part == b".." or b"\0" in part:
            raise _refused(raw, part)
    return tuple(parts)


def without_dots(parts: Components) -> Components:
    """Return the components that name something, for a path to show or to compare as text."""
    return tuple(part for part in parts if part != b".")


def is_root(path: AnyPath) -> bool:
    """Return whether a path names the root directory. Raises as `components`."""
    return all(name == b"." for name in components(path))


def split(path: AnyPath) -> tuple[Components, bytes]:
    """Return the components of the parent directory, and the last name of `path`.

    Raises:
        InvalidArgument: the path is invalid, or it has no last name because it is the root or `.`.
        NameTooLong: as for `components`.
    """
    return _split(components(path), path)


def _split(parts: Components, path: AnyPath) -> tuple[Components, bytes]:
    if len(parts) > 1 and parts[-1] == b".":
        parts = parts[:-1]
    if not parts or parts[-1] == b".":
        shown = "the root directory" if not parts else _shown(encode_name(os.fspath(path)))
        message = f"{shown} cannot be created, moved or removed"
        raise InvalidArgument(message, hint="give a path below the root")
    return parts[:-1], parts[-1]


def needs_directory(path: AnyPath) -> bool:
    """Return whether a path ends with `/` or `/.`. Raises as `components`."""
    return components(path)[-1:] == (b".",)


def split_file(path: AnyPath) -> tuple[Components, bytes]:
    """Like `split`, for something to create or write that is not a directory.

    Raises:
        IsADirectory: the path ends with a slash, as for open(2).
    """
    parts = components(path)
    parent, name = _split(parts, path)
    if parts[-1] == b".":
        hint = "add the name of the file, or omit the last slash"
        raise IsADirectory("{!r} names a directory", os.fsdecode(path), hint=hint)
    return parent, name


def split_old(path: AnyPath) -> tuple[Components, bytes]:
    """Like `split`, for a name to remove or rename.

    Raises:
        InvalidArgument: the path ends with `.`, as for rmdir(2).
    """
    raw = encode_name(os.fspath(path))
    if raw.rstrip(b"/").endswith(b"/."):
        message = f"{_shown(raw)} names the contents of a directory"
        raise InvalidArgument(message, hint="omit the last .")
    return split(path)


def relative(path: AnyPath) -> Components:
    """Return the components of a relative path; at least one.

    Raises:
        InvalidArgument, NameTooLong: as for `split`.
    """
    raw = encode_name(os.fspath(path) if isinstance(path, os.PathLike) else path)
    if raw[:1] == b"/":
        message = f"{_shown(raw)} is not relative"
        raise InvalidArgument(message, hint="give the path within the directory, without a first /")
    parent, name = split(b"/" + raw)
    if b"." in parent:
        message = f"{_shown(raw)} contains a component '.'"
        raise InvalidArgument(message)
    return (*parent, name)


def at(path: AnyPath, *, follow: bool = True) -> At:
    """Return the address of a path in the live tree."""
    return At(0, 1, components(path), follow)


def join(parts: Components) -> bytes:
    """Return the absolute path with these components."""
    return b"/" + b"/".join(parts)


def _refused(raw: bytes, part: bytes) -> InvalidArgument | NameTooLong:
    shown = _shown(raw)
    if part == b"..":
        return InvalidArgument(f"{shown} contains a component '..'", hint=Remedy.NORMALIZE_PATH)
    if b"\0" in part:
        return InvalidArgument(f"{shown} contains a NUL byte", hint="file names cannot contain one")
    return NameTooLong(
        f"a name has {len(part)} bytes; the limit is {NAME_BYTES_MAX}", hint="shorten the name"
    )


def _shown(raw: bytes) -> str:
    text = repr(decode_name(raw[:120]))
    return text if len(raw) <= 120 else f"{text}..."


def basename(path: str) -> str:
    """Return the last name of a path; empty for the root."""
    return path.rstrip("/").rpartition("/")[2]


def child(directory: str, name: str) -> str:
    """Return the path of a name in a directory. The name `.` or none means the directory itself."""
    if name in {"", "."} and basename(directory) == ".":
        return directory
    return f"{directory.rstrip('/')}/{name}"


def hidden_name() -> bytes:
    """Return a name for something that exists only during one atomic change."""
    return b".%s" % os.urandom(8).hex().encode()


def shown_path(path: AnyPath) -> str:
    """Return a path as text, without a trailing slash."""
    text = decode_name(encode_name(os.fspath(path)))
    return text.rstrip("/") or "/"


def plain_path(path: AnyPath) -> bytes:
    """Return a path in the form that snapshots record: without `.` and without trailing slash."""
    return join(tuple(part for part in components(path) if part != b"."))
