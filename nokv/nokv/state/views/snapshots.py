"""Create, find, renew and delete the records of snapshots (docs/reference/rules.md: views)."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    NotPermitted,
    Remedy,
    ResultTooLarge,
)
from nokv.state.context import Context
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable
from nokv.state.store.records import (
    Nested,
    Pin,
    Snapshot,
    decode_count,
    decode_snapshot,
)
from nokv.state.views.pins import add_pin, share_of
from nokv.state.views.snapshot_roots import join_track, leave_track
from nokv.types.formats import SNAPSHOT_ACCESS_FORMAT
from nokv.types.limits import (
    PATH_BYTES_MAX,
    SNAPSHOT_FOREIGN_TTL_NS_MAX,
    SNAPSHOT_NAME_CHARACTERS_MAX,
    SNAPSHOT_TTL_NS_MAX,
    SNAPSHOT_TTL_NS_MIN,
    SNAPSHOTS_MAX,
    SNAPSHOTS_PER_MAKER_MAX,
    SNAPSHOTS_PER_TOKEN_MAX,
)
from nokv.types.schedules import SCHEDULED_PREFIX
from nokv.types.values import Caller
from nokv.types.views import HELD, SnapshotMade

AUTOMATIC = "rollback-"
"""Prefix for the names of automatic snapshots."""

_NAME = re.compile(rf"[A-Za-z0-9_-][A-Za-z0-9._:-]{{0,{SNAPSHOT_NAME_CHARACTERS_MAX - 1}}}")
_OF_MERGES = re.compile(r"[a-z]{1,9}\+[0-9]{1,20}(\.[a-z]{1,9})?")
"""The names of automatic snapshots that merges make. Users cannot choose one, because of the +."""


# ---------------------------------------------------------------- arguments


def check_name(name: str) -> None:
    """Raise InvalidArgument unless a user may give a snapshot this name."""
    if _NAME.fullmatch(name) is None:
        message = "{!r} is not a valid name for a snapshot"
        hint = "use up to 100 letters, digits, '.', '_', ':' and '-'; do not begin with . or :"
        raise InvalidArgument(message, name[:120], hint=hint)
    if name.startswith(AUTOMATIC):
        message = f"names that begin with {AUTOMATIC!r} are those of automatic snapshots"
        raise InvalidArgument(message)


def check_lease(ttl_ns: int, *, may_hold: bool) -> None:
    """Raise InvalidArgument for a lease outside its limits."""
    if may_hold and ttl_ns == HELD:
        return
    if not SNAPSHOT_TTL_NS_MIN <= ttl_ns <= SNAPSHOT_TTL_NS_MAX:
        message = "a snapshot cannot have a lease of {} ns"
        raise InvalidArgument(message, ttl_ns, hint="choose from 1 second to 100 years")


def check_path(path: bytes) -> None:
    """Raise InvalidArgument unless the path is absolute and within the limit."""
    if not path.startswith(b"/") or len(path) > PATH_BYTES_MAX:
        message = f"'{printable(path)}' is no absolute path of at most {PATH_BYTES_MAX} bytes"
        raise InvalidArgument(message)


# ---------------------------------------------------------------- records


def is_over(snapshot: Snapshot, cluster_ns: int) -> bool:
    """Whether the snapshot's lease has ended."""
    return 0 < snapshot.until_cluster_ns <= cluster_ns


def stored(source: Source, name: str) -> Snapshot | None:
    """Return a snapshot's record, even if its lease has ended, or None if it does not exist."""
    if _NAME.fullmatch(name) is None and _OF_MERGES.fullmatch(name) is None:
        return None
    value = source.get(Family.META, keys.snapshot(name))
    return None if value is None else decode_snapshot(value)


def need_snapshot(source: Source, name: str, cluster_ns: int) -> Snapshot:
    """Return a snapshot. Raises NotFound if it does not exist or its lease has ended."""
    found = stored(source, name)
    if found is None or is_over(found, cluster_ns):
        raise no_snapshot(name)
    return found


def no_snapshot(name: str) -> NotFound:
    """Return the error for a snapshot that does not exist, or not for the caller's token."""
    return NotFound("snapshot {!r} does not exist", name[:120], hint=Remedy.LIST_SNAPSHOTS)


