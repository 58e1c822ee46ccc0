"""Merges between a clone and its origin: the parts of the commands, and the reads that plan them.

The client compares three pinned states, and sends the steps that change the target as one `Merge`
(`commands.py`). The rules are in docs/reference/rules.md: Merges.
"""

from __future__ import annotations

from enum import IntFlag
from typing import ClassVar, Final

from nokv.types.formats import MERGE_FORMAT, SAFE_MERGE_FORMAT
from nokv.types.values import At, Lenient, Strict

BASE_PREFIX: Final = "base+"
"""Followed by its id, the name of the snapshot that is a clone's base."""

UNDO_PREFIX: Final = "merge+"
"""Followed by a merge's id, the name of the snapshot of its result."""

BEFORE_SUFFIX: Final = ".before"
"""After that name: the snapshot of the target before the merge."""

ASIDE_PREFIX: Final = b".merge-"
"""Begins the temporary name of an entry that is in the way of a step."""

JOURNAL_SUFFIXES: Final = (b"-wal", b"-journal", b".wal")
"""After the name of a database of SQLite or DuckDB: a file with changes that belong to it."""


class Bring(Strict, frozen=True, tag=25):
    """A step: copy one inode of the source into the target, with all its attributes except flags.

    It keeps its number if the target's view can use it. A directory arrives empty, and a view as a
    clone of it.
    """

    SINCE: ClassVar[int] = MERGE_FORMAT

    source: At
    """The directory in the source's snapshot that contains the inode."""
    source_name: bytes
    parent: At
    name: bytes
    is_rewritten: bool = False
    """It takes the place of a file, so its mtime is the time of the merge."""


class BringStaged(Strict, frozen=True, tag=27):
    """A step: move a directory that earlier commands have built into the target."""

    SINCE: ClassVar[int] = SAFE_MERGE_FORMAT

    source: At
    """A staged root of the session. The steps of the command must take all its entries."""
    source_name: bytes
    parent: At
    name: bytes


class Refill(Strict, frozen=True, tag=26):
    """A step: give a regular file the contents of another one."""

    SINCE: ClassVar[int] = MERGE_FORMAT

    source: At
    """A file in the source's snapshot."""
    target: At
    is_staged: bool = False
    """`source` is a file of the current state instead, such as one that the session has staged."""


class Aspect(IntFlag):
    """The parts of an inode that a check compares."""

    DATA = 1
    ATTRIBUTES = 2
    """Mode, owner, flags, ACLs and extended attributes."""
    TREE = 4
    """A directory and everything below it."""


class Check(Strict, frozen=True):
    """A part of the target that must be as the client has seen it."""

    view: int
    inode: int
    aspects: int = 0
    """`Aspect` flags."""
    name: bytes = b""
    """If not empty: this entry of the directory, which may be absent."""


class Merged(Lenient, frozen=True, tag=35):
    """A merge is applied."""

    merge: int
    """Its id, which is the last version of the command."""
    moved_base: bool
    """False if the clone is gone, or an undo could not restore its base."""


class Region(Strict, frozen=True):
    """The part of a pinned tree that lies in one view."""

    view: int
    inode: int
    """Its top directory."""
    version: int
    above: int = -1
    """Index of the region with the entry that leads here; -1 for the first one."""
    directory: int = 0
    name: bytes = b""
    """In replies, a name that the caller may not read is a NUL and its hash."""


class GetSides(Strict, frozen=True, tag=67):
    """Return the three states that a merge compares. Reply: SidesReply."""

    seen: str
    """A snapshot of the target."""
    source: str = ""
    """A snapshot of the source; empty for an undo."""
    start: str = ""
    """A snapshot of the clone as it began, which serves as the base until its first merge."""
    undoes: int = 0
    """The id of a merge into the target."""


