"""The reads with which a client plans a merge: its three states, and the inodes in them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from nokv.errors import (
    InvalidArgument,
    NotADirectory,
    PermissionDenied,
    ResultTooLarge,
)
from nokv.state.arguments import check_at
from nokv.state.bodies.packs import with_sums
from nokv.state.context import is_directory, is_regular, load_usage
from nokv.state.ops.delegations.write_back import lacks_changes
from nokv.state.reads.diff import SKIPS
from nokv.state.reads.diff_side import Look, Side
from nokv.state.reads.paging import page_of_entries
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.pinned import Shard
from nokv.state.store.records import Inode, Usage, body_of, decode_chunk, decode_dentry
from nokv.state.store.txn import Txn
from nokv.state.tree.merge_sides import (
    base_of,
    find_clone,
    is_foreign,
    is_sandboxed,
    merge_to_undo,
    open_snapshot,
    open_target,
    open_undo,
    own_clone,
    regions_of,
)
from nokv.state.tree.permissions import R, W, as_owner, may
from nokv.state.views.changed_inodes import Span, changed_inodes
from nokv.types.formats import SAFE_MERGE_FORMAT
from nokv.types.limits import CHUNKS_MAX, NAME_BYTES_MAX, PAGE_MAX
from nokv.types.merges import (
    UNDO_PREFIX,
    ChangesReply,
    CompareFiles,
    FilesCompared,
    FindChanges,
    GetSides,
    ListNodes,
    Node,
    NodesReply,
    ReadNodes,
    Region,
    SidesReply,
)
from nokv.types.values import At, Caller

REPLY_BYTES = 1024 * 1024
"""A page of nodes ends when it has about this size."""

NODE_BYTES = 1024
"""The bytes counted for a node besides its names and lists, so that the work is bounded too."""

LISTED_MAX = 512
"""Entries that one `ListNodes` reads."""

COMPARED_MAX = 16
"""Chunks that one `CompareFiles` compares."""


# ---------------------------------------------------------------- the three states


def get_sides(txn: Txn, caller: Caller, request: GetSides) -> SidesReply:
    """Answer `GetSides`."""
    shard, now_ns = txn.present, txn.counters.cluster_ns
    seen = open_target(shard, caller, request.seen, now_ns)
    ignored: tuple[bytes, ...] = ()
    left_out: tuple[bytes, ...] = ()
    is_confined = is_others = False
    chowned: tuple[tuple[int, int] | None, tuple[int, int] | None] = None, None
    if request.undoes:
        undone = merge_to_undo(shard, seen, request.undoes)
        clone, source = undone.clone, open_undo(shard, caller, undone.before, now_ns)
        base = regions_of(shard, open_undo(shard, caller, f"{UNDO_PREFIX}{request.undoes}", now_ns))
    else:
        source = open_snapshot(shard, caller, request.source, now_ns)
        clone, cloned = find_clone(shard, source, seen)
        left_out, ignored = cloned.ignored if clone == source.view else cloned.ignored[::-1]
        copy = source if clone == source.view else seen
        base = base_of(shard, caller, cloned, copy, request.start, now_ns)
        chowned = cloned.chowned[::-1] if clone == source.view else cloned.chowned
        is_confined = is_sandboxed(shard, source)
        is_others = clone == source.view and is_foreign(shard, caller, clone, cloned)
    theirs, ours = (_shown(shard, caller, regions_of(shard, one)) for one in (source, seen))
    is_own = own_clone(shard, caller, seen, clone) is not None
    is_update = is_own and txn.counters.format >= SAFE_MERGE_FORMAT
    is_marked = not request.undoes and lacks_changes(shard, source)
    marks = is_update, is_marked, is_confined, is_others
    return SidesReply(_shown(shard, caller, base), theirs, ours, ignored, *marks, chowned, left_out)


def _shown(shard: Shard, caller: Caller, regions: list[Region]) -> tuple[Region, ...]:
    """Return regions without those in `/.nokv`, and without names that are closed to the caller.

    A region with such a name appears to lie in the uppermost closed directory.
    """
    found, index = regions[:1], {0: 0}
    sides: dict[int, Side] = {}
    is_open = {0: True}
    for number, one in enumerate(regions[1:], 1):
        above = regions[one.above]
        if one.above not in index or not above.version:
            continue
        closed = above.inode
        if is_open[one.above]:  # a token cannot read a view in a closed directory
            if one.above not in sides:
                sides[one.above] = _side(shard, caller, At(above.view, above.inode), above.version)
            if sides[one.above].place(one.directory) is None:
                continue
            closed = _uppermost_closed(sides[one.above], one.directory)
        index[number], is_open[number] = len(found), not closed
        name = b"\0" + xxh3_128_digest(one.name, one.directory) if closed else one.name
        directory = closed or one.directory
        found.append(replace(one, above=index[one.above], directory=directory, name=name))
    return tuple(found)


def _side(shard: Shard, caller: Caller, at: At, version: int) -> Side:
    check_at(at)
    if not version:
        message = "a merge reads pinned versions, not the current state"
        raise InvalidArgument(message)
    side = Side(shard, as_owner(caller), at, version, may_be_closed=True)
    top = side.inode(side.root)
    if top is None or not is_directory(top):
        message = "not a directory"
        raise NotADirectory(message)
    return side


# ---------------------------------------------------------------- what has changed


def find_changes(txn: Txn, caller: Caller, request: FindChanges) -> ChangesReply:
    """Answer `FindChanges`."""
    if not 1 <= request.limit <= PAGE_MAX or not 0 <= request.after < 2**63:
        message = f"a page of {request.limit} inodes after {request.after}"
        raise InvalidArgument(message)
    shard = txn.present
    left = _side(shard, caller, request.at, request.at_version)
    right = _side(shard, caller, request.to, request.to_version)
    span = Span(shard, (left.view, left.version), (right.view, right.version))
    inodes, closed = list[int](), set[int]()
    budget, after = request.limit * SKIPS, request.after
    for ino, may_differ in changed_inodes(shard, span, after):
        if budget <= 0:
            break
        try:
            if may_differ and _compared(left, ino) != _compared(right, ino):
                found = {*_closed_above(left, ino), *_closed_above(right, ino)}
                closed |= found
                inodes += () if found else (ino,)
        except ResultTooLarge:
            if after == request.after:  # not even an empty page has room for it
                raise
            break
        budget, after = budget - (SKIPS if may_differ else 1), ino
    else:
        after = 0
    return ChangesReply(tuple(inodes), tuple(sorted(closed)), after)


def _compared(side: Side, ino: int) -> object:
    look = side.look(ino)
    if look is None:
        return None
    one = look.inode
    contents = None if is_directory(one) else (one.generation, one.size, one.mtime_ns)
    xattrs = one.xattr_bytes and side.xattrs(ino)
    return look.slots, one.mode, one.uid, one.gid, one.flags, one.acls, contents, xattrs


def _closed_above(side: Side, ino: int) -> set[int]:
    """Return the uppermost directory that the caller may not read, above each name of an inode."""
    look = side.look(ino)
    return {_uppermost_closed(side, one) for one, _ in (look.slots if look else ())} - {0}


def _uppermost_closed(side: Side, directory: int) -> int:
    """Return the uppermost of a directory and its ancestors that the caller may not read, or 0."""
    closed = 0
    while (place := side.place(directory)) is not None and not place[1]:
        closed, inode = directory, side.inode(directory)
        directory = 0 if inode is None or directory == side.root else inode.parent
    return closed


# ---------------------------------------------------------------- inodes


class _Page:
    """Nodes with their ancestors, each once."""

    def __init__(self, side: Side) -> None:
        self.side = side
        self.nodes: dict[int, Node] = {}
        self.size = 0

    def add(self, ino: int) -> None:
        """Add an inode if it is there. Raises PermissionDenied and ResultTooLarge."""
        waiting, found = [ino], dict[int, Node]()
        while waiting:
            ino = waiting.pop()
            look = None if ino in self.nodes or ino in found else self.side.look(ino)
            if look is not None:
                for directory, _ in look.slots:
                    self.need_open(directory)
                    waiting.append(directory)
                found[ino] = self._node(ino, look)
        self.nodes |= found

    def need_open(self, directory: int) -> None:
        """Raise PermissionDenied if the directory is there and closed to the caller."""
        place = self.side.place(directory)
        if place is not None and not place[1]:
            message = "the merge depends on a directory that uid {} may not read"
            raise PermissionDenied(message, self.side.caller.uid)

    def _node(self, ino: int, look: Look) -> Node:
        side, one = self.side, look.inode
        usage = load_usage(side.source, side.view, ino) if is_directory(one) else Usage(0, one.size)
        xattrs = tuple(
            (name, xxh3_128_digest(value))
            for name, value in (side.xattrs(ino) if one.xattr_bytes else ())
            if not side.caller.uid or name.startswith(b"user.")
        )
        acls = (b"", b"") if one.acls is None else (one.acls.access, one.acls.default)
        names = tuple(sorted(look.slots))
        self.size += NODE_BYTES + len(one.target) + sum(map(len, acls))
        self.size += sum(len(name) + 24 for name in (*dict(xattrs), *(name for _, name in names)))
        return Node(
            *(ino, names, one.mode, one.uid, one.gid, one.flags, acls, xattrs, usage.size_bytes),
            *(one.generation, one.sha256, one.target, one.rdev, one.mtime_ns),
            *(usage.entries, usage.grafts, one.imported),
        )

    def add_each(self, inodes: list[int]) -> int:
        """Add inodes until the page is full, and return how many."""
        for count, ino in enumerate(inodes):
            if self.size >= REPLY_BYTES:
                return count
            try:
                self.add(ino)
            except ResultTooLarge:
                if not count:
                    raise
                return count
        return len(inodes)


def read_nodes(txn: Txn, caller: Caller, request: ReadNodes) -> NodesReply:
    """Answer `ReadNodes`."""
    wanted = request.wanted
    is_valid = all(0 < ino < 2**64 and len(name) <= NAME_BYTES_MAX for ino, name in wanted)
    if not (is_valid and 1 <= len(wanted) <= PAGE_MAX):
        message = f"ask for 1 to {PAGE_MAX} valid inodes or names"
        raise InvalidArgument(message)
    page = _Page(_side(txn.present, caller, request.at, request.at_version))
    inodes = []
    for ino, name in wanted:
        if name:
            page.need_open(ino)
            entry = page.side.entry((ino, name))
            inodes.append(0 if entry is None or entry.view is not None else entry.inode)
        else:
            inodes.append(ino)
    answered = page.add_each(inodes)
    return NodesReply(tuple(page.nodes.values()), answered)


def list_nodes(txn: Txn, caller: Caller, request: ListNodes) -> NodesReply:
    """Answer `ListNodes`."""
    if not 0 < request.directory < 2**64 or len(request.after) > NAME_BYTES_MAX:
        message = "an invalid directory or cursor"
        raise InvalidArgument(message)
    side = _side(txn.present, caller, request.at, request.at_version)
    page, prefix = _Page(side), keys.inode(side.view, request.directory)
    if side.place(request.directory) is None:
        return NodesReply(())
    page.need_open(request.directory)
    rows, cut = page_of_entries(
        txn.present, caller, prefix, request.after, LISTED_MAX, side.version
    )
    entries = [decode_dentry(body_of(value)) for _, value in rows]
    count = page.add_each([one.inode if one.view is None else 0 for one in entries])
    last = cut if count == len(rows) else rows[count - 1][0]
    return NodesReply(tuple(page.nodes.values()), after=(last or b"")[len(prefix) :])


# ---------------------------------------------------------------- contents


def compare_files(txn: Txn, caller: Caller, request: CompareFiles) -> FilesCompared:
    """Answer `CompareFiles`."""
    first = request.first_chunk
    if not 0 <= first < CHUNKS_MAX:
        message = f"a file has no chunk {first}"
        raise InvalidArgument(message)
    one, left = _chunks(txn.present, caller, request.at, request.at_version, first)
    other, right = _chunks(txn.present, caller, request.to, request.to_version, first)
    may_be_a_guess = one.uid != other.uid or may(one, caller, W) or may(other, caller, W)
    if may_be_a_guess and not (may(one, caller, R) and may(other, caller, R)):
        message = "uid {} may not compare these files"
        raise PermissionDenied(message, caller.uid)
    if one.size != other.size or left != right:
        return FilesCompared(is_same=False)
    return FilesCompared(is_same=True, next_chunk=left[-1][0] if len(left) > COMPARED_MAX else 0)


def _chunks(
    shard: Shard, caller: Caller, at: At, version: int, first: int
) -> tuple[Inode, list[tuple[int, object]]]:
    """Return a file with the layouts of a page of chunks, and of the next page's first chunk."""
    check_at(at)
    side = Side(shard, as_owner(caller), at, version, may_be_closed=True)
    inode = side.inode(side.root)
    if inode is None or not version or not is_regular(inode):
        message = "not a regular file in a pinned version"
        raise InvalidArgument(message)
    start, stop = (keys.chunk(side.view, side.root, inode.body, n) for n in (first, CHUNKS_MAX))
    rows = islice(side.source.scan(Family.CHUNK, start, stop), COMPARED_MAX + 1)
    return inode, [
        (keys.chunk_parts(key)[3], with_sums(side.source, decode_chunk(body_of(value))).layout)
        for key, value in rows
    ]


HANDLERS: dict[type, Callable[[Any, Caller, Any], Any]] = {
    GetSides: get_sides,
    FindChanges: find_changes,
    ReadNodes: read_nodes,
    ListNodes: list_nodes,
    CompareFiles: compare_files,
}
