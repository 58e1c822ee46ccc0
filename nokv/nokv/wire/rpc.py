"""The RPC messages between clients and nodes.

Each frame of a connection is a `Request` or a `Response`. Requests are pipelined, and answers may
come in any order, matched by id. The first request must be `Hello`; the node closes the connection
after any other one. Requests refuse unknown fields, replies ignore them.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

from nokv.types.delegations import Name
from nokv.types.formats import (
    BRIEF_LEASES_FORMAT,
    NAME_LEASES_FORMAT,
    READER_FORMAT,
    RETENTION_FORMAT,
    since,
)
from nokv.types.gc import GcTotals
from nokv.types.reads import Read, ReadValue, VolumeReply
from nokv.types.results import ErrorFields
from nokv.types.sources import ForeignObject
from nokv.types.streams import LogEntry, Retention, Switch
from nokv.types.tokens import Ticket
from nokv.types.values import At, Caller, Lenient, Marks, StoredObject, Strict
from nokv.types.watch import BOOKMARK_MS_DEFAULT, SINCE_NOW, WatchEvent
from nokv.wire.clients import ClientsReply, ListClients
from nokv.wire.codec import Codec
from nokv.wire.keyring import FetchKeyring, KeyringReply

PROTOCOL = 1

SIGNER = 999
"""In the place of a shard's number: the connection is to the node's signer."""

RENEWAL_WAIT_S = 1.0
"""A leader with many sessions may keep a renewal so long, to answer it together with others."""


class Role(IntEnum):
    """The client's role on a connection."""

    CLIENT = 0
    WORKER = 1
    """A node's own worker. It authenticates with the admin secret and may send internal
    commands."""
    ADMIN = 2
    """An operator's tool, which may change members and the leader, manage backups and adopt a
    volume. It authenticates with the same token: its holder could send internal commands anyway,
    and a caller's user id is only a claim."""


class Consistency(IntEnum):
    """How recent the state for a read must be."""

    LINEARIZABLE = 0
    """Includes all acknowledged commands (ReadIndex)."""
    BOUNDED = 1
    """The node's own state, if it is at most `max_stale_ms` old. Otherwise NotReady."""


class Hello(Strict, frozen=True, tag=1):
    """Opens a connection. An empty `cluster` or `volume` accepts any (discovery)."""

    protocol: int
    cluster: str = ""
    volume: str = ""
    role: int = Role.CLIENT
    token: bytes = b""
    """The admin secret; or with Role.CLIENT, the secret of a token (`nokv.types.tokens`)."""
    agent: str = ""
    """The client's description of itself and its version; at most 255 characters."""

    def __repr__(self) -> str:
        """Leave the token out."""
        return f"Hello(cluster={self.cluster!r}, role={self.role}, agent={self.agent!r})"


class Propose(Strict, frozen=True, tag=2):
    """An ordered batch of encoded, independent commands. Reply: ResultsReply."""

    commands: tuple[bytes, ...]


class Query(Strict, frozen=True, tag=3):
    """One read. Reply: QueryReply."""

    caller: Caller
    read: Read
    consistency: int = Consistency.LINEARIZABLE
    max_stale_ms: int = 0


class Renew(Strict, frozen=True, tag=4):
    """Renew a session at the leader and report its progress. Reply: RenewReply."""

    marks: Marks


class Status(Strict, frozen=True, tag=5):
    """Return the status of the node and its group. Reply: StatusReply."""


class Ping(Strict, frozen=True, tag=6):
    """Keep a connection alive. Reply: Pong."""


class MakeDigest(Strict, frozen=True, tag=7):
    """Return the digest of a checkpoint on this node. Reply: DigestReply."""

    number: int
    """Number of the checkpoint; 0 means the latest one."""


class AddMember(Strict, frozen=True, tag=8):
    """Add a node as a learner, which receives the log but has no vote. Leader only.

    Reply: MemberChanged. This and the other membership requests may be repeated.
    """

    node: int
    """Must be greater than the numbers of all current and former members. In the group of a further
    shard this is the number of the node's part, not the node's (`nokv.types.shards.node_of`)."""
    incarnation: int
    """The random number from `nokv init --join` in the node's data directory."""
    peer: str
    """`host:port` for the other members."""
    rpc: str
    """`host:port` for clients."""


