"""Snapshots, clones, workspaces and rollbacks: commands and replies.

A *snapshot* keeps a directory readable as it was just before the command. A *view* is a branch of
the namespace. View 0 is the live tree; each clone, workspace and rolled-back directory has its own
view. A graft, a directory entry that names a view, leads into it (docs/reference/rules.md: Views).
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from nokv.types.formats import MERGE_FORMAT, TOKEN_FORMAT, WORK_FORMAT, WRITE_BACK_FORMAT, since
from nokv.types.values import At, Lenient, Strict, text_of

HELD = 0
"""As `ttl_ns` of a snapshot: retain it until the directory's owner or root deletes it."""


class SnapshotCreate(Strict, frozen=True, tag=44):
    """Create a snapshot of a directory and all views below it. Result: SnapshotMade."""

    at: At
    name: str
    """Unique in the volume; see SNAPSHOT_NAME."""
    path: bytes
    """Absolute path of the directory, as the caller used it; for listings and reads by path."""
    ttl_ns: int = HELD
    """Lease in cluster time, after which the snapshot expires."""
    message: Annotated[str, since(MERGE_FORMAT)] = ""
    is_temporary: Annotated[bool, since(MERGE_FORMAT)] = False
    """A program needs it only while it works, so the directory's log leaves it out."""


class SnapshotRenew(Strict, frozen=True, tag=45):
    """Set a snapshot's lease, starting now. Result: SnapshotMade."""

    name: str
    ttl_ns: int


class SnapshotDelete(Strict, frozen=True, tag=46):
    """Delete a snapshot; data that only it held is reaped. Its clones remain. Result: Done."""

    name: str


class Clone(Strict, frozen=True, tag=47):
    """Create a writable copy of a directory without copying data. Result: ViewMade."""

    source: At
    """The directory; ignored if `snapshot` is given."""
    parent: At
    name: bytes
    snapshot: str = ""
    """Name of the snapshot to clone; empty means the current state."""
    snapshot_id: int = 0
    """If not 0, the id that the snapshot must have (`SnapshotReply.snapshot`). Fails with NotFound
    if the name now belongs to another one."""
    keep_base: Annotated[bool, since(MERGE_FORMAT)] = False
    """Keep a snapshot of the new clone, so that it can be merged after it is flattened."""
    command: Annotated[bytes, since(MERGE_FORMAT)] = b""
    """The command line that will work in it, for the logs."""
    is_sandboxed: Annotated[bool, since(WORK_FORMAT)] = False
    """A confined command will work in it. A clone of a clone with this mark has it too."""


class CloneFirst(Clone, frozen=True, tag=24):
    """A Clone as the first operation of an Atomic. With a removal of the source, it is a move."""

    SINCE: ClassVar[int] = 7


class WorkspaceCreate(Strict, frozen=True, tag=48):
    """Create an empty directory with a view of its own. Result: ViewMade."""

    parent: At
    name: bytes
    mode: int
    """Permission bits."""


class WorkspaceConvert(Strict, frozen=True, tag=101):
    """Give a directory a view of its own, without copying data. Result: ViewMade.

    It keeps its identity, as in a rollback. A workspace or clone remains as it is.
    """

    SINCE: ClassVar[int] = TOKEN_FORMAT

    parent: At
    name: bytes


class Rollback(Strict, frozen=True, tag=49):
    """Restore a directory from a snapshot of it. Result: RolledBack.

    The replaced state remains readable in an automatic snapshot for `keep_ns`.
    """

    parent: At
    name: bytes
    snapshot: str
    path: bytes
    """Path of the automatic snapshot, as in SnapshotCreate."""
    keep_ns: int
    """Lease of the automatic snapshot, at least 1 s."""


class Accept(Strict, frozen=True, tag=90):
    """Replace the contents of a directory by those of a changed copy of it. Result: RolledBack.

    The directory keeps its identity, owner, mode, ACLs and quota. Fails with
    PredicateFailed if it may have changed since the snapshot `since` of it.
    """

    SINCE: ClassVar[int] = 6

    parent: At
    name: bytes
    since: str
    snapshot: str
    """A snapshot of the copy."""
    path: bytes
    """As for Rollback."""
    keep_ns: int
    """As for Rollback."""
    force: Annotated[bool, since(WRITE_BACK_FORMAT)] = False
    """Accept the copy even if it is incomplete or sandboxed (NotPermitted otherwise)."""


class SnapshotMade(Lenient, frozen=True, tag=10):
    """A new snapshot."""

    snapshot: int
    """The snapshot's id: the version that created it."""
    view: int
    inode: int
    version: int
    until_cluster_ns: int
    """End of its lease in cluster time; 0 if it does not expire."""


class ViewMade(Lenient, frozen=True, tag=11):
    """The view behind a new directory."""

    view: int
    inode: int
    """The view's root."""
    created: int
    """The version of the command."""


class RolledBack(Lenient, frozen=True, tag=12):
    """The new view, and the automatic snapshot of the replaced state."""

    view: int
    inode: int
    snapshot: int
    name: str
    """`rollback-` followed by the version of the command."""