def snapshots_of(source: Source, after: str = "") -> Iterator[tuple[str, Snapshot]]:
    """Yield (name, record) of every snapshot after a name, even if its lease has ended."""
    behind = after.encode("utf-8", "replace")[: SNAPSHOT_NAME_CHARACTERS_MAX + 1]
    start = keys.SNAPSHOT_PREFIX + behind + (b"\0" if behind else b"")
    end = keys.after_prefix(keys.SNAPSHOT_PREFIX)
    for key, value in source.scan(Family.META, start, end):
        yield key[len(keys.SNAPSHOT_PREFIX) :].decode(), decode_snapshot(value)


def need_snapshot_rights(snapshot: Snapshot, caller: Caller) -> None:
    """Raise NotPermitted unless the caller made the snapshot, owns its directory or is root."""
    if caller.uid not in (0, snapshot.owner, snapshot.maker):
        message = (
            "only root, uid {1}, who made this snapshot, and uid {2}, who owns its directory, may"
            " do this, not uid {0}"
        )
        raise NotPermitted(message, caller.uid, snapshot.maker, snapshot.owner)


def need_may_hold(owner: int, caller: Caller, ttl_ns: int) -> None:
    """Raise NotPermitted if the caller may not keep a snapshot of the directory for so long."""
    short = ttl_ns != HELD and ttl_ns <= SNAPSHOT_FOREIGN_TTL_NS_MAX
    if not short and caller.uid not in (0, owner):
        message = (
            "only the owner (uid {1}) may keep a snapshot of this directory so long, not uid {0}"
        )
        hint = "set a lease of at most 30 days: --ttl 7d"
        raise NotPermitted(message, caller.uid, owner, hint=hint)


def made(snapshot: Snapshot) -> SnapshotMade:
    """Return a snapshot as the result of a command."""
    s = snapshot
    return SnapshotMade(s.snapshot, s.view, s.inode, s.version, s.until_cluster_ns)


# ---------------------------------------------------------------- creating and deleting


class Subject(msgspec.Struct, frozen=True):
    """The directory that a snapshot is made of."""

    view: int
    ino: int
    owner: int
    identity: tuple[int, int]
    nested: tuple[Nested, ...]
    """The views below it."""
    incomplete: tuple[int, ...] | None


def hold(
    ctx: Context,
    name: str,
    path: bytes,
    subject: Subject,
    ttl_ns: int,
    *,
    automatic: bool = False,
    message: str = "",
    maker: int | None = None,
) -> Snapshot:
    """Create a snapshot of a directory and the views below it, as they were before this command.

    The default of `maker` is the caller. Raises AlreadyExists or ResultTooLarge.
    """
    if stored(ctx.txn, name) is not None:
        text = "snapshot {!r} already exists"
        hint = "choose another name, or delete the snapshot: nokv snapshot delete"
        raise AlreadyExists(text, name, hint=hint)
    uid, token = ctx.caller.uid if maker is None else maker, ctx.caller.token
    if ctx.counters.snapshots >= share_of(ctx, SNAPSHOTS_MAX):
        text = f"the volume has {ctx.counters.snapshots} snapshots"
        raise ResultTooLarge(text, hint="delete some: nokv snapshot delete")
    if token and made_by(ctx.txn, token) >= SNAPSHOTS_PER_TOKEN_MAX:
        text = f"this token made {SNAPSHOTS_PER_TOKEN_MAX} snapshots that are still there"
        raise ResultTooLarge(text, hint="delete some of them: nokv snapshot delete")
    if uid and not token and made_by(ctx.txn, uid) >= SNAPSHOTS_PER_MAKER_MAX:
        text = f"uid {uid} made {SNAPSHOTS_PER_MAKER_MAX} snapshots that are still there"
        raise ResultTooLarge(text, hint="delete some of them: nokv snapshot delete")
    tracked = ctx.counters.format >= SNAPSHOT_ACCESS_FORMAT
    snapshot = Snapshot(
        ctx.version,
        path,
        subject.view,
        subject.ino,
        ctx.version - 1,
        subject.identity,
        subject.owner,
        ctx.wall_ns,
        _until(ctx, ttl_ns),
        automatic,
        subject.nested,
        uid,
        join_track(ctx, subject.view, subject.ino) if tracked else 0,
        message,
        token,
        subject.incomplete,
    )
    for view in _views(snapshot):
        pin = Pin(0, snapshot.snapshot, until_cluster_ns=snapshot.until_cluster_ns)
        add_pin(ctx, view, snapshot.version, snapshot.snapshot, pin)
    _count_maker(ctx, token or uid, 1)
    ctx.counters.snapshots += 1
    _note_lease(ctx, name, snapshot, 1)
    _save(ctx, name, snapshot)
    return snapshot


