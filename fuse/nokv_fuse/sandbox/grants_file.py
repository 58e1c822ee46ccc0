"""The user's file of grants, which has an entry for each program."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final

from nokv.errors import ConfigError, NotPermitted
from nokv.settings.toml_file import read_toml
from nokv_fuse.sandbox.files import is_in, programs, shebang, steps
from nokv_fuse.sandbox.grants import (
    PARSERS,
    Grants,
)


def find_entry(
    path: Path, command: list[str], project: Collection[Path]
) -> tuple[Grants, list[str]] | None:
    """Return the grants for a command, and the command to start with them; None without an entry.

    That command has absolute paths, because in the sandbox PATH can lead to files of the copy.

    Raises:
        ConfigError: the file is not valid.
        NotPermitted: the file, the program or its interpreter is in a folder of `project`.
    """
    _need_outside(path, project)
    grants = read_entries(path).get(Path(command[0]).name)
    if grants is None:
        return None
    found = [one.absolute() for one in programs(command[0], str(Path.cwd()))]
    if not found:
        raise NotPermitted("{} is not installed outside the project", command[0])
    words = command[1:]
    for program in found:
        _need_outside(program, project)
        words.insert(0, str(program))
        if line := shebang(program):
            if program == found[-1]:
                raise NotPermitted("the interpreter of {} is not installed", str(program))
            words[:0] = line[1:]
    return grants._replace(env=[name for name in grants.env if name in os.environ]), words


def _need_outside(path: Path, project: Collection[Path]) -> None:
    # A parent counts too: in `project/a/../../b`, the copy can replace `a` with a link.
    if any(is_in(step, project) for one in (path, *path.parents) for step in steps(one)):
        raise NotPermitted("{} is inside the project", str(path))


def read_entries(path: Path) -> dict[str, Grants]:
    """Return the grants of each program. Raises ConfigError if the file is not valid."""
    entries = {}
    for name, table in read_toml(path, "make it a file that you can read").items():
        if not isinstance(table, dict) or not re.fullmatch(r"[^/*\s]+", name):
            hint = "begin each entry with the name of a program, without its folder: [codex]"
            raise ConfigError(f"{path}: {name!r} is not an entry for a program", hint=hint)
        values = {}
        for key, value in table.items():
            try:
                values[key] = _parse(key, value)
            except ValueError as error:
                raise ConfigError(f"{path}: {key!r} of [{name}]: {error}") from None
        entries[name] = Grants(**values)
    return entries


def _parse(key: str, value: object) -> Any:  # noqa: ANN401  each key has its own type
    if key not in _PARSERS:
        if isinstance(value, dict):
            raise ValueError('put a name with a dot in quotes, such as ["python3.12"]')
        raise ValueError(f"there is no such grant; use {', '.join(_PARSERS)}")
    is_single = key in {"home", "proxy"}
    items = value if isinstance(value, list) and not is_single else [value]
    if not all(isinstance(one, str | int) for one in items):
        raise ValueError("expected one text" if is_single else "expected a list of texts")
    parsed = [_PARSERS[key](str(one).strip()) for one in items]
    return parsed[0] if is_single else parsed


def _parse_path(text: str) -> str:
    """Refuse a relative path, because its meaning would depend on the project."""
    short = re.sub(r"^\$(HOME|\{HOME\})/", "~/", text)
    if re.search(r"\$[A-Za-z_{(]", short):
        raise ValueError(f"only a leading $HOME is expanded, so write out the rest of {text!r}")
    path = os.path.expanduser(short)  # noqa: PTH111 - never raises
    if not path.startswith("/") or "\0" in path:
        raise ValueError(f"expected a path that begins with / or ~/, got {text!r}")
    return path


def _parse_variable(text: str) -> str:
    if not text.isidentifier():  # never print a value
        raise ValueError('expected only names of variables, such as ["API_KEY", "MODEL"]')
    return text


_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "read": _parse_path,
    "home": _parse_path,
    "env": _parse_variable,
    **PARSERS,
}
