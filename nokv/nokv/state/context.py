"""The context of a running command, and functions that load inodes, names, usage and views."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from operator import itemgetter

from msgspec import structs

from nokv.errors import NameTooLong, Stale
from nokv.state.effects import DirectoryLeft, Effect
from nokv.state.store import exclusive_bytes as kept
from nokv.state.store import flag_index, keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.quota import check_quota
from nokv.state.store.records import (
    BORN_BYTES,
    Counters,
    Dentry,
    Drop,
    Inode,
    Job,
    Session,
    StoredEvent,
    Usage,
    View,
    body_of,
    born_of,
    decode_count,
    decode_dentry,
    decode_inode,
    decode_usage,
)
from nokv.state.store.txn import Txn
from nokv.types.commands import Command, NewInode, Pack
from nokv.types.events import EventKind
from nokv.types.formats import (
    CLIENTS_FORMAT,
    EVENT_DETAILS_FORMAT,
    NET_QUOTA_FORMAT,
    RETENTION_FORMAT,
    TRASH_SOURCE_FORMAT,
)
from nokv.types.limits import CTIME_SKEW_NS_MAX, DEPTH_MAX
from nokv.types.values import ROOT_INODE, At, Attr, FileType

S_IFMT = 0o170000
DIRECTORY = FileType.DIRECTORY << 12
REGULAR = FileType.REGULAR << 12
SYMLINK = FileType.SYMLINK << 12
# On CPython 3.11, looking up an enum member costs as much as reading a record from the store.
_INODE = Family.INODE
_DENTRY = Family.DENTRY
_USAGE = Family.USAGE
_UNUSED = Usage(0, 0)

CHAINS_MAX = 1024
"""Limit of directories whose ancestors are cached."""

READER = -1
"""In place of a session's id: a reader, which can also address the caller's trash."""

TRASH_RDEV = 1
"""The rdev of a trash directory, by which a pin knows one that was emptied since. 0 in format 1."""

JOB_ORPHAN = 1
"""Take apart a detached directory or file, from the top down."""
JOB_UNPIN = 2
"""Reclaim the history that only a deleted pin kept."""
JOB_TRIM = 3
"""Delete the remaining rows of a session (results, consumed ranges) after its tombstone."""
JOB_VIEW = 4
"""Delete the records of a dead view."""
JOB_BACKUP = 5
"""Delete the pins of a released backup."""
JOB_FLAGS = 6
"""Index the inode flags that were set under older state formats."""
JOB_LOG = 7
"""Delete the records of an ended log."""
JOB_MOMENT = 8
"""Do the work of JOB_UNPIN in each view that no longer has a moment."""


Chains = dict[tuple[int, ...], int]
"""The ancestor lists that the events of an entry refer to, with their numbers."""

_UNNAMING = frozenset(
    {EventKind.REMOVE, EventKind.RENAME, EventKind.EXCHANGE, EventKind.MOVE_IN, EventKind.ROLLBACK}
)
"""The events that can take a name from a directory."""


class Context:
    """Everything that one command reads and changes.

    The operations of an `Atomic` share one context, and so do the commands of a series.
    """

    __slots__ = (
        "caller",
        "chain_numbers",
        "chains",
        "cluster_ns",
        "counted",
        "counters",
        "effects",
        "events",
        "limited",
        "listings",
        "needs_complete",
        "new",
        "newest_range",
        "packs",
        "postponed",
        "seq",
        "session",
        "session_id",
        "successors",
        "txn",
        "unsettled",
        "usage_writes",
        "wall_ns",
    )

    def __init__(self, txn: Txn, command: Command, session: Session | None, chains: Chains) -> None:
        self.txn = txn
        self.counters: Counters = txn.counters
        self.wall_ns = txn.counters.wall_ns
        self.cluster_ns = txn.counters.cluster_ns
        self.caller = command.caller
        self.session_id = command.session
        self.seq = command.seq
        self.session = session
        """The session's record after this command. It is written together with the result."""
        self.events: list[StoredEvent] = []
        self.chains = chains
        self.effects: list[Effect] = []
        self.newest_range: tuple[int, int] | None = None
        """The range of published uploads that this command wrote last. An `Atomic` of many
        publishes extends it without a scan."""
        self.packs: dict[int, Pack] = {}
        """The packs that this command declared, by upload."""
        self.chain_numbers: dict[tuple[int, int], int] = {}
        """(view, directory) -> the number of its list in `chains`."""
        self.unsettled: dict[tuple[int, int], tuple[int, int, int]] = {}
        """(view, directory) -> what `settle_usage` adds to its usage."""
        self.limited: dict[tuple[int, int], Usage] = {}
        """(view, directory) -> its usage before this command, if it has a quota."""
        self.usage_writes = 0
        self.counted: set[tuple[int, int]] | None = None
        """In a series: each (view, directory) that it has written, with the usage above it."""
        self.postponed: dict[tuple[int, int], tuple[int, int, int, int]] = {}
        """(view, directory) -> version of its last change, and the entries, bytes and links that
        `write_postponed` adds."""
        self.listings: dict[tuple[int, int], tuple[int, int, int, int]] | None = None
        """In a `Replay`: (view, directory) -> version and time of its last change, and the entries
        and links that `write_listings` adds."""
        self.new: NewInode | None = None
        """In a `Replay`: the inode that the running step has yet to make."""
        self.needs_complete = 0
        """A view that the command does not change, but that must have all changes of its holder."""
        self.successors: list[tuple[int, int, int]] = []
        """A view, and the (view, directory) that may have taken its place. Scopes follow."""

    @property
    def version(self) -> int:
        """The version of the running operation."""
        return self.txn.version

    def source_session(self, at: At) -> int:
        """Return the session to resolve a copy's source with, which may lie in the trash."""
        is_in_trash = not at.inode and self.counters.format >= TRASH_SOURCE_FORMAT
        return READER if is_in_trash else self.session_id

    # ------------------------------------------------------------------ inodes and names

    def ctime(self, inode: Inode, given_ns: int) -> int:
        """Return the given ctime of a change if it is plausible, or else the entry's time."""
        is_near = given_ns and abs(given_ns - self.wall_ns) <= CTIME_SKEW_NS_MAX
        return given_ns if is_near and given_ns >= inode.ctime_ns else self.wall_ns

    def new_inode(self) -> int:
        """Return an unused inode number."""
        if self.new is not None:
            ino, self.new = self.new.inode, None
            return ino
        ino = self.counters.next_inode
        self.counters.next_inode += 1
        return ino

    def store_inode(self, view: int, ino: int, inode: Inode) -> None:
        """Write an inode record. The caller updates the counts of files and bytes."""
        if view:
            self._copy_up(view, ino, inode)
        self.txn.put(_INODE, keys.pack2(view, ino), self.txn.encode(inode))
        if inode.flags:
            flag_index.note(self.txn, view, ino, inode)
        if inode.mode & S_IFMT == DIRECTORY:
            self.txn.set_parent(view, ino, inode.parent)

    def put_dentry(self, view: int, directory: int, name: bytes, dentry: Dentry) -> None:
        """Write a directory entry."""
        self.txn.put(_DENTRY, keys.pack2(view, directory) + name, self.txn.encode(dentry))

    def delete_dentry(self, view: int, directory: int, name: bytes) -> None:
        """Delete a directory entry."""
        self.txn.delete(_DENTRY, keys.dentry(view, directory, name))

    # ------------------------------------------------------------------ inherited records

    def _copy_up(self, view: int, ino: int, inode: Inode) -> None:
        """Prepare an inherited inode for its first own record in the view.

        The inode now counts as one of the view's own, and `changed` rows lead to it from above.
        Without these rows, removing a tree would have to read everything that the tree inherits.
        """
        record = self.txn.view(view)
        assert record is not None, f"an inode of view {view}, which does not exist"
        if record.origin is None:
            return
        key = keys.pack2(view, ino)
        own = self.txn.own(_INODE, key)
        value = self.txn.get(_INODE, key) if own is None and ino < record.first_inode else own
        if value is None:
            return  # a new inode
        before = decode_inode(body_of(value))
        if own is None:
            self.counters.files += 1
            self.counters.size_bytes += before.size
            for directory in sorted(
                {inode.parent, *(d for d, _ in names_inside(self.txn, view, ino))}
            ):
                self.note_changed(view, directory, ino)
        # A flattened view can have a record with the right link count beside backlinks of names
        # outside its root.
        if (own is None or before.nlink > 1) and not is_directory(before):
            self._forget_outside(view, ino)

    def note_changed(self, view: int, directory: int, ino: int) -> None:
        """Write `changed` rows for an inode with own records in the view, and for its ancestors.

        They lead from a directory down to the view's own records. Does nothing for a root.
        """
        record = self.txn.view(view)
        assert record is not None, f"a directory of view {view}, which does not exist"
        if not directory or ino == record.root or record.origin is None:
            return
        for above_it in iter_ancestors(self.txn, view, directory):
            key = keys.changed(view, above_it, ino)
            if self.txn.get(Family.META, key) is not None:
                return
            self.txn.set_row(Family.META, key, b"")
            ino = above_it

    def _forget_outside(self, view: int, ino: int) -> None:
        """Delete the backlinks of names that are detached or outside the view's root."""
        prefix = keys.inode(view, ino)
        inside = names_inside(self.txn, view, ino)
        kept = {directory for directory, _ in inside} if sum(n for _, n in inside) > 1 else set()
        rows = self.txn.scan(Family.BACKLINK, prefix, keys.after_prefix(prefix))
        for key in [key for key, _ in rows if int.from_bytes(key[16:], "big") not in kept]:
            self.txn.delete(Family.BACKLINK, key)

    # ------------------------------------------------------------------ usage

    def add_usage(
        self, view: int, directory: int, entries: int, size: int, grafts: int = 0
    ) -> None:
        """Add to the usage of a directory and its ancestors.

        Additions wait for `settle_usage`, so an `Atomic` with many files walks up only once. Under
        state format 1 they do not, and QuotaExceeded is raised here.
        """
        if self.counters.format < NET_QUOTA_FORMAT:
            self._add_above((view, directory), entries, size, grafts)
            return
        known = self.unsettled.get((view, directory), (0, 0, 0))
        self.unsettled[view, directory] = known[0] + entries, known[1] + size, known[2] + grafts

    def settle_usage(self) -> None:
        """Apply the additions to usage. Call it before a directory disappears or moves."""
        if len(self.unsettled) == 1:
            place, more = self.unsettled.popitem()
            self._add_above(place, *more)
        elif self.unsettled:
            self._settle_together()

    def _settle_together(self) -> None:
        """Apply additions to several directories, and write each common ancestor only once."""
        sums = {place: more for place, more in self.unsettled.items() if any(more)}
        self.unsettled.clear()
        parents: dict[tuple[int, int], tuple[int, int] | None] = {}
        """Each directory comes after its parent."""
        for place in sums:
            new, joined = self._new_ancestors(place, parents)
            for one in reversed(new):
                parents[one], joined = joined, one
        for (view, ino), parent in reversed(parents.items()):
            entries, size, grafts = sums[view, ino]
            self.add_usage_to(view, (ino,), entries, size, grafts)
            if parent is not None:
                known = sums.get(parent, (0, 0, 0))
                sums[parent] = known[0] + entries, known[1] + size, known[2] + grafts

    def _new_ancestors(
        self, place: tuple[int, int], known: Container[tuple[int, int]]
    ) -> tuple[list[tuple[int, int]], tuple[int, int] | None]:
        """Return a directory and its ancestors below the first known one, and that one."""
        new: list[tuple[int, int]] = []
        for view, up in ancestors_above(self.txn, *place):
            for ino in up:
                if (view, ino) in known:
                    return new, (view, ino)
                new.append((view, ino))
        return new, None

    def check_quotas(self) -> None:
        """Raise QuotaExceeded if this command makes usage grow beyond a quota."""
        self.settle_usage()
        for (view, ino), before in self.limited.items():
            alive = is_alive(self.txn, view) and load_inode(self.txn, view, ino) is not None
            if alive and self._is_shown(view, iter_ancestors(self.txn, view, ino)):
                check_quota(self.txn, view, ino, before, self.usage(view, ino))

    def _add_above(self, place: tuple[int, int], entries: int, size: int, grafts: int) -> None:
        """Add to the usage of a directory and its ancestors, also in the views above."""
        if not (entries or size or grafts):
            return
        view, directory = place
        if not view:
            self.add_usage_to(view, ancestors_of(self.txn, view, directory), entries, size, grafts)
        else:
            for view, up in ancestors_above(self.txn, *place):
                self.add_usage_to(view, up, entries, size, grafts)

    def add_usage_to(
        self, view: int, directories: Iterable[int], entries: int, size: int, grafts: int = 0
    ) -> None:
        """Add to the usage of exactly these directories.

        Under state format 1, this raises QuotaExceeded.
        """
        if entries or size or grafts:
            if self.postponed:
                self.write_postponed()
            self._write_usage(view, directories, entries, size, grafts)

    def write_postponed(self) -> None:
        """Write the changes that a series has summed, each at the version of its last command.

        The oldest comes first, and all come before any newer write of usage. So a common ancestor
        is born with the last command that changed it, even if the sums are zero.
        """
        txn, version = self.txn, self.txn.version
        for (view, ino), sums in sorted(self.postponed.items(), key=itemgetter(1)):
            txn.version, entries, size, nlink = sums
            old = need_inode(txn, view, ino)
            new = structs.replace(old, children=old.children + entries, nlink=old.nlink + nlink)
            assert new.children >= 0, f"directory {ino} with fewer than no entries"
            self.store_inode(view, ino, new)
            for holder, up in ancestors_above(txn, view, ino):
                self._write_usage(holder, up, entries, size, 0)
        self.postponed.clear()
        txn.version = version

    def _write_usage(
        self, view: int, directories: Iterable[int], entries: int, size: int, grafts: int
    ) -> None:
        txn = self.txn
        for ino in directories:
            key = keys.pack2(view, ino)
            value = txn.get(_USAGE, key)
            old = _UNUSED if value is None else decode_usage(value[BORN_BYTES:])
            if self.unsettled and (
                min(old.entries + entries, old.size_bytes + size, old.grafts + grafts) < 0
            ):
                # An earlier operation added what this one takes away. Settling at other times
                # would change the births of the records in released formats.
                old = self.usage(view, ino)
            new = Usage(
                old.entries + entries,
                old.size_bytes + size,
                old.grafts + grafts,
                old.entries_max,
                old.size_bytes_max,
            )
            if old.entries_max or old.size_bytes_max:
                if self.counters.format >= NET_QUOTA_FORMAT:
                    self.limited.setdefault((view, ino), old)
                elif self._is_shown(view, ancestors_of(txn, view, ino)):
                    check_quota(txn, view, ino, old, new)
            assert new.entries >= 0, f"entries below inode {ino}: {new.entries}"
            assert new.size_bytes >= 0, f"bytes below inode {ino}: {new.size_bytes}"
            assert new.grafts >= 0, f"views below inode {ino}: {new.grafts}"
            txn.put(_USAGE, key, txn.encode(new))
            self.usage_writes += 1

    def _is_shown(self, view: int, ancestors: Iterable[int]) -> bool:
        """Whether ancestors lead to the root of the view or of a staged tree, not a removed one."""
        *_, top = ancestors
        return top == root_of(self.txn, view) or need_inode(self.txn, view, top).stage > 0

    def usage(self, view: int, directory: int) -> Usage:
        """Return the usage of a directory's tree."""
        self.settle_usage()
        return load_usage(self.txn, view, directory)

    # ------------------------------------------------------------------ events

    def emit(
        self,
        kind: EventKind,
        view: int,
        directory: int,
        name: bytes,
        ino: int,
        *,
        to_directory: int = 0,
        to_name: bytes = b"",
        size: int = 0,
        generation: int = 0,
        names: tuple[bytes, ...] = (),
        inode_view: int | None = None,
        replaces: tuple[int, int, int] | None = None,
        other: tuple[int, int] | None = None,
        kept_bytes: int = 0,
        is_directory: bool = True,
    ) -> None:
        """Record an event below `directory`, unless that lies in a staged or detached tree.

        If the name is a graft, `inode_view` is the view that it leads to. `StoredEvent` describes
        `replaces`, `other` and `kept_bytes`. `is_directory` is False if the name is a file's.
        """
        at = self.chain_numbers.get((view, directory))
        if at is None:
            at = self._chain(view, directory)
        if at < 0:
            return
        if kind in _UNNAMING and (is_directory or other):
            changed = (view, directory, name), (view, to_directory, to_name)
            left = changed if to_directory else changed[:1]
            self.effects.append(DirectoryLeft(self.session_id, self.seq, left))
        to = self._chain(view, to_directory) if to_directory else -1
        if self.counters.format < EVENT_DETAILS_FORMAT:
            other, kept_bytes = None, 0
        self.events.append(
            StoredEvent(
                self.txn.version,
                kind,
                view,
                at,
                name,
                ino,
                to,
                to_name,
                size,
                generation,
                self.session_id,
                self.seq,
                names,
                None if inode_view == view else inode_view,
                replaces,
                other,
                kept_bytes,
                "" if self.caller.grant is None else self.caller.grant.name,
                self.caller.event_uid if self.counters.format >= CLIENTS_FORMAT else None,
            )
        )

    def forget_places(self) -> None:
        """Forget where directories are, before an operation that may move them."""
        self.chain_numbers.clear()

    def _chain(self, view: int, directory: int) -> int:
        """Return the number of a directory's ancestor list, up to the root of view 0.

        It is -1 in a staged or detached tree. `types.events` describes the lists.
        """
        number = self.chain_numbers.get((view, directory))
        if number is None:
            number = self.chain_numbers[view, directory] = self._new_chain(view, directory)
        return number

    def _new_chain(self, view: int, directory: int) -> int:
        found: tuple[int, ...] = ()
        while True:
            up = ancestors_of(self.txn, view, directory)
            if up[-1] != root_of(self.txn, view, in_trash=True):
                return -1
            found += up
            holder = above(self.txn, view)
            if holder is None:
                return self.chains.setdefault(found, len(self.chains))
            view, directory, _ = holder
            found += (-1 - view,)

    # ------------------------------------------------------------------ views

    def new_view(self) -> int:
        """Return an unused view number."""
        number = self.counters.next_view
        self.counters.next_view += 1
        return number

    def store_view(self, number: int, view: View) -> None:
        """Write the record of a view."""
        self.txn.set_view(number, view)

    def view_may_end(self, number: int) -> None:
        """Re-queue the cleanup of a dead view after one of its dependencies is gone."""
        view = self.txn.view(number)
        if view is not None and view.dead and not view.trash:
            self.add_job(JOB_VIEW, number, view.dead)

    # ------------------------------------------------------------------ background work

    def add_job(self, kind: int, view: int, a: int, b: int = 0) -> None:
        """Queue background work for `Reap`."""
        number = self.counters.next_job
        self.counters.next_job += 1
        self.counters.jobs += 1
        self.txn.set_row(Family.META, keys.job(number), self.txn.encode(Job(kind, view, a, b)))

    def end_pin(self, view: int, version: int, pin_id: int) -> None:
        """Delete the pin of a snapshot or clone. Earlier states have it, so a record remains."""
        self.txn.delete_pin(view, version, pin_id)
        self.add_job(JOB_UNPIN, view, version)
        if self.counters.format >= RETENTION_FORMAT:
            ended = keys.pack2(self.version, self.cluster_ns)
            self.txn.set_row(Family.META, keys.ended_pin(view, version), ended)

    def add_drop(self, drop: Drop) -> None:
        """Queue an ended hold for the collector."""
        number = self.counters.next_drop
        self.counters.next_drop += 1
        self.counters.drops += 1
        self.txn.set_row(Family.DROP, keys.pack(number), self.txn.encode(kept.note(self.txn, drop)))
        if drop.view:
            record = view_of(self.txn, drop.view)
            self.store_view(drop.view, structs.replace(record, drops=record.drops + 1))


