"""The commands: every change to a namespace. Each `Command` creates one version.

Operations are encoded as tagged arrays, `[tag, field, ...]`. Tags are part of the log's format and
are never reused. `Atomic` cannot contain another `Atomic`, so operations never recurse.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import Annotated, ClassVar

from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.certificates import (
    RevokeCertificate,
)
from nokv.types.clients import ClientRecord, EvictClient
from nokv.types.copies import Copy, CopyRange, SetQuota
from nokv.types.damage import MarkDamaged
from nokv.types.delegations import Delegate, EndRecalls, Own
from nokv.types.encryption import SetKmsKey
from nokv.types.formats import (
    CLIENTS_FORMAT,
    CTIME_FORMAT,
    ETAG_FORMAT,
    LEADS_TO_FORMAT,
    MERGE_FORMAT,
    OWN_CHANGES_FORMAT,
    TOKEN_CLIENTS_FORMAT,
    UNCHANGED_FORMAT,
    WRITE_BACK_FORMAT,
    since,
)
from nokv.types.gc import ForgetPins
from nokv.types.inline import MoveClosed, MoveInline
from nokv.types.locks import CacheLock, CancelLock, ReclaimLocks, ReturnLock, SetLock, Unlock
from nokv.types.merges import Bring, BringStaged, Check, Refill
from nokv.types.moments import (
    ChangeHistory,
    GiveUpBodies,
    HoldMoment,
    RecordMoment,
    ReleaseMoment,
    SetHistory,
    TrimMoments,
)
from nokv.types.mount_caches import SetMountCaches
from nokv.types.runs import BeginWork, EndWork
from nokv.types.s3 import Prune
from nokv.types.schedules import RemoveSchedule, RunSchedule, SetSchedule
from nokv.types.shards import (
    AddShard,
    Displace,
    EndShard,
    EndTree,
    JoinShard,
    LeaveShard,
    MakeTree,
    Place,
    RemoveShard,
)
from nokv.types.sources import AddSource, Import, RemoveSource
from nokv.types.space import Repack
from nokv.types.streams import AfterCopy, SetKeep, SetStreaming
from nokv.types.tokens import (
    ContinueToken,
    CreateToken,
    ExtendToken,
    ForgetNamed,
    MakeScope,
    RevokeToken,
)
from nokv.types.trash import EmptyTrash, ExpireTrash, KeepTrash, RestoreTrash, Trash
from nokv.types.values import At, Caller, ChunkMap, Marks, Strict, Volume
from nokv.types.views import (
    Accept,
    Clone,
    CloneFirst,
    ExpireSnapshots,
    Flatten,
    Rollback,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotRenew,
    WorkspaceConvert,
    WorkspaceCreate,
)

COMMAND_FORMAT = 1

TIME_NOW = -1
"""A time with this value means the entry's wall clock (UTIME_NOW of utimensat(2))."""


class PublishMode(IntEnum):
    """How a publish treats the current body."""

    CREATE = 0
    """The name must be free (AlreadyExists)."""
    REPLACE = 1
    """Replaces the body of a regular file, or creates it."""
    REPLACE_GENERATION = 2
    """Like REPLACE, if the generation equals `if_generation` (GenerationMismatch); 0 means no body.
    """
    PATCH = 3
    """Rewrites the ranges covered by the chunks; the file must exist."""
    APPEND = 4
    """Appends at the end of the file as of this command."""
    FOLD = 5
    """Stores existing bytes again in fewer extents. Append-only files accept it.

    With `body`, contents and attributes remain as they are, and writes since `if_generation` too.
    Without `body`, it is a PATCH that needs the generation `if_generation`."""


class RenameFlag(IntFlag):
    """Flags of renameat2(2)."""

    NOREPLACE = 1
    EXCHANGE = 2


class XattrFlag(IntEnum):
    """Flags of setxattr(2)."""

    EITHER = 0
    CREATE = 1
    REPLACE = 2


