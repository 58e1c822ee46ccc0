"""Decide whether an inode keeps its number when a merge copies it into another view.

Later merges recognise a renamed file by its number. But programs keep handles of removed files for
any time, so a view must never get a number twice. A view gets a number in three ways: it inherits
it, makes the inode, or receives it in a merge. Its origins show the first. A bitmap records the
other two, from the first merge of that number on.
"""

from __future__ import annotations

from nokv.state.context import Context, view_of
from nokv.state.store import keys
from nokv.state.store.branches import own_at
from nokv.state.store.families import Family
from nokv.types.formats import SAFE_MERGE_FORMAT

BITS = 512
"""Inode numbers in one row of a bitmap."""


def take_number(ctx: Context, source: int, view: int, ino: int) -> bool:
    """Return whether the copy of an inode of view `source` can have its number in `view`."""
    if not _is_unused(ctx, view, ino):
        return False
    if ctx.counters.format < SAFE_MERGE_FORMAT:
        return True
    record, maker = view_of(ctx.txn, view), _maker(ctx, source, ino)
    may_be_inherited = ino < record.first_inode and record.origin is None
    if may_be_inherited or maker is None or maker == view or ino < ctx.counters.first_noted_inode:
        return False
    if not _note(ctx, view, ino):
        return False
    if not view_of(ctx.txn, maker).dead:
        _note(ctx, maker, ino)
    return True


def _maker(ctx: Context, view: int | None, ino: int) -> int | None:
    """Return the nearest of a view and its origins that is older than an inode, if it is known."""
    while view is not None and ino < (record := view_of(ctx.txn, view)).first_inode:
        view = record.origin
    return view


def _note(ctx: Context, view: int, ino: int) -> bool:
    """Record that a view has had a number. Return False if that was known."""
    row, bit = divmod(ino, BITS)
    key = keys.merged(view, row)
    bits = int.from_bytes(ctx.txn.get(Family.META, key) or b"", "little")
    if bits >> bit & 1:
        return False
    ctx.txn.set_row(Family.META, key, (bits | 1 << bit).to_bytes(BITS // 8, "little"))
    return True


def _is_unused(ctx: Context, view: int, ino: int) -> bool:
    """Whether the copy of an inode can have its number in a view.

    A whiteout counts as a use: the inherited entries and attributes of its inode would reappear.
    So does a removed inode that is still pinned. A program that has kept it open would write to the
    new file. And reaping leaves no TOUCHED rows, so a diff would miss entries that did not return.
    """
    number: int | None = view
    version = ctx.version
    while number is not None:
        key = keys.inode(number, ino)
        if own_at(ctx.txn, Family.INODE, key, version) is not None:
            return False
        start, end = (keys.history(Family.INODE, key, death) for death in (0, version + 1))
        if next(ctx.txn.own_scan(Family.HISTORY, start, end), None) is not None:
            return False
        record = view_of(ctx.txn, number)
        number, version = record.origin, record.origin_version
    return True