def root_of(source: Source, view: int, *, in_trash: bool = False) -> int:
    """Return the root inode of a view.

    Raises Stale if the view is unknown, or if it is dead and `source` is the current state. With
    `in_trash`, a dead view that still has its trash is accepted.
    """
    if view == 0:
        return ROOT_INODE
    record = view_of(source, view)
    if source.at_version == PRESENT and not (is_kept if in_trash else is_alive)(source, view):
        message = f"view {view} was removed"
        raise Stale(message)
    return record.root


def view_of(source: Source, view: int) -> View:
    """Return the record of a view, even of a dead one. Raises Stale if the view is unknown."""
    record = source.view(view) if 0 <= view < 2**64 else None
    if record is None:
        message = f"no view {view}"
        raise Stale(message)
    return record


def ended_at(source: Source, view: int) -> int:
    """Return the version at which a view, or a view around it, was removed; 0 while it lives.

    The views in the trash of a removed view live on with that trash. Under state format 1 they end
    with the view, and a later step (`reap_view`) marks them as dead.
    """
    first = view
    while view:
        record = source.view(view)
        assert record is not None, f"view {view} holds others and does not exist"
        if record.dead:
            return 0 if record.trash and view != first else record.dead
        view = 0 if record.holder is None else record.holder[0]
    return 0


