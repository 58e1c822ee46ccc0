"""Write the generated parts of the manual: `make docs`, or `python -m docs.generate`.

A generated part lies between `<!-- generated: NAME -->` and `<!-- end -->` in its page. Its text
comes from the code that it describes: the parsers, docstrings, limits and settings. Everything else
in a page is written by hand.
"""  # noqa: INP001

from __future__ import annotations

import argparse
import ast
import dataclasses
import enum
import errno
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec

import nokv
from nokv import client, errors
from nokv.cli import main as cli
from nokv.client import shard_placement, tokens, trash, watch
from nokv.client.buckets import copy_into_volume, find_foreign, importing, sources
from nokv.client.cluster import continuous_backup, status
from nokv.client.files import file_objects, foreign_origins, locks, publish, upload
from nokv.client.training import checkpoints, drafts
from nokv.client.versions import clones_workspaces, diff, file_history, private_copies, snapshots
from nokv.client.versions.schedules import Schedules
from nokv.server import config
from nokv.types import copies, diffs, limits, reads, results, values
from nokv.types import sources as source_types
from nokv.types import trash as trash_types
from nokv.types import views as view_types
from nokv.types.schedules import ScheduleInfo

DOCS = Path(__file__).parent

PART = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def main() -> int:
    """Rewrite each page that has a generated part."""
    for page, text in pages():
        if text != page.read_text(encoding="utf-8"):
            page.write_text(text, encoding="utf-8")
            sys.stdout.write(f"{page.relative_to(DOCS.parent)}\n")
    return 0


def pages() -> Iterator[tuple[Path, str]]:
    """Yield each page that has a generated part, and its text as it should be."""
    for page in sorted(DOCS.rglob("*.md")):
        text = page.read_text(encoding="utf-8")
        if PART.search(text):
            yield page, PART.sub(lambda part: f"{part[1]}\n{PARTS[part[2]]()}\n{part[3]}", text)


def table(head: str, rows: Iterator[tuple[str, ...]]) -> str:
    """Return a Markdown table."""
    columns = head.count("|") + 1
    lines = [f"| {head} |", "|" + "---|" * columns]
    lines += ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(lines) + "\n"


def one_line(text: str | None) -> str:
    """Return a text without its line breaks."""
    return " ".join((text or "").split())


# ---------------------------------------------------------------- commands

COMMON = {("help", None), ("cluster", "ADDRESSES"), ("timeout", "SECONDS"), ("json", None)}
"""Options that the page describes once, by name and value."""


def commands() -> str:
    """Describe every command of `nokv`, by its parser."""
    text = ""
    for heading, group in cli.GROUPS.items():
        rows = ((f"[`{name}`](#nokv-{name})", one.summary) for name, one in group.items())
        text += table(f"{heading} | purpose", rows) + "\n"
    return text + "\n".join(map(_command, sorted(cli.COMMANDS)))


def _command(name: str) -> str:
    parser = next(action for action in _subparsers(cli.parser_of(name)))[name]
    return f"## nokv {name}\n\n{one_line(parser.description)}\n" + _usage(f"nokv {name}", parser)


def _subparsers(parser: argparse.ArgumentParser) -> Iterator[dict[str, argparse.ArgumentParser]]:
    for action in parser._actions:  # noqa: SLF001
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            yield dict(action.choices)


def _usage(command: str, parser: argparse.ArgumentParser) -> str:
    """Describe the arguments of a command, then each of its actions."""
    actions = [one for one in parser._actions if one.help != argparse.SUPPRESS]  # noqa: SLF001
    actions = [one for one in actions if (one.dest, one.metavar) not in COMMON]
    actions = [one for one in actions if not isinstance(one, argparse._SubParsersAction)]  # noqa: SLF001
    below = next(_subparsers(parser), {})
    text = "" if below and not actions else _arguments(command, parser, actions)
    for one in dict.fromkeys(below.values()):
        name, *aliases = (name for name in below if below[name] is one)
        also = "".join(f" `{command} {alias}` does the same." for alias in aliases)
        text += f"\n### {command} {name}\n\n{one_line(one.description)}{also}\n"
        text += _usage(f"{command} {name}", one)
    return text


def _arguments(
    command: str, parser: argparse.ArgumentParser, actions: list[argparse.Action]
) -> str:
    options = any(one.option_strings and not one.required for one in actions)
    words = [command, *(["[OPTIONS]"] if options else [])]
    words += [_shown(one) for one in actions if not one.option_strings or one.required]
    rows = {one: (f"`{_name(one)}`", _help(parser, one)) for one in actions if one.help}
    groups = ""
    for group in parser._action_groups[2:]:  # noqa: SLF001 - the first two are argparse's own
        if own := [rows.pop(one) for one in group._group_actions if one in rows]:  # noqa: SLF001
            title = str(group.title).capitalize()
            groups += f"\n**{title}:**\n\n" + table("argument | meaning", iter(own))
    text = f"\n    {' '.join(words)}\n"
    if rows:
        text += "\n" + table("argument | meaning", iter(rows.values()))
    text += groups
    if parser.epilog:
        text += f"\n{one_line(parser.epilog % {'prog': command})}\n"
    return text