class StageMode(IntEnum):
    """How a staged tree enters the namespace."""

    CREATE = 0
    """The name must be free."""
    REPLACE = 1
    """Replaces whatever has the name. A replaced directory keeps its inode and gets new contents.
    """


# ---------------------------------------------------------------- operations inside Atomic too


class Mkdir(Strict, frozen=True, tag=1):
    """mkdirat(2). Result: Made."""

    parent: At
    name: bytes
    mode: int
    """Permission bits."""
    umask: int = 0
    """Permission bits to clear, unless the parent has a default access control list, which replaces
    them."""


class Create(Strict, frozen=True, tag=2):
    """Create an empty regular file; the name must be free. Result: Made."""

    parent: At
    name: bytes
    mode: int
    umask: int = 0


class BulkCreate(Strict, frozen=True, tag=3):
    """Create empty regular files of one mode in one parent, all or none. Result: MadeMany."""

    parent: At
    names: tuple[bytes, ...]
    """Distinct, at most BULK_NAMES_MAX."""
    mode: int
    umask: int = 0


class Mknod(Strict, frozen=True, tag=4):
    """mknod(2): FIFO, socket, device or regular file. Devices need uid 0. Result: Made."""

    parent: At
    name: bytes
    mode: int
    """With the type bits."""
    rdev: int = 0
    umask: int = 0


class Symlink(Strict, frozen=True, tag=5):
    """symlink(2). Result: Made."""

    parent: At
    name: bytes
    target: bytes


class Link(Strict, frozen=True, tag=6):
    """linkat(2): add a name to a file that is not a directory. Result: Made."""

    source: At
    parent: At
    name: bytes


class Unlink(Strict, frozen=True, tag=7):
    """Remove a file or link. Result: Done."""

    parent: At
    name: bytes


class Rmdir(Strict, frozen=True, tag=8):
    """Remove an empty directory. Result: Done."""

    parent: At
    name: bytes


class Rename(Strict, frozen=True, tag=9):
    """renameat2(2). Result: Done."""

    source: At
    source_name: bytes
    target: At
    target_name: bytes
    flags: int = 0


class SetAttr(Strict, frozen=True, tag=10):
    """chmod, chown, utimensat, truncate and inode flags.

    None leaves a field unchanged. Result: Made.
    """

    target: At
    mode: int | None = None
    """Permission bits (07777)."""
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    """TIME_NOW means the entry's time."""
    mtime_ns: int | None = None
    flags: int | None = None
    ctime_ns: Annotated[int, since(CTIME_FORMAT)] = 0
    """As for Publish."""


class SetXattr(Strict, frozen=True, tag=11):
    """setxattr(2). Result: Done."""

    target: At
    name: bytes
    value: bytes
    flags: int = 0


class RemoveXattr(Strict, frozen=True, tag=12):
    """removexattr(2). Result: Done."""

    target: At
    name: bytes


class SetEtag(Strict, frozen=True, tag=28):
    """Label the contents of a regular file, until they change. Result: Done."""

    SINCE: ClassVar[int] = ETAG_FORMAT

    target: At
    etag: str


class Publish(Strict, frozen=True, tag=13):
    """Make an uploaded body visible as a new generation. Result: Published.

    An empty `name` addresses the file by `parent` itself (a handle), which then must exist.
    """

    parent: At
    name: bytes
    publish_mode: int
    mode: int
    """Permission bits of a new file."""
    size: int
    """CREATE, REPLACE: the size. PATCH: the minimum size afterwards. APPEND: the number of appended
    bytes. FOLD: at least the end of the last extent."""
    upload: int
    """The session's upload with the objects; 0 if every extent is inline."""
    chunks: tuple[ChunkMap, ...]
    if_generation: int = 0
    """REPLACE_GENERATION: the expected generation. FOLD with `body`: the version at which the
    client read the map of the chunks."""
    sha256: bytes = b""
    mtime_ns: int = TIME_NOW
    umask: int = 0
    clear_set_id: Annotated[bool, since(3)] = False
    """Clear the set-id bits of an existing file, as a write by another user than root does."""
    body: Annotated[int, since(3)] = 0
    """FOLD: the body that the client read. The file is then given by its handle."""
    ctime_ns: Annotated[int, since(CTIME_FORMAT)] = 0
    """When a program made this change of an existing file; 0: at the entry's time."""