def is_alive(source: Source, view: int) -> bool:
    """Whether the view exists and was not removed."""
    return source.view(view) is not None and not ended_at(source, view)


def is_kept(source: Source, view: int) -> bool:
    """Whether the view is alive, or was removed and still has its trash."""
    record = source.view(view)
    return record is not None and (bool(record.dead and record.trash) or not ended_at(source, view))


def above(source: Source, view: int) -> tuple[int, int, bytes] | None:
    """Return the (view, directory, name) of the graft that leads to a view; None for view 0."""
    record = source.view(view) if view else None
    return None if record is None else record.holder


def enter(view: int, dentry: Dentry) -> tuple[int, int]:
    """Return the (view, inode) that a directory entry of `view` leads to."""
    return view if dentry.view is None else dentry.view, dentry.inode


def local(source: Source, view: int, ino: int, inode: Inode) -> Inode:
    """Return an inode with the link count and the parent that it has within its view.

    A clone inherits a file's link count, which may include names outside the clone's root.
    """
    if not view or inode.nlink <= 1 or inode.mode & S_IFMT == DIRECTORY:
        return inode
    inside = names_inside(source, view, ino)
    if not inside:
        return inode
    nlink = sum(count for _, count in inside)
    return structs.replace(inode, nlink=nlink, parent=inside[0][0])