def _shown(action: argparse.Action) -> str:
    """Return an argument as a usage line shows it."""
    if action.option_strings:
        return _name(action).rpartition(", ")[2]
    name = _metavar(action)
    return {"*": f"[{name} ...]", "+": f"{name} [{name} ...]", "?": f"[{name}]"}.get(
        str(action.nargs), name
    )


def _name(action: argparse.Action) -> str:
    names = ", ".join(action.option_strings)
    takes_value = not action.option_strings or action.nargs != 0
    return " ".join(part for part in (names, _metavar(action) if takes_value else "") if part)


def _metavar(action: argparse.Action) -> str:
    if action.choices is not None and action.metavar is None:
        return "|".join(map(str, action.choices))
    name = action.metavar or (action.dest.upper() if action.option_strings else action.dest)
    return name if isinstance(name, str) else " ".join(name)


def _help(parser: argparse.ArgumentParser, action: argparse.Action) -> str:
    return one_line((action.help or "") % {**vars(action), "prog": parser.prog})


# ---------------------------------------------------------------- the SDK

HANDLES: tuple[tuple[str, str, type[Any]], ...] = (
    ("The client", "fs", client.AsyncClient),
    ("Snapshots", "fs.snapshots", snapshots.Snapshots),
    ("Schedules", "fs.schedules", Schedules),
    ("Workspaces", "fs.workspaces", clones_workspaces.Workspaces),
    ("Trash", "fs.trash", trash.TrashCan),
    ("Private copies", "fs.runs", private_copies.Runs),
    ("Drafts", "fs.drafts", drafts.Drafts),
    ("Checkpoints", "fs.checkpoints", checkpoints.Checkpoints),
    ("Shards", "fs.shards", shard_placement.ShardSet),
    ("Sources", "fs.sources", sources.Sources),
    ("Tokens", "fs.tokens", tokens.Tokens),
    ("Files open for reading", "reader", file_objects.AsyncReader),
    ("Files open for writing", "writer", file_objects.AsyncWriter),
    ("Text files open for reading", "text", file_objects.AsyncTextReader),
    ("Text files open for writing", "text", file_objects.AsyncTextWriter),
    ("Watches", "changes", watch.Watch),
    ("Locks", "lock", locks.AsyncLock),
    ("Handles of snapshots", "past", client.SnapshotView),
    ("Pinned views", "view", client.PinnedView),
)
"""The objects of the SDK: heading, the name that the page uses for one, and its class."""

VALUES: tuple[type[Any], ...] = (
    *(client.ClientConfig, values.Attr, client.Entry, upload.FileInfo, publish.Published),
    *(results.MadeMany, reads.DirPage, reads.UsageReply, reads.StatFsReply),
    *(view_types.SnapshotMade, view_types.SnapshotReply, ScheduleInfo, view_types.ViewMade),
    *(view_types.ViewReply, diff.Difference, diffs.Seen, file_history.Generation, watch.Change),
    *(
        trash_types.Trashed,
        trash_types.TrashRow,
        copies.QuotaReply,
        shard_placement.ShardInfo,
        private_copies.Run,
        private_copies.RunStatus,
        private_copies.Work,
        status.ShardStatus,
        status.NodeStatus,
        continuous_backup.BackupStatus,
    ),
    *(client.Outcome, client.MergeResult, client.Conflict, client.GitRepository, client.GitCommit),
    *(client.Timeline, client.PathState, client.Restored, client.RecentWrites),
    *(client.Listed, client.Losses, client.Removal, client.Restore),
    *(client.Draft, client.Held),
    *(
        client.ExportResult,
        client.Exported,
        client.Fetched,
        client.Followed,
        client.CopyState,
        client.Rewound,
    ),
    *(client.Space, client.Retainer),
    *(client.Log, client.LogEntry, client.Lineage),
    *(tokens.NewToken, tokens.TokenInfo, tokens.ScopeInfo),
    *(source_types.Source, importing.Imported, importing.Refreshed, copy_into_volume.Copied),
    *(foreign_origins.Origin, find_foreign.Use),
)
"""The types that the methods return, and the configuration of a client."""

INTERNAL = {"core", "arrived"}
"""Public in name only: called by other parts of the client."""


def sdk() -> str:
    """Describe every public method, by its docstring."""
    text = "## Connecting\n"
    for function in (nokv.connect, nokv.connect_sync):
        text += _method("nokv", function.__name__, function)
    for title, name, cls in HANDLES:
        text += f"\n## {title}\n\n{_prose(inspect.getdoc(cls) or '')}"
        for member in _members(cls):
            text += _method(name, member, inspect.getattr_static(cls, member))
    return text