class ClearRange(Strict, frozen=True, tag=21):
    """Make a range of a regular file read as zeros. Result: Published.

    As fallocate(2) with PUNCH_HOLE and KEEP_SIZE.
    """

    SINCE: ClassVar[int] = 3

    target: At
    offset: int
    length: int
    clear_set_id: bool = False
    """As for Publish."""


class Pack(Strict, frozen=True, tag=22):
    """Declare an object that holds the bodies of several files. Result: Done.

    The `PublishPacked` operations that follow in the same `Atomic` publish these files. Without
    one, the upload remains unpublished.
    """

    SINCE: ClassVar[int] = 3

    upload: int
    """The session's upload whose only object is the pack: chunk, block and piece 0."""
    length: int
    """Bytes of the object, at most BLOCK_BYTES."""
    sums: bytes
    """As for ObjectPart."""


class PublishPacked(Strict, frozen=True, tag=23):
    """Publish a whole body that is a part of a pack. Result: Published.

    The other fields are those of `Publish`. Modes: CREATE, REPLACE, REPLACE_GENERATION.
    """

    SINCE: ClassVar[int] = 3

    parent: At
    name: bytes
    publish_mode: int
    mode: int
    size: int
    """At least 1."""
    upload: int
    """The upload of a `Pack` earlier in the same `Atomic`."""
    offset: int
    """Position of the body's first byte in the pack."""
    if_generation: int = 0
    sha256: bytes = b""
    mtime_ns: int = TIME_NOW
    umask: int = 0


class StageSwap(Strict, frozen=True, tag=14):
    """Make a staged tree or file visible under a name, atomically. Result: Published."""

    view: int
    stage: int
    """The staged root's inode."""
    parent: At
    name: bytes
    stage_mode: int
    trash: Annotated[bool, since(2)] = False
    """REPLACE: move the replaced tree to the trash instead of deleting it."""


class RemoveTree(Strict, frozen=True, tag=15):
    """Detach a whole tree and reap it in the background. Result: Done.

    The caller needs write permission for the directory and must own it, or be root (NotPermitted).
    The permissions of the tree below it are not checked.
    """

    parent: At
    name: bytes


InnerOp = (
    Mkdir
    | Create
    | BulkCreate
    | Mknod
    | Symlink
    | Link
    | Unlink
    | Rmdir
    | Rename
    | SetAttr
    | SetXattr
    | RemoveXattr
    | SetEtag
    | Prune
    | Publish
    | Pack
    | PublishPacked
    | ClearRange
    | StageSwap
    | RemoveTree
    | Copy
    | CopyRange
    | SetQuota
    | Trash
    | RestoreTrash
    | CloneFirst
    | Import
)


# ---------------------------------------------------------------- operations that stand alone


class Atomic(Strict, frozen=True, tag=32):
    """Run all of the operations or none, each with its own version. Result: AtomicDone."""

    ops: tuple[InnerOp, ...]
    published: Annotated[At | None, since(MERGE_FORMAT)] = None
    """A directory whose log records the command as a publish."""


class StageBegin(Strict, frozen=True, tag=33):
    """Create a hidden root that only this session can use. Result: Made."""

    view: int
    mode: int
    """With the type bits, which must be those of a directory or a regular file."""
    parent: At | None = None
    """The directory that the tree will enter. Its quotas are then checked while the tree is built.
    """
    name: bytes = b""
    """The name that the tree will get there. Another tree may have it until then."""


class StageDrop(Strict, frozen=True, tag=34):
    """Discard a staged tree, which is then reaped. Result: Done."""

    view: int
    stage: int


