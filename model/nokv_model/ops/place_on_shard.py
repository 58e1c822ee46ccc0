"""Directories on other shards, as shard 0 has them: entries that no path enters."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import (
    CrossesShard,
    InvalidArgument,
    NokvError,
    NotEmpty,
    NotFound,
    NotReady,
    ResultTooLarge,
    Stale,
)
from nokv.types.events import EventKind
from nokv.types.reads import PRESENT
from nokv.types.results import Done
from nokv.types.shards import (
    HOSTS_MAX,
    JOIN_STEP,
    PLACED_MAX,
    SHARDS_MAX,
    AddShard,
    Displace,
    EndShard,
    EndTree,
    JoinShard,
    LeaveShard,
    ListedShard,
    ListPlaced,
    MakeTree,
    Place,
    Placed,
    PlacedReply,
    RemoveShard,
    Route,
    Routed,
)
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Caller, FileType
from nokv.types.views import ViewMade
from nokv_model.core import access
from nokv_model.core.access import Leaves
from nokv_model.core.snapshot_access import may_reach, resolver_for
from nokv_model.core.state import State, View
from nokv_model.core.step import Step
from nokv_model.core.tree import ROOT, Forest, Inode
from nokv_model.ops.trash import shown_path
from nokv_model.ops.views import enter, require_room

# ---------------------------------------------------------------- commands in shard 0


def add_shard(step: Step, op: AddShard) -> Done:
    """Let entries lead to a new shard."""
    _require_shard(step, first=True)
    if not step.state.newest_shard < op.shard <= SHARDS_MAX:
        message = "the number was used before, or is too high"
        raise InvalidArgument(message)
    step.state.shards[op.shard] = ListedShard(op.shard, op.members)
    step.state.newest_shard = op.shard
    return Done()


def remove_shard(step: Step, op: RemoveShard) -> Done:
    """Let no more entries lead to a shard."""
    _require_shard(step, first=True)
    if any(inode.shard == op.shard for inode in placed_in(step.forest)):
        message = "an entry leads there"
        raise NotEmpty(message)
    found = step.state.shards.get(op.shard)
    if found is not None:
        step.state.shards[op.shard] = replace(found, ending=True)
    return Done()


def end_shard(step: Step, op: EndShard) -> Done:
    """Forget a removed shard."""
    _require_shard(step, first=True)
    found = step.state.shards.get(op.shard)
    if found is not None and not found.ending:
        message = "it was not removed"
        raise InvalidArgument(message)
    step.state.shards.pop(op.shard, None)
    return Done()


def join_shard(step: Step, op: JoinShard) -> Done:
    """Give a node a part of a shard."""
    _require_shard(step, first=True)
    found = step.state.shards.get(op.shard)
    if found is None or found.ending:
        message = "no such shard"
        raise NotFound(message)
    if op.member.node not in _nodes(found):
        if len(found.members) == HOSTS_MAX:
            message = "too many nodes have it"
            raise ResultTooLarge(message)
        member = replace(op.member, node=step.version * JOIN_STEP + op.member.node)
        step.state.shards[op.shard] = replace(found, members=(*found.members, member))
    return Done()


def leave_shard(step: Step, op: LeaveShard) -> Done:
    """Take a node's part of a shard away."""
    _require_shard(step, first=True)
    found = step.state.shards.get(op.shard)
    if found is not None and op.node in _nodes(found):
        if len(found.members) == 1:
            message = "no other node has it"
            raise InvalidArgument(message)
        members = tuple(one for one in found.members if one.node % JOIN_STEP != op.node)
        step.state.shards[op.shard] = replace(found, members=members)
    return Done()


def _nodes(shard: ListedShard) -> list[int]:
    return [member.node % JOIN_STEP for member in shard.members]


def place(step: Step, op: Place) -> ViewMade:
    """Create an entry that leads to another shard."""
    _require_shard(step, first=True)
    parent = step.resolver.parent(op.parent)
    access.require_makeable(step.caller, parent, op.name, step.state.format)
    if not may_reach(step.forest, Caller(), parent.key):
        message = "nothing leads there"
        raise CrossesShard(message)
    shard = step.state.shards.get(op.shard)
    if shard is None or shard.ending:
        message = "no such shard"
        raise NotFound(message)
    if len(placed_in(step.forest)) >= PLACED_MAX:
        message = "too many entries lead to other shards"
        raise ResultTooLarge(message)
    require_room(step, parent, 1)
    now, view = step.wall_ns, step.state.next_view
    mode = FileType.DIRECTORY << 12 | op.mode
    owner = step.caller.uid, step.caller.gid
    root = Inode(view, ROOT_INODE, mode, *owner, now, now, now, step.version, shard=op.shard)
    step.forest.inodes[root.key] = root
    enter(step, View(view, ROOT_INODE, step.version, now, root.key))
    step.attach(parent, op.name, root)
    step.event(EventKind.CREATE, root, (parent, op.name))
    return ViewMade(view, ROOT_INODE, step.version)