class PromoteMember(Strict, frozen=True, tag=9):
    """Make a learner that has caught up a voter. Leader only. Reply: MemberChanged."""

    node: int


class RemoveMember(Strict, frozen=True, tag=10):
    """Remove a member other than the leader permanently. Leader only. Reply: MemberChanged."""

    node: int


class TransferLeadership(Strict, frozen=True, tag=11):
    """Transfer leadership to a voter. Leader only. Reply: MemberChanged, once that node leads."""

    node: int = 0
    """0 chooses the voter with the most complete log."""


class TrustState(Strict, frozen=True, tag=251):
    """Make this node take its rows as they are for the right state. Reply: Pong, after a scan.

    When it leads, the other replicas take that state, unless a majority of them agrees on another.
    """


class OpenBackup(Strict, frozen=True, tag=12):
    """Return the properties of a backup's image, at the node that serves it. Reply: BackupOpened.

    NotReady until that node has applied the backup's entry; BackupGone if the image is no longer
    available. This and the next two requests give access to all data, so they need the admin secret
    (Forbidden for Role.CLIENT).
    """

    backup: int
    format_max: Annotated[int, since(READER_FORMAT)] = 0
    """The newest state format that the client reads. A newer image is refused with NotSupported."""


class ReadBackup(Strict, frozen=True, tag=13):
    """Return the next pieces of an open backup's image. Reply: BackupPieces."""

    backup: int
    offset: int
    """Number of bytes received so far. The previous request may be repeated."""


class CloseBackup(Strict, frozen=True, tag=14):
    """Close a backup's image. Reply: Pong."""

    backup: int


class OpenWatch(Strict, frozen=True, tag=15):
    """Watch a directory or the tree below it. Reply: WatchOpened.

    WatchFrames follow under the same id until CloseWatch, the end of the connection, or an
    ErrorReply: CursorTooOld if events were trimmed before they were sent, Stale if the directory no
    longer exists, PermissionDenied if the caller may no longer read it.
    """

    caller: Caller
    root: At
    """A directory that the caller may read and search, or a file that the caller may read."""
    window_bytes: int
    """Maximum size of unacknowledged frames; see GrantWatch."""
    recursive: bool = True
    """Whether to watch the whole tree instead of only the directory's own names."""
    kinds: tuple[int, ...] = ()
    """Report only these kinds (`EventKind`, `Moved`); empty means all."""
    since: int = SINCE_NOW
    """Cursor: report only events with a higher version."""
    bookmark_ms: int = BOOKMARK_MS_DEFAULT
    """While there are no events, report the cursor this often."""


class GrantWatch(Strict, frozen=True, tag=16):
    """Acknowledge received frames, so that the node may send `n_bytes` more. No reply."""

    watch: int
    """Id of the OpenWatch request."""
    n_bytes: int


class CloseWatch(Strict, frozen=True, tag=17):
    """Close a watch. No reply, even if there is no such watch."""

    watch: int


class ReportGc(Strict, frozen=True, tag=18):
    """A worker's report to its own node, and the request for orders. Reply: GcOrders."""

    totals: GcTotals
    office: int
    """`office` of the last orders that it received; 0 if there were none."""
    finished: int
    """The newest run of that shard process that it has finished; 0 if there was none."""
    error: str = ""
    """Why that run could not collect everything, or empty."""
    gone: str | None = None
    """The reason why another cluster owns the volume, after this one was declared gone; empty if it
    does not. None if the worker does not know yet."""
    waiting_s: int = 0
    """For how long it has found no peer to confirm a deletion."""


class ReportStore(Strict, frozen=True, tag=20):
    """A worker's report to its own node whether it can use the object store. Reply: Pong."""

    problem: str
    """Why it cannot, or empty."""


class RunGc(Strict, frozen=True, tag=19):
    """Request a collector run, or only its status. Operators only. Reply: GcStatus.

    Fails with NotLeader on other nodes, because their workers are idle.
    """

    run: bool