class OpenSession(Strict, frozen=True, tag=35):
    """Open a session. Result: SessionOpened.

    A repeated command with the same nonce returns the same session.
    """

    nonce: bytes
    """16 random bytes."""
    ttl_ns: int
    sessions_max: Annotated[int, since(TOKEN_CLIENTS_FORMAT)] = 0
    """The limit for the caller's token, which the leader sets; 0: SESSIONS_PER_TOKEN_MAX."""
    client: Annotated[ClientRecord | None, since(CLIENTS_FORMAT)] = None
    """The leader sets it."""


class ExpireSession(Strict, frozen=True, tag=36):
    """End a session. Its own client sends this, or the leader after the time to live."""

    target: int


class LeaseUploads(Strict, frozen=True, tag=37):
    """Reserve upload numbers. Result: Leased."""

    count: int


class PinView(Strict, frozen=True, tag=38):
    """Keep the view readable as it was before this command. Result: Pinned.

    The pin belongs to the session and is released with it.
    """

    view: int
    below: Annotated[bool, since(4)] = False
    """Also pin the views below it. They are released together."""


class UnpinView(Strict, frozen=True, tag=39):
    """Release a pin; data that only it held is reaped. Result: Done."""

    view: int
    version: int
    pin: int
    below: Annotated[bool, since(4)] = False
    """As in the PinView."""


class CreateBackup(Strict, frozen=True, tag=40):
    """Hold the volume's state after this command's entry for a backup. Result: Done.

    The result's version is the backup's id. The backup is discarded if its session ends before
    `FinishBackup`.
    """

    name: str
    node: int
    """The node that serves the image."""
    keep_ns: int
    """Retention, in cluster time."""
    where: str
    cluster: str
    slot: int = 0
    """Time of a scheduled backup, in ms since 1970. It must be greater than the slots of all
    earlier backups, except discarded incomplete ones (AlreadyExists), and not later than the
    entry's wall clock (InvalidArgument)."""


class FinishBackup(Strict, frozen=True, tag=41):
    """Record that a backup is stored completely. Result: Done."""

    backup: int
    size_bytes: int
    digest: bytes


class EndBackup(Strict, frozen=True, tag=42):
    """End a backup; with `release`, also release the data that it held. Result: Done."""

    backup: int
    release: bool = False


class AdoptVolume(Strict, frozen=True, tag=43):
    """Declare that no other cluster of this volume exists any more. Result: Done."""


# ---------------------------------------------------------------- write-back; for uid 0 and tokens


class DelegateWrites(Strict, frozen=True, tag=93):
    """Make this session the only writer of a view. Result: WritesDelegated."""

    SINCE: ClassVar[int] = WRITE_BACK_FORMAT

    root: At
    """The root of a view other than the live tree."""
    inodes: int
    """How many inode numbers to grant; at most INODES_MAX."""
    clear: bool = False
    """Remove the mark of an incomplete view."""


class NewInode(Strict, frozen=True):
    """The attributes that the holder has chosen for an inode."""

    inode: int
    """A granted number, above all that were used before."""
    uid: int
    gid: int
    atime_ns: int
    ctime_ns: int


class Step(Strict, frozen=True):
    """One change of a batch."""

    time_ns: int
    """Replaces the wall clock of the entry."""
    op: InnerOp
    """Mkdir, Create, Symlink, Link, Unlink, Rmdir, Rename, SetAttr, Publish, Pack or PublishPacked.
    Its addresses are inodes of the view, without a path."""
    new: NewInode | None = None
    """Given exactly if the operation makes an inode."""


class Replay(Strict, frozen=True, tag=94):
    """Apply all steps or none, and make this session the holder. Result: Replayed."""

    SINCE: ClassVar[int] = WRITE_BACK_FORMAT

    root: At
    token: int
    number: int
    """Batches count from 1. With the number of the last one, no step is applied."""
    steps: tuple[Step, ...]


class ReturnWrites(Strict, frozen=True, tag=95):
    """End a write delegation, if it still has this token. Result: Done."""

    SINCE: ClassVar[int] = WRITE_BACK_FORMAT

    root: At
    token: int
    lost: bool = False
    """Mark the view as incomplete, with any token."""


