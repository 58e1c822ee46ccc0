"""Decide which objects the collector may delete, and remove the rows of deleted ones.

The objects of an ended hold [born, death) are safe to delete when all of this is true:

- No pin of the hold's view and no lease lies in it. Nor does a moment, unless it has given it up.
- The oldest read version of every live session is at or above `death`.
- The grace period has passed.
- No earlier state that is retained needs it (`retention.py`).

Inherited data is held by the origin, and the view's pin on the origin keeps it. A row without a
body keeps that pin for the readers of a view that died or was flattened.

Old chunk records that end without an object can go before the grace period has passed, because that
only protects objects.

A safe hold remains safe. So the worker may delete the objects that it read here, even if the leader
is deposed meanwhile. Afterwards `Collected` removes the rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from nokv.state.bodies import packs
from nokv.state.bodies.deletion_queue import created_of
from nokv.state.bodies.extents import Hold, holds_of, name_of
from nokv.state.context import Context, view_of
from nokv.state.ops.gc.retention import retained_for
from nokv.state.store import exclusive_bytes, keys, session_index
from nokv.state.store.families import Family
from nokv.state.store.pinned import Rows, Shard, Source
from nokv.state.store.records import (
    Counters,
    Drop,
    Session,
    body_of,
    decode_chunk,
    decode_counters,
    decode_drop,
    decode_origin,
    decode_session,
    is_whiteout,
)
from nokv.state.views.flatten import end_origin
from nokv.types.commands import Collected
from nokv.types.formats import SESSION_INDEX_FORMAT
from nokv.types.limits import CHUNKS_MAX
from nokv.types.reads import DroppedObject, DropReply, DropsReply, GetDrops
from nokv.types.results import Reaped
from nokv.types.values import Caller, Lease, StoredObject

CHUNKS_A_STEP = 64
"""How many chunk records of a dropped body one step processes."""

DROPS_EXAMINED_MAX = 4096
DROPS_MAX = 1024

PAGE_COST_MAX = 8192
"""Limit of chunk records and objects in a page, which bounds the reply and the `Collected` for
it."""

NO_GRACE = -1
"""As `grace_ns` of `is_safe`: age does not matter."""

HOLDS_ONLY = -1
"""Value of `through` for a row whose objects must remain for now: its shared holds end first."""

_LAST = b"\xff" * 9

_Ended = list[tuple[int, list[Hold]]]
"""(chunk index, the holds in it that end)."""

_HasLease = Callable[[tuple[int, ...], int, int], bool]


class Guards(msgspec.Struct, frozen=True):
    """Everything that can keep a hold."""

    pins: Callable[[int], tuple[int, ...]]
    """Return the pinned versions of a view, ascending."""
    floor: int
    """The oldest read version of all live sessions; 2^63 - 1 without any."""
    has_lease: _HasLease
    """Return whether a key of `leased` has a lease in [born, death)."""
    cluster_ns: int
    restored_version: int = -1
    """The backup's version in a restored volume that is not adopted, else -1. Holds born up to it
    may also belong to the original."""


def counters_of(source: Source) -> Counters:
    """Return the stored counters."""
    row = source.get(Family.META, keys.COUNTERS)
    return Counters() if row is None else decode_counters(row)


def sessions_of(source: Source, after: int) -> Iterator[tuple[int, Session]]:
    """Yield (id, session or tombstone) with an id above `after`, ascending."""
    session_id = after
    while session_id < 2**64 - 1:
        start, end = keys.pack(session_id + 1), b"\xff" * 8
        row = next(iter(source.scan(Family.SESSION, start, end)), None)
        if row is None:
            return
        session_id = int.from_bytes(row[0][:8], "big")
        if row[0][8:] == keys.RECORD:
            yield session_id, decode_session(row[1])


def live_sessions_of(source: Rows) -> Iterator[tuple[int, Session]]:
    """Yield (id, session) of every session that has not ended, ascending."""
    end = keys.after_prefix(keys.LIVE_PREFIX)
    for key, _ in source.scan(Family.META, keys.LIVE_PREFIX, end):
        session_id = int.from_bytes(key[len(keys.LIVE_PREFIX) :], "big")
        value = source.get(Family.SESSION, keys.session(session_id))
        assert value is not None, f"session {session_id:x} lives and has no record"
        yield session_id, decode_session(value)


def leases_in(
    source: Source, what: tuple[int, ...], state_format: int
) -> Iterator[tuple[int, Lease]]:
    """Yield (session, lease) for the leases of a (view,) or (view, inode)."""
    if state_format >= SESSION_INDEX_FORMAT:
        return session_index.leases_in(source, what)
    every = ((number, one) for number, live in live_sessions_of(source) for one in live.leases)
    return ((number, one) for number, one in every if (one.view, one.inode)[: len(what)] == what)


def read_guards(source: Shard) -> Guards:
    """Read what can keep a hold. Pins and leases are looked up later, hold by hold."""
    counters = counters_of(source)
    if counters.format < SESSION_INDEX_FORMAT:
        floor, has_lease = _scan_sessions(source)
    else:
        floor = session_index.oldest_read_version(source)
        has_lease = partial(session_index.has_lease, source)
    origin = source.get(Family.META, keys.ORIGIN)
    restored_version = -1
    if origin is not None and not (found := decode_origin(origin)).adopted:
        restored_version = found.version
    return Guards(source.pins, floor, has_lease, counters.cluster_ns, restored_version)


def _scan_sessions(source: Shard) -> tuple[int, _HasLease]:
    """Return the oldest read version and the leases of a state without indexes."""
    floor = 2**63 - 1
    leases: dict[tuple[int, ...], list[int]] = {}
    for _, session in live_sessions_of(source):
        floor = min(floor, session.floor)
        for lease in session.leases:
            for what in leased(lease):
                leases.setdefault(what, []).append(lease.version)
    versions = {what: tuple(sorted(found)) for what, found in leases.items()}
    return floor, lambda what, born, death: _any_within(versions.get(what, ()), born, death)


def leased(lease: Lease) -> tuple[tuple[int, ...], ...]:
    """Return the keys of what a lease protects: its view and its body."""
    return (lease.view,), (lease.view, lease.inode, lease.body)


def leases_of(drop: Drop) -> tuple[int, ...]:
    """Return the key of the leases that protect a row: its body, or its view if it has no body."""
    return (drop.view, drop.inode, drop.body) if drop.body else (drop.view,)


def is_safe(drop: Drop, guards: Guards, grace_ns: int) -> bool:
    """Whether no reader can still need the hold."""
    if drop.born <= guards.restored_version or drop.death > guards.floor:
        return False
    if guards.cluster_ns - drop.cluster_ns <= grace_ns:
        return False
    if drop.waits_for_pins and _any_within(guards.pins(drop.view), drop.born, drop.death):
        return False
    return not is_leased(drop, guards)


def is_leased(drop: Drop, guards: Guards) -> bool:
    """Whether a lease lies in the hold."""
    return guards.has_lease(leases_of(drop), drop.born, drop.death)


def _any_within(versions: tuple[int, ...], born: int, death: int) -> bool:
    """Whether one of these ascending versions lies in [born, death)."""
    at = bisect_left(versions, born)
    return at < len(versions) and versions[at] < death


def is_history_alone(drop: Drop) -> bool:
    """Whether a row holds only an old chunk record, and no object ends with it."""
    return bool(drop.history) and not drop.objects


def get_drops(source: Shard, _caller: Caller, request: GetDrops) -> DropsReply:
    """Answer `GetDrops` with safe rows above the cursor, and the objects to delete for each."""
    if request.history:
        return _get_history(source, request)
    cluster_ns = counters_of(source).cluster_ns
    guards: Guards | None = None
    copies = False
    found: list[DropReply] = []
    after = min(max(0, request.after), 2**63)
    limit = max(1, min(request.limit, DROPS_MAX))
    rows = source.scan(Family.DROP, keys.pack(after + 1), b"\xff" * 8)
    more, cost = False, 0
    for examined, (key, value) in enumerate(rows):
        if len(found) == limit or examined == DROPS_EXAMINED_MAX or cost >= PAGE_COST_MAX:
            more = True
            break
        drop = decode_drop(value)
        if cluster_ns - drop.cluster_ns <= max(request.grace_ns, request.retention.keep_ns or -1):
            break  # rows are in the order of their end, so the others are younger
        after = int.from_bytes(key, "big")
        if guards is None:
            guards, copies = read_guards(source), _has_copies(source)
        is_free = is_safe(drop, guards, request.grace_ns)
        if is_free and not retained_for(source, drop, request.retention, cluster_ns):
            ended = _covered(drop, _chunks(source, drop), CHUNKS_MAX)
            found.append(_reply(source, after, drop, ended, copies=copies))
            cost += sum(1 + len(holds) for _, holds in ended)
    return DropsReply(tuple(found), more, after)


def _get_history(source: Shard, request: GetDrops) -> DropsReply:
    """Return the safe rows that hold only history, whatever their age.

    Rows end in the order of their versions. So this stops at the first that a session may still
    read, and each row is examined once: one that a pin or a lease keeps waits for the grace period.
    """
    guards = read_guards(source)
    found: list[DropReply] = []
    after = min(max(0, request.after), 2**63)
    limit = max(1, min(request.limit, DROPS_MAX))
    rows = source.scan(Family.DROP, keys.pack(after + 1), b"\xff" * 8)
    for examined, (key, value) in enumerate(rows):
        if len(found) == limit or examined == DROPS_EXAMINED_MAX:
            return DropsReply(tuple(found), more=True, after=after)
        drop = decode_drop(value)
        if is_history_alone(drop):
            if drop.death > guards.floor:
                break
            if is_safe(drop, guards, NO_GRACE):
                found.append(DropReply(int.from_bytes(key, "big"), _chunk_index(drop), ()))
        after = int.from_bytes(key, "big")
    return DropsReply(tuple(found), more=False, after=after)


def _has_copies(source: Shard) -> bool:
    """Whether any object is shared. Otherwise no `REF` row needs to be looked up."""
    return next(iter(source.own_scan(Family.REF, b"", _LAST)), None) is not None


def _reply(source: Shard, number: int, drop: Drop, ended: _Ended, *, copies: bool) -> DropReply:
    if _noted(source, drop, ended, copies=copies):
        return DropReply(number, HOLDS_ONLY, ())
    through = ended[-1][0] if ended else 0
    gone = {name_of(obj): obj for _, holds in ended for obj, _ in holds}
    free = (obj for obj in gone.values() if not is_held(source, obj, copies=copies))
    return DropReply(number, through, tuple(map(_name, free)))


def _chunks(source: Shard, drop: Drop) -> _Ended:
    """Return what ends with a row: for a whole body, in one chunk more than a step processes.

    Of a whole body, these are the holds in the view's own records that began in the view. The
    others belong to the origin.
    """
    if drop.history:
        return [(_chunk_index(drop), list(zip(drop.objects, drop.births, strict=True)))]
    if not drop.body:
        return []
    created = created_of(source, drop.view)
    start, end = keys.body_range(drop.view, drop.inode, drop.body)
    rows = islice(source.own_scan(Family.CHUNK, start, end), CHUNKS_A_STEP + 1)
    return [
        (keys.chunk_parts(key)[3], [] if is_whiteout(value) else _holds(value, created))
        for key, value in rows
    ]


def _holds(value: bytes, since: int) -> list[Hold]:
    return holds_of(decode_chunk(body_of(value)), since)


def _covered(drop: Drop, chunks: _Ended, through: int) -> _Ended:
    """Return the chunks that one step of the row covers, up to the chunk `through`."""
    if drop.history:
        return chunks
    return [one for one in chunks[:CHUNKS_A_STEP] if one[0] <= through]


def _chunk_index(drop: Drop) -> int:
    _, record, _ = keys.history_parts(drop.history)
    return keys.chunk_parts(record)[3]


def is_held(source: Shard, obj: StoredObject, *, copies: bool) -> bool:
    """Whether a hold of the object is noted, so that another record still needs it."""
    if packs.count_holds(source, obj):
        return True
    if not copies:
        return False
    prefix = keys.object_prefix(obj)
    rows = source.own_scan(Family.REF, prefix, keys.after_prefix(prefix))
    return next(iter(rows), None) is not None


def _noted(
    source: Shard, drop: Drop, ended: _Ended, *, copies: bool
) -> list[tuple[StoredObject, int, bytes]]:
    """Return the noted holds that end in this step: (object, birth, key of the `REF` row).

    A hold of a shared object is noted in a `REF` row, in the record of a pack, or in both. Holds
    can end in any order, even in one page. The object is deleted with a row that is read when no
    hold is noted any more. The row that ends the last hold is therefore read once more, and the
    object is deleted neither too early nor never.
    """
    found = []
    for index, holds in ended:
        for obj, born in holds:
            if obj.sums and not copies:
                continue
            row = keys.ref(obj, drop.view, drop.inode, drop.body, index, born)
            if source.own(Family.REF, row) is not None or packs.has_hold(source, obj, born):
                found.append((obj, born, row))
    return found


def _name(obj: StoredObject) -> DroppedObject:
    return DroppedObject(obj.session, obj.upload, obj.chunk, obj.block, obj.piece, obj.length)


# ---------------------------------------------------------------- removing rows


def collected(ctx: Context, op: Collected) -> Reaped:
    """Remove rows whose objects are deleted. A repeated or late command removes nothing else.

    A pinned row remains even if it is named, because it cannot have been reported as safe.
    """
    removed = 0
    copies = _has_copies(ctx.txn)
    for number, drop, chunks, through in _named_rows(ctx, op):
        if _end_row(ctx, drop, chunks, through, copies=copies):
            ctx.txn.delete_row(Family.DROP, keys.pack(number))
            exclusive_bytes.forget(ctx.txn, drop)
            ctx.counters.drops -= 1
            _release(ctx, drop)
        removed += 1
    return Reaped(removed, ctx.counters.drops > 0)


def _named_rows(ctx: Context, op: Collected) -> Iterator[tuple[int, Drop, _Ended, int]]:
    """Yield each named row with its chunks and the last chunk whose objects are deleted.

    This reads the records of many rows before the first row ends. A scan gets slower with every
    record of its family that the command has changed.
    """
    txn = ctx.txn
    named: list[tuple[int, Drop, _Ended, int]] = []
    cost = 0
    for number, through in dict(op.drops[:DROPS_MAX]).items():
        value = txn.get(Family.DROP, keys.pack(number)) if 0 < number < 2**64 else None
        if value is None:
            continue
        drop = decode_drop(value)
        if drop.waits_for_pins and txn.pinned_within(drop.view, drop.born, drop.death):
            continue
        chunks = _chunks(txn, drop)
        named.append((number, drop, chunks, through))
        cost += 1 + len(chunks)
        if cost >= PAGE_COST_MAX:
            yield from named
            named, cost = [], 0
    yield from named


def _release(ctx: Context, drop: Drop) -> None:
    """Update the view after one of its rows is gone, and continue what waited for the row."""
    if not drop.view:
        return
    view = view_of(ctx.txn, drop.view)
    assert view.drops > 0, f"view {drop.view} with fewer than no drop rows"
    left = replace(view, drops=view.drops - 1)
    if drop.flat:
        left = end_origin(ctx, drop.view, left)
    ctx.store_view(drop.view, left)
    if left.dead and not left.drops:
        ctx.view_may_end(drop.view)


def _deletes_nothing(source: Shard, objects: list[StoredObject], *, copies: bool) -> bool:
    """Whether a row ends after its first round, because its objects are packs that others hold."""
    if not objects or any(obj.sums for obj in objects):
        return False
    return all(is_held(source, obj, copies=copies) for obj in objects)


def _end_row(ctx: Context, drop: Drop, chunks: _Ended, through: int, *, copies: bool) -> bool:
    """Do one step of a row, and return whether the row is finished."""
    txn = ctx.txn
    holds_only = through == HOLDS_ONLY
    ended = _covered(drop, chunks, CHUNKS_MAX if holds_only else through)
    noted = _noted(txn, drop, ended, copies=copies)
    objects = [obj for _, holds in ended for obj, _ in holds]
    if holds_only:
        for obj, born, row in noted:
            txn.delete_row(Family.REF, row)
            packs.end_hold(txn, obj, born)
        if not _deletes_nothing(txn, objects, copies=copies):
            return False
    elif noted:
        return False
    else:
        for obj in objects:
            if not is_held(txn, obj, copies=copies):
                packs.forget(txn, obj)
    if drop.history:
        if txn.own(Family.HISTORY, drop.history) is not None:  # rows can share it
            txn.delete_row(Family.HISTORY, drop.history)
            ctx.counters.history -= 1
        return True
    for index, _ in ended:
        txn.delete_row(Family.CHUNK, keys.chunk(drop.view, drop.inode, drop.body, index))
    return len(ended) == len(chunks)