def name_of(source: Source, view: int, directory: int) -> bytes:
    """Return a directory's name, or b"" if it has no name or does not exist."""
    record = source.view(view) if view else None
    if record is not None and directory == record.root:
        return b"" if record.holder is None else record.holder[2]
    value = source.get(_INODE, keys.inode(view, directory))
    return b"" if value is None else decode_inode(body_of(value)).name


def name_in(source: Source, place: tuple[int, int], directory: tuple[int, int]) -> bytes | None:
    """Return the name of (view, inode) in a directory, or b"" if it has no name there.

    Return None for a file that ever had several names: only a search of the directory can tell.
    """
    view, ino = place
    record = source.view(view) if view else None
    if record is not None and ino == record.root:
        holder = record.holder
        return holder[2] if holder is not None and holder[:2] == directory else b""
    value = source.get(_INODE, keys.inode(view, ino)) if view == directory[0] else None
    inode = None if value is None else decode_inode(body_of(value))
    if inode is not None and inode.parent and not inode.name:
        return None
    return inode.name if inode is not None and inode.parent == directory[1] else b""


def entries_of(source: Source, directory: tuple[int, int], limit: int) -> list[tuple[int, bytes]]:
    """Return (inode, name) of the entries of a directory; nothing if it has over `limit`."""
    inode, prefix = load_inode(source, *directory), keys.inode(*directory)
    if inode is None or inode.children > limit:
        return []
    rows = source.scan(Family.DENTRY, prefix, keys.after_prefix(prefix))
    entries = ((key[len(prefix) :], decode_dentry(body_of(value))) for key, value in rows)
    return [(dentry.inode, name) for name, dentry in entries if dentry.view is None]


