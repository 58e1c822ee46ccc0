"""The records of the store, and their encoding.

The value of a versioned record is `born (8 bytes, big-endian) | MessagePack array`. `born` is the
version that wrote the record, so history can be selected without decoding. A value of only `born |
nil` is a whiteout. Unversioned rows (sessions, pins, queues) are the bare array.

Arrays are strict, and new fields are only appended. The state format in the counters determines
which fields exist.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from xxhash import xxh3_64_digest

from nokv.types.formats import (
    CHUNK_SUM_FORMAT,
    FIRST_STATE_FORMAT,
    GIVE_UP_FORMAT,
    HISTORY_FORMAT,
    OWN_CHANGES_FORMAT,
    since,
)
from nokv.types.logs import FullRecord
from nokv.types.merges import Region
from nokv.types.moments import HOUR_NS, MINUTE_NS
from nokv.types.sources import Source
from nokv.types.tokens import Token, TokenLimits
from nokv.types.values import Lease, StoredChunk, StoredObject, Strict, Volume

BORN_BYTES = 8
_NIL = b"\xc0"

_PAIR, _TRIPLE, _EIGHT_BYTES = b"\x92", b"\x93", b"\xc4\x08"
"""Headers of MessagePack."""


class Counters(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The scalars of a shard, in one META row that is written once for each log entry."""

    format: int = FIRST_STATE_FORMAT
    """The state format in force, at which every record is encoded. It never falls. Only a command
    in the log raises it, after all members can apply the next one (`nokv.types.formats`)."""
    version: int = 0
    """Version of the last command. Each command increases it by one."""
    next_inode: int = 2
    """Never reused; 1 is the root."""
    next_body: int = 1
    next_session: int = 1
    """Low 32 bits of the next session's id."""
    owner_epoch: int = 0
    """High 32 bits of every session id."""
    next_drop: int = 1
    next_job: int = 1
    files: int = 0
    """Inodes of every kind, including staged ones and those not yet reaped."""
    size_bytes: int = 0
    """Sizes of all regular files and symbolic links, once per inode."""
    wall_ns: int = 0
    """Wall time of the last entry; never falls."""
    cluster_ns: int = 0
    """Cluster time of the last entry; never falls."""
    jobs: int = 0
    """Rows of the reap queue; 0 without background work."""
    drops: int = 0
    """Rows of the drop queue."""
    history: int = 0
    """Rows of HISTORY."""
    sessions: int = 0
    """Sessions and tombstones."""
    first_event: int = 0
    """Event cursors below this are too old."""
    fingerprint: bytes = bytes(16)
    """xxh3-128 chain over all results. Replicas at the same index must agree."""
    next_view: int = 1
    """Never reused; 0 is the live tree."""
    snapshots: int = 0
    """Existing snapshots, including those whose lease has ended."""
    leased_snapshots: int = 0
    """Snapshots with a lease, for which the leader has to propose cluster time."""
    locks: int = 0
    """Lock tables. Without any, deleting an inode need not look for locks."""
    event_bytes: int = 0
    """Encoded length of all event records, because their retention also has a size limit."""
    trashes: int = 0
    """Views with entries in their trash, for which the leader has to propose cluster time."""
    shard: Annotated[int, since(5)] = 0
    """The number of this shard."""
    newest_shard: Annotated[int, since(5)] = 0
    """Shard 0: the highest number that any shard ever had."""
    newest_tree: Annotated[int, since(5)] = 0
    """Other shards: the newest entry whose tree was ever made here."""
    tokens: Annotated[int, since(17)] = 0
    """Shard 0: the stored tokens, including ended ones."""
    first_noted_inode: Annotated[int, since(19)] = 0
    """Older formats may have merged lower numbers without a note (`views/inode_numbers.py`)."""


class Acls(Strict, frozen=True):
    """Access control lists of an inode, encoded as in `tree/acl.py`; empty if it has none."""

    access: bytes
    """Empty if the mode bits express everything."""
    default: bytes
    """For a directory: the list that new entries inherit."""


class Replacement(Strict, frozen=True):
    """How an inode replaced the previous inode of the same directory."""

    view: int
    """The view to which this applies. A copy of the directory in another view is a different
    one."""
    identity: tuple[int, int]
    """Identity of the directory, as in `View.identity`."""
    version: int
    """Version of the command that replaced it."""
    first_number: int
    """Number of the directory's first inode. It applies to copies too."""


