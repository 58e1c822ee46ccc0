"""The reads. Each is a pure function of the state, current or at a pinned version."""

from __future__ import annotations

from typing import Annotated

from nokv.types.admin_secrets import AdminSecrets, GetAdminSecrets
from nokv.types.certificates import (
    ListRevoked,
    RevokedReply,
)
from nokv.types.clients import ListLocks, LocksReply
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.damage import DamagedReply, ListDamaged
from nokv.types.delegations import DelegationReply, GetDelegation
from nokv.types.diffs import Diff, DiffReply, History, HistoryReply
from nokv.types.formats import (
    FOREIGN_FORMAT,
    NAME_LEASES_FORMAT,
    RETENTION_FORMAT,
    S3_FORMAT,
    since,
)
from nokv.types.gc import (
    EndedPinsReply,
    GetPendingDrops,
    GetWaiting,
    ListEndedPins,
    ListWaitingSessions,
    PendingDropsReply,
    WaitingReply,
    WaitingSessionsReply,
)
from nokv.types.inline import InlineReply, ListInline
from nokv.types.locks import LockConflict, LocksWaited, TestLock, WaitLocks
from nokv.types.logs import FindMerge, LogReply, ReadLog
from nokv.types.merges import (
    ChangesReply,
    CompareFiles,
    FilesCompared,
    FindChanges,
    GetSides,
    ListNodes,
    NodesReply,
    ReadNodes,
    SidesReply,
)
from nokv.types.moments import (
    GetHistorySetting,
    HistorySetting,
    ListMoments,
    ListRetained,
    MomentsReply,
    RetainedReply,
)
from nokv.types.runs import GetWork, WorkReply
from nokv.types.schedules import ListSchedules, SchedulesReply
from nokv.types.shards import ListPlaced, PlacedReply, Route, Routed
from nokv.types.sources import (
    FindForeign,
    FindImported,
    ForeignReply,
    ImportedReply,
    ListSources,
    SourcesReply,
)
from nokv.types.space import HoldsReply, ListHolds, ListPins, PinsReply
from nokv.types.streams import Retention
from nokv.types.tokens import (
    FindScopes,
    GetTokens,
    ListNamed,
    ListTokens,
    NamedReply,
    ScopesReply,
    TokensReply,
)
from nokv.types.trash import ListTrash, TrashPage
from nokv.types.values import At, Attr, Lenient, StoredChunk, Strict
from nokv.types.views import (
    Compare,
    Compared,
    GetSnapshot,
    ListSnapshots,
    ListViews,
    SnapshotReply,
    SnapshotsReply,
    ViewsReply,
)
from nokv.types.write_back import GetWriteBack, WriteBackReply

PRESENT = 0
"""As `at_version`: read the current state."""

UNCOUNTED = -1
"""As `DirEntry.hole_bytes`: the page has too many large files. `GetAttr` counts the holes."""


class GetAttr(Strict, frozen=True, tag=1):
    """Return the attributes of an address. Reply: AttrReply."""

    at: At
    at_version: int = PRESENT


class Lookup(Strict, frozen=True, tag=2):
    """Look up a name in a directory without following a symbolic link. Reply: AttrReply."""

    parent: At
    name: bytes
    at_version: int = PRESENT
    map_bytes: Annotated[int, since(3)] = 0
    """If not 0, the reply for a regular file also has the caller's permissions. If they include R,
    it has the whole map, unless the records of the map are larger than this."""
    path: Annotated[At | None, since(3)] = None
    """Another address of the directory, by which the caller found it earlier. If it leads elsewhere
    now, an absent name is Stale. With `map_bytes`, the reply has no map then."""
    foreign: Annotated[bool, since(FOREIGN_FORMAT)] = False
    """As for BodyMap. Without it, the reply omits a map with foreign extents."""
    lease: Annotated[bool, since(NAME_LEASES_FORMAT)] = False
    """Whether to lease the name for NAME_LEASE_S. `parent` must have no path."""


class ReadLink(Strict, frozen=True, tag=3):
    """readlink(2). Reply: BytesReply."""

    at: At
    at_version: int = PRESENT


