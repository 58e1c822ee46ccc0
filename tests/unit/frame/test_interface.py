"""Every later build offers what the releases offered to programs.

`tests/fixtures/interface-*.txt` list commands, functions, classes, errors and settings. Each word
after a name is something that callers may use, such as an option with its default. A word with `!`
is something that they must give. Later builds may add the former and drop the latter. A digit is
the place of an argument.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from types import FunctionType

import msgspec
import pytest

import nokv.client
import nokv.testing.cluster
import nokv.types
from nokv import errors
from nokv.agent.verbs import Verb
from nokv.cli.main import COMMANDS, parser_of
from nokv.server.config import NodeConfig
from nokv.types.formats import RELEASED_FORMATS

FIXTURES = Path(__file__).parents[2] / "fixtures"
PARTS = ("Snapshots", "Workspaces", "TrashCan", "Runs", "ShardSet", "SnapshotView", "PinnedView")
PARTS += ("AsyncReader", "AsyncWriter", "AsyncTextReader", "AsyncTextWriter", "AsyncLock", "Watch")
PARTS += ("Sources", "Tokens", "Drafts", "Checkpoints", "Schedules")
"""Classes whose methods the reference shows without their names."""
DOORS = ("nokv.agent:Verbs", "nokv.fsspec:NokvFileSystem", "nokv.torch.lightning:ModelCheckpoint")
DOORS += ("nokv.torch:Checkpoints", "nokv.torch:Dataset", "nokv.torch:Sample")
DOORS += ("nokv.torch:StorageReader", "nokv.torch:StorageWriter")
DOORS += ("nokv.torch:Buffers", "nokv.torch:PerRank", "nokv.torch:RandomState")
"""Public classes outside the SDK."""
RAISED = {
    "rpc.connections_max=1024": "rpc.connections_max=0",
    "rpc.hello_ms=5000": "rpc.hello_ms=15000",
}
"""Released defaults of limits, and today's, which allow at least as much."""


@pytest.mark.parametrize("state_format", RELEASED_FORMATS)
def test_the_released_interface_is_there(state_format: int) -> None:
    assert not changes_since(state_format, of_torch=False)


def test_the_released_modules_of_the_top_level_are_there() -> None:
    names = "default_cache default_cluster errors mounts paging parent_death progress times"
    for name in f"{names} toml_file user_folders variables watchers".split():
        module = importlib.import_module(f"nokv.{name}")
        assert getattr(nokv, name) is module is importlib.import_module(module.__name__)


def changes_since(state_format: int, *, of_torch: bool) -> list[str]:
    """Return what would break a released program, in `nokv.torch` or in everything else."""
    changes, path = [], FIXTURES / f"interface-format-{state_format}.txt"
    for line in path.read_text(encoding="utf-8").splitlines():
        names, _, words = line.partition(": ")
        if names.startswith("/"):
            continue  # pages of a node: see tests/cluster/test_docs.py
        released = {RAISED.get(word, word) for word in words.split(" ")}
        for name in names.split(","):
            if name.startswith("nokv.torch") != of_torch:
                continue
            today = words_of(name)
            gone = {word for word in released - today if word[:1] != "!"}
            needed = {word for word in today - released if word[:1] == "!"}
            changes += [f"{name}: {word}" for word in sorted(gone | needed)]
    return changes


def words_of(name: str) -> set[str]:
    """Describe a command, the errors, the settings, a module, a class or a function."""
    if name.startswith("nokv "):
        return set(command_words(name.split(" ")[1:]))
    if name == "errors":
        named = errno.errorcode
        return {f"{e.__name__}={code}/{named[e.errno_value]}" for code, e in errors.BY_CODE.items()}
    if name == "settings":
        return set(setting_words(NodeConfig))
    if ":" in name:
        found = pkgutil.resolve_name(name)
        if isinstance(found, Verb):
            return set(call_words(found.takes))
        if inspect.isclass(found):
            return set(attributes(found))
        return set(call_words(found, variadic=False))  # a new option moves `**kwargs`
    if name.startswith("nokv"):
        module = importlib.import_module(name)
        return {one for one in getattr(module, "__all__", vars(module)) if hasattr(module, one)}
    owner, _, function = name.removesuffix("()").partition(".")
    found = classes()[owner]
    if function:
        return set(call_words(getattr(found, function)))
    return set(call_words(found) if name.endswith("()") else attributes(found))