class Inode(Strict, frozen=True):
    """An inode. Key (view, inode). See inode(7)."""

    mode: int
    uid: int
    gid: int
    nlink: int
    """Names of a file; 2 + subdirectories of a directory. A staged root has no name: 0 or 2."""
    size: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    parent: int
    """A directory that names it; 0 for the root of a view, or of a staged or detached tree."""
    generation: int = 0
    """Version of the publish that made the current body."""
    body: int = 0
    """Id of the body in its CHUNK keys; 0 without chunk records."""
    body_born: int = 0
    """Version at which the body id was assigned. Its holds are not older."""
    children: int = 0
    """Number of entries in a directory, so that rmdir need not scan."""
    rdev: int = 0
    flags: int = 0
    xattr_bytes: int = 0
    """Length of the names of its extended attributes, each with a NUL."""
    sha256: bytes = b""
    target: bytes = b""
    """For a symbolic link."""
    stage: int = 0
    """For a staged root: the session that owns the tree."""
    name: bytes = b""
    """Its name in `parent`, to find paths from below. Empty if it has no name or several names. It
    is also empty after one of several was removed; then the directory has to be searched."""
    acls: Acls | None = None
    """None if the mode bits express all permissions, which is the usual case."""
    replacement: Annotated[Replacement | None, since(2)] = None
    """For a directory whose contents were replaced."""
    imported: Annotated[bytes, since(18)] = b""
    """xxh3-128 of the `ForeignObject` that has exactly its contents, wherever they lie now. Like
    `sha256`, a copy keeps it and a write clears it."""
    etag: Annotated[str, since(22)] = ""
    """From `SetEtag`. A copy keeps it and a write clears it."""
    copied: Annotated[int, since(27)] = 0
    """The last generation with which a copy or a merge replaced earlier contents."""
    is_given_up: Annotated[bool, since(GIVE_UP_FORMAT)] = False
    """Its body may be deleted. Only old records have this mark, and only moments show those."""


class Dentry(Strict, frozen=True):
    """A directory entry.

    Key (view, directory, name). If `view` is set, it is a graft to that view.
    """

    file_type: int
    inode: int
    view: int | None = None
    shard: int | None = None


class Usage(Strict, frozen=True):
    """Usage of everything below a directory. Key (view, directory)."""

    entries: int
    size_bytes: int
    grafts: int = 0
    """Views below it, including nested ones. If it is 0, commands need not search for them."""
    entries_max: int = 0
    """Quota of the directory: `entries` may not grow beyond it. 0 means no limit."""
    size_bytes_max: int = 0
    """Quota of the directory for `size_bytes`."""


class Writer(Strict, frozen=True):
    """The delegation of a view's writes to one session."""

    SINCE: ClassVar[int] = 15

    session: int
    token: int
    """The version of the command that granted it."""
    next_inode: int
    """The holder may still use the inode numbers [next_inode, end_inode)."""
    end_inode: int
    batches: int = 0
    """Number of the last applied batch."""
    wanted: bool = False
    """A command of another session was held back."""