def displace(step: Step, op: Displace) -> Done:
    """Remove such an entry, wherever it is now."""
    _require_shard(step, first=True)
    root = step.forest.inodes.get((op.number, ROOT_INODE))
    if root is None or not root.shard:
        return Done()
    [(directory, name)] = root.names
    parent = step.forest.inodes[directory]
    step.event(EventKind.REMOVE, root, (parent, name))
    step.after_unlink(step.detach(parent, name))
    return Done()


def _require_shard(step: Step, *, first: bool) -> None:
    if first != (step.forest.shard == 0):
        message = "a command for another shard"
        raise InvalidArgument(message)


# ---------------------------------------------------------------- commands in other shards


def make_tree(step: Step, op: MakeTree) -> Done:
    """Make the directory that an entry of shard 0 leads to."""
    _require_shard(step, first=False)
    root, name = step.forest.inodes[ROOT], b"%d" % op.number
    if name in root.entries:
        return Done()
    if op.number <= step.state.newest_tree:
        message = "too late"
        raise NotFound(message)
    step.state.newest_tree = op.number
    now, mode = step.wall_ns, FileType.DIRECTORY << 12 | op.mode
    number, step.state.next_inode = step.state.next_inode, step.state.next_inode + 1
    tree = Inode(ROOT_VIEW, number, mode, op.uid, op.gid, now, now, now, step.version)
    step.forest.inodes[tree.key] = tree
    step.attach(root, name, tree)
    step.event(EventKind.CREATE, tree, (root, name))
    return Done()


def end_tree(step: Step, op: EndTree) -> Done:
    """Remove such a directory if it is empty."""
    _require_shard(step, first=False)
    root, name = step.forest.inodes[ROOT], b"%d" % op.number
    if name not in root.entries:
        return Done()
    if step.forest.inodes[root.entries[name]].entries:
        message = "it has entries"
        raise NotEmpty(message)
    tree = step.detach(root, name)
    step.event(EventKind.REMOVE, tree, (root, name))
    step.after_unlink(tree)
    return Done()


# ---------------------------------------------------------------- reads


def placed_in(forest: Forest) -> list[Inode]:
    """Return the entries that lead to other shards, in the order in which they were made."""
    return sorted((one for one in forest.inodes.values() if one.shard), key=lambda one: one.view)


def list_placed(state: State, caller: Caller, read: ListPlaced) -> PlacedReply:
    """Return all shards, and all entries that lead to them."""
    del read
    shards = tuple(state.shards[number] for number in sorted(state.shards))
    placed = tuple(_placed(state, caller, root) for root in placed_in(state.forest))
    return PlacedReply(shards, placed, state.newest_shard)


def _placed(state: State, caller: Caller, root: Inode) -> Placed:
    [(directory, name)] = root.names
    shown = access.is_root(caller) or may_reach(state.forest, caller, directory)
    path = shown_path(state.forest, state.forest.inodes[directory], name) if shown else b""
    return Placed(root.view, root.shard, path, root.mode & 0o7777, root.uid, root.gid)


def route(state: State, caller: Caller, read: Route) -> Routed:
    """Return the shortest beginning of an address that leaves the shard, and where it leads."""
    at = read.at
    access.check_at(at)
    here = state.forest.shard
    names = state.forest.inodes[ROOT].entries
    if here and (at.view, at.inode) == ROOT and at.path and at.path[0] not in names:
        if at.path[0].isdigit() and int(at.path[0]) > state.newest_tree:
            message = "the tree is not made yet"
            raise NotReady(message)
        message = "the tree has ended"
        raise Stale(message)
    resolver = resolver_for(state, caller, state.forest, PRESENT)
    for used in range(int(at.path[:1] == (b"..",)), len(at.path) + 1):
        follow = at.follow or used < len(at.path)
        begin = replace(at, path=at.path[:used], follow=follow, top=min(at.top, used))
        try:
            resolver.resolve(begin)
        except Leaves as way:
            return replace(way.to, used=used, lasting=_is_straight(state.forest, begin))
        except NokvError:
            continue
    return Routed(here, at, len(at.path), lasting=True)


def _is_straight(forest: Forest, at: At) -> bool:
    """Return whether the path has only names of directories, and so no link and no `..`."""
    if forest.shard:
        return False
    inode = forest.inodes[at.view, at.inode]
    for name in at.path:
        if name not in inode.entries:
            return False
        inode = forest.inodes[inode.entries[name]]
        if not inode.is_directory:
            return False
    return True


# ---------------------------------------------------------------- ways

Way = tuple[object, ...]


def ways(forest: Forest) -> dict[int, Way]:
    """Return for each of these entries its path, and who may search the directories on it."""
    return {root.view: _way(forest, root) for root in placed_in(forest)}


def _way(forest: Forest, root: Inode) -> Way:
    above = [forest.inodes[key] for key in forest.all_ancestors(root)]
    rights = [(one.mode, one.uid, one.gid, one.access_acl) for one in above[1:]]
    return tuple(name for one in above for _, name in one.names), tuple(rights)