# ---------------------------------------------------------------- merges

MergeStep = (
    Bring
    | BringStaged
    | Refill
    | Link
    | Rename
    | Unlink
    | Rmdir
    | RemoveTree
    | SetAttr
    | SetXattr
    | RemoveXattr
)


class Merge(Strict, frozen=True, tag=96):
    """Change a directory by all steps or none, if the checks hold. Result: Merged.

    It also keeps snapshots for an undo, moves the clone's base, and adds a record to the log.
    """

    SINCE: ClassVar[int] = MERGE_FORMAT

    seen: str
    """The snapshot of the target that the steps were planned with."""
    source: str
    """A snapshot of the source, which becomes the clone's base; empty for an undo."""
    checks: tuple[Check, ...]
    steps: tuple[MergeStep, ...]
    keep_ns: int
    """Lease of the snapshots for an undo."""
    message: str = ""
    undoes: int = 0
    """The id of the merge to reverse."""
    replacement: str = ""
    """Instead of steps: a snapshot of a copy of `seen`, which the target takes as in `Accept`."""
    force: bool = False
    """Merge the source even if it is incomplete (NotPermitted otherwise)."""
    ignored: tuple[bytes, ...] = ()
    """Patterns of what the merge has left out, which merges in the other direction must know."""
    dry_run: Annotated[bool, since(19)] = False
    """Fail with DryRunPassed instead of succeeding."""
    start: Annotated[str, since(19)] = ""
    """As in `GetSides`, for a merge into a clone that the caller has made."""
    staged: Annotated[tuple[tuple[int, int], ...], since(19)] = ()
    """The first and last version of the commands that have built its new directories."""
    guards_git: Annotated[bool, since(24)] = False
    """The client has handled `.git` safely. A sandboxed source needs this or `force`."""
    chown: Annotated[bool, since(24)] = False
    """The inodes that it brings pass to the target's owner, and lose their set-id bits."""


class MergeSteps(Strict, frozen=True, tag=97):
    """Apply steps and nothing else, to prepare a large merge. Result: Done."""

    SINCE: ClassVar[int] = MERGE_FORMAT

    source: str
    """The snapshot that the steps copy from."""
    steps: tuple[MergeStep, ...]
    dry_run: Annotated[bool, since(19)] = False
    """It prepares a dry run, so it leaves the source's inode numbers to the real merge."""
    chown_to: Annotated[str, since(24)] = ""
    """`Merge.seen`, if the merge has `chown`."""


# ---------------------------------------------------------------- internal: leader and worker only


class InitVolume(Strict, frozen=True, tag=64):
    """Initialise a new cluster: volume, root directory and owner epoch. Result: Done."""

    volume: Volume
    owner_epoch: int
    """High 32 bits of every session id. A restore chooses a new one."""
    mode: int = 0o755
    uid: int = 0
    gid: int = 0
    shard: Annotated[int, since(5)] = 0
    """The number of the shard that begins here."""


class SessionMarks(Strict, frozen=True, tag=65):
    """Store the session progress that changed since the last command. Result: Done."""

    frames: tuple[Marks, ...]


class Reap(Strict, frozen=True, tag=66):
    """Do one bounded step of background work. Result: Reaped."""

    limit: int
    """Maximum number of records that this step removes."""


class Collected(Strict, frozen=True, tag=67):
    """Record that the objects of these drop rows were deleted from the store. Result: Reaped.

    The rows are those returned by `GetDrops`, so a repeated command has no further effect.
    """

    drops: tuple[tuple[int, int], ...]
    """(drop row, last chunk whose objects were deleted)."""


class Swept(Strict, frozen=True, tag=68):
    """Record that a full listing found no objects of an expired session's uploads. Result: Done.

    Removes the session's tombstone if it is old enough and the listing began after the session had
    been dead for the grace period. Any PUT in flight when the session died has ended by then.
    """

    target: int
    begun_cluster_ns: int
    """Cluster time read before the listing began."""
    grace_ns: int = 0
    """The collector's grace period (`worker.grace_ms`)."""