class View(Strict, frozen=True):
    """A branch of the namespace. Key (view)."""

    root: int
    created: int
    origin: int | None = None
    origin_version: int = 0
    holder: tuple[int, int, bytes] | None = None
    """(view, directory, name) of the directory entry that leads to it."""
    replaces: int | None = None
    dead: int = 0
    """Version of its deletion; 0 while it lives. A dead view remains until its trash is empty."""
    created_wall_ns: int = 0
    identity: tuple[int, int] = (0, 0)
    """A rollback requires that the snapshot has the same identity as the root. Only rollbacks pass
    it on to another view."""
    changed: int = 0
    """Version of its first own record, which never changes again; 0 if it shows only its origin."""
    drops: int = 0
    """Rows of the drop queue that refer to it. A dead view remains until all are deleted."""
    first_inode: int = 0
    """The origin has no inodes from this number on. Never changes."""
    trash: int = 0
    """Its hidden trash directory; 0 while the trash is empty."""
    whiteouts: bool = False
    """It was flattened and still has whiteouts, which hide nothing any more."""
    trash_cluster_ns: int | None = None
    """When the oldest entry of its trash was put there; None while the trash is empty."""
    shard: Annotated[int, since(5)] = 0
    """The shard that has its contents; 0: this one. Never changes."""
    flat: Annotated[bool, since(6)] = False
    """It was flattened, so it owns all that it shows, now and at each pin. It keeps its origin for
    a while, for readers of its other versions."""
    maker: Annotated[int, since(7)] = 0
    """The user who cloned another user's directory to make it, and so may remove it."""
    moved: Annotated[bool, since(7)] = False
    """It was made to replace its source, so it is flattened in order to release its origin."""
    restorer: Annotated[int | None, since(12)] = None
    """The user whose rollback made it, also of a directory above; None if no rollback did."""
    writer: Annotated[Writer | None, since(15)] = None
    """Its write delegation. That of a dead view only shows whether its holder returned it."""
    incomplete: Annotated[bool, since(15)] = False
    """A holder has lost changes, or its delegation was revoked."""
    scope: Annotated[int, since(17)] = 0
    """The number by which tokens refer to it, or 0. Views that it has replaced have the same."""
    token: Annotated[int, since(17)] = 0
    """The token that made this copy, and so could read its origin; 0 without one."""
    line: Annotated[int, since(19)] = 0
    """The first of the views that it continues, as a replacement or in a copy of a directory above;
    0 if that is itself."""
    floor: Annotated[int, since(HISTORY_FORMAT)] = 0
    """It has no moments below this version. Never falls."""
    has_history: Annotated[bool, since(HISTORY_FORMAT)] = True
    arrived: Annotated[int, since(HISTORY_FORMAT)] = 0
    """Version of its last move to another directory, except the trash."""
    trashed_from: Annotated[tuple[int, int, bytes] | None, since(HISTORY_FORMAT)] = None
    """Its earlier `holder`, if that is a trash now."""


class StoredMoment(Strict, frozen=True):
    """A version that pins all views without a PIN row."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    version: int
    wall_ns: int
    cluster_ns: int
    until_ns: int | None = None
    """Cluster time at which the next one was recorded."""


class Moments(Strict, frozen=True):
    """The history of a shard. Key META (b"moments")."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    is_on: bool = False
    minute_ns: int = MINUTE_NS
    hour_ns: int = HOUR_NS
    kept: tuple[StoredMoment, ...] = ()
    """Oldest first."""
    next_inode: int = 0
    """No moment has inodes from this number on."""
    is_outdated: bool = False
    """Some view lacks the newest moment, so another one is due even if no file changes."""
    next_drop: int = 0
    """The counter at the newest moment. Contents also end without an event, as in a repack."""


class Grave(Strict, frozen=True):
    """The last rights of a removed inode. Key META (b"grave/", view, inode)."""

    SINCE: ClassVar[int] = HISTORY_FORMAT

    version: int
    mode: int
    uid: int
    gid: int
    acls: Acls | None
    place: tuple[int, bytes] | None
    """Its last directory and name; None if all moments show these."""


class TrashEntry(Strict, frozen=True):
    """Where a trash entry came from. Key XATTR (view, trash directory, name there)."""

    path: bytes
    """Absolute, as it was at the time."""
    directory: int
    """The directory that contained it."""
    name: bytes
    uid: int
    """The user who moved it to the trash."""
    wall_ns: int
    cluster_ns: int
    """When it was moved to the trash. Its retention counts from then."""


class Flattening(Strict, frozen=True):
    """Progress of flattening a view. Key META (b"flatten/", view)."""

    at: int = 0
    """The pinned version that is being walked; 0 for the current state."""
    live: int = 0
    """Version from which on the view owns everything that it shows; 0 until then."""
    pins: tuple[int, ...] = ()
    """Pinned versions that are finished."""
    done: int = 0
    """Version at which everything was copied; 0 until then. The origin is released when earlier
    versions of the view have no readers."""
    swept: bytes = b""
    """Family (one byte) and key of the last own record that was checked for a whiteout, after the
    origin was released."""


class FlattenTodo(Strict, frozen=True):
    """An inode that flattening has to copy. Key META (b"flatten-todo/", view, inode)."""

    after: bytes = b""
    """For a directory: the last name that was copied."""
    chunk: int = 0
    """For a file: the next chunk."""


