"""The model's whole state, and the objects that must exist in the object store because of it."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property

from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.certificates import (
    Revocation,
)
from nokv.types.commands import InitVolume
from nokv.types.formats import FIRST_STATE_FORMAT
from nokv.types.moments import SetHistory
from nokv.types.reads import BackupRow, Event
from nokv.types.schedules import Counts
from nokv.types.shards import ListedShard
from nokv.types.sources import Source
from nokv.types.tokens import Token, TokenLimits
from nokv.types.trash import TRASH_KEEP_NS_DEFAULT
from nokv.types.values import ROOT_INODE, ROOT_VIEW
from nokv_model.core.body import Content, ObjectName, objects_of
from nokv_model.core.locks import Lost, Tables, copy_of
from nokv_model.core.sessions import Session
from nokv_model.core.tree import Forest, Inode, Key

Pin = tuple[int, int, int]
"""(view, version, pin id)."""

BodyKey = tuple[int, int]
"""(view, body id): a clone's bodies keep their ids and change independently."""


@dataclass(frozen=True)
class Shown:
    """The content of a body from a version on; it is empty after the body was removed."""

    version: int
    cluster_ns: int
    content: Content


@dataclass(frozen=True)
class View:
    """A branch of the namespace. Its contents, and the entry that shows it, are in the forest."""

    number: int
    root: int
    created: int
    created_wall_ns: int
    identity: Key
    """A rollback requires a snapshot with the same one. A replacement inherits it."""
    replaces: int = -1
    origins: tuple[tuple[int, int], ...] = ()
    """Every (view, version) from which it was copied, directly or through others."""
    dead: int = 0
    """Version at which it was removed; 0 while it is alive."""
    restorer: int | None = None
    """The user whose rollback made it."""
    inherited: Origin | None = None
    """Of a clone or a view below it: its origin, as long as it has no record."""
    is_flattened: bool = False
    """Whether flattening has begun."""
    line: int = 0
    """The first view that it continues, by replacements and copies of directories above."""
    scope: int = 0
    """The scope that it is, or was when it ended."""
    first_inode: int = 0
    """Of a copy: lower numbers are older than it."""
    outer: int | None = None
    """The view that has its entry, or had it."""
    has_history: bool = True


@dataclass(frozen=True)
class Moment:
    """A copy of the whole shard, which was the newest one in a span of cluster time."""

    since_ns: int
    shown: Forest
    views: frozenset[int]
    """Those that can still be read."""
    until_ns: int | None = None

    @cached_property
    def readable(self) -> Forest:
        """The part of the copy that is in these views."""
        inodes = {key: one for key, one in self.shown.inodes.items() if key[0] in self.views}
        return Forest(inodes, self.shown.staged, self.views)


@dataclass(frozen=True)
class Snapshot:
    """A directory at a version, with every view that was grafted below it."""

    number: int
    name: str
    path: bytes
    root: Key
    """The directory."""
    identity: Key
    version: int
    created_wall_ns: int
    until_cluster_ns: int
    """End of its lease; 0: held without one."""
    automatic: bool
    shown: Forest
    """Copies of the whole views."""
    maker: int
    """uid of the user who created it."""
    place: Key | None
    """The newest inode of the directory; None if it was made under state format 1."""
    message: str = ""
    incomplete: tuple[int, ...] | None = None

    def is_over(self, cluster_ns: int) -> bool:
        """Return whether its lease has expired."""
        return 0 < self.until_cluster_ns <= cluster_ns


@dataclass(frozen=True)
class Schedule:
    """A schedule of snapshots."""

    number: int
    run_ns: int
    counts: Counts = (0, 0, 0, 0)
    maker: int = 0
    place: Key = (0, 0)
    first: int = 0
    """The newest inode of its directory, and the number that all copies of it share."""
    path: bytes = b""
    seen_at: bytes = b""
    """The path for its snapshots, and that in the shard."""
    taken: tuple[tuple[str, int], ...] = ()
    """Name and cluster time of each snapshot that it ever took."""


