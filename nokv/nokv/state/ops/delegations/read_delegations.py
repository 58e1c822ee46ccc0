"""Grant, recall and end read delegations, and find the commands that they hold back.

Rules: docs/reference/rules.md, Delegations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NokvError, TooLarge
from nokv.state.arguments import check_at
from nokv.state.context import (
    Context,
    above,
    is_directory,
    make_attr,
    names_inside,
    need_inode,
    root_of,
)
from nokv.state.store import keys
from nokv.state.store.delegations import CLAIMS_MAX, EVERYTHING, Claims
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source
from nokv.state.store.records import Delegation, body_of, decode_inode, is_whiteout
from nokv.state.store.txn import Txn
from nokv.state.tree.permissions import X, need
from nokv.state.tree.resolve import resolve_parent
from nokv.types.commands import Mkdir, Op
from nokv.types.delegations import (
    DELEGATIONS_MAX,
    EVICTED,
    EVICTED_AGE_NS,
    HOLDERS_MAX,
    OWN_MAX,
    WAY_MAX,
    Delegate,
    DelegationReply,
    EndRecalls,
    GetDelegation,
    Own,
    Place,
)
from nokv.types.formats import OWN_CHANGES_FORMAT
from nokv.types.limits import UINT63_MAX
from nokv.types.results import Done, Made, MadeDelegated, ResultValue
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller


def check_delegate(op: Delegate) -> None:
    """Raise InvalidArgument for a holder that cannot be stored."""
    if not 0 < op.holder <= UINT63_MAX:
        message = f"a holder must be between 1 and 2^63 - 1, got {op.holder}"
        raise InvalidArgument(message)


def delegate(ctx: Context, op: Delegate) -> Done:
    """Add a holder to the delegation of a directory, unless it is recalled or finds no room."""
    txn, place = ctx.txn, (op.view, op.inode)
    need(resolve_parent(txn, ctx.caller, 0, At(*place)).inode, ctx.caller, X)
    rows = txn.delegations.rows
    row = rows.get(place)
    if row is not None:
        if not row.recalled and not _has(row, op.holder):
            holders = (*row.holders, op.holder) if len(row.holders) < HOLDERS_MAX else ()
            _store(txn, place, replace(row, holders=holders))
    elif (way := _way_to(txn, *place)) is None:
        pass
    elif len(rows) < DELEGATIONS_MAX:
        _grant(txn, place, op.holder, way)
    elif not txn.delegations.recalls and (oldest := _evictable(txn)):
        _recall(txn, oldest)
    return Done()


def _grant(txn: Txn, place: Place, holder: int, way: tuple[bytes, ...]) -> None:
    born_ns = txn.counters.cluster_ns if txn.counters.format >= OWN_CHANGES_FORMAT else 0
    _store(txn, place, Delegation(txn.version, (holder,), way, born_ns=born_ns))


def _evictable(txn: Txn) -> list[Place]:
    """Return the oldest delegations. Those of earlier state formats have no age that protects."""
    before_ns = max(0, txn.counters.cluster_ns - EVICTED_AGE_NS)
    oldest = islice(txn.delegations.rows.items(), EVICTED)
    return [place for place, row in oldest if row.born_ns <= before_ns]


def _has(row: Delegation, holder: int) -> bool:
    return not row.holders or holder in row.holders


def _way_to(txn: Source, view: int, ino: int) -> tuple[bytes, ...] | None:
    """Return the keys of the names from the root to a directory; None if it has no short path."""
    way: list[bytes] = []
    while (view, ino) != (ROOT_VIEW, ROOT_INODE):
        if ino == root_of(txn, view, in_trash=True):
            view, ino, name = above(txn, view) or (view, 0, b"")
        else:
            inode = need_inode(txn, view, ino)
            ino, name = inode.parent, inode.name
        if not ino or len(way) == WAY_MAX:
            return None
        way.append(keys.dentry(view, ino, name))
    return tuple(reversed(way))


def _store(txn: Txn, place: Place, row: Delegation) -> None:
    txn.set_row(Family.META, keys.delegation(*place), txn.encode(row))
    txn.delegations.put(place, row)


def _delete(txn: Txn, place: Place) -> None:
    txn.delete_row(Family.META, keys.delegation(*place))
    txn.delegations.remove(place)


def _recall(txn: Txn, places: list[Place]) -> None:
    for place in places:
        _store(txn, place, replace(txn.delegations.rows[place], recalled=txn.version))
    txn.delegations.note_recall(txn.version, places)


def end_recalls(ctx: Context, op: EndRecalls) -> Done:
    """Delete recalled delegations. A version without any is ignored."""
    delegations = ctx.txn.delegations
    for version in op.versions:
        recall = delegations.recalls.pop(version, None)
        for place in recall.places if recall else ():
            _delete(ctx.txn, place)
    return Done()


def get_delegation(txn: Txn, caller: Caller, request: GetDelegation) -> DelegationReply:
    """Return whether a holder may keep in memory what it reads of a directory by this address."""
    at = request.at
    check_at(at)
    found = resolve_parent(txn.present, caller, 0, at)
    attr = make_attr(found.view, found.ino, found.inode, found.version)
    row = txn.delegations.rows.get((found.view, found.ino))
    if row is None or row.recalled or not _has(row, request.holder):
        return DelegationReply(attr, is_held=False)
    # A symbolic link or `..` on the path is not on the way, so nothing protects it.
    last = row.way[max(0, len(row.way) - len(at.path)) :]
    is_straight = tuple(key[keys.U64X2.size :] for key in last) == at.path and (
        not last or last[0].startswith(keys.pack2(at.view, at.inode))
    )
    return DelegationReply(attr, is_straight)


# ---------------------------------------------------------------- a holder's own commands


def check_own(own: Own) -> None:
    """Raise TooLarge if a command names too many directories as its own."""
    if (count := len(own.kept) + len(own.returned)) > OWN_MAX:
        message = f"a command names {count} delegated directories; the limit is {OWN_MAX}"
        raise TooLarge(message)


def _held_alone(txn: Txn, holder: int, places: tuple[Place, ...]) -> set[Place]:
    rows = txn.delegations.rows
    return {
        place
        for place in places
        if (row := rows.get(place)) and row.holders == (holder,) and not row.recalled
    }


def finish_own(txn: Txn, own: Own, op: Op, value: ResultValue) -> ResultValue:
    """End and grant the delegations of a command that has passed the fence. Return its result."""
    for place in sorted(_held_alone(txn, own.holder, own.returned)):
        _delete(txn, place)
    if own.wants_new and type(op) is Mkdir and len(txn.delegations.rows) < DELEGATIONS_MAX // 2:
        assert isinstance(value, Made)
        attr = value.attr
        is_kept = (attr.view, attr.parent) in _held_alone(txn, own.holder, own.kept)
        if is_kept and (way := _way_to(txn, attr.view, attr.inode)):
            _grant(txn, (attr.view, attr.inode), own.holder, way)
            return MadeDelegated(attr)
    return value


# ---------------------------------------------------------------- the fence


def fenced(txn: Txn, own: Own | None = None) -> set[Place]:
    """Return the delegated directories that hold back the writes since the last merge.

    It looks at records, not at events: links and quotas change attributes without an event there.
    """
    delegations = txn.delegations
    places = {place for place in _directories_of_writes(txn) if place in delegations.rows}
    if own is not None:
        places -= _held_alone(txn, own.holder, own.kept)
    for key in txn.written(Family.DENTRY):
        places.update(delegations.behind.get(key, ()))
    return places if own is None else places - _held_alone(txn, own.holder, own.returned)


def _directories_of_writes(txn: Txn) -> Iterator[Place]:
    """Yield each written directory, and those of written files, among other inodes."""
    split, size = keys.U64X2.unpack_from, keys.U64X2.size
    # Deleted chunks need no look: only the collector deletes them without writing the inode.
    chunks = {key[:size] for key, value in txn.written(Family.CHUNK).items() if value}
    yield from map(split, txn.written(Family.DENTRY))
    for key in chunks.union(txn.written(Family.INODE)):
        view, ino = split(key)
        yield view, ino
        for value in (txn.before(Family.INODE, key), txn.own(Family.INODE, key)):
            if value is not None and not is_whiteout(value):
                inode = decode_inode(body_of(value))
                if not is_directory(inode):
                    yield view, inode.parent
                    if view and inode.nlink > 1:  # its parent may lie outside of the clone
                        yield from ((view, one) for one, _ in names_inside(txn, view, ino))


def claims_of_writes(txn: Txn) -> Claims:
    """Return all that `fenced` compares with delegations."""
    claims: set[Place | bytes] = {*_directories_of_writes(txn), *txn.written(Family.DENTRY)}
    return tuple(claims) if len(claims) <= CLAIMS_MAX else EVERYTHING


def claims_of_delegation(source: Source, place: Place) -> Claims:
    """Return the claims that a delegation would have; empty if there is no such directory."""
    try:
        check_at(At(*place))
        resolve_parent(source, Caller(), 0, At(*place))
        return (*EVERYTHING, place, *(_way_to(source, *place) or ()))
    except NokvError:
        return ()


def hold_back(txn: Txn, places: set[Place], claims: Claims) -> None:
    """Recall the delegations that an undone command would have changed."""
    rows = txn.delegations.rows
    if fresh := sorted(place for place in places if not rows[place].recalled):
        _recall(txn, fresh)
    txn.delegations.note_blocked(txn.version, places, claims)


CHECKS: dict[type, Callable[[Any], None]] = {Delegate: check_delegate}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {Delegate: delegate, EndRecalls: end_recalls}
