"""Graves: the last owner, mode, ACL and place of removed inodes, for checks at moments.

An inode that had the same ones at all moments needs no grave.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from nokv.state.store import keys
from nokv.state.store.branches import PRESENT, Row, inherited
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows
from nokv.state.store.records import (
    Grave,
    Inode,
    body_of,
    born_of,
    decode_grave,
    decode_inode,
    is_whiteout,
)
from nokv.state.store.txn import Txn
from nokv.types.values import FileType

_META, _INODE = Family.META, Family.INODE


def load(rows: Rows, view: int, ino: int) -> Grave | None:
    """Return the grave of an inode, or None."""
    row = rows.get(_META, keys.grave(view, ino))
    return None if row is None else decode_grave(row)


def note(txn: Txn, view: int, ino: int, inode: Inode) -> None:
    """Remember the rights of an inode before it is trashed, detached or deleted."""
    if ino >= txn.history.next_inode or not (moments := txn.moments(view)):
        return
    record, old = txn.view(view), load(txn, view, ino)
    assert record is not None, f"an inode of view {view}, which does not exist"
    place = None if inode.parent in (0, record.trash) else (inode.parent, inode.name)
    if old is not None:
        txn.delete_row(_META, keys.buried(view, old.version, ino))
        place = place or old.place
    elif all(_is_same(one, inode, place) for one in (inode, *_earlier(txn, view, ino, moments[0]))):
        return
    grave = Grave(txn.version, inode.mode, inode.uid, inode.gid, inode.acls, place)
    txn.set_row(_META, keys.grave(view, ino), txn.encode(grave))
    txn.set_row(_META, keys.buried(view, txn.version, ino), b"")


def _earlier(txn: Txn, view: int, ino: int, oldest: int) -> list[Inode]:
    """Return the replaced records of an inode that the moments from `oldest` on may show."""
    key = keys.inode(view, ino)
    if born_of(txn.own(_INODE, key) or b"") <= oldest:
        return []
    start, end = keys.history(_INODE, key, oldest), keys.history(_INODE, key, PRESENT)
    values = [inherited(txn, _INODE, key) if view else None]
    values += [value for _, value in txn.own_scan(Family.HISTORY, start, end)]
    return [decode_inode(body_of(one)) for one in values if one and not is_whiteout(one)]


def _is_same(then: Inode, last: Inode, place: tuple[int, bytes] | None) -> bool:
    return (
        (then.mode, then.uid, then.gid, then.acls) == (last.mode, last.uid, last.gid, last.acls)
        and place in (None, (then.parent, then.name))
        and (then.nlink <= 1 or then.mode >> 12 == FileType.DIRECTORY)
    )


def unneeded(txn: Txn, view: int) -> Iterator[Row]:
    """Yield the index rows of the graves that are older than all moments of their view."""
    oldest = min(txn.moments(view), default=PRESENT)
    return txn.own_scan(_META, keys.buried(view, 0, 0), keys.buried(view, oldest, 0))


def trim(txn: Txn, view: int, limit: int) -> int:
    """Delete up to `limit` such graves, and return how many."""
    rows = list(islice(unneeded(txn, view), limit))
    for key, _ in rows:
        txn.delete_row(_META, key)
        txn.delete_row(_META, keys.grave(view, int.from_bytes(key[-8:])))
    return len(rows)
