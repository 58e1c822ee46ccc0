"""Copy inherited records into a view, without changing anything that the view shows.

A copy is born with the view. For the current state, it becomes the view's own record. For a pinned
version that the view has changed since, it becomes history from the view's birth to the change.
"""

from __future__ import annotations

from bisect import bisect_left

from nokv.state.bodies.extents import Hold, holds_of, name_of, raised, size_of
from nokv.state.bodies.sharing import native
from nokv.state.context import Context, is_directory, iter_ancestors, local, names_inside
from nokv.state.store import flag_index, keys
from nokv.state.store.branches import inherited, own_at
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import (
    BORN_BYTES,
    Drop,
    body_of,
    born_of,
    decode_chunk,
    decode_inode,
    is_whiteout,
    whiteout,
)
from nokv.types.formats import FLAT_BACKLINKS_FORMAT
from nokv.types.values import StoredObject

_INODE = Family.INODE
_CHUNK = Family.CHUNK
_HISTORY = Family.HISTORY


class Copier:
    """Copy the records that one view inherits, in the current state or at a pinned version."""

    def __init__(self, ctx: Context, number: int, version: int | None, source: Source) -> None:
        view = ctx.txn.view(number)
        assert view is not None, f"view {number} is flattened and does not exist"
        self.ctx = ctx
        self.number = number
        self.version = version
        """The pinned version; None for the current state."""
        self.source = source
        """The view's contents at that version."""
        self.created = view.created
        self._exact_backlinks = ctx.counters.format >= FLAT_BACKLINKS_FORMAT
        self._born = view.created.to_bytes(BORN_BYTES, "big")

    def _has(self, family: Family, key: bytes) -> bool:
        """Whether the view has a record of its own at the key."""
        txn = self.ctx.txn
        if self.version is None:
            return txn.own(family, key) is not None
        return own_at(txn, family, key, self.version) is not None

    # ------------------------------------------------------------------ plain records

    def record(self, family: Family, key: bytes, value: bytes) -> None:
        """Copy a record, which the view shows as `value`, unless it is the view's own."""
        if self._has(family, key):
            return
        txn, copy = self.ctx.txn, self._born + body_of(value)
        if self.version is None:
            txn.set_row(family, key, copy)
            return
        death = self._death(family, key)
        txn.keep(family, key, copy, death)
        pins = txn.pins(self.number)
        newest = pins[bisect_left(pins, death) - 1]
        assert self.version <= newest < death, "a copy for a pin that is not there"
        born = self.created
        txn.set_row(Family.RECLAIM, keys.reclaim(newest, born, family, key, death), b"")

    def _death(self, family: Family, key: bytes) -> int:
        """Return when the view first had its own record; the current version if it never had one.

        In the second case nothing can reach the record any more, or the current state would have a
        copy.
        """
        return min((born_of(value) for _, value in self._own_rows(family, key)), default=self._now)

    @property
    def _now(self) -> int:
        return self.ctx.version

    def _own_rows(self, family: Family, key: bytes) -> list[tuple[bytes, bytes]]:
        """Return (key of the HISTORY row, value) of the view's own records, oldest first.

        The key is empty for the current record.
        """
        txn = self.ctx.txn
        low, high = keys.history(family, key, 0), keys.history(family, key, 2**64 - 1)
        rows = list(txn.own_scan(_HISTORY, low, high))
        current = txn.own(family, key)
        return rows if current is None else [*rows, (b"", current)]

    def inode(self, ino: int) -> int:
        """Copy an inode and its records, except names and chunks. Return the number of records."""
        view, source = self.number, self.source
        key = keys.inode(view, ino)
        value = source.get(_INODE, key)
        assert value is not None, f"inode {view}:{ino} is walked and does not exist"
        inode = decode_inode(body_of(value))
        directories = [inode.parent]
        count, rewrite = 1, False
        if is_directory(inode):
            usage = source.get(Family.USAGE, key)
            if usage is not None:
                self.record(Family.USAGE, key, usage)
        elif inode.nlink > 1 or self._exact_backlinks:
            if inode.nlink > 1:
                directories = [one for one, _ in names_inside(source, view, ino)]
                inode = local(source, view, ino, inode)
            rows, rewrite = self._backlinks(key, set(directories), inode.nlink)
            count += rows
        if inode.xattr_bytes:
            for row, one in list(source.scan(Family.XATTR, key, keys.after_prefix(key))):
                self.record(Family.XATTR, row, one)
                count += 1
        if self.version is None and not self._has(_INODE, key):
            self.ctx.counters.files += 1
            self.ctx.counters.size_bytes += inode.size
            for directory in sorted(set(directories)):
                self.ctx.note_changed(view, directory, ino)
        if rewrite:
            self.ctx.txn.put(_INODE, key, self.ctx.txn.encode(inode))
        self.record(_INODE, key, value[:BORN_BYTES] + self.ctx.txn.encode(inode))
        flag_index.note(self.ctx.txn, view, ino, inode)
        return count

    def _backlinks(self, key: bytes, inside: set[int], nlink: int) -> tuple[int, bool]:
        """Copy the backlinks of names that the view shows, and hide the others.

        Returns how many rows there were, and whether the inode must be written at this version. Its
        own record may count names whose backlinks are hidden now, which the reaper cannot subtract.

        A file with one name needs no backlink. But pins keep the one that they show, because a copy
        of the view may have given the file a second name, and counts on it.
        """
        rows = list(self.source.scan(Family.BACKLINK, key, keys.after_prefix(key)))
        if not rows:
            return 0, False
        hidden, own = False, []
        pinned = self._pin_may_show({int.from_bytes(row[-8:], "big") for row, _ in rows} - inside)
        has_pins = self._exact_backlinks and bool(self.ctx.txn.pins(self.number))
        for row, value in rows:
            is_inside = int.from_bytes(row[-8:], "big") in inside
            is_needed, is_kept = is_inside and nlink > 1, is_inside and has_pins
            is_own = self._has(Family.BACKLINK, row)
            if is_own and not is_needed:
                own.append(row)
            if is_needed or is_kept:
                self.record(Family.BACKLINK, row, value)
            if self.version is None and not (is_needed or is_own):
                if pinned or is_kept:
                    self.ctx.txn.delete(Family.BACKLINK, row)
                else:
                    self.ctx.txn.set_row(Family.BACKLINK, row, whiteout(self.created))
                hidden = True
        rewrite = hidden and (pinned or self._has(_INODE, key))
        for row in own if rewrite and self._exact_backlinks else ():  # as at any write of the inode
            self.ctx.txn.delete(Family.BACKLINK, row)
        return len(rows), rewrite

    def _pin_may_show(self, directories: set[int]) -> bool:
        """Whether a pin may show one of the directories, because the view itself removed it.

        Names in it must then end at this version, not at the view's birth.
        """
        txn, view = self.ctx.txn, self.number
        if self.version or not self._exact_backlinks or not txn.pins(view):
            return False
        tops = (list(iter_ancestors(txn, view, one))[-1] for one in sorted(directories))
        return any(self._has(_INODE, keys.inode(view, top)) for top in tops)

    # ------------------------------------------------------------------ chunks

    def chunk(self, key: bytes) -> int:
        """Copy a chunk record, turn its inherited holds into own ones, and return the record count.

        This includes earlier records of the view, because a patched record also names objects of
        the origin.
        """
        txn = self.ctx.txn
        fresh = b""
        if not self._has(_CHUNK, key):
            value = inherited(txn, _CHUNK, key)
            assert value is not None, "a chunk record that comes from nowhere"
            copy = self._born + body_of(value)
            if self.version is None:
                txn.set_row(_CHUNK, key, copy)
            else:
                fresh = txn.keep(_CHUNK, key, copy, self._death(_CHUNK, key))
        last: dict[tuple[int, ...], tuple[bytes, Hold]] = {}
        for row, value in self._own_rows(_CHUNK, key):
            for hold in self._raise(key, row, value):
                last[name_of(hold[0])] = row, hold
        ended: dict[bytes, list[StoredObject]] = {fresh: []} if fresh else {}
        for row, hold in last.values():
            if self._share(key, hold) and row:
                ended.setdefault(row, []).append(hold[0])
        for row, objects in ended.items():
            self._end(key, row, objects)
        return 1 + len(last)

    def _raise(self, key: bytes, row: bytes, value: bytes) -> list[Hold]:
        """Let every hold of an own record begin with the view at the earliest.

        Returns the holds that began earlier, with their old births.
        """
        if is_whiteout(value):
            return []
        chunk = decode_chunk(body_of(value))
        after = raised(chunk, self.created)
        if after == chunk:
            return []
        record = value[:BORN_BYTES] + self.ctx.txn.encode(after)
        self.ctx.txn.set_row(_HISTORY if row else _CHUNK, row or key, record)
        return [hold for hold in holds_of(chunk) if hold[1] < self.created]

    def _share(self, key: bytes, hold: Hold) -> bool:
        """Write the `REF` rows of an inherited hold and of the view's own one.

        Returns whether the view's hold is new. An existing one needs no drop row here. It ends with
        a current record, or with the drop row of a later record.
        """
        txn, (obj, born) = self.ctx.txn, hold
        _, ino, body, index = keys.chunk_parts(key)
        holder, birth = native(txn, self.number, born)
        own = keys.ref(obj, self.number, ino, body, index, self.created)
        new = txn.own(Family.REF, own) is None
        txn.set_row(Family.REF, keys.ref(obj, holder, ino, body, index, birth), b"")
        txn.set_row(Family.REF, own, b"")
        return new

    def _end(self, key: bytes, row: bytes, objects: list[StoredObject]) -> None:
        """Queue the holds of the view that ended with a record that is now history."""
        _, ino, body, _ = keys.chunk_parts(key)
        _, _, death = keys.history_parts(row)
        births = (self.created,) * len(objects)
        value = self.ctx.txn.own(_HISTORY, row)
        assert value is not None, "holds that end with a record that does not exist"
        chunk = decode_chunk(body_of(value))
        self.ctx.add_drop(
            Drop(
                self.number,
                ino,
                body,
                self.created,
                death,
                self.ctx.cluster_ns,
                tuple(objects),
                row,
                births,
                size_bytes=size_of(chunk, list(zip(objects, births, strict=True))),
            )
        )