class ReadDir(Strict, frozen=True, tag=4):
    """Return a page of a directory, sorted by the bytes of the names. Reply: DirPage.

    An entry that exists during the whole listing is returned exactly once, even if others change
    between the pages.
    """

    at: At
    after: bytes = b""
    """The last name of the previous page; empty for the first page."""
    limit: int = 1024
    plus: bool = False
    """With attributes (readdirplus)."""
    at_version: int = PRESENT
    for_s3: Annotated[bool, since(S3_FORMAT)] = False
    """With `plus`: set `DirEntry.has_keys`."""


class ScanDir(Strict, frozen=True, tag=60):
    """Return a page like ReadDir with `plus`, and what the caller may do. Reply: DirPage."""

    at: At
    after: bytes = b""
    limit: int = 1024
    at_version: int = PRESENT


class BodyMap(Strict, frozen=True, tag=5):
    """Return the chunks in a range of a regular file. Reply: BodyMapReply."""

    at: At
    offset: int
    length: int
    at_version: int = PRESENT
    session: int = 0
    """The session of a reader with leases, so that it can still read a leased old body."""
    body: int = 0
    """With `session`: the body of a lease, as of `lease_version`; 0 reads the current body."""
    lease_version: int = 0
    """With `body`: the version of the lease. A session may have several leases for one body."""
    foreign: Annotated[bool, since(FOREIGN_FORMAT)] = False
    """The client can read foreign extents. A released one would take them for other bytes, so
    without this they are NotSupported."""


class BodyMaps(Strict, frozen=True, tag=59):
    """Return the whole maps of several regular files. Reply: BodyMapsReply."""

    files: tuple[At, ...]
    """1 to MAPS_MAX."""
    at_version: int = PRESENT
    foreign: Annotated[bool, since(FOREIGN_FORMAT)] = False
    """As for BodyMap."""


class GetGenerations(Strict, frozen=True, tag=221):
    """Return the current generations of several files. Reply: GenerationsReply."""

    files: tuple[At, ...]
    """1 to GENERATIONS_MAX."""


class GetXattr(Strict, frozen=True, tag=6):
    """getxattr(2). Reply: BytesReply."""

    at: At
    name: bytes
    at_version: int = PRESENT


class ListXattr(Strict, frozen=True, tag=7):
    """listxattr(2). Reply: NamesReply."""

    at: At
    at_version: int = PRESENT


class StatFs(Strict, frozen=True, tag=8):
    """Return the totals of the whole volume in O(1). Reply: StatFsReply."""


class GetUsage(Strict, frozen=True, tag=9):
    """Return exact totals of the tree below a directory in O(1). Reply: UsageReply."""

    at: At
    at_version: int = PRESENT


class ReadEvents(Strict, frozen=True, tag=10):
    """Return the events after the cursor. Reply: EventsReply, or CursorTooOld."""

    cursor: int
    limit: int = 256
    """Maximum number of event records."""


class ReadEventsBelow(Strict, frozen=True, tag=61):
    """Return the events below a directory, and the inodes that they name. Reply: EventsReply."""

    root: At
    cursor: int
    limit: int = 256
    """Maximum number of event records."""


class GetSession(Strict, frozen=True, tag=11):
    """Return a session's record. Reply: SessionReply."""

    session: int


class Access(Strict, frozen=True, tag=12):
    """access(2) for the caller. Reply: AttrReply, or PermissionDenied."""

    at: At
    mask: int
    """R_OK | W_OK | X_OK."""
    at_version: int = PRESENT


class GetDrops(Strict, frozen=True, tag=32):
    """Return drop rows that can be collected, with the objects to delete. Reply: DropsReply."""

    after: int
    limit: int
    grace_ns: int
    history: Annotated[bool, since(3)] = False
    """Return only old chunk records with which no object ends. They need no grace period."""
    retention: Annotated[Retention, since(RETENTION_FORMAT)] = Retention()


