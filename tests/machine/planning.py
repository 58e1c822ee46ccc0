"""The reads that plan a merge, checked against the copies that the model's snapshots keep.

The rules let their replies contain more than is necessary, so these checks are properties.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace
from tests.machine.importing import mark_of

from nokv.types.merges import BASE_PREFIX, FindChanges, ListNodes, Node, ReadNodes, SidesReply
from nokv.types.values import ROOT_INODE, At
from nokv_model.core import acls
from nokv_model.core.state import Origin, Snapshot
from nokv_model.core.tree import Forest, Inode

if TYPE_CHECKING:
    from tests.machine.world import World

Nodes = dict[int, Node]


def compare_states(world: World, old: str, new: str, limit: int) -> None:
    """Check the nodes of two snapshots, and the changes between them."""
    first, second = (world.model.state.snapshot(name, world.cluster_ns) for name in (old, new))
    if first is None or second is None:
        return
    if _is_buried(first.shown) or _is_buried(second.shown):
        return
    for snapshot in (first, second):
        _compare_nodes(world, snapshot, At(*snapshot.root), snapshot.version)
    if first.root[1] == second.root[1]:
        _compare_changes(world, first, second, limit)


def may_lack_base(world: World, clone: int, origin: Origin) -> bool:
    """Whether a base was deleted, or is the cloned state and may have lost its pin."""
    state = world.model.state
    if origin.base:
        return state.snapshot(f"{BASE_PREFIX}{origin.base}", world.cluster_ns) is None
    return state.views[clone].is_flattened or state.views[clone].created != origin.created


def compare_sides(
    world: World, reply: SidesReply, source: str, seen: str, clone: int, origin: Origin
) -> None:
    """Check the regions of both snapshots, the ignored patterns, and what the base contains."""
    snapshots = world.model.state.snapshots
    is_target = clone == snapshots[seen].root[0]
    assert set(reply.ignored) == {one for side, one in origin.ignored if side != is_target}
    assert set(reply.left_out) == {one for side, one in origin.ignored if side == is_target}
    assert reply.chowned == tuple(map(dict(origin.chowned).get, (not is_target, is_target)))
    base = snapshots[f"{BASE_PREFIX}{origin.base}"] if origin.base else origin
    if _is_buried(world.model.state.forest) or _is_buried(base.shown):
        return
    for regions, name in ((reply.source, source), (reply.target, seen)):
        one = snapshots[name]
        want = [(view, one.version) for view in one.shown.views_below(one.shown.inodes[one.root])]
        if one.root[1] != ROOT_INODE and not _is_buried(one.shown):  # else `/.nokv` is left out
            assert [(region.view, region.version) for region in regions] == want, "other regions"
    top = reply.base[0]
    _compare_nodes(world, base, At(top.view, top.inode), top.version)


def _is_buried(forest: Forest) -> bool:
    return any(map(forest.is_too_deep, forest.inodes.values()))


def _region(snapshot: Snapshot | Origin) -> dict[int, Inode]:
    """Return the inodes of a snapshot that lie in the view of its directory."""
    every = snapshot.shown.walk(snapshot.shown.inodes[snapshot.root])
    return {one.number: one for one in every if one.view == snapshot.root[0]}


def _nodes(snapshot: Snapshot | Origin) -> Nodes:
    forest, region, nodes = snapshot.shown, _region(snapshot), {}
    for number, one in region.items():
        names = [(above, name) for (view, above), name in one.names if view == one.view]
        entries, size = forest.usage(one) if one.is_directory else (0, one.size)
        lists = one.access_acl, one.default_acl
        nodes[number] = Node(
            inode=number,
            names=tuple(sorted(name for name in names if name[0] in region)),
            mode=one.mode,
            uid=one.uid,
            gid=one.gid,
            flags=one.flags,
            acls=tuple(b"" if acl is None else acls.value_of(acl) for acl in lists),
            xattrs=tuple((name, b"") for name in sorted(one.xattrs)),
            size=size,
            generation=one.generation,
            sha256=one.sha256,
            target=one.target,
            rdev=one.rdev,
            mtime_ns=one.mtime_ns,
            entries=entries,
            imported=mark_of(one),
            grafts=len(forest.views_below(one)) - 1 if one.is_directory else 0,
        )
    return nodes


def _plain(nodes: tuple[Node, ...]) -> Nodes:
    """Return nodes without the order of their names, and without the hashes of attributes."""
    return {
        one.inode: replace(
            one,
            names=tuple(sorted(one.names)),
            xattrs=tuple((name, b"") for name, _ in sorted(one.xattrs)),
        )
        for one in nodes
    }


def _compare_nodes(world: World, snapshot: Snapshot | Origin, at: At, version: int) -> None:
    """Ask for every number that the view has ever had, and list every directory."""
    want = _nodes(snapshot)
    wanted = tuple((n, b"") for n in sorted({n for _, n in world.model.state.appeared}))
    have: Nodes = {}
    while wanted:
        reply = world.ask(ReadNodes(at, version, wanted[:64]))
        have |= _plain(reply.nodes)
        wanted = wanted[reply.answered :]
    different = [(want.get(n), have.get(n)) for n in want | have if want.get(n) != have.get(n)]
    assert not different, f"other nodes in {at} at {version}: model/state {different}"
    for number, directory in _region(snapshot).items():
        if directory.is_directory:
            listed = _listed(world, ListNodes(at, version, number))
            named = {n for view, n in directory.entries.values() if view == directory.view}
            assert named <= listed.keys(), f"a listing lacks nodes: {named - listed.keys()}"
            assert listed.items() <= want.items(), f"other listed nodes in {number}"


def _listed(world: World, request: ListNodes) -> Nodes:
    nodes: Nodes = {}
    while True:
        reply = world.ask(request)
        nodes |= _plain(reply.nodes)
        if not reply.after:
            return nodes
        request = replace(request, after=reply.after)


def _compare_changes(world: World, old: Snapshot, new: Snapshot, limit: int) -> None:
    """Check that the pages have each inode that differs in a directory which both states have."""
    request = FindChanges(At(*old.root), old.version, At(*new.root), new.version, limit=limit)
    found: set[int] = set()
    while True:
        reply = world.ask(request)
        found |= set(reply.inodes)
        if not reply.after:
            break
        request = replace(request, after=reply.after)
    before, after = _compared(old), _compared(new)
    common = before.keys() & after.keys()
    missed = {
        n
        for n in (before | after).keys() - found
        if before.get(n) != after.get(n)
        and all(above in common for side in (before, after) if n in side for above, _ in side[n][0])
    }
    assert not missed, (
        f"changes that are not found: {[(n, before.get(n), after.get(n)) for n in missed]}"
    )


def _compared(snapshot: Snapshot) -> dict[int, tuple[tuple[tuple[int, bytes], ...], object]]:
    """Return the names of each inode, and what else a merge compares."""
    nodes, found = _nodes(snapshot), {}
    for number, one in _region(snapshot).items():
        attributes = one.mode, one.uid, one.gid, one.flags, nodes[number].acls, one.xattrs
        found[number] = nodes[number].names, (attributes, one.generation, one.target)
    return found