def _members(cls: type[Any]) -> Iterator[str]:
    """Yield the public names of a class; read-only handles inherit most of theirs from a client."""
    read_only = cls in (client.SnapshotView, client.PinnedView)
    known = INTERNAL | (set(dir(client.AsyncClient)) if read_only else set())
    yield from (name for name in dir(cls) if name[0] != "_" and name not in known)


def _method(owner: str, name: str, member: object) -> str:
    doc = _prose(inspect.getdoc(member) or "")
    if isinstance(member, property):
        return f"\n### {owner}.{name}\n\n{doc}"
    assert inspect.isfunction(member)
    if member.__name__ != name:
        doc = f"Another name of `{owner}.{member.__name__}`.\n"
    call = f"{owner}.{name}{_signature(member)}"
    if inspect.iscoroutinefunction(member):
        call = f"await {call}"
    return f"\n### {owner}.{name}\n\n    {call}\n\n{doc}"


def _signature(function: Callable[..., Any]) -> str:
    """Return a signature without annotations of parameters, and with short defaults."""
    found = inspect.signature(function)
    parameters = []
    for one in found.parameters.values():
        if one.name == "self":
            continue
        default = one.default
        if isinstance(default, enum.Enum):
            one = one.replace(default=default.value)  # noqa: PLW2901
        parameters.append(one.replace(annotation=inspect.Parameter.empty))
    shown = str(inspect.Signature(parameters))
    shown = re.sub(r"\bmode=(\d+)", lambda m: f"mode={int(m[1]):#o}", shown)
    returns = str(found.return_annotation)
    return shown + ("" if returns in ("None", "Self") else f" -> {returns}")


def _prose(doc: str) -> str:
    """Turn a docstring into Markdown: its sections become lists."""
    text = ""
    for part in re.split(r"\n(?=(?:Args|Raises|Returns):\n)", doc):
        head, _, rest = part.partition("\n")
        if head not in ("Args:", "Raises:", "Returns:"):
            text += part.strip() + "\n"
            continue
        rows = re.split(r"\n(?= {4}\S)", "\n" + rest)[1:]
        if head == "Returns:":
            text += f"\nReturns: {one_line(rest)}\n"
            continue
        text += "\n" if head == "Args:" else "\nRaises:\n\n"
        for row in rows:
            name, colon, meaning = one_line(row).partition(": ")
            names = ", ".join(f"`{one}`" for one in name.split(", "))
            text += f"- {names}{colon}{meaning}\n" if colon else f"- {name}\n"
    return text


TORCH = {
    "checkpoints": ("Checkpoints",),
    "states/values": ("PerRank",),
    "randomness": ("RandomState",),
    "states/buffers": ("Buffers",),
    "dataset": ("Dataset", "Sample"),
    "writer": ("StorageWriter",),
    "reader": ("StorageReader",),
    "lightning/callback": ("lightning.ModelCheckpoint",),
    "lightning/storage": ("lightning.CheckpointIO",),
    "transformers/hooks": ("transformers.attach",),
}
"""The public names of `nokv.torch`, by file."""


def torch() -> str:
    """Describe `nokv.torch` by its source, because this environment lacks torch."""
    text = ""
    for file, names in TORCH.items():
        source = (Path(nokv.__file__).parent / f"torch/{file}.py").read_text(encoding="utf-8")
        for name in names:
            found = _definitions(ast.parse(source))[name.rpartition(".")[2]]
            members = _definitions(found)
            text += f"\n## {name}\n" + _defined(name, members.get("__init__", found), found)
            for member, one in members.items():  # only libraries call the methods of the others
                if name in ("Checkpoints", "Dataset") and member[0] != "_":
                    text += f"\n### {name}.{member}\n" + _defined(member, one, one)
    return text


Definition = ast.ClassDef | ast.FunctionDef


def _definitions(owner: ast.Module | Definition) -> dict[str, Definition]:
    found = (one for one in owner.body if isinstance(one, Definition))
    return {one.name: one for one in found if ast.get_docstring(one) or one.name == "__init__"}


def _defined(name: str, called: Definition, described: Definition) -> str:
    call = ""
    if isinstance(called, ast.FunctionDef) and not called.decorator_list:
        called.args.args = [one for one in called.args.args if one.arg != "self"]
        for one in (*called.args.args, *called.args.kwonlyargs):
            one.annotation = None
        call = f"\n    {name}({ast.unparse(called.args)})\n"
    return f"{call}\n{_prose(ast.get_docstring(described) or '')}"


def fields() -> str:
    """Describe each value that a method returns, by the docstrings of its fields."""
    return "\n".join(_value(cls) for cls in VALUES)