class ListSessions(Strict, frozen=True, tag=33):
    """List sessions and tombstones, sorted by id. Reply: SessionsReply."""

    after: int
    limit: int
    above: int = 0
    """If not 0, start with session `after` and return only its ranges beyond this upload."""


class GetPending(Strict, frozen=True, tag=34):
    """Return the amount of pending background work. Reply: PendingReply."""


class ListBodies(Strict, frozen=True, tag=35):
    """List live and historic chunk records in key order, for `nokv fsck`. Reply: BodiesReply."""

    after: bytes
    limit: int
    view: int = -1
    """If not -1, only the live records that belong to this view."""


class GetVolume(Strict, frozen=True, tag=36):
    """Return the volume record. Reply: VolumeReply."""


class ListBackups(Strict, frozen=True, tag=37):
    """List all backups. Reply: BackupsReply."""


class GetOrigin(Strict, frozen=True, tag=38):
    """Return whether and from what the volume was restored. Reply: OriginReply."""


Read = (
    GetAttr
    | Lookup
    | ReadLink
    | ReadDir
    | ScanDir
    | BodyMap
    | BodyMaps
    | GetGenerations
    | ListLocks
    | GetXattr
    | ListXattr
    | StatFs
    | GetUsage
    | ReadEvents
    | ReadEventsBelow
    | GetSession
    | Access
    | GetDrops
    | ListSessions
    | GetPending
    | ListBodies
    | GetVolume
    | ListBackups
    | GetOrigin
    | GetSnapshot
    | ListSnapshots
    | ListSchedules
    | Compare
    | ListViews
    | GetQuota
    | ListTrash
    | Diff
    | History
    | TestLock
    | WaitLocks
    | GetPendingDrops
    | GetWaiting
    | ListWaitingSessions
    | Route
    | ListPlaced
    | GetDelegation
    | GetWriteBack
    | GetSides
    | FindChanges
    | ReadNodes
    | ListNodes
    | CompareFiles
    | ReadLog
    | FindMerge
    | GetTokens
    | ListTokens
    | ListRevoked
    | GetAdminSecrets
    | ListNamed
    | ListEndedPins
    | FindScopes
    | ListSources
    | FindForeign
    | ListHolds
    | GetWork
    | ListPins
    | ListInline
    | FindImported
    | ListDamaged
    | ListMoments
    | ListRetained
    | GetHistorySetting
)

OPERATOR_READS: tuple[type[Strict], ...] = (
    GetTokens,
    ListTokens,
    ListInline,
    ListRevoked,
    GetAdminSecrets,
)
"""Answered only for clients that have the admin secret."""


# ---------------------------------------------------------------- replies


class AttrReply(Lenient, frozen=True, tag=1):
    """One inode."""

    attr: Attr
    access: int = 0
    """With `Lookup.map_bytes`: which of R_OK, W_OK and X_OK the caller has."""
    chunks: tuple[ChunkAt, ...] | None = None
    """With `Lookup.map_bytes`: the whole map of the file."""
    moved: bool = False
    """With `Lookup.map_bytes`: whether `Lookup.path` leads elsewhere."""
    hole_bytes: int = 0
    """With `GetAttr` and `Lookup`: at least so many bytes of the file are in holes."""
    is_original: bool = False
    """With `GetAttr`: it is a directory whose contents were never replaced as a whole."""
    is_leased: bool = False
    """With `Lookup.lease`. Only the leader grants it."""


class BytesReply(Lenient, frozen=True, tag=2):
    """A link's target or an attribute's value."""

    data: bytes


class NamesReply(Lenient, frozen=True, tag=3):
    """Names of extended attributes, in order."""

    names: tuple[bytes, ...]


class DirEntry(Lenient, frozen=True):
    """One name of a directory."""

    name: bytes
    inode: int
    file_type: int
    """FileType."""
    view: int
    attr: Attr | None = None
    access: int = 0
    """With `ScanDir`: which of R_OK, W_OK and X_OK the caller has."""
    xattr_bytes: int = 0
    """With `ScanDir`: the length of the names of its extended attributes."""
    hole_bytes: int = 0
    """With `attr`: as in `AttrReply`, or UNCOUNTED."""
    has_keys: bool | None = None
    """With `for_s3`: whether S3 shows this directory; None if a short search cannot decide."""


