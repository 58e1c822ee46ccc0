"""The rows of the ledger. A later row about the same object replaces an earlier one.

Another build reads them. Append fields with defaults, or else raise `ledger.VERSION`. The parts
named `rest` are written only for a reload: after a crash, they would be outdated.
"""

from __future__ import annotations

from msgspec import Struct

from nokv.types.values import Attr, Lease, StoredChunk
from nokv.types.views import SnapshotReply
from nokv_fuse.metadata.nodes import Name
from nokv_fuse.values import Ctimes, Holes, Lock

Failure = tuple[int, str] | None
"""The errno and the text of an error."""


class Plain(Struct, array_like=True, gc=False):
    """Encoded as an array."""


class Start(Plain, tag=0):
    """The settings that a successor needs before it connects."""

    settings: str
    """As JSON, because paths need not be UTF-8."""
    cluster: str
    """Its id."""
    addresses: list[str]
    """Those of its current members."""
    path: tuple[bytes, ...]
    snapshot: SnapshotReply | None


class SessionRest(Plain):
    """A session without commands and uploads in flight."""

    valid_until_ns: int
    frame: int
    acked: int
    version: int
    floor: int
    seen: int
    sent: list[tuple[Lease, int]]
    held: list[Lease]
    left: list[tuple[Lease, int]]
    uploads: tuple[int, int]


class SessionRow(Plain):
    """The last session with a shard."""

    shard: int
    id: int
    ttl_ns: int
    rest: SessionRest | None = None


class Risks(Plain, tag=1):
    """The sessions and losses of the whole mount."""

    sessions: list[SessionRow]
    has_unsent: bool
    failure: Failure
    """Why write-back has stopped."""
    lost_ns: int
    """When a crash last lost changes of write-back; 0: never."""
    notified: list[tuple[bool, int]]
    """See `Loss.notified`."""
    incomplete: list[int]
    """See `OpenFiles.incomplete`."""


class NodeRow(Plain, tag=2):
    """An inode that the kernel may know. The count of lookups is never too low."""

    id: int
    view: int
    inode: int
    lookups: int
    name: Name | None
    named_ns: int
    is_directory: bool
    is_retired: bool
    gid: int
    children: int
    links: dict[Name, int] | None
    former: Name | None
    acl_groups: tuple[int, ...]
    ctimes: Ctimes
    removed: Attr | None
    """The attributes of a removed directory."""
    ino: int = 0
    has_moved: bool = False


class Forgotten(Plain, tag=3):
    """An id that is not in use. No id of its tree up to this one is given out again."""

    id: int


class BodyRow(Plain):
    """The map of a file's contents."""

    attr: Attr
    version: int
    chunks: dict[int, StoredChunk]
    outlives_session: bool
    session: int
    begun_ns: int


class LocalRest(Plain):
    """The changes of a file without a name."""

    path: str
    """Where the successor can open their local file; empty without one."""
    starts: list[int]
    ends: list[int]
    cut: int | None
    end: int
    attributes: dict[str, int]
    clears_set_id: bool
    changed_ns: int


class FileRest(Plain):
    """The state of a file that survives a reload, but not a crash."""

    locks: list[Lock]
    guarded: bool
    was_locked: bool
    lock_session: int
    fresh: bool
    may_be_named: bool
    ctimes: Ctimes
    holes: Holes
    local: LocalRest | None


class FileRow(Plain, tag=4):
    """An open file."""

    node: int
    attr: Attr
    body: BodyRow | None
    """None: as in the last row."""
    is_changed: bool
    """Whether a crash would lose changes."""
    is_unnamed: bool
    is_retired: bool
    has_old_pages: bool
    read_end: int | None
    users: set[int]
    """See `Locks.users`."""
    rest: FileRest | None = None
    links: tuple[int, int] | None = None
    """See `Contents.links`."""


class FileClosed(Plain, tag=5):
    """A file that is not open."""

    node: int


class HandleRest(Plain):
    """The errors that a handle has yet to report, and its locks."""

    error: Failure
    lost: Failure
    was_reported: bool
    lost_lock: bool
    lock_owners: set[int]
    is_overtaken: bool = False


class HandleRow(Plain, tag=6):
    """A handle of a file."""

    node: int
    number: int
    generation: int
    reads: bool
    writes: bool
    has_failed: bool
    is_replaced: bool | None
    rest: HandleRest | None = None
    executes: bool = False
    uid: int = 0


class HandleClosed(Plain, tag=7):
    """A handle that was released."""

    node: int
    number: int


class ListingRow(Plain, tag=8):
    """An open directory."""

    node: int
    number: int
    start: int
    """How many names of earlier rows remain."""
    names: list[bytes]


class ListingClosed(Plain, tag=9):
    """A directory that was released."""

    node: int
    number: int


class SnapshotsRow(Plain, tag=10):
    """The directory `.nokv`."""

    next_tree: int
    listings: dict[int, list[tuple[bytes, int]]]
    next_handle: int
    begun_ns: int
    holds: dict[int, tuple[int, int]] = {}


class TreeRow(Plain, tag=11):
    """A snapshot in `.nokv` that the kernel knows, and the lookups of its root."""

    number: int
    snapshot: SnapshotReply | None
    """None: the kernel has forgotten it."""
    lookups: int


Row = (
    Start
    | Risks
    | NodeRow
    | Forgotten
    | FileRow
    | FileClosed
    | HandleRow
    | HandleClosed
    | ListingRow
    | ListingClosed
    | SnapshotsRow
    | TreeRow
)