@dataclass(frozen=True)
class Origin:
    """The directory that a view was cloned from, and the base of merges between the two."""

    identity: Key
    first: int
    """The number of its first inode."""
    path: bytes
    version: int
    """Of the state that was cloned."""
    created: int
    root: Key
    shown: Forest
    """A copy of that state."""
    command: bytes = b""
    uid: int = 0
    """The user who made the clone."""
    base: int = 0
    """The id of the snapshot that is the base; 0: the state that was cloned."""
    moved: int = 0
    """The id of the merge that made it the base."""
    ignored: frozenset[tuple[bool, bytes]] = frozenset()
    """(whether the clone was the target, pattern) for what merges have left out."""
    chowned: tuple[tuple[bool, tuple[int, int]], ...] = ()
    """(whether the clone was the target, new owner) for each merge with `chown`."""
    is_sandboxed: bool = False
    commands: tuple[tuple[bytes, int], ...] = ()
    """(command line, uid) of each command that has begun."""
    unfinished: int = 0
    exit_code: int | None = None
    merges: tuple[int, ...] = ()
    """Its last merge since a command began, the undo of that, and so on."""


@dataclass(frozen=True)
class Undo:
    """A merge whose snapshots a later one of the same user may delete."""

    uid: int
    base: str = ""
    """The snapshot that was the base before it."""


@dataclass(frozen=True)
class Discarded:
    """An entry of a trash; its contents are in the forest."""

    path: bytes
    """Its path before it was discarded."""
    directory: Key
    name: bytes
    uid: int
    """The user who discarded it."""
    wall_ns: int
    cluster_ns: int


@dataclass(frozen=True)
class Delegation:
    """A directory that its holders keep in memory."""

    holders: frozenset[int] | None
    """None: everybody."""
    recalled: int = 0
    """The version of the command that recalled it."""
    born_ns: int = 0
    """Cluster time; 0 in earlier state formats."""


@dataclass(frozen=True)
class Writer:
    """The only session that changes a view."""

    session: int
    token: int
    numbers: range
    """The inode numbers that it may still use."""
    batches: int = 0
    is_wanted: bool = False


@dataclass(frozen=True)
class Backup:
    """A backup that is not released."""

    row: BackupRow
    session: int
    copies: tuple[tuple[int, Forest], ...] = ()
    """As in `State.copies`; empty until the end of its log entry."""


@dataclass(frozen=True)
class Restored:
    """The beginning of a cluster that was restored from a backup."""

    cluster: str
    version: int
    shared: frozenset[ObjectName]
    """The objects that the original cluster may need until the adoption."""
    is_ready: bool = False
    is_adopted: bool = False