class SidesReply(Lenient, frozen=True, tag=43):
    """The regions of each state, each after the one that contains it."""

    base: tuple[Region, ...]
    """A region whose version is 0 cannot be read any more."""
    source: tuple[Region, ...]
    target: tuple[Region, ...]
    ignored: tuple[bytes, ...] = ()
    """`Merge.ignored` of earlier merges in the other direction. The base has changes there that
    the source never got, so they would look as if the source had reversed them."""
    is_update: bool = False
    """The target is the caller's own clone, so the source's changes need no rights there."""
    is_incomplete: bool = False
    """The source may lack changes, so the merge needs `force`."""
    is_sandboxed: bool = False
    """A confined command has worked in the source."""
    is_foreign: bool = False
    """The source is a clone of the target, and belongs to somebody else than the caller."""
    chowned: tuple[tuple[int, int] | None, tuple[int, int] | None] = (None, None)
    """(uid, gid) of the last merge with `chown` into the source, and into the target."""
    left_out: tuple[bytes, ...] = ()
    """`Merge.ignored` of earlier merges in this direction. Commits may still contain such paths."""


class FindChanges(Strict, frozen=True, tag=68):
    """List inodes that may differ between two pinned states of a directory. Reply: ChangesReply.

    Entries that lead to other views are left out. So may be what lies below a directory that only
    one state has.
    """

    at: At
    at_version: int
    to: At
    to_version: int
    after: int = 0
    """Cursor: `after` of the previous page."""
    limit: int = 1024
    """As for Diff."""


class ChangesReply(Lenient, frozen=True, tag=44):
    """A page."""

    inodes: tuple[int, ...]
    closed: tuple[int, ...]
    """Directories with changes below them that the caller may not read."""
    after: int
    """0 at the end."""

    @property
    def more(self) -> bool:
        """Whether another page follows."""
        return bool(self.after)


class ReadNodes(Strict, frozen=True, tag=69):
    """Return inodes below a pinned directory, with their ancestors. Reply: NodesReply."""

    at: At
    at_version: int
    wanted: tuple[tuple[int, bytes], ...]
    """(inode, b"") or (directory, name); 1 to PAGE_MAX."""


class ListNodes(Strict, frozen=True, tag=70):
    """Return the inodes that a directory names, as `ReadNodes` does. Reply: NodesReply."""

    at: At
    at_version: int
    directory: int
    after: bytes = b""
    """Cursor: `after` of the previous page."""


class CompareFiles(Strict, frozen=True, tag=79):
    """Compare the maps of two pinned files without the right to read them. Reply: FilesCompared.

    Unless the caller may read both, they must have one owner, and the caller must not be allowed
    to write either. Otherwise it could test guesses of a secret.
    """

    at: At
    at_version: int
    to: At
    to_version: int
    first_chunk: int = 0
    """Cursor: `next_chunk` of the previous page."""


class FilesCompared(Lenient, frozen=True, tag=56):
    """A page."""

    is_same: bool
    """Both have the same size, and the chunks of this page name the same bytes."""
    next_chunk: int = 0
    """0 at the end."""


class Node(Lenient, frozen=True):
    """An inode, with everything that a merge compares."""

    inode: int
    names: tuple[tuple[int, bytes], ...]
    """(directory, name); empty for the top directory."""
    mode: int
    """Type and permission bits."""
    uid: int
    gid: int
    flags: int
    acls: tuple[bytes, bytes]
    """Access ACL and default ACL, as the values of their attributes; empty if absent."""
    xattrs: tuple[tuple[bytes, bytes], ...]
    """(name, hash of the value)."""
    size: int
    """For a directory: of everything below it."""
    generation: int
    sha256: bytes
    target: bytes
    rdev: int
    mtime_ns: int
    entries: int
    """Names below a directory, at any depth."""
    grafts: int
    """Views below a directory."""
    imported: bytes = b""
    """Identifies the foreign object that its contents were imported from; empty after a write."""


class NodesReply(Lenient, frozen=True, tag=45):
    """The inodes that exist, without those that entries of other views lead to."""

    nodes: tuple[Node, ...]
    answered: int = 0
    """For `ReadNodes`: how many of the first questions this answers; at least one."""
    after: bytes = b""
    """For `ListNodes`: the cursor of the next page; empty at the end."""

    @property
    def more(self) -> bool:
        """Whether another page follows."""
        return bool(self.after)