def names_inside(source: Source, view: int, ino: int) -> list[tuple[int, int]]:
    """Return (directory, number of names there) for a file with several names, else an empty list.

    In a view with an origin, this leaves out directories that are not below the view's root.
    """
    prefix = keys.inode(view, ino)
    rows = source.scan(Family.BACKLINK, prefix, keys.after_prefix(prefix))
    found = [(int.from_bytes(key[16:], "big"), decode_count(body_of(value))) for key, value in rows]
    record = source.view(view) if view else None
    if record is None or record.origin is None:
        return found
    inside: dict[int, bool] = {}
    return [one for one in found if _is_inside(source, view, one[0], record, inside)]


def _is_inside(
    source: Source, view: int, directory: int, record: View, inside: dict[int, bool]
) -> bool:
    """Whether a directory lies below its view's root, in its trash, or in a staged tree.

    `inside` caches the answers, because names in the same tree share most of the walk up.
    """
    path: list[int] = []
    for ino in iter_ancestors(source, view, directory):
        if ino in inside:
            break
        path.append(ino)
    else:
        inside[ino] = is_shown_root(source, view, ino, record)
    inside.update(dict.fromkeys(path, inside[ino]))
    return inside[ino]


def is_shown_root(source: Source, view: int, top: int, record: View) -> bool:
    """Whether the top of a tree is the root, the trash or a staged root of a view."""
    if top in (record.root, record.trash):
        removed = record.dead and record.trash and source.at_version == PRESENT
        return top == record.trash or not removed
    value = source.get(_INODE, keys.inode(view, top))
    if value is None:
        return False
    inode = decode_inode(body_of(value))
    return inode.stage > 0 or (inode.rdev == TRASH_RDEV and top >= record.first_inode)