@dataclass
class State:
    """Everything that a failed command restores."""

    forest: Forest = field(default_factory=Forest)
    views: dict[int, View] = field(default_factory=dict)
    """Every view that ever existed."""
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    """By name, including those whose lease is over and that are not yet expired."""
    schedules: dict[int, Schedule] = field(default_factory=dict)
    next_inode: int = ROOT_INODE + 1
    next_body: int = 1
    next_session: int = 1
    next_view: int = ROOT_VIEW + 1
    sessions: dict[int, Session] = field(default_factory=dict)
    clients: dict[int, str] = field(default_factory=dict)
    """Living session -> the id of its client."""
    evicted: frozenset[str] = frozenset()
    pins: dict[Pin, tuple[int, Forest]] = field(default_factory=dict)
    """Pin -> (its session, a copy of the view)."""
    bodies: dict[BodyKey, tuple[Shown, ...]] = field(default_factory=dict)
    """Body -> every content that it ever had."""
    objects: dict[ObjectName, tuple[int, bytes]] = field(default_factory=dict)
    """Object -> (its length, its checksums), for everything ever published."""
    volume: InitVolume | None = None
    events: list[tuple[int, tuple[Event, ...]]] = field(default_factory=list)
    """(key, events) of each log entry that caused some."""
    first_event: int = 0
    loosened: set[int] = field(default_factory=set)
    """Files that lost a name with a detached tree: the reaper lowers their link counts later."""

    linked: set[int] = field(default_factory=set)
    """Files that have had several names."""

    locks: Tables = field(default_factory=dict)
    lost_locks: dict[tuple[int, Key], Lost] = field(default_factory=dict)
    """By session and inode."""

    trash: dict[tuple[int, int], Discarded] = field(default_factory=dict)
    """(view, id) -> an entry of the view's trash."""
    keep_ns: int = TRASH_KEEP_NS_DEFAULT
    """How long the trash keeps an entry."""
    format: int = FIRST_STATE_FORMAT
    reserved: int = 0
    """Inode number of the reserved directory `/.nokv`; 0 before the cluster created it."""
    shards: dict[int, ListedShard] = field(default_factory=dict)
    """The other shards. No new entry may lead to one that is ending."""
    newest_shard: int = 0
    newest_tree: int = 0
    """The highest number of an entry for which this shard, another than 0, made a tree."""

    delegations: dict[Key, Delegation] = field(default_factory=dict)
    """Oldest first."""
    writers: dict[int, Writer] = field(default_factory=dict)
    """By view, also of dead ones."""
    incomplete: set[int] = field(default_factory=set)
    """The marked views."""

    origins: dict[int, Origin] = field(default_factory=dict)
    """By the living view of a clone."""
    undos: dict[int, Undo] = field(default_factory=dict)
    """By the id of the merge, oldest first."""
    appeared: dict[Key, int] = field(default_factory=dict)
    """The version at which a view first had an inode with this number."""

    history: SetHistory = field(default_factory=lambda: SetHistory(is_on=False))
    moments: dict[int, Moment] = field(default_factory=dict)
    """By version, oldest first."""
    moment_holds: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    """(session, id) -> (moment, view)."""
    last: dict[Key, Inode] = field(default_factory=dict)
    """Each inode as it is, or as it was before its removal."""

    mount_caches: bool = False
    kms_key: str | None = None
    damaged: tuple[int, ...] = ()
    sources: dict[int, Source] = field(default_factory=dict)
    tokens: dict[int, Token] = field(default_factory=dict)
    revocations: tuple[Revocation, ...] = ()
    secret_changes: tuple[BeginSecretChange | FinishSecretChange, ...] = ()
    secrets_before: dict[int, tuple[bytes, ...]] = field(default_factory=dict)
    """Token -> the hashes of the admin secrets at its creation."""
    token_limits: dict[int, TokenLimits] = field(default_factory=dict)
    heirs: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """Token -> the tokens that continue it."""
    scopes: dict[int, int] = field(default_factory=dict)
    """Scope -> the view that it is now."""
    backups: dict[int, Backup] = field(default_factory=dict)
    restored: Restored | None = None
    owner_epochs: tuple[int, ...] = ()
    """The last one is in force."""

    def copy(self) -> State:
        """Return an independent copy; pins, snapshots and old contents are immutable and shared."""
        return replace(
            self,
            forest=self.forest.copy(),
            views=dict(self.views),
            snapshots=dict(self.snapshots),
            schedules=dict(self.schedules),
            sessions={number: session.copy() for number, session in self.sessions.items()},
            clients=dict(self.clients),
            pins=dict(self.pins),
            bodies=dict(self.bodies),
            objects=dict(self.objects),
            events=list(self.events),
            loosened=set(self.loosened),
            linked=set(self.linked),
            locks=copy_of(self.locks),
            lost_locks=dict(self.lost_locks),
            trash=dict(self.trash),
            shards=dict(self.shards),
            delegations=dict(self.delegations),
            writers=dict(self.writers),
            incomplete=set(self.incomplete),
            origins=dict(self.origins),
            undos=dict(self.undos),
            appeared=dict(self.appeared),
            sources=dict(self.sources),
            tokens=dict(self.tokens),
            secrets_before=dict(self.secrets_before),
            token_limits=dict(self.token_limits),
            heirs=dict(self.heirs),
            scopes=dict(self.scopes),
            backups=dict(self.backups),
            moments=dict(self.moments),
            moment_holds=dict(self.moment_holds),
            last=dict(self.last),
        )

    def forget(self, before_ns: int) -> None:
        """Drop the records of the past, so that a long log takes linear time.

        Afterwards the model cannot judge events, histories, merges, maps of bodies or `droppable`.
        Bodies and sessions that ended after `before_ns` remain, and so do leased bodies.
        """
        leased = {(one.view, one.body) for own in self.sessions.values() for one in own.leases}
        self.bodies = {
            key: shown
            for key, shown in self.bodies.items()
            if shown[-1].content or shown[-1].cluster_ns > before_ns or key in leased
        }
        held = {key[0] for one in self.snapshots.values() for key in one.shown.inodes}
        held |= {view for view, *_ in (*self.pins, *self.bodies)}
        seen = set(self.forest.inodes).union(*(one.shown.inodes for one in self.moments.values()))
        self.last = {key: one for key, one in self.last.items() if key in seen}
        held |= {view for view, _ in seen}
        self.views = {n: one for n, one in self.views.items() if not one.dead or n in held}
        self.events, self.appeared, self.objects = [], {}, {}
        may_reclaim = {session for session, _ in self.lost_locks}
        for session in [one for one in self.sessions.values() if one.number not in may_reclaim]:
            session.consumed = {one for one in session.consumed if one >= session.watermark}
            # The client of an unused session may still repeat the command that opened it.
            if session.died and session.died_cluster_ns < before_ns and session.acked:
                del self.sessions[session.number]

    # ------------------------------------------------------------------ views

    def is_held(self, view: int) -> bool:
        """Return whether a view is delegated to a session that has not ended."""
        session = self.sessions.get(self.writers[view].session) if view in self.writers else None
        return session is not None and not session.died

    def marks_of(self, snapshot: Snapshot) -> tuple[int, ...]:
        """Return the incomplete views of a snapshot. An older format has not recorded them."""
        if snapshot.incomplete is not None:
            return snapshot.incomplete
        views = snapshot.shown.views_below(snapshot.shown.inodes[snapshot.root])
        return tuple(filter(self.is_incomplete, views))

    def is_incomplete(self, view: int) -> bool:
        """Return whether a view is marked, or its holder's session has ended."""
        return view in self.incomplete or (view in self.writers and not self.is_held(view))

    def root_of(self, view: int) -> Key:
        """Return the key of a view's root."""
        return view, self.views[view].root

    def identity(self, directory: Inode) -> Key:
        """Return the identity that a snapshot needs for a rollback of this directory."""
        if directory.identity is not None:
            return directory.identity
        if directory.key == self.root_of(directory.view):
            return self.views[directory.view].identity
        return directory.key

    def live_views(self) -> list[View]:
        """Return the live views, ordered by number."""
        return [view for view in self.views.values() if not view.dead]

    def snapshot(self, name: str, cluster_ns: int) -> Snapshot | None:
        """Return a snapshot that a command or read may use, or None if it is missing or over."""
        found = self.snapshots.get(name)
        return None if found is None or found.is_over(cluster_ns) else found

    def renewed(self, snapshot: Snapshot, until_cluster_ns: int) -> Snapshot:
        """Change a snapshot's lease; return the new snapshot."""
        renewed = replace(snapshot, until_cluster_ns=until_cluster_ns)
        self.snapshots[snapshot.name] = renewed
        return renewed

    def follow(self, old: Key, new: Key) -> None:
        """Let the snapshots and the schedule of a directory follow it to its new inode."""
        for name, snapshot in self.snapshots.items():
            if snapshot.place == old:
                self.snapshots[name] = replace(snapshot, place=new)
        for number, schedule in self.schedules.items():
            if schedule.place == old:
                self.schedules[number] = replace(schedule, place=new)

    def copies(self, cluster_ns: int) -> Iterator[tuple[int, Forest]]:
        """Yield (version, copies of views) for everything that can be read at a version."""
        for (_, version, _), (_, forest) in self.pins.items():
            yield version, forest
        for snapshot in self.snapshots.values():
            if not snapshot.is_over(cluster_ns):
                yield snapshot.version, snapshot.shown

    def moment_copies(self) -> Iterator[tuple[int, Forest]]:
        """Yield the same for moments, which no backup keeps."""
        return ((version, one.readable) for version, one in self.moments.items())

    def _held(self, cluster_ns: int) -> Iterator[tuple[int, Forest]]:
        """Yield `copies`, and those of moments and of the backups that this cluster can rely on."""
        yield from self.copies(cluster_ns)
        yield from self.moment_copies()
        for backup in self.backups.values():
            if self.restored is None or backup.row.version >= self.restored.version:
                yield from backup.copies

    def forest_at(self, version: int, cluster_ns: int) -> Forest:
        """Return all views that are pinned at a version, as of that version."""
        merged = Forest(pinned=frozenset(), shard=self.forest.shard)
        for at, forest in self._held(cluster_ns):
            if at == version:
                assert merged.pinned is not None
                assert forest.pinned is not None
                merged = Forest(
                    {**merged.inodes, **forest.inodes},
                    {**merged.staged, **forest.staged},
                    merged.pinned | forest.pinned,
                    merged.shard,
                )
        return merged

    # ------------------------------------------------------------------ bodies and objects

    def show(self, body: BodyKey, version: int, cluster_ns: int, content: Content) -> None:
        """Record the content of a body from `version` on."""
        if body[1]:
            self.bodies[body] = (*self.bodies.get(body, ()), Shown(version, cluster_ns, content))

    def content_at(self, body: BodyKey, version: int) -> Content:
        """Return the content of a body at a version.

        Before its view existed, that is the first content.
        """
        every = self.bodies.get(body, ())
        shown = [one.content for one in every if one.version <= version]
        return shown[-1] if shown else every[0].content if every else ()

    def named_objects(self, cluster_ns: int) -> set[ObjectName]:
        """Return the objects that must exist: they hold live, staged, pinned or leased bytes."""
        named: set[ObjectName] = set()
        for forest in [self.forest, *(kept for _, kept in self._held(cluster_ns))]:
            for inode in forest.inodes.values():
                if forest is self.forest or forest.is_kept_by_pins(inode):
                    named |= objects_of(inode.content)
        return named | self.leased_objects()

    def restored_objects(self, cluster_ns: int) -> set[ObjectName]:
        """Return the objects that a restore of this state needs. It ends all sessions."""
        restored = copy.copy(self)
        restored.sessions, restored.pins, restored.backups, restored.moments = {}, {}, {}, {}
        return restored.named_objects(cluster_ns)

    def leased_objects(self) -> set[ObjectName]:
        """Return the objects with the bytes that leases protect."""
        named: set[ObjectName] = set()
        for session in self.sessions.values():
            for lease in session.leases:
                named |= objects_of(self.content_at((lease.view, lease.body), lease.version))
        return named

    def droppable(self, cluster_ns: int, grace_ns: int) -> set[ObjectName]:
        """Return the objects that a collector may delete.

        Every hold [born, c) of such an object is safe: no pin and no lease is inside it, each
        session's oldest read version is at or above c, and the grace has passed since c. An object
        has the holds of all views that showed it.
        """
        floors = [session.floor for session in self.sessions.values() if not session.died]
        restored = self.restored
        shared = restored.shared if restored and not restored.is_adopted else frozenset()
        return (
            {
                name
                for name, (death, death_ns) in self.last_shown().items()
                if all(floor >= death for floor in floors) and death_ns + grace_ns <= cluster_ns
            }
            - self.named_objects(cluster_ns)
            - shared
        )

    def last_shown(self) -> dict[ObjectName, tuple[int, int]]:
        """Return object -> (version, cluster_ns) after which no current body contains it.

        The result may include objects that something still needs: see `named_objects`.
        """
        ended: dict[ObjectName, tuple[int, int]] = {}
        for history in self.bodies.values():
            before: set[ObjectName] = set()
            for shown in history:
                now = objects_of(shown.content)
                for name in before - now:
                    ended[name] = max(ended.get(name, (0, 0)), (shown.version, shown.cluster_ns))
                before = now
        return ended