class PollRecalls(Strict, frozen=True, tag=21):
    """Renew the lease of a holder of delegations, at the leader. Reply: RecallsReply."""

    holder: int
    number: int
    """Increases with each poll of the holder."""
    cursor: int
    """`RecallsReply.version` of the last answer, whose directories the holder has dropped."""
    waits: bool = False
    """Whether the answer may wait a moment for a recall."""
    is_last: bool = False
    """End the lease instead: the holder has stopped using its memory."""
    names: Annotated[tuple[Name, ...], since(NAME_LEASES_FORMAT)] = ()
    """Names of directories that the holder's kernel has just got from memory. They need leases."""
    is_brief: Annotated[bool, since(BRIEF_LEASES_FORMAT)] = False
    """Ask for BRIEF_LEASE_S. Only a holder without a lease may, because this replaces the last."""


class OpenStore(Strict, frozen=True, tag=22):
    """Ask a signer how its store can be reached. Reply: StoreReply."""


class GetObject(Strict, frozen=True, tag=23):
    """Ask a signer for a range of an object. Reply: ObjectReply.

    The range gets an address only if the tickets cover all of it.
    """

    shard: int
    object: StoredObject
    offset: int
    length: int
    tickets: tuple[Ticket, ...]
    """1 to TICKETS_MAX."""
    is_proxied: bool = False
    """Whether the client wants the bytes instead of an address."""


class PutObject(Strict, frozen=True, tag=24):
    """Ask a signer to store a new object of an unpublished upload. Reply: ObjectReply."""

    name: str
    length: int
    data: bytes = b""
    """Empty: return an address instead, if the store enforces them."""


class GetForeign(Strict, frozen=True, tag=25):
    """Ask a signer for a range of a foreign object. Reply: ObjectReply."""

    object: ForeignObject
    """With the seal of a ticket."""
    extent: tuple[int, int]
    """Offset and length that the ticket covers."""
    offset: int
    length: int
    """At most BLOCK_BYTES."""
    is_proxied: bool = False


class SignReads(Strict, frozen=True, tag=180):
    """Ask a signer for several presigned URLs, from SIGN_READS_FORMAT on. Reply: SignedReads."""

    reads: tuple[GetObject | GetForeign, ...]
    """At most SIGNED_READS_MAX, with TICKETS_MAX tickets together."""


class GetCachePass(Strict, frozen=True, tag=250):
    """Ask a signer for a pass to shared caches, from SHARED_CACHE_FORMAT on. Reply: CachePass."""


SignerRequest = OpenStore | GetObject | GetForeign | SignReads | PutObject | GetCachePass


class GetStream(Strict, frozen=True, tag=26):
    """Return the progress of continuous backup, from state format 21 on. Reply: StreamStatus."""

    flush: bool = False
    """Let the worker ship all acknowledged commands now. The reply does not wait for that."""
    is_local: bool = False
    """Answer from this node's state at once. Otherwise only a confirmed leader answers."""
    check: Annotated[bool, since(RETENTION_FORMAT)] = False
    """Let the worker check its stream in the bucket now."""


class StreamUpkeep(Lenient, frozen=True):
    """The worker's knowledge of the history in a stream."""

    checked: int = 0
    """The `check_due` after which it has found the stream intact."""
    warning: str = ""
    """Damage that is not repaired yet, or a refused deletion."""
    earliest_ns: int = 0
    """A restore reaches each moment from this one on; 0 if that is unknown."""
    retention: Retention = Retention()
    is_collecting: bool = False
    """Whether the versions of all restored clusters are known. Otherwise they stop collection."""


class ReportStream(Strict, frozen=True, tag=27):
    """A worker's report to its own node. Reply: StreamStatus, when there is work or in a second."""

    switch: Switch = Switch()
    shipped_index: int = 0
    problem: str = ""
    copies: tuple[str, ...] = ()
    upkeep: StreamUpkeep = StreamUpkeep()


class ReadLog(Strict, frozen=True, tag=28):
    """Return some applied entries, to the node's own worker. Reply: LogPage."""

    first_index: int


class OpenImage(Strict, frozen=True, tag=29):
    """Open an image of the present state for the node's own worker. Reply: ImageOpened.

    It pins nothing. `ReadBackup` and `CloseBackup` know it as backup 0.
    """


RequestBody = (
    Hello
    | Propose
    | Query
    | Renew
    | Status
    | Ping
    | MakeDigest
    | AddMember
    | PromoteMember
    | RemoveMember
    | TransferLeadership
    | TrustState
    | OpenBackup
    | ReadBackup
    | CloseBackup
    | OpenWatch
    | GrantWatch
    | CloseWatch
    | ReportGc
    | ReportStore
    | RunGc
    | PollRecalls
    | OpenStore
    | GetObject
    | PutObject
    | GetForeign
    | SignReads
    | GetCachePass
    | GetStream
    | ReportStream
    | ReadLog
    | OpenImage
    | ListClients
    | FetchKeyring
)


