"""Compare what a `Txn` holds in memory between two entries with what the store says.

An outdated entry changes a result only if a later command happens to use it. The audit finds it
at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from nokv.errors import NokvError
from nokv.state.context import ancestors_of, is_directory, load_inode
from nokv.state.store import keys
from nokv.state.store.branches import inherited
from nokv.state.store.records import Inode
from nokv.state.store.txn import Txn
from nokv.state.tree.resolve import Found, resolve_parent
from nokv.state.tree.token_cover import Cover
from nokv.types.values import ROOT_VIEW

Pairs = Iterator[tuple[object, object, object]]
"""(key, what the memory has, what the store has)."""


class Outdated(AssertionError):
    """A cache disagrees with the store."""


def audit(warm: Txn, cold: Txn) -> None:
    """Raise Outdated unless `warm` agrees with `cold`, which was just loaded from the same store.

    An attribute without a rule must be equal in both. So a new cache fails until it has a rule.
    """
    for name, cached in vars(warm).items():
        if name in NO_CACHES:
            continue
        if name in RULES:
            for key, value, stored in RULES[name](warm, cold):
                if value != stored:
                    raise Outdated(f"Txn.{name} has {value} for {key}, but the store has {stored}")
        elif cached != getattr(cold, name):
            raise Outdated(
                f"Txn.{name} is {cached}, but {getattr(cold, name)} after a restart."
                f" If it is a new cache, add a rule to {__name__}.RULES"
            )


def _shown(warm: Txn, cold: Txn) -> Pairs:
    """A clone may remember a tree that its origin had removed before, and has reaped since.

    No name leads there, and handles into that tree are stale either way.
    """
    for (family, key), value in warm.shown.items():
        stored = inherited(cold, family, key)
        view = cold.view(int.from_bytes(key[: keys.VIEW_BYTES], "big"))
        if stored is not None or view is None or view.origin is None:
            yield (family, key), value, stored


def _parents(warm: Txn, cold: Txn) -> Pairs:
    """Walks start at existing directories, or at staged files, whose parent is always 0."""
    for place, parent in warm.parents.items():
        if directory := _directory(cold, *place):
            yield place, parent, directory.parent


def _ancestors(warm: Txn, cold: Txn) -> Pairs:
    for directory, ancestors in warm.ancestors.items():
        if _directory(cold, ROOT_VIEW, directory):
            yield directory, ancestors, ancestors_of(cold, ROOT_VIEW, directory)


def _directory(txn: Txn, view: int, ino: int) -> Inode | None:
    inode = load_inode(txn, view, ino)
    return inode if inode is not None and is_directory(inode) else None


def _walks(warm: Txn, cold: Txn) -> Pairs:
    for key, known in warm.walks.items():
        if isinstance(known, Cover):
            yield key, vars(known) | {"_shard": cold}, vars(Cover(cold, key))
            continue
        caller, session, at, _ = key
        try:
            found = _rights(resolve_parent(cold, caller, session, at))
        except NokvError as error:
            found = error
        yield key, _rights(known), found


def _rights(found: Found) -> tuple[int, ...]:
    inode = found.inode
    return found.view, found.ino, inode.mode, inode.uid, inode.gid, inode.flags


def _with_moments(warm: Txn, cold: Txn) -> Pairs:
    for view, pins in warm._with_moments.items():
        yield view, pins, cold.pins(view)


def _snapshot_names(warm: Txn, cold: Txn) -> Pairs:
    """Names of deleted snapshots may remain."""
    for version in warm._snapshot_names.keys() | cold._snapshot_names.keys():
        yield version, warm.snapshot_at(version), cold.snapshot_at(version)


def _delegations(warm: Txn, cold: Txn) -> Pairs:
    """The order of the rows decides which one is evicted. Only the leader uses the other fields."""
    cached, stored = warm.delegations, cold.delegations
    yield "rows", list(cached.rows.items()), list(stored.rows.items())
    yield "behind", cached.behind, stored.behind
    yield "recalls", _recalled(warm), _recalled(cold)


def _recalled(txn: Txn) -> dict[int, set[tuple[int, int]]]:
    return {version: set(one.places) for version, one in txn.delegations.recalls.items()}


RULES: dict[str, Callable[[Txn, Txn], Pairs]] = {
    "shown": _shown,
    "parents": _parents,
    "ancestors": _ancestors,
    "walks": _walks,
    "_with_moments": _with_moments,
    "_snapshot_names": _snapshot_names,
    "delegations": _delegations,
}
NO_CACHES = {"on_work", "_work", "_kv", "flushed", "present", "version"}
"""Callbacks, statistics, access to the store, and what each command sets first."""
