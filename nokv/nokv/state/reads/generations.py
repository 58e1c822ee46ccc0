"""List the generations of a file that can still be read.

A file is followed by its inode, and by its name where another inode had this name. The search
includes the views that the file came from, and rollbacks. It checks each of their pins, so the cost
depends on the number of pins and not on the size of the tree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Any

from nokv.errors import InvalidArgument, IsADirectory, NokvError
from nokv.state.arguments import check_at
from nokv.state.context import (
    is_directory,
    is_regular,
    iter_ancestors,
    load_dentry,
    load_inode,
    names_inside,
    root_of,
)
from nokv.state.ops.gc.collect_objects import counters_of, leases_in
from nokv.state.store import keys
from nokv.state.store.backup_pins import is_inherited, pins_at
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import PinnedSource, Shard, Source
from nokv.state.store.printable import printable_at, special_kind
from nokv.state.store.records import Inode, Pin, Snapshot, decode_events
from nokv.state.store.txn import Txn
from nokv.state.tree.permissions import R, X, may, need
from nokv.state.tree.resolve import Found, resolve
from nokv.state.tree.snapshot_access import is_open, visit
from nokv.state.tree.token_cover import cover_of, has_session
from nokv.state.views.snapshots import is_over, snapshots_of
from nokv.types.diffs import History, HistoryReply, Holder, HolderKind, Showing
from nokv.types.events import EventKind
from nokv.types.limits import PAGE_MAX
from nokv.types.values import At, Caller

_CURSOR_BYTES = 16


def history(txn: Txn, caller: Caller, request: History) -> HistoryReply:
    """Answer `History`. The first page also has the current generation, and leased ones.

    Raises the errors of resolving the file, IsADirectory, and InvalidArgument for other inodes
    without a body.
    """
    check_at(request.at)
    if not 1 <= request.limit <= PAGE_MAX:
        message = f"a page of {request.limit} holds; 1 to {PAGE_MAX} are possible"
        raise InvalidArgument(message)
    if len(request.after) not in (0, _CURSOR_BYTES):
        message = "a cursor that no page answered"
        raise InvalidArgument(message)
    shard = txn.present
    found = resolve(shard, caller, 0, request.at)
    if is_directory(found.inode):
        message = "{} is a directory, and only files have generations"
        raise IsADirectory(
            message, printable_at(request.at), hint="compare its snapshots: nokv diff"
        )
    if not is_regular(found.inode):
        message = "{} is {}, not a regular file"
        raise InvalidArgument(message, printable_at(request.at), special_kind(found.inode))
    need(found.inode, caller, R)
    file = _File(shard, caller, found)
    rows = [] if request.after else [*file.live(), *file.leased()]
    after = request.after
    for number, (view, version) in enumerate(_holds(txn, found.view, after)):
        if number == request.limit:
            return HistoryReply(tuple(rows), more=True, after=after)
        rows += file.shown(view, version)
        after = keys.pack2(view, version)
    return HistoryReply(tuple(rows), more=False, after=b"")


def _holds(txn: Txn, view: int, after: bytes) -> Iterator[tuple[int, int]]:
    """Yield each (view, pinned version) after the cursor that may show the file, in order."""
    first = keys.U64X2.unpack(after) if after else (-1, 0)
    for one, until in sorted(_lineage(txn, view).items()):
        for version in txn.present.stored_pins(one):
            if version <= until and (one, version) > first:
                yield one, version


def _lineage(txn: Txn, view: int) -> dict[int, int]:
    """Return the views that the file came through, each with the last version that counts.

    In an origin, versions after the copy belong to another file. A rollback, however, continues the
    file that it replaced, so all versions of the replaced view count. This remains true if the view
    is flattened, or if a view in between no longer exists.
    """
    found: dict[int, int] = {}
    latest: dict[tuple[int, int], int] = {}
    """Identity -> the newest view with it whose predecessors were added."""
    todo = [(view, PRESENT)]
    while todo:
        number, until = todo.pop()
        record = txn.view(number) if number else None
        if found.get(number, -1) >= until or (number and record is None):
            continue
        found[number] = until
        if record is None:
            continue
        is_rollback = record.identity not in ((0, 0), (number, record.root))
        if record.origin is not None:
            todo.append((record.origin, min(until, record.origin_version)))
        if is_rollback and number > latest.get(record.identity, 0):
            latest[record.identity] = number
            todo.append((record.identity[0], PRESENT))
            todo += [(one, PRESENT) for one in _forerunners(txn, number, record.identity)]
    return found


def _forerunners(txn: Txn, number: int, identity: tuple[int, int]) -> Iterator[int]:
    """Yield the existing views that preceded a rollback at the same place.

    Only one view at a time has an identity, and view numbers grow, so these are the views with
    lower numbers. Following `replaces` would stop at the first deleted view.
    """
    for one in txn.views():
        record = txn.view(one) if one < number else None
        if record is not None and record.identity == identity:
            yield one


class _File:
    """A file, and the generations of it that can be read."""

    def __init__(self, shard: Shard, caller: Caller, found: Found) -> None:
        self._shard = shard
        self._caller = caller
        self._view, self._ino, self._inode = found.view, found.ino, found.inode
        self._cluster_ns = counters_of(shard).cluster_ns
        self._snapshots: dict[int, tuple[str, Snapshot]] | None = None

    def live(self) -> Iterator[Showing]:
        """Yield the current generation."""
        holder = Holder(HolderKind.LIVE)
        yield self._showing(self._view, self._ino, 0, self._inode, (holder,))

    def leased(self) -> Iterator[Showing]:
        """Yield the generations that sessions have open, if their inode record still exists.

        A token gets none, because it may be unable to read them.
        """
        if self._caller.grant is not None:
            return
        leases = leases_in(self._shard, (self._view, self._ino), counters_of(self._shard).format)
        for number, lease in sorted(leases, key=lambda one: one[0]):
            source = PinnedSource(self._shard, lease.version, leased=True)
            inode = load_inode(source, lease.view, lease.inode)
            if inode is None or inode.body != lease.body:
                continue
            is_current = inode.generation == self._inode.generation
            if is_current or self._directories(source, lease.view, lease.inode, inode):
                holder = Holder(HolderKind.LEASE, "", number)
                yield self._showing(self._view, self._ino, lease.version, inode, (holder,))

    def shown(self, view: int, version: int) -> Iterator[Showing]:
        """Yield the generations that one pin shows."""
        if is_inherited(self._shard, view, version):
            return
        source = PinnedSource(self._shard, version)
        for ino in self._inodes(source, view):
            inode = load_inode(source, view, ino)
            if inode is None or not is_regular(inode) or not inode.parent:
                continue
            if not may(inode, self._caller, R) or not self._is_covered(view, ino, version):
                continue
            holders = tuple(self._holders(source, view, version, ino, inode))
            if holders:
                yield self._showing(view, ino, version, inode, holders)

    def _is_covered(self, view: int, ino: int, version: int) -> bool:
        """Whether the caller has no token, or one that may read an inode at a version."""
        if self._caller.grant is not None:
            try:
                source = visit(self._shard, self._caller, view, version)
                resolve(source, self._caller, 0, At(view, ino))
            except NokvError:
                return False
        return True

    def _inodes(self, source: Source, view: int) -> list[int]:
        """Return the file's own inode, and the inode that had its name at that version."""
        found = [self._ino]
        if self._inode.name:
            dentry = load_dentry(source, view, self._inode.parent, self._inode.name)
            if dentry is not None and dentry.view is None and dentry.inode != self._ino:
                found.append(dentry.inode)
        return found

    def _holders(
        self, source: Source, view: int, version: int, ino: int, inode: Inode
    ) -> Iterator[Holder]:
        """Yield the owners of the pins at a version that include the file."""
        above: set[int] = set()
        for directory in self._directories(source, view, ino, inode):
            above.update(
                takewhile(lambda one: one not in above, iter_ancestors(source, view, directory))
            )
        if root_of(source, view) not in above:
            return  # the file was in the trash
        for _, pin in pins_at(self._shard, view, version):
            holder = self._holder(pin, view, above)
            if holder is not None and self._may_know(pin):
                yield holder

    def _may_know(self, pin: Pin) -> bool:
        """Whether the caller has no token, or one whose scopes have the owner of a pin."""
        shard, caller = self._shard, self._caller
        cover = cover_of(shard, caller)
        if cover is None:
            return True
        if pin.snapshot:
            return is_open(shard, caller, self._by_id()[pin.snapshot][1])
        return cover.has(pin.clone) if pin.clone else has_session(shard, caller, pin.session)

    def _directories(self, source: Source, view: int, ino: int, inode: Inode) -> set[int]:
        """Return the directories in which the caller could find the file at that version."""
        found = {inode.parent}
        if inode.nlink > 1:
            found.update(directory for directory, _ in names_inside(source, view, ino))
        if not self._caller.uid:
            return found
        return {one for one in found if one and self._may_search(source, view, one)}

    def _may_search(self, source: Source, view: int, directory: int) -> bool:
        """Whether the caller could search a directory and its ancestors, if that is still known.

        A lease does not keep their records, so those that have changed since may be gone.
        """
        above = (load_inode(source, view, one) for one in iter_ancestors(source, view, directory))
        return all(one is not None and may(one, self._caller, X) for one in above)

    def _holder(self, pin: Pin, view: int, above: set[int]) -> Holder | None:
        if pin.snapshot:
            name, snapshot = self._by_id().get(pin.snapshot, ("", None))
            if snapshot is None or is_over(snapshot, self._cluster_ns):
                return None
            inside = snapshot.view != view or snapshot.inode in above
            return Holder(HolderKind.SNAPSHOT, name) if inside else None
        if pin.clone:
            clone = self._shard.view(pin.clone)
            if clone is None or clone.root not in above:
                return None
            over = clone.dead and not self._shard.stored_pins(pin.clone)
            return None if over else Holder(HolderKind.CLONE, "", pin.clone)
        if pin.session:
            return Holder(HolderKind.SESSION, "", pin.session)
        return Holder(HolderKind.BACKUP)

    def _by_id(self) -> dict[int, tuple[str, Snapshot]]:
        if self._snapshots is None:
            self._snapshots = {one.snapshot: (name, one) for name, one in snapshots_of(self._shard)}
        return self._snapshots

    def _showing(
        self, view: int, ino: int, version: int, inode: Inode, holders: tuple[Holder, ...]
    ) -> Showing:
        session, wall_ns = _published(self._shard, inode.generation)
        return Showing(
            view,
            ino,
            version,
            inode.generation,
            inode.size,
            inode.mtime_ns,
            inode.ctime_ns,
            inode.uid,
            inode.gid,
            inode.sha256,
            inode.body,
            holders,
            session,
            wall_ns,
        )


def _published(shard: Shard, generation: int) -> tuple[int, int]:
    """Return (session, wall time) of the publish of a generation, while its event is retained."""
    if generation <= 0:
        return 0, 0
    rows = shard.scan(Family.EVENT, keys.pack(generation), b"\xff" * 9)
    first = next(rows, None)
    if first is None:
        return 0, 0
    record = decode_events(first[1])
    kinds = (EventKind.PUBLISH, EventKind.SETATTR)
    for event in record.events:
        if event.version == generation and event.kind in kinds:
            return event.session, record.wall_ns
    return 0, 0


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {History: history}