class Request(Strict, frozen=True):
    """One request of a connection."""

    id: int
    """Unique among the open requests of the connection."""
    deadline_ms: int
    """Time left for the answer, counted from arrival; 0 means the server's default."""
    shard: int
    body: RequestBody


class NodeAddress(Lenient, frozen=True):
    """A node of the group with its address for clients."""

    node: int
    address: str


class HelloReply(Lenient, frozen=True, tag=1):
    """The node's identity and everything that a client needs to know about the cluster."""

    protocol: int
    cluster: str
    node: int
    leader: str
    """The leader's RPC address; empty if unknown."""
    nodes: tuple[NodeAddress, ...]
    volume: VolumeReply | None
    """None until the node has applied the first command, and while it is quarantined."""
    format: int = 1
    """The state format in force. It never decreases."""
    sharded: bool = False
    """Whether directories may be placed on further shards."""
    caller: Caller | None = None
    """With a token: the caller that replaces the one of each request. Older nodes ignore tokens."""
    token_end_ns: int = 0
    """The cluster time at which that token expires, or 0."""
    requires_auth: bool = False
    """Whether this node refuses connections that have neither a token nor a certificate."""
    token_clients: int = 0
    """The token's own limit of clients, or 0."""
    patience_ms: int = 0
    """How long this node may be silent because it has so many clients; 0 with few."""


class ErrorReply(Lenient, frozen=True, tag=8):
    """A typed error instead of an answer."""

    code: int
    message: str
    hint: str = ""
    leader: str = ""
    """With NotLeader: the leader's RPC address; empty if unknown."""
    oldest: int = 0
    """With CursorTooOld: the oldest valid cursor."""
    fields: ErrorFields | None = None
    """None from released nodes."""


class Outcome(Lenient, frozen=True):
    """The outcome of one command of a batch: its encoded `Result`, or an error without a result."""

    result: bytes
    error: ErrorReply | None = None


class ResultsReply(Lenient, frozen=True, tag=2):
    """One outcome per command, in order."""

    outcomes: tuple[Outcome, ...]


class QueryReply(Lenient, frozen=True, tag=3):
    """The result of a read."""

    version: int
    """The version of the state that was read."""
    value: ReadValue


class RenewReply(Lenient, frozen=True, tag=4):
    """The session remains alive for another `ttl_ns` after the renewal was sent."""

    ttl_ns: int
    marks_number: int
    """Number of the session's newest applied progress."""
    version: int


class PeerStatus(Lenient, frozen=True):
    """A member, as the leader sees it."""

    node: int
    connected: bool
    match_index: int
    free_bytes: int
    lag_entries: int = 0
    """Number of log entries that it lacks; 0 unless the reporting node leads."""
    format_max: int = 0
    """Newest state format that it supports; 0 if it has not connected yet."""


class Member(Lenient, frozen=True):
    """A member of the group's configuration."""

    node: int
    incarnation: int
    voter: bool
    """False for a learner, which receives the log but has no vote."""
    peer: str
    """The replicated address, which new shards get too."""
    rpc: str
    configured_peer: str = ""
    """The address that the answering node uses instead, from its settings; empty: none."""


class StateHealth(Lenient, frozen=True):
    """What a node knows about its copy of the state. Times are in ns since 1970."""

    scanned_ns: int = 0
    """When it last read and checked all records; 0 if it has not since its start."""
    damage: str = ""
    """What is wrong with it, or empty."""
    is_distrusted: bool = False
    """Whether the damage has consequences. With `damage.alerts_only` it has none."""
    is_quarantined: bool = False
    """Whether the node applies and serves nothing. It still votes."""
    is_repeated: bool = False
    """Whether the damage is the second one in a day, which only an operator has repaired."""
    repaired_ns: int = 0
    """When an image replaced a damaged state, if that was in the last day."""
    tie: str = ""
    """'records' or 'results' if the voters differ in these, and none has a majority."""
    deletions_wait_s: int = 0
    """For how long the leader has found no other voter to confirm a deletion."""


