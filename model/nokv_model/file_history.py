"""`History`: the generations of a file that the present, the snapshots and the pins show.

Clones, backups and open files hold generations too, for a time that depends on background work.
The model leaves these holders out.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from nokv.errors import InvalidArgument, IsADirectory
from nokv.types.diffs import PRESENT, Holder, HolderKind, Showing
from nokv.types.values import Caller
from nokv_model.core import access
from nokv_model.core.access import R, X
from nokv_model.core.state import State
from nokv_model.core.tree import Forest, Inode, Key


def generations(state: State, cluster_ns: int, caller: Caller, file: Inode) -> Iterator[Showing]:
    """Yield a row for each holder of each generation, without its author."""
    if not file.is_regular:
        raise (IsADirectory if file.is_directory else InvalidArgument)("not a regular file")
    access.require(caller, file, R)
    yield _showing(file, PRESENT, Holder(HolderKind.LIVE))
    names = {(directory, name) for (_, directory), name in file.names}
    past = list(_past(state, file.view, inf))
    for holder, version, forest, top in _holders(state, cluster_ns):
        if not any(view == top[0] and version <= until for view, until in past):
            continue
        for one in forest.inodes.values():
            had_name = any((directory, name) in names for (_, directory), name in one.names)
            is_it = one.view == top[0] and (one.number == file.number or had_name)
            if is_it and one.is_regular and _is_readable(forest, caller, top, one):
                yield _showing(one, version, holder)


def _past(state: State, number: int, until: float) -> Iterator[tuple[int, float]]:
    """Yield each view that a file came through, with the last version that belongs to its past."""
    yield number, until
    view = state.views[number]
    is_replacement = view.identity != (number, view.root)
    for origin, version in view.origins[:1]:
        yield from _past(state, origin, version)
    if is_replacement:
        same = (n for n, one in state.views.items() if n < number and one.identity == view.identity)
        yield from _past(state, max(same, default=view.identity[0]), inf)


def _holders(state: State, cluster_ns: int) -> Iterator[tuple[Holder, int, Forest, Key]]:
    """Yield (holder, version, copy, top directory) for each view of each pin and snapshot."""
    for (view, version, _), (session, forest) in state.pins.items():
        yield Holder(HolderKind.SESSION, number=session), version, forest, state.root_of(view)
    for name, one in state.snapshots.items():
        for view in () if one.is_over(cluster_ns) else one.shown.pinned or ():
            top = one.root if view == one.root[0] else state.root_of(view)
            yield Holder(HolderKind.SNAPSHOT, name), one.version, one.shown, top


def _is_readable(forest: Forest, caller: Caller, top: Key, file: Inode) -> bool:
    ways = [forest.ancestors(forest.inodes[directory]) for directory, _ in file.names]
    return access.allowed(caller, file, R) and any(
        top[1] in way and all(access.allowed(caller, forest.inodes[top[0], n], X) for n in way)
        for way in ways
    )


def _showing(one: Inode, version: int, holder: Holder) -> Showing:
    attributes = one.size, one.mtime_ns, one.ctime_ns, one.uid, one.gid
    return Showing(*one.key, version, one.generation, *attributes, one.sha256, one.body, (holder,))
