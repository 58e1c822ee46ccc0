"""Decide which existing names a copy of a tree may overwrite, and where its sources go."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from nokv.client.entries import file_type
from nokv.client.paths import basename
from nokv.errors import NotSupported, UsageError
from nokv.types.values import Attr, FileType

Verdict = Literal["merge", "write", "unless local", "exists", "in the way", "equal", "newer"]

TYPES: Final = (FileType.DIRECTORY, FileType.REGULAR, FileType.SYMLINK)

TABLE: Final[dict[FileType, tuple[Verdict, ...]]] = {
    # The target is a:   directory       file      link          FIFO, socket or device
    FileType.DIRECTORY: ("merge",        "exists", "exists",     "exists"),
    FileType.REGULAR:   ("write",        "write",  "in the way", "write"),
    FileType.SYMLINK:   ("unless local", "write",  "write",      "unless local"),
}  # fmt: skip
"""The verdict for each type of source.

Like cp(1), a tree never writes through a link, which would replace files of another directory. A
write can still fail: neither the cluster nor the kernel lets it replace a directory.
"""


class Rules(NamedTuple):
    """The options that all copies share; see `AsyncClient.put_tree` and `copy_tree`."""

    recursive: bool = True
    replace: bool = True
    update: bool = False
    keep_links: bool = False
    force: bool = False


def decide(source: Attr, there: Attr, rules: Rules, *, is_local: bool) -> Verdict:
    """Return what to do with an existing target. `is_local`: it is on this machine."""
    kind, other = file_type(source), file_type(there)
    row = TABLE.get(kind, TABLE[FileType.REGULAR])
    verdict = row[TYPES.index(other) if other in TYPES else len(TYPES)]
    if kind == FileType.DIRECTORY:
        return verdict
    if not rules.replace:
        return "exists"
    if rules.update and kind in TYPES and other == FileType.REGULAR:
        if there.mtime_ns > source.mtime_ns:
            return "newer"
        if (there.mtime_ns, there.size) == (source.mtime_ns, source.size):
            return "equal"
    if verdict == "unless local":
        return "exists" if is_local else "write"
    return verdict


def link_in_the_way(path: str) -> NotSupported:
    """Return the error for a file of a tree that would replace the target of a link."""
    return NotSupported("{} is a symbolic link", path, hint="remove it, then copy again")


def refuse_same_names(sources: Sequence[str]) -> None:
    """Refuse sources that would replace each other in one target directory.

    Raises:
        UsageError: two sources have the same name, or one is the contents of a directory (`DIR/.`).
    """
    seen: dict[str, str] = {}
    for source in sources:
        name = basename(source)
        if name in {"", ".", ".."} and len(sources) > 1:
            message = f"the contents of {source} can have the same names as other sources"
            raise UsageError(message, hint="nothing was changed; make it the only source")
        if seen.setdefault(name, source) != source:
            message = f"{seen[name]} and {source} have the same name, and one would be lost"
            raise UsageError(message, hint="nothing was changed; give each one a new path")
