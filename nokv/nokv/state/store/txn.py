"""The transaction of one log entry, which also decides what goes to history.

Each command reads through its own writes, then the overlay of the entry, then the store. If the
command succeeds, its writes are merged into the overlay; if it fails, they are dropped. At the end
of the entry, the overlay is written to the store in key order.

A changed record goes to history if a pin of its view still shows it: the newest pin below the
version of the change must be at or above the record's birth. The record is indexed under that pin,
so that deleting the pin finds exactly the records that only this pin kept.

A moment counts as a pin of each view that has it, except for TOUCHED rows, limits and `readable`.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator, KeysView, Mapping
from itertools import compress, groupby, islice
from operator import itemgetter

import msgspec

from nokv.state.store import keys
from nokv.state.store.backup_pins import BACKUP_PIN
from nokv.state.store.branches import LIVE, PRESENT, VERSIONED, Levels, Row, inherited, scan_at
from nokv.state.store.delegations import Delegations
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import (
    BORN_BYTES,
    Counters,
    Moments,
    Pin,
    Snapshot,
    View,
    Writer,
    born_of,
    decode_moments,
    decode_pin,
    decode_snapshot,
    decode_view,
    encode,
    encode_chunk,
    is_whiteout,
    whiteout,
)
from nokv.types import formats
from nokv.types.formats import BACKUP_PINS_FORMAT, encode_at
from nokv.types.limits import SNAPSHOTS_MAX
from nokv.types.values import ROOT_VIEW, StoredChunk

_Layer = list[dict[bytes, bytes | None]]
_FAMILIES = tuple(Family)
_NUMBERS = range(len(_FAMILIES))
_INODE = Family.INODE
_PIN = Family.PIN


FRESH_MAX = 32
"""Up to this many new keys are inserted in order one by one."""

PARENTS_MAX = 65_536
"""Limit of directories whose parents are cached."""

_WORK_MASK = 127
"""`on_work` is called once for this many reads and writes. The count is inlined for speed."""


def _layer() -> _Layer:
    return [{} for _ in _FAMILIES]


class Present:
    """The current state between two entries: a `Shard` that reads the store itself."""

    at_version = PRESENT
    top = None

    def __init__(self, kv: KV, txn: Txn) -> None:
        self.own = kv.get
        self.own_scan = kv.scan
        self.parents = txn.parents
        self.ancestors = txn.ancestors
        self.shown = txn.shown
        self.walks = txn.walks
        self.view = txn.view
        self.pins = txn.pins
        self.stored_pins = txn.stored_pins
        self.moments = txn.moments
        self.pin_count = txn.pin_count
        self.readable = txn.readable
        self.snapshot_at = txn.snapshot_at
        self.get = kv.get
        self.scan = kv.scan
        self._txn = txn

    @property
    def number(self) -> int:
        """The number of the shard."""
        return self._txn.counters.shard

    @property
    def counters(self) -> Counters:
        """The shard's counters, with the state format in force."""
        return self._txn.counters

    def branch(self, *, branched: bool) -> None:
        """Choose how to read. While no view has an origin, the store shows everything directly."""
        self.get = self._get if branched else self.own
        self.scan = self._scan if branched else self.own_scan

    def _get(self, family: Family, key: bytes) -> bytes | None:
        value = self.own(family, key)
        if key.startswith(LIVE) or family not in VERSIONED:
            return value
        return shown(self, family, key, value)

    def _scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[Row]:
        if start.startswith(LIVE) or family not in VERSIONED:
            return self.own_scan(family, start, end, reverse=reverse)
        return scan_at(self, family, start, end, PRESENT, reverse=reverse)

    def enter(self, number: int) -> None:
        """Do nothing, because the current state needs no pin."""


def shown(levels: Levels, family: Family, key: bytes, own: bytes | None) -> bytes | None:
    """Return what a view shows at a key, if its own record there is `own`."""
    if own is None:
        return inherited(levels, family, key)
    return None if is_whiteout(own) else own