def renew(ctx: Context, name: str, snapshot: Snapshot, ttl_ns: int) -> Snapshot:
    """Restart the lease of a snapshot. A scheduled one leaves its schedule."""
    until = _until(ctx, ttl_ns)
    automatic = snapshot.automatic and not name.startswith(SCHEDULED_PREFIX)
    after = msgspec.structs.replace(snapshot, until_cluster_ns=until, automatic=automatic)
    pin = Pin(0, snapshot.snapshot, until_cluster_ns=until)
    for view in _views(snapshot):
        key = keys.pin(view, snapshot.version, snapshot.snapshot)
        assert ctx.txn.get(Family.PIN, key) is not None, f"snapshot {name} lacks a pin of {view}"
        ctx.txn.put_pin(view, snapshot.version, snapshot.snapshot, pin)
    _note_lease(ctx, name, snapshot, -1)
    _note_lease(ctx, name, after, 1)
    _save(ctx, name, after)
    return after


def adopt(ctx: Context, name: str, snapshot: Snapshot, new_name: str) -> None:
    """Make a snapshot an automatic one, with a name that its maker will not delete."""
    ctx.txn.delete_row(Family.META, keys.snapshot(name))
    _note_lease(ctx, name, snapshot, -1)
    _note_lease(ctx, new_name, snapshot, 1)
    _save(ctx, new_name, msgspec.structs.replace(snapshot, automatic=True))


def let_go(ctx: Context, name: str, snapshot: Snapshot) -> None:
    """Delete a snapshot. `Reap` deletes what only its pins kept."""
    for view in _views(snapshot):
        ctx.end_pin(view, snapshot.version, snapshot.snapshot)
    ctx.txn.delete_row(Family.META, keys.snapshot(name))
    if snapshot.track:
        leave_track(ctx, snapshot.track)
    _count_maker(ctx, snapshot.token or snapshot.maker, -1)
    ctx.counters.snapshots -= 1
    _note_lease(ctx, name, snapshot, -1)
    assert 0 <= ctx.counters.leased_snapshots <= ctx.counters.snapshots, "counts of snapshots"


def made_by(source: Source, uid: int) -> int:
    """Return how many snapshots a uid or token made, including those whose lease has ended."""
    value = source.get(Family.META, keys.maker(uid))
    return 0 if value is None else decode_count(value)


def _count_maker(ctx: Context, uid: int, change: int) -> None:
    count = made_by(ctx.txn, uid) + change
    assert count >= 0, f"uid {uid} made {count} snapshots"
    if count:
        ctx.txn.set_row(Family.META, keys.maker(uid), ctx.txn.encode(count))
    else:
        ctx.txn.delete_row(Family.META, keys.maker(uid))


def over(source: Source, cluster_ns: int) -> Iterator[str]:
    """Yield the names of snapshots whose lease has ended, in the order in which the leases end."""
    end = keys.lease(cluster_ns + 1, "")
    for key, _ in source.scan(Family.META, keys.LEASE_PREFIX, end):
        yield keys.lease_parts(key)[1]


def first_end(source: Source) -> int:
    """Return the cluster time at which the first lease ends, or 0 without leases."""
    end = keys.after_prefix(keys.LEASE_PREFIX)
    row = next(iter(source.scan(Family.META, keys.LEASE_PREFIX, end)), None)
    return 0 if row is None else keys.lease_parts(row[0])[0]


def _note_lease(ctx: Context, name: str, snapshot: Snapshot, change: int) -> None:
    """Count a new (1) or deleted (-1) lease, and index it by its end."""
    until = snapshot.until_cluster_ns
    if not until:
        return
    ctx.counters.leased_snapshots += change
    if change > 0:
        ctx.txn.set_row(Family.META, keys.lease(until, name), b"")
    else:
        ctx.txn.delete_row(Family.META, keys.lease(until, name))


def _until(ctx: Context, ttl_ns: int) -> int:
    return 0 if ttl_ns == HELD else ctx.cluster_ns + ttl_ns


def _views(snapshot: Snapshot) -> list[int]:
    return [snapshot.view, *(one.view for one in snapshot.nested)]


def _save(ctx: Context, name: str, snapshot: Snapshot) -> None:
    ctx.txn.set_snapshot(name, snapshot)
