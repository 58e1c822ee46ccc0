"""Diffs between two states of a directory, and the history of a file.

The two sides are versions of one directory, in one view or in views related by clone or rollback.
Inode numbers identify files, because a clone or rollback keeps them (docs/reference/rules.md:
Diff).
"""

from __future__ import annotations

from enum import IntEnum, IntFlag

from nokv.types.values import At, Lenient, Strict

PRESENT = 0
"""As a version: the current state."""


class DiffKind(IntEnum):
    """The kind of a row in a diff."""

    ADDED = 1
    DELETED = 2
    MODIFIED = 3
    RENAMED = 4
    TYPE = 5
    """The name has an inode of another type."""
    LEFT = 6
    """Helper row, not a change: the old name of an inode that is reported as RENAMED with its new
    path."""
    ENTERED = 7
    """Helper row, not a change: a view below both sides, which must be compared separately."""


class Changed(IntFlag):
    """The parts of an inode that differ between the sides."""

    DATA = 1
    """File contents or a link's target. Always set if another file replaced this one."""
    ATTRIBUTES = 2
    """Mode, owner, access control lists or flags. For other types than directories also the mtime,
    if the data are equal."""
    XATTRS = 4


class Diff(Strict, frozen=True, tag=45):
    """Compare two sides of a directory. Reply: DiffReply."""

    at: At
    to: At
    at_version: int = PRESENT
    to_version: int = PRESENT
    after: bytes = b""
    """Cursor: `after` of the previous page."""
    limit: int = 1024
    """Maximum number of inodes and views to examine, which bounds the work for a page."""


class Seen(Lenient, frozen=True):
    """An inode as one side shows it."""

    view: int
    inode: int
    file_type: int
    """FileType."""
    size: int
    """Size in bytes; for a directory, of everything below it."""
    generation: int
    entries: int = 0
    """Number of names below a directory."""
    mode: int = 0
    """Permission bits."""
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0


class DiffRow(Lenient, frozen=True):
    """One change."""

    kind: int
    """DiffKind."""
    path: bytes
    """Path below the directory, joined by '/'; empty for the directory itself."""
    before: Seen | None = None
    after: Seen | None = None
    what: int = 0
    """`Changed` flags of MODIFIED, RENAMED and TYPE."""
    old_path: bytes = b""
    """Path below the directory on the first side, for RENAMED, ENTERED and TYPE. For LEFT, the new
    path."""


class DiffReply(Lenient, frozen=True, tag=23):
    """An unordered page; the client sorts by path."""

    rows: tuple[DiffRow, ...]
    more: bool
    after: bytes
    version: int
    """The current version."""


class History(Strict, frozen=True, tag=46):
    """Return the generations of a file that are still readable. Reply: HistoryReply."""

    at: At
    after: bytes = b""
    """Cursor: `after` of the previous page."""
    limit: int = 1024
    """Maximum number of pins to examine."""


class HolderKind(IntEnum):
    """The kinds of references that keep a generation readable."""

    LIVE = 1
    """The path currently shows it."""
    SNAPSHOT = 2
    CLONE = 3
    """A view whose origin contains it."""
    SESSION = 4
    """A pin of a session."""
    LEASE = 5
    """A lease of a session that has the file open."""
    BACKUP = 6
    HISTORY = 7
    """A time of the history, which is its name. Clients add these."""


class Holder(Lenient, frozen=True):
    """A reference that keeps a generation readable."""

    kind: int
    """HolderKind."""
    name: str = ""
    """Name of a snapshot."""
    number: int = 0
    """View number of a clone, or session id of a pin or lease."""


class Showing(Lenient, frozen=True):
    """A generation, and where to read it: inode (view, inode) at `version`."""

    view: int
    inode: int
    version: int
    """PRESENT, or a version that is pinned in `view`."""
    generation: int
    size: int
    mtime_ns: int
    ctime_ns: int
    uid: int
    gid: int
    sha256: bytes
    body: int
    holders: tuple[Holder, ...]
    session: int = 0
    """The session that published it; 0 if unknown."""
    wall_ns: int = 0
    """Time when it was published; 0 if its event is no longer stored."""


class HistoryReply(Lenient, frozen=True, tag=24):
    """A page. The next one may repeat a generation with other holders."""

    rows: tuple[Showing, ...]
    more: bool
    after: bytes