def _catch_up(ordered: list[bytes], rows: dict[bytes, bytes | None]) -> None:
    """Add the keys that a layer received since the last call to its ordered keys.

    They are the last ones in the dictionary. So a command that alternates between reads and writes
    does not sort all its keys each time.
    """
    fresh = len(rows) - len(ordered)
    if fresh > FRESH_MAX:
        ordered.extend(islice(reversed(rows), fresh))
        ordered.sort()
    else:
        for key in islice(reversed(rows), fresh):
            insort(ordered, key)


class Txn:
    """The changes of one entry. Call `begin`, then `merge` or `abort`, for each command.

    At the end of the entry, call `flush`.
    """

    at_version = PRESENT
    top = None
    history: Moments
    moment_versions: tuple[int, ...]
    _with_moments: dict[int, tuple[int, ...]]
    """Cached results of `pins`."""
    _changes_inherited = False
    """Whether the running command has changed a record that a view may inherit."""

    def __init__(
        self, kv: KV, counters: Counters, on_work: Callable[[], None] = lambda: None
    ) -> None:
        self.on_work, self._work = on_work, 0
        self._kv = kv
        self._overlay = _layer()
        self._own = _layer()
        self.flushed: list[list[int]] = [[0, 0] for _ in _FAMILIES]
        """For each family, the rows and bytes that `flush` has written. Only metrics read them."""
        self._overlay_order: list[list[bytes]] = [[] for _ in _FAMILIES]
        self._own_order: list[list[bytes]] = [[] for _ in _FAMILIES]
        """The keys of the layers in order, as far as scans have needed them (`_catch_up`)."""
        self._pins: dict[int, tuple[int, ...]] = {}
        """Pinned versions of each pinned view, ascending."""
        self._pin_counts: dict[int, int] = {}
        """Number of PIN rows of each pinned view."""
        self._backup_pins: Counter[int] = Counter()
        """How many of these belong to backups."""
        self._pin_twins: dict[tuple[int, int], int] = {}
        """(view, version) -> number of PIN rows beyond the first, if there are several."""
        self._pin_changes: list[tuple[int, int, Pin, int]] = []
        """(view, version, pin, 1 or -1) for each one that the running command wrote or deleted."""
        self._snapshot_names: dict[int, str] = {}
        """Version -> name of the snapshot that shows it. Some may no longer exist."""
        self._has_renamed = False
        """Whether the running command gave a snapshot another name."""
        self._views: dict[int, View] = {}
        self._own_views: dict[int, View | None] = {}
        """The views that the running command has written or deleted."""
        self.writers: dict[int, Writer] = {}
        """The write delegations of the living views, as of the last merge."""
        self._branches: set[int] = set()
        """Views with an origin or with whiteouts."""
        self._branched = False
        """Whether there are any, including those of the running command."""
        self.shown: dict[tuple[Family, bytes], bytes | None] = {}
        """The records that views inherit (`branches.py`). Operations use `forget_inherited`."""
        self.trail: object = None
        """The `Trail` that path lookups of the running operation may use."""
        self.walks: dict[object, object] = {}
        """The directories that addresses led to (`tree/directories.py`), and the scopes of
        tokens (`tree/token_cover.py`)."""
        self.parents: dict[tuple[int, int], int] = {}
        """(view, directory) -> parent, as the running command sees it, because walks to the root
        are frequent. At most PARENTS_MAX after an entry."""
        self.ancestors: dict[int, tuple[int, ...]] = {}
        """Directory of the live tree -> its `chain`, made of `parents` and cleared with any change
        there."""
        self._replanted = False
        """Whether the running command created or moved a directory."""
        self.present = Present(kv, self)
        self.counters = counters
        self.version = counters.version
        """Version of the running command, which is the birth of all its versioned writes."""
        self.delegations = Delegations(kv, counters.version)
        self._load(kv)

    def _load(self, kv: KV) -> None:
        self._load_pins(kv)
        self._load_history()
        self._load_snapshots()
        for key, value in kv.scan(Family.VIEW, b"", b"\xff" * 9):
            self._note_view(int.from_bytes(key, "big"), decode_view(value))
        self._branched = bool(self._branches)
        self.present.branch(branched=self._branched)

    def _note_view(self, number: int, view: View | None) -> None:
        if view is None or view.writer is None or view.dead:
            self.writers.pop(number, None)
        else:
            self.writers[number] = view.writer
        if view is None:
            self._views.pop(number, None)
            self._branches.discard(number)
        else:
            self._views[number] = view
            if view.origin is not None or view.whiteouts:
                self._branches.add(number)
            else:
                self._branches.discard(number)

    # ------------------------------------------------------------------ commands

    @property
    def number(self) -> int:
        """The number of the shard."""
        return self.counters.shard

    def begin(self) -> None:
        """Begin a command with the next version."""
        self.version = self.counters.version = self.counters.version + 1

    def merge(self) -> None:
        """Add the command's writes to those of the entry."""
        overlay = self._overlay
        self._pin_changes.clear()
        if self._own_views:
            self._keep_views()
        for family in compress(_NUMBERS, self._own):
            own = self._own[family]
            overlay[family].update(own)
            own.clear()
            self._own_order[family].clear()
        self._replanted = self._has_renamed = self._changes_inherited = False

    def abort(self) -> None:
        """Drop the command's writes. The caller restores the counters."""
        if self._own_views:
            self._with_moments.clear()
            self._own_views.clear()
            # The numbers of its views will be used again.
            self._changes_inherited = self._replanted = True
            self._branched = bool(self._branches)
        if self._changes_inherited:
            self.shown.clear()
            self._changes_inherited = False
        self.walks.clear()
        has_set_history = keys.MOMENTS in self._own[Family.META]
        for family in compress(_NUMBERS, self._own):
            self._own[family].clear()
            self._own_order[family].clear()
        if has_set_history:
            self._load_history()
        if self._has_renamed:
            self._load_snapshots()
            self._has_renamed = False
        while self._pin_changes:
            view, version, pin, change = self._pin_changes.pop()
            self._count_pin(view, version, pin, -change)
        if self._replanted:
            self.parents.clear()
            self.ancestors.clear()
            self._replanted = False

    def flush(self) -> None:
        """Write the overlay to the store, family by family in key order."""
        assert not any(self._own), "a command is still open"
        for family in compress(_FAMILIES, self._overlay):
            overlay = self._overlay[family]
            self.on_work()
            self._kv.write(family, sorted(overlay.items()))
            written = self.flushed[family]
            written[0] += len(overlay)
            written[1] += sum(map(len, overlay)) + sum(map(len, filter(None, overlay.values())))
            overlay.clear()
            self._overlay_order[family].clear()
        if len(self.parents) > PARENTS_MAX:
            self.parents.clear()
            self.ancestors.clear()

    def forget_inherited(self) -> None:
        """Empty the cache of inherited records, now and again if the command is undone."""
        self.shown.clear()
        self._changes_inherited = True

    def set_parent(self, view: int, directory: int, parent: int) -> None:
        """Cache the parent of a directory that this command writes."""
        key = (view, directory)
        if self.parents.get(key) != parent:
            self.parents[key] = parent
            self.ancestors.clear()
            self._replanted = True

    # ------------------------------------------------------------------ reading

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value that the key's view shows to this command, or None."""
        self._work += 1
        if not self._work & _WORK_MASK:
            self.on_work()
        layer = self._own[family]
        if key in layer:
            value = layer[key]
        else:
            layer = self._overlay[family]
            value = layer[key] if key in layer else self._kv.get(family, key)
        if not self._branched or key.startswith(LIVE) or family not in VERSIONED:
            return value
        return shown(self, family, key, value)

    def own(self, family: Family, key: bytes) -> bytes | None:
        """Return the row itself that this command sees, even if it is a whiteout, or None."""
        self._work += 1
        if not self._work & _WORK_MASK:
            self.on_work()
        layer = self._own[family]
        if key in layer:
            return layer[key]
        layer = self._overlay[family]
        if key in layer:
            return layer[key]
        return self._kv.get(family, key)

    def written(self, family: Family) -> Mapping[bytes, bytes | None]:
        """Return the rows that were written or deleted since the last merge."""
        return self._own[family]

    def before(self, family: Family, key: bytes) -> bytes | None:
        """Return what `get` would without the writes since the last merge."""
        own, self._own[family] = self._own[family], {}
        try:
            return self.get(family, key)
        finally:
            self._own[family] = own

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[Row]:
        """Yield what this command sees of [start, end), without writes made during the scan.

        For a versioned family, the range is in one view, and the rows are those that this view
        shows.
        """
        if not self._branched or start.startswith(LIVE) or family not in VERSIONED:
            return self.own_scan(family, start, end, reverse=reverse)
        return scan_at(self, family, start, end, PRESENT, reverse=reverse)

    def own_scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[Row]:
        """Yield the rows of [start, end) themselves, including whiteouts."""
        if not self._overlay[family] and not self._own[family]:
            return self._kv.scan(family, start, end, reverse=reverse)
        return self._changed_scan(family, start, end, reverse=reverse)

    def _changed_scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool
    ) -> Iterator[Row]:
        changed: dict[bytes, bytes | None] = {}
        for layer, order in ((self._overlay, self._overlay_order), (self._own, self._own_order)):
            rows, ordered = layer[family], order[family]
            _catch_up(ordered, rows)
            at, to = bisect_left(ordered, start), bisect_left(ordered, end)
            changed.update((key, rows[key]) for key in ordered[at:to])
        stored = self._kv.scan(family, start, end, reverse=reverse)
        if not changed:
            yield from stored
            return
        fresh = ((k, v) for k, v in sorted(changed.items(), reverse=reverse) if v is not None)
        kept = (row for row in stored if row[0] not in changed)
        yield from heapq.merge(fresh, kept, key=lambda row: row[0], reverse=reverse)

    def encode(self, record: object) -> bytes:
        """Return a record's bytes at the state format in force."""
        self._work += 1
        if not self._work & _WORK_MASK:
            self.on_work()
        state_format = self.counters.format
        if type(record) is StoredChunk:
            return encode_chunk(record, state_format)
        if state_format >= formats.STATE_FORMAT:  # as `encode_at` does, without its call
            return encode(record)
        return encode_at(record, state_format)

    # ------------------------------------------------------------------ unversioned rows

    def set_row(self, family: Family, key: bytes, value: bytes) -> None:
        """Write a row that has no history."""
        self._own[family][key] = value

    def delete_row(self, family: Family, key: bytes) -> None:
        """Delete a row that has no history. It may be absent."""
        self._own[family][key] = None

    # ------------------------------------------------------------------ versioned records

    def put(self, family: Family, key: bytes, body: bytes) -> None:
        """Write a record, born with the running version. A pinned old value goes to history."""
        if self._pins or self.moment_versions:
            self._retire(family, key, self.version)
        if not key.startswith(LIVE):
            self._mark_changed(key)
        self._own[family][key] = self.version.to_bytes(BORN_BYTES, "big") + body

    def put_fresh(self, family: Family, rows: list[tuple[bytes, bytes]]) -> None:
        """Write many new records of one view, with the same result as `put`."""
        if not rows:
            return
        if not rows[0][0].startswith(LIVE):  # whiteouts may exist
            for key, body in rows:
                self.put(family, key, body)
            return
        born = self.version.to_bytes(BORN_BYTES, "big")
        self._own[family].update([(key, born + body) for key, body in rows])
        pins = self._pins.get(ROOT_VIEW, ()) if family is _INODE else ()
        below = bisect_left(pins, self.version)
        if below:
            head = keys.touched(pins[below - 1], family, LIVE)
            self._own[Family.TOUCHED].update(
                [(head + key[keys.VIEW_BYTES :], b"") for key, _ in rows]
            )

    def delete(self, family: Family, key: bytes, *, death: int | None = None) -> None:
        """Delete a record that ends with this command, or at the earlier version `death`.

        If the origin shows the key, a whiteout replaces the record. With `death`, this is only
        necessary for inodes, because nothing except a handle leads to a reaped record.
        """
        if self._pins or self.moment_versions:
            # A reaped record was noted as changed when its tree was detached.
            at = self.version if death is None else death
            self._retire(family, key, at, touch=death is None)
        if key.startswith(LIVE):
            self._own[family][key] = None
        else:
            born = self.version if death is None else death
            self._end_in_branch(family, key, born, hide=death is None or family is _INODE)

    def delete_unpinned(self, family: Family, gone: list[bytes]) -> None:
        """Delete records of the live tree, which has no pins, with the same result as `delete`."""
        assert not self.pins(ROOT_VIEW), "what a pin shows goes to history"
        self._own[family].update(dict.fromkeys(gone))

    def forget(self, family: Family, key: bytes, *, death: int) -> None:
        """Delete a record of a view that died at `death`. It needs no whiteout."""
        self._retire(family, key, death, touch=False)
        self._own[family][key] = None

    def set_record(self, family: Family, key: bytes, body: bytes) -> None:
        """Write a record whose history the caller has handled (chunk records)."""
        if not key.startswith(LIVE):
            self._mark_changed(key)
        self._own[family][key] = self.version.to_bytes(BORN_BYTES, "big") + body

    def end_record(self, family: Family, key: bytes) -> None:
        """Delete a record whose history the caller has handled (chunk records)."""
        if key.startswith(LIVE):
            self._own[family][key] = None
        else:
            self._end_in_branch(family, key, self.version, hide=True)

    def _end_in_branch(self, family: Family, key: bytes, born: int, *, hide: bool) -> None:
        self._mark_changed(key)
        hides = hide and inherited(self, family, key) is not None
        self._own[family][key] = whiteout(born) if hides else None

    def _mark_changed(self, key: bytes) -> None:
        """Record the version at which a view gets its first own record."""
        number = int.from_bytes(key[: keys.VIEW_BYTES], "big")
        view = self.view(number)
        assert view is not None, f"a record of view {number}, which does not exist"
        if not view.changed:
            self.set_view(number, msgspec.structs.replace(view, changed=self.version))

    def keep(self, family: Family, key: bytes, value: bytes, death: int) -> bytes:
        """Add `value` to history, pinned or not, and return its key (for chunk records).

        The caller indexes it for reclaiming only if a pin needs it. Otherwise a drop row owns it.
        """
        row = keys.history(family, key, death)
        assert self.own(Family.HISTORY, row) is None, "one record dies once at a version"
        self._own[Family.HISTORY][row] = value
        self.counters.history += 1
        return row

    def _retire(self, family: Family, key: bytes, death: int, *, touch: bool = True) -> None:
        view = int.from_bytes(key[: keys.VIEW_BYTES], "big")
        pins = self._with_moments.get(view) or self.pins(view)
        if not pins:
            return
        below = bisect_left(pins, death)
        if not below:
            return
        newest = pins[below - 1]
        old = self.own(family, key)
        born = None if old is None else born_of(old)
        if touch and family is _INODE and (stored := self._pins.get(view)) and stored[0] < death:
            since = stored[bisect_left(stored, death) - 1]
            if born is None or born <= since:
                self._own[Family.TOUCHED][keys.touched(since, family, key)] = b""
        if old is not None and born is not None and born <= newest:
            assert born < death, "a record dies after its birth"
            self.keep(family, key, old, death)
            self._own[Family.RECLAIM][keys.reclaim(newest, born, family, key, death)] = b""

    # ------------------------------------------------------------------ moments

    def moments(self, view: int) -> tuple[int, ...]:
        """Return the moments of a view, ascending: those of its life, from its floor on."""
        record, versions = self.view(view), self.moment_versions
        if record is None or not record.has_history:
            return ()
        first = bisect_left(versions, max(record.created, record.floor))
        return versions[first : bisect_left(versions, record.dead or PRESENT)]

    def set_history(self, history: Moments) -> None:
        """Write the moments of the shard."""
        self.set_row(Family.META, keys.MOMENTS, self.encode(history))
        self._load_history()

    def _load_history(self) -> None:
        row = self.own(Family.META, keys.MOMENTS)
        self.history = Moments() if row is None else decode_moments(row)
        self.moment_versions = tuple(one.version for one in self.history.kept)
        self._with_moments = {}

    # ------------------------------------------------------------------ pins

    def pins(self, view: int) -> tuple[int, ...]:
        """Return the versions at which the view is pinned, including its moments, ascending."""
        if not self.moment_versions:
            return self._pins.get(view, ())
        found = self._with_moments.get(view)
        if found is None:
            found = tuple(sorted(self.stored_pins(view) + self.moments(view)))
            if found:
                self._with_moments[view] = found
        return found

    def stored_pins(self, view: int) -> tuple[int, ...]:
        """Return the versions of the view's PIN rows, ascending and without duplicates."""
        return self._pins.get(view, ())

    def readable(self, view: int, version: int) -> bool:
        """Whether a pin holds the view at the version, and its lease has not ended."""
        if version not in self.stored_pins(view):
            return False
        if not self.counters.leased_snapshots:
            return True
        prefix = keys.pack2(view, version)
        rows = self.own_scan(_PIN, prefix, keys.after_prefix(prefix))
        ends = [decode_pin(value).until_cluster_ns for _, value in rows]
        return any(not end or end > self.counters.cluster_ns for end in ends)

    def pinned_within(self, view: int, born: int, death: int) -> bool:
        """Whether a pin of the view lies in [born, death)."""
        pins = self.pins(view)
        at = bisect_left(pins, born)
        return at < len(pins) and pins[at] < death

    def versions_held(self) -> Iterator[tuple[int, int]]:
        """Yield each pinned (view, version) once."""
        return ((view, version) for view, pins in self._pins.items() for version in pins)

    def pin_count(self, view: int) -> int:
        """Return the number of pins of the view. Several can have the same version."""
        return self._pin_counts.get(view, 0)

    def limited_pins(self, view: int) -> int:
        """Return the number of pins that PINS_MAX limits.

        Each backup repeats all pins of its time, so those count only under state format 1.
        """
        counts_backups = self.counters.format < BACKUP_PINS_FORMAT
        return self.pin_count(view) - (0 if counts_backups else self._backup_pins[view])

    def put_pin(self, view: int, version: int, pin_id: int, pin: Pin) -> None:
        """Write a pin. It protects the state from the next write of this command on."""
        key = keys.pin(view, version, pin_id)
        if self.own(_PIN, key) is None:
            self._pin_changes.append((view, version, pin, 1))
            self._count_pin(view, version, pin, 1)
        self.set_row(_PIN, key, self.encode(pin))
        if pin.session:
            self.set_row(Family.META, keys.session_pin(pin.session, key), b"")

    def delete_pin(self, view: int, version: int, pin_id: int) -> None:
        """Delete an existing pin, which protects nothing from then on."""
        key = keys.pin(view, version, pin_id)
        row = self.own(_PIN, key)
        assert row is not None, f"no pin {pin_id} of view {view} at version {version}"
        pin = decode_pin(row)
        if pin.session:
            self.delete_row(Family.META, keys.session_pin(pin.session, key))
        self.delete_row(_PIN, key)
        self._pin_changes.append((view, version, pin, -1))
        self._count_pin(view, version, pin, -1)

    def _count_pin(self, view: int, version: int, pin: Pin, change: int) -> None:
        """Update the cached pins after a PIN row was written (1) or deleted (-1)."""
        self._with_moments.pop(view, None)
        if pin == BACKUP_PIN and (left := self._backup_pins.pop(view, 0) + change):
            self._backup_pins[view] = left
        count = self._pin_counts.pop(view, 0) + change
        assert count >= 0, f"fewer than no pins of view {view}"
        if count:
            self._pin_counts[view] = count
        pins = self._pins.get(view, ())
        at = bisect_left(pins, version)
        if at == len(pins) or pins[at] != version:
            assert change > 0, f"view {view} is not pinned at version {version}"
            self._pins[view] = (*pins[:at], version, *pins[at:])
            return
        twins = self._pin_twins.pop((view, version), 0) + change
        if twins > 0:
            self._pin_twins[view, version] = twins
        elif twins < 0 and count:
            self._pins[view] = pins[:at] + pins[at + 1 :]
        elif twins < 0:
            del self._pins[view]

    def _load_pins(self, kv: KV) -> None:
        rows = ((*keys.pin_parts(key), value) for key, value in kv.scan(_PIN, b"", b"\xff" * 9))
        for view, pins in groupby(rows, itemgetter(0)):
            versions: Counter[int] = Counter()
            for _, version, _, value in pins:
                versions[version] += 1
                if decode_pin(value) == BACKUP_PIN:
                    self._backup_pins[view] += 1
            self._pins[view] = tuple(versions)
            self._pin_counts[view] = versions.total()
            for version, count in versions.items():
                if count > 1:
                    self._pin_twins[view, version] = count - 1

    # ------------------------------------------------------------------ snapshots

    def snapshot_at(self, version: int) -> Snapshot | None:
        """Return the snapshot that shows a version, even if its lease has ended, or None."""
        name = self._snapshot_names.get(version)
        row = None if name is None else self.own(Family.META, keys.snapshot(name))
        found = None if row is None else decode_snapshot(row)
        return found if found is not None and found.version == version else None

    def set_snapshot(self, name: str, snapshot: Snapshot) -> None:
        """Write the record of a snapshot."""
        self.set_row(Family.META, keys.snapshot(name), self.encode(snapshot))
        self._has_renamed |= self._snapshot_names.get(snapshot.version, name) != name
        self._snapshot_names[snapshot.version] = name
        if len(self._snapshot_names) > 2 * SNAPSHOTS_MAX:
            self._load_snapshots()

    def _load_snapshots(self) -> None:
        end = keys.after_prefix(keys.SNAPSHOT_PREFIX)
        rows = self.own_scan(Family.META, keys.SNAPSHOT_PREFIX, end)
        self._snapshot_names = {
            decode_snapshot(value).version: key[len(keys.SNAPSHOT_PREFIX) :].decode()
            for key, value in rows
        }

    # ------------------------------------------------------------------ views

    def view(self, number: int) -> View | None:
        """Return a view's record as this command sees it, or None."""
        own = self._own_views
        return own[number] if number in own else self._views.get(number)

    def views(self) -> KeysView[int]:
        """Return the numbers of all views between two commands, including dead ones."""
        return self._views.keys()

    def set_view(self, number: int, view: View) -> None:
        """Write a view's record."""
        self.set_row(Family.VIEW, keys.pack(number), self.encode(view))
        old = self.view(number)
        if old is None or (old.floor, old.dead) != (view.floor, view.dead):
            self._with_moments.pop(number, None)
        self._own_views[number] = view
        if view.origin is not None:
            self._branched = True

    def delete_view(self, number: int) -> None:
        """Delete a view's record."""
        self.delete_row(Family.VIEW, keys.pack(number))
        self._own_views[number] = None
        self.forget_inherited()  # Snapshots may still name its inodes, and it inherits nothing.

    def enter(self, number: int) -> None:
        """Do nothing, because the current state needs no pin."""

    def _keep_views(self) -> None:
        for number, view in self._own_views.items():
            self._note_view(number, view)
        self._own_views.clear()
        self._branched = bool(self._branches)
        self.present.branch(branched=self._branched)