class Pin(Strict, frozen=True):
    """A pin, which keeps one version of a view readable. Key (view, version, pin id)."""

    session: int
    """The session whose end deletes it; 0 if it has another owner."""
    snapshot: int = 0
    """The snapshot that owns it, or 0."""
    clone: int = 0
    """The view that has this version as its origin, or 0."""
    until_cluster_ns: int = 0
    """End of its snapshot's lease, after which nothing can be read through it. 0 without a
    lease."""


class Delegation(Strict, frozen=True):
    """A directory that its holders keep in memory. Key (view, inode). From state format 14 on."""

    born: int
    holders: tuple[int, ...]
    """Empty: everybody."""
    way: tuple[bytes, ...]
    """The DENTRY keys of the names that lead to it from the root."""
    recalled: int = 0
    """The version of the command that recalled it, or 0."""
    born_ns: Annotated[int, since(OWN_CHANGES_FORMAT)] = 0
    """Cluster time."""


class Nested(Strict, frozen=True):
    """A view that is part of a snapshot, and the graft that led to it at that version."""

    view: int
    in_view: int
    directory: int
    name: bytes


class Snapshot(Strict, frozen=True):
    """A snapshot. Key META (b"snapshot/", name)."""

    snapshot: int
    """Its id, which is the version of its command and the id of its pins."""
    path: bytes
    view: int
    inode: int
    version: int
    """The version that it shows, at which all its views are pinned."""
    identity: tuple[int, int]
    """Identity of the directory, which a rollback compares."""
    owner: int
    """uid of the directory's owner at that version."""
    created_wall_ns: int
    until_cluster_ns: int = 0
    """End of its lease; 0 without one."""
    automatic: bool = False
    nested: tuple[Nested, ...] = ()
    maker: int = 0
    """uid of the user who made it, and who may renew and delete it without owning the directory."""
    track: Annotated[int, since(12)] = 0
    """Number of the track that follows its directory; 0 if it was made under state format 1."""
    message: Annotated[str, since(16)] = ""
    token: Annotated[int, since(17)] = 0
    """The token that made it, or 0."""
    incomplete: Annotated[tuple[int, ...] | None, since(19)] = None
    """Its views that were incomplete; None if it was made under an older format."""


class Schedule(Strict, frozen=True):
    """A schedule of snapshots. Key META (b"schedule/", number)."""

    SINCE: ClassVar[int] = 21

    number: int
    counts: tuple[int, int, int, int]
    maker: int
    track: int
    """The track that follows its directory. It counts the schedule like a snapshot."""
    path: bytes
    seen_at: bytes
    """The directory's path at the last run: in the volume, and in the shard."""
    run_ns: int
    """Cluster time of the last run."""
    first_number: int = 0
    """The inode number by which a restored copy of the directory is recognised."""
    taken: tuple[tuple[str, int], ...] = ()
    """Name and cluster time of its snapshots, oldest first."""
    size: tuple[int, int] = (0, 0)
    """Entries and bytes in the newest one."""
    spare: str = ""
    """The name of the newest one if it may show no change, and so does not count."""


class Work(Strict, frozen=True):
    """The commands that have worked in a clone."""

    SINCE: ClassVar[int] = 24

    begun: int = 0
    unfinished: int = 0
    exit_code: int | None = None
    command: bytes = b""
    uid: int = 0
    """The newest command line, and who ran it."""


class Cloned(Strict, frozen=True):
    """A clone's source, and its base for merges. Key META (b"cloned/", view)."""

    SINCE: ClassVar[int] = 16

    identity: tuple[int, int]
    path: bytes
    first_number: int
    """Identity, path in the shard and first inode number of the cloned directory."""
    version: int
    """The version that was cloned."""
    regions: tuple[Region, ...]
    """That state, as the origins of the new views show it."""
    created: int
    maker: int
    command: bytes = b""
    base: int = 0
    """Id of the snapshot that is its base; 0: the state that was cloned."""
    moved: int = 0
    """Version of the last merge that changed `base`."""
    ignored: tuple[tuple[bytes, ...], tuple[bytes, ...]] = ((), ())
    """Patterns that merges have left out: from the clone, and into it."""
    token: Annotated[int, since(17)] = 0
    """The token that made the clone, or 0. A rollback does not change that."""
    is_sandboxed: Annotated[bool, since(24)] = False
    work: Annotated[Work | None, since(24)] = None
    is_merged: Annotated[bool, since(24)] = False
    last_merge: Annotated[int, since(24)] = 0
    """The merge or undo that has set `is_merged`; 0 if a command has begun since."""
    chowned: Annotated[tuple[tuple[int, int] | None, tuple[int, int] | None], since(24)] = (
        None,
        None,
    )
    """(uid, gid) of the last merge with `chown`: from the clone, and into it."""
    token_name: Annotated[str, since(24)] = ""