class ExpireSnapshots(Strict, frozen=True, tag=73):
    """Delete snapshots whose lease has expired; internal. Result: Reaped."""

    limit: int


class Flatten(Strict, frozen=True, tag=74):
    """Copy up to `limit` inherited records into a view; internal. Result: Reaped.

    After the last step the view no longer depends on its origin.
    """

    view: int
    limit: int


class GetSnapshot(Strict, frozen=True, tag=39):
    """Return a snapshot by its name. Reply: SnapshotReply, or NotFound."""

    name: str


class Compare(Strict, frozen=True, tag=64):
    """Return whether a directory changed between two snapshots of it. Reply: Compared.

    For its owner and root. It also looks where the caller may not read.
    """

    since: str
    until: str
    after: tuple[int, bytes] = (0, b"")
    """`Compared.after` of the previous reply."""
    limit: int = 1024
    """As for Diff."""


class Compared(Lenient, frozen=True, tag=40):
    """The result of one part of the comparison."""

    changed: bool
    more: bool = False
    """Whether nothing has changed so far, and there is more to compare."""
    after: tuple[int, bytes] = (0, b"")


class ListSnapshots(Strict, frozen=True, tag=40):
    """List a page of snapshots, sorted by name. Reply: SnapshotsReply."""

    after: str = ""
    limit: int = 256


class ListViews(Strict, frozen=True, tag=41):
    """List a page of views, sorted by number. Reply: ViewsReply.

    The page includes dead views that still have dependents, but not the live tree.
    """

    after: int = 0
    limit: int = 256


HOLDERS_MAX = 16
"""Maximum number of clones and of backups listed for a snapshot. The counts include all of them."""


class SnapshotReply(Lenient, frozen=True, tag=17):
    """A snapshot."""

    snapshot: int
    name: str
    path: bytes
    view: int
    inode: int
    version: int
    created_wall_ns: int
    until_cluster_ns: int
    """End of its lease in cluster time; 0 if it does not expire."""
    automatic: bool
    """Whether a rollback, a merge or a schedule made it, or it is the base of a clone."""
    views: int
    """Number of views that it keeps."""
    clones: int
    """Number of its clones, including clones of other snapshots with the same contents."""
    cluster_ns: int
    """Cluster time of the reply."""
    alone_bytes: int = 0
    """Exclusive bytes: contents that only this snapshot shows. Its deletion frees less if copies
    share them, and more if they are the last of a pack. `fs.space()` has the exact figure."""
    backups: int = 0
    """Number of backups that keep the same version."""
    maker: int = 0
    """uid of its creator."""
    clone_paths: tuple[bytes, ...] = ()
    """Paths of up to 16 of those clones, if the caller may know them; empty for a removed one."""
    backup_names: tuple[str, ...] = ()
    """Names of up to 16 of those backups."""
    identity: tuple[int, int] = (0, 0)
    """(view, inode) of the directory; it stays the same after moves and rollbacks."""
    message: str = ""
    incomplete: tuple[int, ...] = ()
    """Its views that were incomplete, because a write-back mount had lost changes."""
    last_bytes: int = 0
    """Removed and overwritten contents that it shows, and no newer snapshot of its views does."""

    @property
    def path_text(self) -> str:
        """The path as `str`."""
        return text_of(self.path)

    @property
    def left_s(self) -> float | None:
        """Seconds of cluster time left until its lease ends; None if it does not expire."""
        if not self.until_cluster_ns:
            return None
        return max(0, self.until_cluster_ns - self.cluster_ns) / 1e9


class SnapshotsReply(Lenient, frozen=True, tag=18):
    """A page."""

    rows: tuple[SnapshotReply, ...]
    more: bool
    is_half_full: bool = False
    """The caller or the shard has half of the snapshots that it may have."""


class ViewReply(Lenient, frozen=True):
    """A view."""

    view: int
    root: int
    created: int
    created_wall_ns: int
    origin: int
    """The view from which it inherits; -1: none."""
    origin_version: int
    parent_view: int
    """The directory entry that leads to it is (parent_view, parent, name); -1: none."""
    parent: int
    name: bytes
    replaces: int
    """The view that a rollback replaced by it; -1: none."""
    dead: int
    """The version that ended it; 0: alive."""
    depth: int
    """Number of origins below it."""
    entries: int
    size_bytes: int
    """Sizes of all files in it."""
    path: bytes = b""
    """Its path in the live tree; empty: none."""
    origin_path: bytes = b""
    """The present path of its origin; empty: none."""
    identity: tuple[int, int] = (0, 0)
    """As in SnapshotReply."""
    cloned_view: int = -1
    """The view in the identity of the directory that it can be merged with; -1: none."""

    @property
    def path_text(self) -> str:
        """The path as `str`."""
        return text_of(self.path)


class ViewsReply(Lenient, frozen=True, tag=19):
    """A page."""

    rows: tuple[ViewReply, ...]
    more: bool