def _value(cls: type[Any]) -> str:
    meanings = _attributes(sys.modules[cls.__module__], cls.__name__)
    if dataclasses.is_dataclass(cls):
        names = [one.name for one in dataclasses.fields(cls)]
    elif issubclass(cls, msgspec.Struct):
        names = [one.name for one in msgspec.structs.fields(cls)]
    else:
        names = list(getattr(cls, "_fields", ()))
    known = {*names, *dir(tuple)}
    names += [name for name in dir(cls) if name[0] != "_" and name not in known]
    text = f"### {cls.__name__}\n\n{one_line(inspect.getdoc(cls))}\n\n"
    shown = {name: name + "()" * inspect.isroutine(getattr(cls, name, None)) for name in names}
    plain = ", ".join(f"`{shown[name]}`" for name in names if not meanings.get(name))
    rows = [f"`{name}`: {meanings[name]}" for name in names if meanings.get(name)]
    return text + "".join(f"- {row}\n" for row in [*filter(None, [plain]), *rows])


def error_table() -> str:
    """List every error with its errno and meaning."""
    rows = (
        (f"`{cls.__name__}`", _errno(cls.errno_value), one_line(inspect.getdoc(cls)))
        for _, cls in sorted(errors.BY_CODE.items())
        if cls is not errors.NokvError
    )
    return table("error | errno | meaning", rows)


def _errno(value: int) -> str:
    """Return the POSIX name of an errno; some have two."""
    names = [name for name in dir(errno) if getattr(errno, name) == value]
    return next((name for name in names if name in ("EOPNOTSUPP", "EDEADLK")), names[0])


# ---------------------------------------------------------------- limits and settings


def limit_table() -> str:
    """List the constants of `nokv.types.limits`."""
    rows = (
        (f"`{name}`", _amount(name, getattr(limits, name)), meaning)
        for name, meaning in _attributes(limits).items()
    )
    return table("name | value | what it limits", rows)


def _amount(name: str, value: int) -> str:
    """Return a number in a unit that people read."""
    if name.endswith("_NS") or "_NS_" in name:
        seconds = value // 1_000_000_000
        for unit, size in (("days", 86_400), ("hours", 3600)):
            if seconds >= size and seconds % size == 0:
                return f"{seconds // size:,} {unit if seconds > size else unit[:-1]}"
        return f"{seconds:,} s"
    if value >= 2**31:
        power = (value + 1).bit_length() - 1
        return f"2^{power} - 1" if value == 2**power - 1 else f"2^{power}"
    if "BYTES" in name or "INLINE" in name:
        for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
            if value >= size and value % size == 0:
                return f"{value // size:,} {unit}"
        return f"{value:,} bytes"
    return f"{value:,}"


def settings() -> str:
    """List every setting of `node.toml` with its default."""
    return table("setting | default | meaning", _settings(config.NodeConfig, ""))


def _settings(section: type[msgspec.Struct], prefix: str) -> Iterator[tuple[str, ...]]:
    meanings: dict[str, str] = {}
    for cls in reversed(section.__mro__):
        if cls.__module__ == config.__name__:
            meanings |= _attributes(config, cls.__name__)
    for field in msgspec.structs.fields(section):
        if isinstance(field.type, type) and issubclass(field.type, msgspec.Struct):
            yield from _settings(field.type, f"{prefix}{field.name}.")
        else:
            yield f"`{prefix}{field.name}`", _default(field), meanings[field.name]


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return "required"
    if field.default is msgspec.NODEFAULT or field.default == "":
        return ""
    if isinstance(field.default, int) and not isinstance(field.default, bool):
        return f"`{field.default:_}`"
    return f"`{msgspec.json.encode(field.default).decode()}`".replace('"', "")


def _attributes(module: ModuleType, cls: str = "") -> dict[str, str]:
    """Return the names of a module or class, each with the docstring below it."""
    body = ast.parse(inspect.getsource(module)).body
    if cls:
        found = [one for one in body if isinstance(one, ast.ClassDef) and one.name == cls]
        body = found[0].body
    meanings = {}
    for one, after in zip(body, [*body[1:], ast.Pass()], strict=True):
        target = one.targets[0] if isinstance(one, ast.Assign) else getattr(one, "target", None)
        if isinstance(target, ast.Name):
            text = after.value if isinstance(after, ast.Expr) else None
            meanings[target.id] = one_line(
                str(text.value) if isinstance(text, ast.Constant) else ""
            )
    return meanings


PARTS: dict[str, Callable[[], str]] = {
    "commands": commands,
    "sdk": sdk,
    "torch": torch,
    "fields": fields,
    "errors": error_table,
    "limits": limit_table,
    "settings": settings,
}

if __name__ == "__main__":
    sys.exit(main())