class Checkpoint(Strict, frozen=True, tag=69):
    """Make every replica commit exactly here and digest its state. Result: Done."""

    number: int


class TrimEvents(Strict, frozen=True, tag=70):
    """Delete the event records whose key is below this version. Result: Reaped."""

    below: int
    limit: int


class RaiseFormat(Strict, frozen=True, tag=71):
    """Raise the state format after all members support it. Result: Done."""

    format: int


class ReserveNames(Strict, frozen=True, tag=76):
    """Create the directory `/.nokv`, unless the name is taken. Result: Done."""

    SINCE: ClassVar[int] = 4


class RestoreVolume(Strict, frozen=True, tag=72):
    """End the silence of a restored volume and set a new owner epoch. Result: Done."""

    owner_epoch: int


Op = (
    Mkdir
    | Create
    | BulkCreate
    | Mknod
    | Symlink
    | Link
    | Unlink
    | Rmdir
    | Rename
    | SetAttr
    | SetXattr
    | RemoveXattr
    | SetEtag
    | Prune
    | Publish
    | Pack
    | PublishPacked
    | ClearRange
    | StageSwap
    | RemoveTree
    | Copy
    | CopyRange
    | SetQuota
    | Trash
    | RestoreTrash
    | Atomic
    | StageBegin
    | StageDrop
    | OpenSession
    | ExpireSession
    | LeaseUploads
    | PinView
    | UnpinView
    | CreateBackup
    | FinishBackup
    | EndBackup
    | AdoptVolume
    | SnapshotCreate
    | SnapshotRenew
    | SnapshotDelete
    | Clone
    | CloneFirst
    | WorkspaceCreate
    | Rollback
    | Accept
    | EmptyTrash
    | KeepTrash
    | SetLock
    | Unlock
    | CancelLock
    | CacheLock
    | ReturnLock
    | ReclaimLocks
    | AddShard
    | RemoveShard
    | JoinShard
    | LeaveShard
    | EndShard
    | Place
    | Displace
    | MakeTree
    | EndTree
    | InitVolume
    | SessionMarks
    | Reap
    | Collected
    | Swept
    | Checkpoint
    | TrimEvents
    | RaiseFormat
    | ReserveNames
    | RestoreVolume
    | ExpireSnapshots
    | Flatten
    | ExpireTrash
    | Delegate
    | EndRecalls
    | DelegateWrites
    | Replay
    | ReturnWrites
    | Merge
    | MergeSteps
    | WorkspaceConvert
    | MakeScope
    | CreateToken
    | RevokeToken
    | RevokeCertificate
    | EvictClient
    | BeginSecretChange
    | FinishSecretChange
    | ExtendToken
    | ContinueToken
    | ForgetNamed
    | Import
    | AddSource
    | RemoveSource
    | SetKmsKey
    | SetMountCaches
    | SetSchedule
    | RemoveSchedule
    | RunSchedule
    | SetStreaming
    | SetKeep
    | AfterCopy
    | ForgetPins
    | Repack
    | MoveInline
    | MoveClosed
    | MarkDamaged
    | BeginWork
    | EndWork
    | SetHistory
    | RecordMoment
    | TrimMoments
    | GiveUpBodies
    | HoldMoment
    | ReleaseMoment
    | ChangeHistory
)

INTERNAL_OPS: tuple[type[Strict], ...] = (
    InitVolume,
    SessionMarks,
    Reap,
    Collected,
    Swept,
    ForgetNamed,
    ForgetPins,
    Checkpoint,
    TrimEvents,
    RaiseFormat,
    ReserveNames,
    RestoreVolume,
    ExpireSnapshots,
    Flatten,
    ExpireTrash,
    EndShard,
    EndRecalls,
    TrimMoments,
    GiveUpBodies,
    RunSchedule,
)
"""Accepted only from the node itself and its worker."""