class DirPage(Lenient, frozen=True, tag=4):
    """One page of a listing."""

    entries: tuple[DirEntry, ...]
    more: bool
    directory: Attr
    after: bytes
    """Cursor of the next page."""
    access: int = 0
    """With `ScanDir`: the caller's permissions for the directory."""


class ChunkAt(Lenient, frozen=True):
    """One chunk of a body."""

    index: int
    chunk: StoredChunk


class BodyMapReply(Lenient, frozen=True, tag=5):
    """The file's attributes, and the stored chunks of the range."""

    attr: Attr
    chunks: tuple[ChunkAt, ...]
    next_chunk: int
    """The first chunk that did not fit the reply; 0 if the reply is complete."""


class BodyMapsReply(Lenient, frozen=True, tag=37):
    """The maps of the first files of the request: at least one, and as many as fit."""

    maps: tuple[BodyMapReply | None, ...]
    """None: the file cannot be read. BodyMap returns the reason."""


class GenerationsReply(Lenient, frozen=True, tag=221):
    """The generations, in the order of the request."""

    generations: tuple[int, ...]
    """0 if the file has never had contents, or if GetAttr fails."""


class StatFsReply(Lenient, frozen=True, tag=6):
    """Totals of the volume, with staged files, and without those that views have inherited."""

    files: int
    """Inodes of every type."""
    bytes: int
    """Sizes of all files and symbolic links."""


class UsageReply(Lenient, frozen=True, tag=7):
    """Exact totals below a directory. A file with several names counts once per name."""

    entries: int
    bytes: int


class Event(Lenient, frozen=True):
    """One change. `chain` and `to_chain` list the ancestors from the parent to the root."""

    version: int
    kind: int
    """EventKind."""
    view: int
    chain: tuple[int, ...]
    name: bytes
    inode: int
    to_chain: tuple[int, ...]
    to_name: bytes
    size: int
    generation: int
    session: int
    seq: int
    names: tuple[bytes, ...]
    """The names of a bulk create; their inode numbers count up from `inode`."""
    wall_ns: int
    inode_view: int = 0
    """View of `inode`; differs from `view` if the name is a graft."""
    other: tuple[int, int] | None = None
    """For an exchange: the (view, inode) that the target name had."""
    kept_bytes: int = 0
    """For a publish: the first bytes of the file that it did not change. For an append, that is
    where it began."""
    by: str = ""
    """The name of the token that made the change; empty without one."""


class SeenInode(Lenient, frozen=True):
    """An inode and what the caller may do with it."""

    attr: Attr
    access: int
    """Which of R_OK, W_OK and X_OK the caller has."""
    xattr_bytes: int
    """Length of the names of its extended attributes."""


class EventsReply(Lenient, frozen=True, tag=8):
    """Events of complete records.

    The next cursor is the last record's key or the current version.
    """

    events: tuple[Event, ...]
    cursor: int
    more: bool
    root: SeenInode | None = None
    """With `ReadEventsBelow`: that directory."""
    inodes: tuple[SeenInode, ...] = ()
    """With `ReadEventsBelow`: the present state of all inodes that the events name and that still
    have a name below the root."""


class SessionReply(Lenient, frozen=True, tag=9):
    """A session, or its tombstone."""

    session: int
    alive: bool
    ttl_ns: int
    opened: int
    acked: int
    watermark: int
    next_upload: int
    floor: int
    marks_number: int
    died: int
    """Version at which it expired; 0 while alive."""
    died_cluster_ns: int
    consumed: tuple[tuple[int, int], ...] = ()
    """Ranges [first, last] of published uploads, ascending; RANGES_PAGE_MAX in one reply."""
    token: int = 0
    """The id of the token that opened it, or 0."""


