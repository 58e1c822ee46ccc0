"""The arguments of each verb, and how they are checked and described.

Python, the command line and MCP use the same classes. MCP clients pay for every word of the
docstrings and descriptions with each conversation, so both are short.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType, structs

from nokv.errors import InvalidArgument

Limit = Annotated[int, Meta(ge=1, le=10_000)]


class Arguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base of the arguments of all verbs. A subclass has the verb's description as docstring."""


class Ls(Arguments, frozen=True):
    """List a directory."""

    path: str = ""
    after: str = ""
    limit: Limit = 200


class Stat(Arguments, frozen=True):
    """Type, size, time and citation of a path."""

    path: str


class Read(Arguments, frozen=True):
    """Lines of a file or citation; or bytes, e.g. 0-99."""

    path: str
    lines: Annotated[str, Meta(description="e.g. 3-9, or -20 for the last 20")] = ""
    bytes: str = ""


class Grep(Arguments, frozen=True):
    """Lines that match an RE2 pattern, in a file or below a directory. Cite one as URI#L3."""

    pattern: str
    path: str = ""
    files: Annotated[str, Meta(description="glob of names")] = ""
    last: Annotated[bool, Meta(description="only each file's last match")] = False
    after: str = ""
    limit: Limit = 100
    where: Annotated[str, Meta(description="only in directories that find has for this")] = ""


class Resolve(Arguments, frozen=True):
    """Show the lines that a citation names, and whether the file still has them."""

    uri: str


Rows = Literal["files", "directories"]


class Find(Arguments, frozen=True):
    """Best files, or directories with the fields of their files, by fields of JSON, YAML, CSV..."""

    path: str = ""
    where: Annotated[
        str,
        Meta(description="e.g. status = 'done' and (loss.min < 0.3 or tag in ('a', 'b'))"),
    ] = ""
    rows: Rows = "files"
    sort: Annotated[str, Meta(description="e.g. loss.min desc, modified")] = ""
    show: Annotated[str, Meta(description="more fields, e.g. lr, size")] = ""
    limit: Limit = 20


class Aggregate(Arguments, frozen=True):
    """Count rows, or get min, max, avg, sum of fields, by groups."""

    path: str = ""
    measures: Annotated[str, Meta(description="e.g. count, avg(loss.min)")] = "count"
    by: str = ""
    where: str = ""
    rows: Rows | UnsetType = UNSET
    limit: Limit = 100


class Catalog(Arguments, frozen=True):
    """Which fields exist, with types and common values. Ask this first."""

    path: str = ""
    rows: Rows = "files"
    limit: Limit = 100


class Series(Arguments, frozen=True):
    """Values of one metric by step, of a run or a file."""

    path: str
    metric: str
    limit: Annotated[int, Meta(ge=4, le=10_000)] = 200


class Write(Arguments, frozen=True):
    """Replace a file, given by its citation, or create one at a path."""

    path: str
    text: str


class Edit(Arguments, frozen=True):
    """Replace text that occurs once in a file, given by its citation."""

    path: str
    old: str
    new: str


class Move(Arguments, frozen=True):
    """Move a file, given by its citation, or a directory to a free path."""

    path: str
    to: str


class Remove(Arguments, frozen=True):
    """Move a file, given by its citation, or a directory to the trash."""

    path: str


class Cite(Arguments, frozen=True):
    """Keep the cited generation of a file permanently."""

    uri: str


class Diff(Arguments, frozen=True):
    """Compare a file with what it was before the change with this number."""

    undo: int


class Undo(Arguments, frozen=True):
    """Undo the change with this number, unless the file changed since."""

    undo: int


class Start(Arguments, frozen=True):
    """Make a private copy of a directory, to work in with the other tools."""

    path: str = ""


class Changes(Arguments, frozen=True):
    """What was changed in a copy; for a file in it, the lines."""

    path: str
    limit: Limit = 200


class Merge(Arguments, frozen=True):
    """Bring a copy's changes into the original, or list conflicts. The copy remains."""

    path: str
    message: str = ""
    dry_run: bool = False
    text: Annotated[bool, Meta(description="merge conflicting files by lines")] = False
    ours: Annotated[str, Meta(description="conflicts that the original wins, e.g. *.md, a/b")] = ""
    theirs: Annotated[str, Meta(description="those that the copy wins")] = ""
    ignore: Annotated[str, Meta(description="paths to leave out")] = ""
    skip_ignored: Annotated[bool, Meta(description="also what git ignores")] = False


class Discard(Arguments, frozen=True):
    """Delete a copy."""

    path: str


class Log(Arguments, frozen=True):
    """Snapshots and merges of a directory."""

    path: str = ""
    limit: Limit = 20


class Lineage(Arguments, frozen=True):
    """Which publish, run or merge made a file."""

    path: str


def check[A: "Arguments"](kind: type[A], given: Mapping[str, Any]) -> A:
    """Return the arguments of a verb.

    Raises:
        InvalidArgument: one is missing, unknown or not allowed.
    """
    # In JSON Schema, 10.0 is an integer.
    whole = {
        name: int(one) for name, one in given.items() if isinstance(one, float) and not one % 1
    }
    try:
        return msgspec.convert({**given, **whole}, kind)
    except msgspec.ValidationError as error:
        names = ", ".join(kind.__struct_fields__)
        raise InvalidArgument(str(error), hint=f"the arguments are {names}") from None


def again[A: "Arguments"](made: A) -> A:
    """Check arguments that were passed to their class, which checks only their names."""
    given = structs.asdict(made).items()
    return check(type(made), {name: value for name, value in given if value is not UNSET})


def schema(kind: type[Arguments]) -> dict[str, Any]:
    """Return the JSON schema of a verb's arguments, without what a model does not need."""
    found = msgspec.json.schema(kind)["$defs"][kind.__name__]
    properties = {
        name: {key: value for key, value in one.items() if key not in {"default", "minimum"}}
        for name, one in found["properties"].items()
    }
    for one in properties.values():
        one.setdefault("type", "string")  # some providers refuse an `enum` without a type
    kept = {"type": "object", "properties": properties}
    return kept | ({"required": found["required"]} if found["required"] else {})