OPERATOR_OPS: tuple[type[Strict], ...] = (
    EvictClient,
    RevokeCertificate,
    BeginSecretChange,
    FinishSecretChange,
    CreateBackup,
    FinishBackup,
    EndBackup,
    AdoptVolume,
    AddShard,
    RemoveShard,
    JoinShard,
    LeaveShard,
    Place,
    Displace,
    MakeTree,
    EndTree,
    MakeScope,
    CreateToken,
    RevokeToken,
    ExtendToken,
    AddSource,
    RemoveSource,
    SetKmsKey,
    SetMountCaches,
    SetHistory,
    RecordMoment,
    SetStreaming,
    SetKeep,
    Repack,
    MoveInline,
)
"""Accepted only from clients that have the admin secret."""

SHRINKING_OPS: tuple[type[Strict], ...] = (
    EvictClient,
    RevokeCertificate,
    BeginSecretChange,
    FinishSecretChange,
    Unlink,
    Rmdir,
    Prune,
    RemoveTree,
    StageDrop,
    OpenSession,
    ExpireSession,
    UnpinView,
    FinishBackup,
    EndBackup,
    SessionMarks,
    Reap,
    Collected,
    Swept,
    ForgetNamed,
    ForgetPins,
    ExtendToken,
    ContinueToken,
    TrimEvents,
    Checkpoint,
    RestoreVolume,
    SnapshotDelete,
    RemoveSchedule,
    ExpireSnapshots,
    EmptyTrash,
    ExpireTrash,
    Unlock,
    CancelLock,
    ReturnLock,
    ReclaimLocks,
    Displace,
    EndTree,
    EndRecalls,
    EndWork,
    ReturnWrites,
    RevokeToken,
    SetStreaming,
    SetKeep,
    SetHistory,
    TrimMoments,
    GiveUpBodies,
    HoldMoment,
    ReleaseMoment,
    ChangeHistory,
    AfterCopy,
)
"""Accepted even if the disk is nearly full. Clients need a session to remove anything."""


def is_shrinking(op: Op) -> bool:
    """Whether a command is accepted even if the disk is nearly full."""
    if isinstance(op, Replay):
        return all(isinstance(step.op, SHRINKING_OPS) for step in op.steps)
    if isinstance(op, Atomic):
        return all(map(is_shrinking, op.ops))
    return isinstance(op, SHRINKING_OPS)


# ---------------------------------------------------------------- predicates


class Exists(Strict, frozen=True, tag=1):
    """The address resolves to an inode."""

    at: At


class Absent(Strict, frozen=True, tag=2):
    """The address does not resolve."""

    at: At


class VersionIs(Strict, frozen=True, tag=3):
    """The inode's record was last changed by this version."""

    at: At
    version: int


class GenerationIs(Strict, frozen=True, tag=4):
    """The file's current body was published by this version."""

    at: At
    generation: int


class Unchanged(Strict, frozen=True, tag=5):
    """The directory and everything below it are as in this snapshot of it."""

    SINCE: ClassVar[int] = UNCHANGED_FORMAT

    at: At
    snapshot: str


class LeadsTo(Strict, frozen=True, tag=6):
    """The address resolves to this inode, even if the caller may not search its directories."""

    SINCE: ClassVar[int] = LEADS_TO_FORMAT

    at: At
    view: int
    inode: int


Predicate = Exists | Absent | VersionIs | GenerationIs | Unchanged | LeadsTo


class Command(Strict, frozen=True):
    """One command of the log."""

    format: int
    """COMMAND_FORMAT."""
    session: int
    """0 for `OpenSession` and internal commands, which have no sequence number."""
    seq: int
    """Unique in the session, ascending from 1. A retry repeats it."""
    acked: int
    """The client has received all results up to this sequence number, so the server can drop them.
    """
    caller: Caller
    op: Op
    predicates: tuple[Predicate, ...] = ()
    own: Annotated[Own | None, since(OWN_CHANGES_FORMAT)] = None