def load_inode(source: Source, view: int, ino: int) -> Inode | None:
    """Return an inode, or None if it does not exist."""
    value = source.get(_INODE, keys.inode(view, ino))
    return None if value is None else local(source, view, ino, decode_inode(body_of(value)))


def need_inode(source: Source, view: int, ino: int) -> Inode:
    """Return an inode that must exist, because a name or a parent refers to it."""
    value = source.get(_INODE, keys.pack2(view, ino))
    assert value is not None, f"inode {view}:{ino} is named and does not exist"
    inode = decode_inode(value[BORN_BYTES:])
    return local(source, view, ino, inode) if view else inode


def load_dentry(source: Source, view: int, directory: int, name: bytes) -> Dentry | None:
    """Return a directory entry, or None if it does not exist."""
    value = source.get(_DENTRY, keys.pack2(view, directory) + name)
    return None if value is None else decode_dentry(value[BORN_BYTES:])


def load_usage(source: Source, view: int, directory: int) -> Usage:
    """Return the usage of a directory, which is zero without a record."""
    value = source.get(_USAGE, keys.inode(view, directory))
    return Usage(0, 0) if value is None else decode_usage(body_of(value))


def ancestors_of(source: Source, view: int, directory: int) -> tuple[int, ...]:
    """Return a directory and its ancestors, up to the root of its tree, both included.

    The last one is the root of the view, or of a staged or detached tree. For a directory outside a
    clone's root it can be the root of the origin. Raises NameTooLong beyond DEPTH_MAX, which a
    renamed tree can exceed.
    """
    known: dict[int, tuple[int, ...]] = {} if view else getattr(source, "ancestors", {})
    found = known.get(directory)
    if found is None:
        if len(known) >= CHAINS_MAX:
            known.clear()
        found = known[directory] = _walk_up(source, view, directory)
    return found