def command_words(path: list[str]) -> Iterator[str]:
    parser: argparse.ArgumentParser = parser_of(path[0])
    for name in path:
        parser = actions_of(parser)[name]
    place = 0
    for action in parser._actions:
        if action.dest in {"help", "cluster", "timeout"} or actions_of(parser):
            continue
        names = action.option_strings or [f"{(place := place + 1)}{action.nargs or ''}"]
        default = "" if action.nargs == 0 else f"={action.default or ''}"
        for name in names:
            yield name + (default if action.option_strings else "")
            yield from (f"{name}={choice}" for choice in action.choices or ())
        if action.required and action.nargs != "*":
            yield f"!{names[-1]}"


def actions_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the commands below a command."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return dict(action.choices)
    return {}


def setting_words(section: type[msgspec.Struct], above: str = "") -> Iterator[str]:
    for one in msgspec.structs.fields(section):
        if inspect.isclass(one.type) and issubclass(one.type, msgspec.Struct):
            yield from setting_words(one.type, f"{one.name}.")
        else:
            yield f"{above}{one.name}" + ("" if one.required else f"={one.default}")
            if one.required:
                yield f"!{above}{one.name}"


@cache
def classes() -> dict[str, type]:
    """Return the classes of the SDK, of its results and of local clusters by their names."""
    found = {}
    for package in (nokv.types, nokv.client):
        for info in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            for one in vars(importlib.import_module(info.name)).values():
                if inspect.isclass(one) and one.__module__ == info.name:
                    found[one.__name__] = one
    return found | {"LocalCluster": nokv.testing.cluster.LocalCluster, "TlsFiles": nokv.TlsFiles}


def attributes(owner: type) -> Iterator[str]:
    for name in dir(owner):
        home = next((one for one in owner.__mro__ if name in vars(one)), object)
        if name[0] != "_" and home.__module__.startswith("nokv"):
            yield name


def call_words(function: Callable[..., object], *, variadic: bool = True) -> Iterator[str]:
    """Describe the parameters of a function, with the places of those that may be positional."""
    for place, one in enumerate(inspect.signature(function).parameters.values()):
        name = one.name if one.kind == one.KEYWORD_ONLY else f"{place}:{one.name}"
        if one.default is not one.empty:
            yield f"{name}={one.default!r}".replace(" ", "")
        elif one.kind in {one.VAR_POSITIONAL, one.VAR_KEYWORD}:
            if variadic:
                yield name
        elif one.name != "self":
            yield from (name, f"!{one.name}")


def names_today() -> Iterator[str]:
    """Yield the commands, and the modules, classes and functions of the SDK's reference."""

    def commands(path: str, parser: argparse.ArgumentParser) -> Iterator[str]:
        if not actions_of(parser):
            yield path
        for name, inner in actions_of(parser).items():
            yield from commands(f"{path} {name}", inner)

    for name in COMMANDS:
        yield from commands(f"nokv {name}", actions_of(parser_of(name))[name])
    yield from ("errors", "settings", "nokv", "nokv.client", "nokv.torch")
    reference = (FIXTURES.parents[1] / "docs/reference/sdk.md").read_text(encoding="utf-8")
    named = {
        *re.findall(r"^### `?(\w+)", reference, re.MULTILINE),
        *nokv.__all__,
        "LocalCluster",
        "Admin",
        *PARTS,
    }
    for name, owner in sorted(classes().items()):
        if name in named or name.removeprefix("Sync") in named:
            yield from with_methods(name, owner)
    for name in DOORS:
        yield from with_methods(name, pkgutil.resolve_name(name), "__init__")
    yield "nokv.torch.transformers:attach"


def with_methods(name: str, owner: type, *more: str) -> list[str]:
    names = (*attributes(owner), *more)
    methods = [one for one in names if isinstance(getattr(owner, one), FunctionType | Verb)]
    return [name, *(f"{name}.{one}" for one in methods)]


if __name__ == "__main__":
    _lines: dict[str, list[str]] = {}
    for _name in names_today():
        _lines.setdefault(" ".join(sorted(words_of(_name))), []).append(_name)
    for _words, _names in _lines.items():
        if _words:
            print(f"{','.join(_names)}: {_words}")