class StatusReply(Lenient, frozen=True, tag=5):
    """The status of a node."""

    node: int
    cluster: str
    role: str
    """'leader', 'follower', 'candidate'."""
    term: int
    leader: int
    """Node number, or 0 if unknown."""
    leader_address: str
    commit_index: int
    applied_index: int
    version: int
    log_bytes: int
    free_bytes: int
    wall_ns: int
    cluster_ns: int
    peers: tuple[PeerStatus, ...]
    counters: dict[str, int]
    format: int
    build: str
    fingerprint: bytes
    """Running hash of all results at `applied_index`."""
    clock_ns: int = 0
    """The node's clock when it answered, in ns since 1970; 0 from older nodes."""
    members: tuple[Member, ...] = ()
    """The configuration in force, as this node knows it; empty before it knows one."""
    format_max: int = 0
    """Newest state format that this node's build supports; `format` is the one in force."""
    recent_sync_ns: int = 0
    """Mean duration of the latest syncs of its log."""
    slow_disk: bool = False
    """Whether syncs are so slow that they endanger the node's role in the cluster."""
    not_ready: str = ""
    """Why clients should not use this node, as in `/readyz`; empty if they may."""
    problem: str = ""
    """A problem that its operator should check, even if the node is ready; empty without a problem.
    """
    reserve_bytes: int = 0
    """If `free_bytes` is below this, the node counts as short of space; 0 from older nodes."""
    refuses_growth: bool = False
    """Whether it leads and refuses commands that grow the state, because too few nodes have space.
    """
    sharded: bool = False
    """Whether directories may be placed on further shards."""
    member: int = 0
    """The node's number in this shard's group (`nokv.types.shards.node_of`)."""
    incarnation: int = 0
    """The random number of its directory."""
    commands_per_s: int = 0
    """Commands that it applied in the last second."""
    is_full: bool | None = None
    """Whether `not_ready` is about its full disk; None from released nodes."""
    warning: str | None = None
    """`problem` without the part about `slow_disk`; None from released nodes."""
    highest: int = 0
    """The largest number whose addition to this group is committed; 0 from released nodes."""
    is_removed: bool = False
    """Whether the node knows that it has left this group; False from released nodes."""
    health: StateHealth | None = None
    """None from released nodes."""


class Pong(Lenient, frozen=True, tag=6):
    """The connection is alive."""


class MemberChanged(Lenient, frozen=True, tag=9):
    """The change is committed, now or by an earlier request."""

    node: int
    """The node that was changed; for a transfer, the new leader."""


class BackupOpened(Lenient, frozen=True, tag=12):
    """An open image of a backup."""

    version: int
    format: int
    """State format of the image's records."""
    index: int
    term: int
    size_bytes: int
    """Approximate total size of all pieces."""


class BackupPieces(Lenient, frozen=True, tag=13):
    """Pieces of the image (`nokv.kv.image`); empty at the end."""

    pieces: tuple[bytes, ...]


class WatchOpened(Lenient, frozen=True, tag=15):
    """The watched inode and the first cursor."""

    view: int
    inode: int
    file_type: int
    """FileType of the watched inode."""
    cursor: int
    """All events with a higher version will be reported."""


class WatchFrame(Lenient, frozen=True, tag=16):
    """Events in order, or none for a bookmark."""

    cursor: int
    """All events up to this version were sent. A new watch from here continues without gaps or
    repetitions."""
    version: int
    """The node's current version, which shows how far the watch lags."""
    oldest: int
    """The oldest cursor that is valid now."""
    events: tuple[WatchEvent, ...] = ()


class GcOrders(Lenient, frozen=True, tag=18):
    """Orders for the worker."""

    office: int
    """Random id of the shard process that numbers the runs."""
    leads: bool
    """Whether the node leads; other workers are idle."""
    run: int
    """Number of the newest requested run. The worker starts it if it has not finished it."""
    busy: bool = False
    """Whether clients are sending commands; the collector then limits its rate."""


class GcStatus(Lenient, frozen=True, tag=19):
    """The status of the leader's collector. All numbers restart with the process."""

    office: int
    """If this differs from the previous reply, another process leads and knows nothing about
    earlier runs."""
    ordered: int
    """The newest requested run."""
    finished: int
    """The newest finished run."""
    error: str
    """Why that run could not collect everything, or empty."""
    totals: GcTotals
    reaped: int
    """Number of records that the leader's background work removed since its start."""
    reported_ms: int
    """Time since the worker's last report; -1 if there was none."""
    grace_ns: int