def _walk_up(source: Source, view: int, directory: int) -> tuple[int, ...]:
    parents: dict[tuple[int, int], int] = getattr(source, "parents", {})
    root = _root_of(source, view)
    found = [directory]
    ino = directory
    while ino != root:
        parent = parents.get((view, ino))
        if parent is None:
            parent = _find_parent(source, parents, view, ino)
        if not parent:
            break
        found.append(parent)
        ino = parent
        if len(found) > DEPTH_MAX + 1:
            message = f"inode {view}:{directory} lies more than {DEPTH_MAX} directories deep"
            raise NameTooLong(message, hint="move the tree up")
    return tuple(found)


def ancestors_above(
    source: Source, view: int, directory: int
) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yield (view, `chain`) of a directory, and of each graft above it that is reachable."""
    while True:
        up = ancestors_of(source, view, directory)
        yield view, up
        holder = above(source, view)
        if holder is None or up[-1] != root_of(source, view, in_trash=True):
            return
        view, directory, _ = holder


def iter_ancestors(source: Source, view: int, directory: int) -> Iterator[int]:
    """Yield the same as `ancestors_of`, at any depth, so that it also works in a buried tree."""
    parents: dict[tuple[int, int], int] = getattr(source, "parents", {})
    root = _root_of(source, view)
    yield directory
    ino = directory
    while ino != root and (ino := _find_parent(source, parents, view, ino)):
        yield ino


def _root_of(source: Source, view: int) -> int:
    record = source.view(view) if view else None
    return ROOT_INODE if record is None else record.root


def _find_parent(source: Source, parents: dict[tuple[int, int], int], view: int, ino: int) -> int:
    """Return the parent of a directory that is not its view's root, or 0 if it has none."""
    parent = parents.get((view, ino))
    if parent is not None:
        return parent
    value = source.get(_INODE, keys.inode(view, ino))
    if value is None:
        assert view, f"inode {view}:{ino} is named and does not exist"
        return 0  # an inherited directory that nothing can reach any more
    parent = parents[view, ino] = decode_inode(body_of(value)).parent
    return parent