class Log(Strict, frozen=True):
    """The log of a directory. Key META (b"log-of/", view, inode)."""

    SINCE: ClassVar[int] = 16

    number: int
    """Id of its first record."""
    newest: int
    records: int
    """How many it ever had."""


class Track(Strict, frozen=True):
    """The newest inode of a directory that has snapshots. Key META (b"track/", number)."""

    SINCE: ClassVar[int] = 12

    view: int
    inode: int
    snapshots: int
    """How many snapshots refer to it."""


class Session(Strict, frozen=True):
    """A session or its tombstone. Key (session, 0)."""

    nonce: bytes
    ttl_ns: int
    opened: int
    acked: int = 0
    """The client has received all results up to this one, and their rows are deleted. Never
    falls."""
    number: int = 0
    """Number of the last applied progress report. Never falls."""
    floor: int = 0
    """The oldest version that it still reads. Never falls."""
    watermark: int = 1
    """Unpublished uploads below this number are abandoned. Never falls."""
    next_upload: int = 1
    leases: tuple[Lease, ...] = ()
    stages: tuple[tuple[int, int], ...] = ()
    """(view, inode) of its staged roots."""
    died: int = 0
    """Version of its end; 0 while alive."""
    died_cluster_ns: int = 0
    results: int = 0
    """Number of stored results."""
    abandoned_cluster_ns: int = 0
    """When the watermark last rose. The grace period of abandoned uploads counts from then."""
    locks: int = 0
    """Ranges that its owners hold, and requests that wait."""
    pins: int = 0
    """Number of pins that end with it."""
    token: Annotated[int, since(17)] = 0
    """The token that opened it, or 0. No other token can use it."""


class Drop(Strict, frozen=True):
    """Holds that ended. Key (queue number).

    There are three kinds of rows:

    - `history` is empty: the whole body (view, inode, body) ended, and its chunk records still
      exist.
    - `history` is set: `objects` were removed from one chunk, and this HISTORY row shows the chunk
      before.
    - `body` is 0: the whole view ended, or it was flattened and no longer needs its origin
      (`flat`).
    """

    view: int
    inode: int
    body: int
    born: int
    """Birth of its oldest hold."""
    death: int
    """Version of the command that ended them."""
    cluster_ns: int
    """Time of that command. The grace period counts from then."""
    objects: tuple[StoredObject, ...] = ()
    history: bytes = b""
    """Key of the HISTORY row that is deleted with it; empty for a whole body."""
    births: tuple[int, ...] = ()
    """Birth of the hold of each of `objects`."""
    flat: bool = False
    """With body 0: the view was flattened, and loses its origin when the row is removed."""
    size_bytes: int = 0
    """The bytes that `Kept` counts: the size of a body that began in the view, or the length of the
    objects."""
    pins: tuple[int, int] | None = None
    """The oldest and newest pin that kept it when it ended; None without such a pin or without
    bytes."""
    is_given_up: Annotated[bool, since(GIVE_UP_FORMAT)] = False
    """The moments that show this body have the mark `Inode.is_given_up`, and no pin shows it."""

    @property
    def waits_for_pins(self) -> bool:
        """Whether the pins and moments between its birth and its death keep it.

        A flattened view owns everything that its pins show.
        """
        return not (self.flat or self.is_given_up)


class Kept(Strict, frozen=True):
    """Ended holds that wait for the same pins. Key META (b"kept/", view, newest, oldest)."""

    size_bytes: int = 0
    holds: int = 0
    """Rows of the drop queue. The record is deleted with the last one."""