class SessionsReply(Lenient, frozen=True, tag=10):
    """A page."""

    sessions: tuple[SessionReply, ...]
    more: bool
    cluster_ns: int
    above: int = 0
    """If not 0, the last session has more published uploads beyond this one. Request them with its
    id and this number."""
    owner_epoch: int = 0
    """The upper half of the ids of new sessions. Any other session comes from a backup."""


class DroppedObject(Lenient, frozen=True):
    """An object to delete."""

    session: int
    upload: int
    chunk: int
    block: int
    piece: int
    length: int = 0
    """Bytes."""


class DropReply(Lenient, frozen=True):
    """A drop row with the objects to delete. A large body needs several pages."""

    drop: int
    through: int
    """The last chunk covered by `objects`; pass it to `Collected`."""
    objects: tuple[DroppedObject, ...]


class DropsReply(Lenient, frozen=True, tag=11):
    """A page of drop rows that can be collected now."""

    drops: tuple[DropReply, ...]
    more: bool
    after: int


class PendingReply(Lenient, frozen=True, tag=12):
    """Numbers of rows that wait for background work."""

    drops: int
    history: int
    jobs: int
    sessions: int


class BodyRow(Lenient, frozen=True):
    """One chunk record."""

    view: int
    inode: int
    body: int
    chunk: int
    live: bool
    objects: tuple[DroppedObject, ...]
    lengths: tuple[int, ...]
    """The length of each object; of a pack, only of the part that the record uses."""


class BodiesReply(Lenient, frozen=True, tag=13):
    """A page of chunk records."""

    rows: tuple[BodyRow, ...]
    more: bool
    after: bytes


class VolumeReply(Lenient, frozen=True, tag=14):
    """The volume record, and the owner epoch."""

    volume: str
    kind: str
    endpoint: str
    bucket: str
    prefix: str
    region: str
    inline_max: int
    chunk_bytes: int
    block_bytes: int
    owner_epoch: int = 0
    kms_key: str | None = None
    """The key with which the store encrypts; empty if it was removed, None if it was never set."""
    mount_caches: bool = False
    """Whether mounts without options cache metadata, locks and contents."""


class BackupRow(Lenient, frozen=True):
    """A backup's record."""

    backup: int
    name: str
    cluster: str
    version: int
    where: str
    node: int
    created_wall_ns: int
    until_cluster_ns: int
    complete: bool
    ended_cluster_ns: int
    size_bytes: int
    digest: bytes
    slot: int


class BackupsReply(Lenient, frozen=True, tag=15):
    """All backups, oldest first."""

    rows: tuple[BackupRow, ...]
    cluster_ns: int


class OriginReply(Lenient, frozen=True, tag=16):
    """The origin of a volume. A volume that was never restored is adopted and has no lineage."""

    restored: bool
    ready: bool
    adopted: bool
    version: int
    lineage: tuple[tuple[str, str], ...]


ReadValue = (
    AttrReply
    | BytesReply
    | NamesReply
    | DirPage
    | BodyMapReply
    | BodyMapsReply
    | GenerationsReply
    | LocksReply
    | StatFsReply
    | UsageReply
    | EventsReply
    | SessionReply
    | SessionsReply
    | DropsReply
    | PendingReply
    | BodiesReply
    | VolumeReply
    | BackupsReply
    | OriginReply
    | SnapshotReply
    | SnapshotsReply
    | SchedulesReply
    | ViewsReply
    | QuotaReply
    | TrashPage
    | DiffReply
    | HistoryReply
    | LockConflict
    | LocksWaited
    | PendingDropsReply
    | WaitingReply
    | WaitingSessionsReply
    | Routed
    | PlacedReply
    | Compared
    | DelegationReply
    | WriteBackReply
    | SidesReply
    | ChangesReply
    | FilesCompared
    | NodesReply
    | LogReply
    | TokensReply
    | RevokedReply
    | AdminSecrets
    | NamedReply
    | EndedPinsReply
    | ScopesReply
    | SourcesReply
    | ForeignReply
    | HoldsReply
    | PinsReply
    | InlineReply
    | ImportedReply
    | DamagedReply
    | WorkReply
    | MomentsReply
    | RetainedReply
    | HistorySetting
)