class DigestReply(Lenient, frozen=True, tag=7):
    """Digest of a checkpoint: for each family, the sum mod 2^128 of xxh3_128(key, value)."""

    number: int
    version: int
    applied_index: int
    families: dict[str, bytes]
    digest: bytes


class RecallsReply(Lenient, frozen=True, tag=21):
    """The recalls after the cursor of a poll."""

    version: int
    directories: tuple[tuple[int, int], ...] | None
    """(view, inode) of each that the holder has to drop; None: all."""


class ObjectReply(Lenient, frozen=True, tag=23):
    """A presigned URL, or proxied bytes."""

    url: str = ""
    headers: dict[str, str] = {}  # noqa: RUF012 - msgspec copies it
    """Those that are signed."""
    data: bytes = b""
    """Zeros replace the bytes without a ticket."""
    sums: bytes = b""
    """If there are such: the node has verified the others, and these are the sums of `data`."""


class SignedReads(Lenient, frozen=True, tag=180):
    """A presigned URL for each read."""

    addresses: tuple[ObjectReply | None, ...]
    """None: send this read by itself, to get its bytes or its error."""


class CachePass(Lenient, frozen=True, tag=250):
    """Proves to shared caches that a token is alive (`nokv.objects.cache.passes`)."""

    text: str
    life_s: int


class StoreReply(Lenient, frozen=True, tag=22):
    """How a client with a token reaches the store."""

    mark: ObjectReply | None = None
    """A presigned URL of `volume.json`; None if the node proxies all bytes."""
    authorities: bytes = b""
    """Further certificates that the node trusts for the store, as PEM."""
    signs_puts: bool = False


class StreamStatus(Lenient, frozen=True, tag=26):
    """The continuous backup of one shard, as one node knows it."""

    switch: Switch
    """In further shards, as the worker has reported it."""
    is_shipping: bool
    """Whether this is the node's task: it leads, or has led and not shipped everything."""
    applied_index: int
    shipped_index: int
    """A restore would reach this entry; 0 if that is unknown, or there is no image yet."""
    due_index: int
    """The worker should ship now, if the bucket lacks this entry."""
    lag_ms: int
    """How long the oldest change has waited that the bucket lacks; 0 without one."""
    problem: str
    """Why shipping fails, or empty."""
    copies: tuple[str, ...]
    """Clusters that were restored from the stream."""
    format: int
    apply_ns: int
    """The time that this process has spent on applying entries."""
    wall_ns: int = 0
    due_wall_ns: int = 0
    """The times of the last applied entry, and of that at `due_index`."""
    keep_ns: int = 0
    """In shard 0, as `SetKeep` has set it."""
    check_due: int = 0
    """Increases when a check is requested, also from one leader to the next."""
    upkeep: StreamUpkeep = StreamUpkeep()


class LogPage(Lenient, frozen=True, tag=28):
    """Consecutive entries; empty if the first one is not applied yet, or has left the log."""

    entries: tuple[LogEntry, ...]
    fingerprint: bytes
    """Running hash of all results after the last one; empty if the node has forgotten it."""
    changed: int
    """The version of the node's newest event."""


class ImageOpened(Lenient, frozen=True, tag=29):
    """The state in an image."""

    index: int
    wall_ns: int
    format: int
    changed: int
    """The version of its newest event."""
    restored: int
    """The version at which this cluster was restored, or 0."""


ResponseBody = (
    HelloReply
    | ResultsReply
    | QueryReply
    | RenewReply
    | StatusReply
    | Pong
    | DigestReply
    | MemberChanged
    | BackupOpened
    | BackupPieces
    | WatchOpened
    | WatchFrame
    | GcOrders
    | GcStatus
    | RecallsReply
    | StoreReply
    | ObjectReply
    | SignedReads
    | CachePass
    | StreamStatus
    | LogPage
    | ImageOpened
    | ClientsReply
    | KeyringReply
    | ErrorReply
)


class Response(Lenient, frozen=True):
    """The answer to the request with the same id."""

    id: int
    body: ResponseBody


request_codec: Codec[Request] = Codec(Request, "request")
response_codec: Codec[Response] = Codec(Response, "response")