class PackRecord(Strict, frozen=True):
    """The record that the files of a pack share. Key META (b"pack/", object).

    A chunk record names a pack like any other object, but without its checksums.
    """

    SINCE: ClassVar[int] = 3

    first: int
    """Version of the first publish."""
    holds: bytes
    """Bit n, little-endian: the hold that the publish of version `first` + n began has not ended.
    """
    sums: bytes


class Job(Strict, frozen=True):
    """Background work, done in bounded steps. Key META (b"job/", number)."""

    kind: int
    """One of the JOB constants in `context.py`."""
    view: int
    a: int
    """ORPHAN: the directory or file. UNPIN: the pin's version. TRIM: the session. VIEW: the version
    at which it died. BACKUP, LOG: its number. MOMENT: its version; `view` is the next one."""
    b: int = 0
    """ORPHAN: the version at which it was detached."""
    pin: tuple[int, int] = (0, 0)
    """BACKUP: (version, id) after the last pin of `view` that was checked."""


class Backup(Strict, frozen=True):
    """A backup. Key META (b"backup/", version of its command)."""

    name: str
    cluster: str
    """The cluster that made it. A restored cluster also has the backups of its original."""
    version: int
    """The version that its image shows, which is the last one of its log entry. Every view is
    pinned there."""
    where: str
    """'bucket', or 'file:' and a path on the machine that requested it."""
    node: int
    """The node that reads the state for it."""
    session: int
    """The session that makes it. If the session ends first, so does the backup. 0 afterwards."""
    created_wall_ns: int
    until_cluster_ns: int
    """End of its retention."""
    complete: bool = False
    """All of its bytes are stored."""
    ended_cluster_ns: int = 0
    """When it ended; 0 before. Its pins remain until the record is deleted."""
    size_bytes: int = 0
    digest: bytes = b""
    slot: int = 0
    """Number of the period of a scheduled backup; 0 for a manual one."""


class Origin(Strict, frozen=True):
    """Where a restored state came from. Key META (b"origin"); absent in all other states."""

    cluster: str
    """The restored cluster's own id."""
    version: int
    """The version that the backup's image shows. Holds born up to it are kept until the
    adoption."""
    lineage: tuple[tuple[str, str], ...]
    """(cluster, place of its backup in the bucket) of clusters that may share objects with this
    one."""
    silence_ns: int
    """How long the volume waits before it serves."""
    ready: bool = False
    """The new owner epoch is set, and every session of the backup has ended. Never reset."""
    adopted: bool = False
    """An operator confirmed that the original is gone. Never reset."""
    epochs: tuple[int, ...] = ()
    """The owner epochs of the earlier states."""


class StoredEvent(Strict, frozen=True):
    """One change, as stored.

    `chain` and `to_chain` are indexes into the record's ancestor lists.
    """

    version: int
    kind: int
    view: int
    chain: int
    name: bytes
    inode: int
    to_chain: int = -1
    to_name: bytes = b""
    size: int = 0
    generation: int = 0
    session: int = 0
    seq: int = 0
    names: tuple[bytes, ...] = ()
    inode_view: int | None = None
    """The view of `inode` if the name is a graft, else None."""
    replaces: Annotated[tuple[int, int, int] | None, since(2)] = None
    """The (view, inode) that `inode` replaced as the contents of its directory, and the version at
    which that one had replaced another; 0 if it had not."""
    other: Annotated[tuple[int, int] | None, since(4)] = None
    """For an exchange: the (view, inode) that the target name had."""
    kept_bytes: Annotated[int, since(4)] = 0
    """For a publish: the first bytes of the file that it did not change."""
    by: Annotated[str, since(17)] = ""
    """The name of the caller's token."""
    uid: Annotated[int | None, since(33)] = None


class EventRecord(Strict, frozen=True):
    """All events of one entry. Key (last version of the entry)."""

    wall_ns: int
    chains: tuple[tuple[int, ...], ...]
    """Lists of a directory and its ancestors, up to the root."""
    events: tuple[StoredEvent, ...]
    cluster_ns: int = 0
    """Cluster time of the entry, which determines how long it is retained."""


class Position(Strict, frozen=True):
    """The position in the log up to which entries are applied."""

    index: int
    term: int
    config: bytes
    skips: tuple[tuple[int, int, int], ...] = ()
    """(index, term, CRC-32C) of the entries up to `index` that were skipped."""