def is_directory(inode: Inode) -> bool:
    """Whether the inode is a directory."""
    return inode.mode & S_IFMT == DIRECTORY


def is_regular(inode: Inode) -> bool:
    """Whether the inode is a regular file."""
    return inode.mode & S_IFMT == REGULAR


def is_symlink(inode: Inode) -> bool:
    """Whether the inode is a symbolic link."""
    return inode.mode & S_IFMT == SYMLINK


def bytes_of(inode: Inode) -> int:
    """Return the bytes that the inode adds to usage: 0 for a directory or special file."""
    return inode.size


def load_attr(source: Source, view: int, ino: int) -> Attr | None:
    """Return an inode's attributes, or None if it does not exist."""
    value = source.get(_INODE, keys.inode(view, ino))
    if value is None:
        return None
    inode = local(source, view, ino, decode_inode(body_of(value)))
    return make_attr(view, ino, inode, born_of(value))


def make_attr(view: int, ino: int, inode: Inode, version: int) -> Attr:
    """Return the attributes of an inode record that was written at `version`."""
    return Attr(
        view,
        ino,
        inode.mode,
        inode.uid,
        inode.gid,
        inode.nlink,
        inode.size,
        inode.atime_ns,
        inode.mtime_ns,
        inode.ctime_ns,
        version,
        inode.generation,
        inode.rdev,
        inode.flags,
        inode.children,
        inode.body,
        inode.sha256,
        inode.parent,
        0 if inode.acls is None else bool(inode.acls.access) | bool(inode.acls.default) << 1,
        inode.imported != b"",
        inode.etag,
        0 < inode.copied == inode.generation,
    )
