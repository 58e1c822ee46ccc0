"""Track which inode a snapshot's directory has now (from state format 2 on).

A rollback or a replacement gives a directory another inode. The snapshots of a directory share one
track, so such a command updates one row, however many snapshots there are.
"""

from __future__ import annotations

from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Snapshot, Track, decode_track


def place_of(source: Source, snapshot: Snapshot) -> tuple[int, int]:
    """Return the newest (view, inode) of a snapshot's directory, which may have been removed."""
    if not snapshot.track:
        return snapshot.view, snapshot.inode
    return tracked_place(source, snapshot.track)


def tracked_place(source: Source, number: int) -> tuple[int, int]:
    """Return the (view, inode) that a track has reached."""
    track = _load(source, number)
    return track.view, track.inode


def join_track(ctx: Context, view: int, ino: int) -> int:
    """Count a new snapshot of a directory, and return the number of its track."""
    number = next(iter(_tracks_at(ctx.txn, view, ino)), 0)
    others = _load(ctx.txn, number).snapshots if number else 0
    number = number or ctx.version
    _store(ctx, number, Track(view, ino, others + 1))
    return number


def leave_track(ctx: Context, number: int) -> None:
    """Count a deleted snapshot. The track ends with its last one."""
    track = _take(ctx, number)
    if track.snapshots > 1:
        _store(ctx, number, Track(track.view, track.inode, track.snapshots - 1))


def move_tracks(ctx: Context, old: tuple[int, int], new: tuple[int, int]) -> None:
    """Record that a directory has a new (view, inode).

    It has several tracks only if it got the contents of a trash entry with snapshots of its own.
    """
    for number in _tracks_at(ctx.txn, *old):
        _store(ctx, number, Track(*new, _take(ctx, number).snapshots))


def _tracks_at(source: Source, view: int, ino: int) -> list[int]:
    rows = source.scan(Family.META, keys.tracked(view, ino, 0), keys.tracked(view, ino + 1, 0))
    return [int.from_bytes(key[-8:], "big") for key, _ in rows]


def _load(source: Source, number: int) -> Track:
    row = source.get(Family.META, keys.track(number))
    assert row is not None, f"track {number} does not exist"
    return decode_track(row)


def _store(ctx: Context, number: int, track: Track) -> None:
    ctx.txn.set_row(Family.META, keys.track(number), ctx.txn.encode(track))
    ctx.txn.set_row(Family.META, keys.tracked(track.view, track.inode, number), b"")


def _take(ctx: Context, number: int) -> Track:
    """Delete a track and return it."""
    track = _load(ctx.txn, number)
    ctx.txn.delete_row(Family.META, keys.track(number))
    ctx.txn.delete_row(Family.META, keys.tracked(track.view, track.inode, number))
    return track