encode = msgspec.msgpack.Encoder().encode
decode_inode = msgspec.msgpack.Decoder(Inode).decode
decode_dentry = msgspec.msgpack.Decoder(Dentry).decode
decode_usage = msgspec.msgpack.Decoder(Usage).decode
decode_view = msgspec.msgpack.Decoder(View).decode
decode_delegation = msgspec.msgpack.Decoder(Delegation).decode
decode_pin = msgspec.msgpack.Decoder(Pin).decode
decode_session = msgspec.msgpack.Decoder(Session).decode
decode_moments = msgspec.msgpack.Decoder(Moments).decode
decode_grave = msgspec.msgpack.Decoder(Grave).decode
decode_kept = msgspec.msgpack.Decoder(Kept).decode
decode_drop = msgspec.msgpack.Decoder(Drop).decode
decode_job = msgspec.msgpack.Decoder(Job).decode
decode_events = msgspec.msgpack.Decoder(EventRecord).decode
decode_backup = msgspec.msgpack.Decoder(Backup).decode
decode_origin = msgspec.msgpack.Decoder(Origin).decode
decode_flattening = msgspec.msgpack.Decoder(Flattening).decode
decode_flatten_todo = msgspec.msgpack.Decoder(FlattenTodo).decode
decode_trash_entry = msgspec.msgpack.Decoder(TrashEntry).decode
decode_snapshot = msgspec.msgpack.Decoder(Snapshot).decode
decode_cloned = msgspec.msgpack.Decoder(Cloned).decode
decode_log = msgspec.msgpack.Decoder(Log).decode
decode_log_record = msgspec.msgpack.Decoder(FullRecord).decode
decode_token = msgspec.msgpack.Decoder(Token).decode
decode_token_limits = msgspec.msgpack.Decoder(TokenLimits).decode
decode_volume = msgspec.msgpack.Decoder(Volume).decode
decode_source = msgspec.msgpack.Decoder(Source).decode
decode_schedule = msgspec.msgpack.Decoder(Schedule).decode
decode_track = msgspec.msgpack.Decoder(Track).decode
decode_counters = msgspec.msgpack.Decoder(Counters).decode
decode_position = msgspec.msgpack.Decoder(Position).decode
decode_count = msgspec.msgpack.Decoder(int).decode
decode_value = msgspec.msgpack.Decoder(bytes).decode
_decode_array = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
decode_pack = msgspec.msgpack.Decoder(PackRecord).decode
_decode_chunk = msgspec.msgpack.Decoder(StoredChunk).decode


def encode_chunk(chunk: StoredChunk, state_format: int) -> bytes:
    """Return a chunk record. It needs a checksum, because it has the contents of small files."""
    pair = encode(chunk)
    if state_format < CHUNK_SUM_FORMAT:
        return pair
    return b"".join((_TRIPLE, pair[1:], _EIGHT_BYTES, xxh3_64_digest(pair)))


def decode_chunk(body: bytes) -> StoredChunk:
    """Return a chunk record of any state format. Raises DecodeError if it is damaged."""
    if not body.startswith(_TRIPLE):
        return _decode_chunk(body)
    pair = _PAIR + body[1:-10]
    if body[-10:] != _EIGHT_BYTES + xxh3_64_digest(pair):
        raise msgspec.DecodeError("the map of a file does not match its checksum")
    return _decode_chunk(pair)


def decode_format(counters: bytes) -> int:
    """Return the state format in encoded counters, even if a newer build wrote them."""
    return decode_count(_decode_array(counters)[0])


def whiteout(version: int) -> bytes:
    """Return a whiteout written by `version`, which hides a record of the view's origin."""
    return version.to_bytes(BORN_BYTES, "big") + _NIL


def is_whiteout(value: bytes) -> bool:
    """Whether a versioned value is a whiteout."""
    return len(value) == BORN_BYTES + 1 and value[BORN_BYTES:] == _NIL


def body_of(value: bytes) -> bytes:
    """Return a versioned value without its `born`."""
    return value[BORN_BYTES:]


def born_of(value: bytes) -> int:
    """Return the version that wrote a versioned value."""
    return int.from_bytes(value[:BORN_BYTES], "big")
