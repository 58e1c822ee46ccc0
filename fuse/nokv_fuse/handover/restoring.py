"""Fills a new filesystem with the tables of an earlier process.

After a crash, files continue as after the end of a session. Handles that have lost changes or locks
are left out, so all their requests get EIO.
"""

# ruff: noqa: SLF001 - as in `recording`

from __future__ import annotations

import io
import time
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from nokv.client.inner import Core, Session, boot_ns
from nokv.types.shards import shard_of
from nokv_fuse.bindings.crashes import Loss
from nokv_fuse.files.contents import Unpublished
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.ranges import DiskRanges
from nokv_fuse.handover import rows, sessions
from nokv_fuse.handover.ledger import Tables
from nokv_fuse.live.context import Context
from nokv_fuse.metadata.listing import Listing
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.modes import Mount
from nokv_fuse.values import TREE_BITS, lost_in_crash

HANDLES_BITS: Final = 36
"""The handles of a process begin above all earlier ones, whose requests may still come."""


def shards_of(tables: Tables) -> set[int]:
    """Return the shards of all sessions and open files."""
    bodies = (row.body.attr for row in tables.files.values() if row.body is not None)
    return {0, *(one.shard for one in tables.risks.sessions)} | {
        shard_of(attr.view, attr.inode) for attr in bodies
    }


@dataclass
class Restorer:
    """Restores without waiting or sending anything, so that a reload can still be called off."""

    tables: Tables
    cores: dict[int, Core]
    """By shard."""
    is_reload: bool
    adopted: dict[int, Session] = field(default_factory=dict)
    """By id."""
    old_pages: list[int] = field(default_factory=list)
    """The nodes whose pages the kernel has to drop."""
    loss: Loss | None = None

    def restore(self, mount: Mount) -> None:
        """Fill the filesystem."""
        tables, risks = self.tables, self.tables.risks
        live, snapshots = mount.live, mount.snapshots
        self._ended = sessions.ended(self.cores[0])
        if self.is_reload:
            for session in (one for one in risks.sessions if one.rest is not None):
                self.adopted[session.id] = sessions.adopt(self.cores[session.shard], session)
        if lost_ns := boot_ns() if risks.has_unsent else risks.lost_ns:
            self.loss = Loss(lost_ns, set(risks.notified if self.is_reload else ()))
        if mount.journal is not None:
            mount.journal.failure = _error(risks.failure)
        for node in tables.nodes.keys() & risks.incomplete:
            live.table.incomplete[node] = lost_in_crash()
        trees = {0: live}
        if snapshots is not None and (own := tables.snapshots) is not None:
            for tree in tables.trees.values():
                if tree.snapshot is not None:
                    snapshots.add(tree.number, tree.snapshot, tree.lookups)
            snapshots._next = max(own.next_tree, max(tables.trees, default=0) + 1)
            snapshots._begun_ns = own.begun_ns
            snapshots._listings, snapshots._next_handle = own.listings, own.next_handle
            for key, hold in own.holds.items():
                snapshots.holds.add(key, *hold)
            trees |= snapshots._trees
        found: defaultdict[int, list[rows.NodeRow]] = defaultdict(list)
        for row in tables.nodes.values():
            found[row.id >> TREE_BITS].append(row)
        for number, one in trees.items():
            self._restore_tree(number, one, found[number])
        self._restore_handles(trees)

    def _restore_tree(self, number: int, tree: Context, found: list[rows.NodeRow]) -> None:
        tables, nodes = self.tables, tree.nodes
        others = [_node(row) for row in found if row.id != nodes.root.id]
        nodes.restore(others, tables.last.get(number, 0))
        now_ns = time.monotonic_ns()
        for row in found:
            if row.removed is not None:
                tree.table.cache.removed(nodes.get(row.id), row.removed, now_ns)
            if row.has_moved:
                tree.moves.add(nodes.get(row.id), is_inherited=True)
        if root := tables.nodes.get(nodes.root.id):
            nodes.root.gid, nodes.root.acl_groups = root.gid, root.acl_groups
        first = tables.checkpoint << HANDLES_BITS
        tree.table.numbers, tree.listing_numbers = count(first), count(first)

    def _restore_handles(self, trees: dict[int, Context]) -> None:
        tables = self.tables
        for (number, _), opened in tables.listings.items():
            if (tree := trees.get(number)) and (node := tree.nodes.known(opened.node)):
                listing = tree.listings[opened.number] = Listing(tree.requests, node)
                listing.handle = opened.number
                listing.names.extend(opened.names)
        handles: defaultdict[int, list[rows.HandleRow]] = defaultdict(list)
        for handle in tables.handles.values():
            handles[handle.node].append(handle)
        for file in tables.files.values():
            tree = trees.get(file.node >> TREE_BITS)
            if tree and (node := tree.nodes.known(file.node)):
                self._restore_file(tree, node, file, handles[file.node])

    def _survivors(
        self, tree: Context, row: rows.FileRow, handles: list[rows.HandleRow]
    ) -> list[rows.HandleRow]:
        """Return the handles of a file that have lost nothing in a crash."""
        has_unsent = self.tables.risks.has_unsent  # the file itself may be lost
        kept = [
            one
            for one in handles
            if not (row.is_changed or one.has_failed or one.number in row.users)
            if not (one.writes and has_unsent)
        ]
        if row.is_changed or any(one.writes and one.has_failed for one in handles):
            tree.table.incomplete[row.node] = lost_in_crash()
        if row.is_changed or row.has_old_pages or len(kept) < len(handles):
            self.old_pages.append(row.node)
        return kept

    def _restore_file(
        self, tree: Context, node: Node, row: rows.FileRow, handles: list[rows.HandleRow]
    ) -> None:
        if not self.is_reload:
            handles = self._survivors(tree, row, handles)
        if not handles:
            return
        body = None
        if row.body is not None:
            core = self.cores[shard_of(row.body.attr.view, row.body.attr.inode)]
            session = self.adopted.get(row.body.session, self._ended)
            body = sessions.restore_body(core, tree.requests.options, session, row.body)
            body.outlives_session |= row.is_retired
        file = tree.table.add(node, row.attr, body)
        file.is_retired, file._read_end = row.is_retired, row.read_end
        file.contents.links = row.links or file.contents.links
        if row.is_unnamed:
            file._local = DiskRanges()
            file.contents.dirty, file.contents.unnamed = Unpublished(file._local), True
        if self.is_reload:
            self._restore_rest(file, row)
        else:  # the kernel may have read the end since the row was written
            file._read_end = row.attr.size if row.read_end is None else row.read_end
        for one in handles:
            handle = Handle(one.number, one.node, one.generation, one.reads, one.writes)
            handle.has_failed, handle.is_replaced = one.has_failed, one.is_replaced
            handle.executes, handle.uid = one.executes, one.uid
            if self.is_reload and (rest := one.rest) is not None:
                handle.error, handle.lost = _error(rest.error), _error(rest.lost)
                handle.was_reported, handle.lost_lock = rest.was_reported, rest.lost_lock
                handle.lock_owners, handle.is_overtaken = rest.lock_owners, rest.is_overtaken
            file.handles.add(handle)
            tree.table.handles[handle.number] = handle
        tree.table.on_read_open()
        if row.has_old_pages:
            file.outdate_pages()
        file.note_handles()

    def _restore_rest(self, file: File, row: rows.FileRow) -> None:
        rest, contents = row.rest, file.contents
        assert rest is not None
        file.locks.held, file.locks.users, file.locks.guarded = rest.locks, row.users, rest.guarded
        file.was_locked, file.may_be_named = rest.was_locked, rest.may_be_named
        if rest.lock_session:
            file.lock_session = self.adopted.get(rest.lock_session, self._ended)
        contents.fresh, contents.ctimes, contents.holes = rest.fresh, rest.ctimes, rest.holes
        if (local := rest.local) is None:
            return
        ranges, dirty = file._local, contents.dirty
        assert ranges is not None
        assert dirty is not None
        ranges._file = io.FileIO(local.path, "r+") if local.path else None
        ranges._starts, ranges._ends = local.starts, local.ends
        dirty.cut, dirty.end, dirty.attributes = local.cut, local.end, local.attributes
        dirty.clears_set_id, dirty.changed_ns = local.clears_set_id, local.changed_ns


def _error(failure: rows.Failure) -> OSError | None:
    return None if failure is None else OSError(*failure)


def _node(row: rows.NodeRow) -> Node:
    return Node(
        *(row.id, row.view, row.inode, row.lookups, row.name, row.named_ns, row.links, row.former),
        is_directory=row.is_directory,
        is_retired=row.is_retired,
        ino=row.ino,
        gid=row.gid,
        acl_groups=row.acl_groups,
        children=row.children,
        ctimes=row.ctimes,
        caching=0,  # the kernel may have pages of any generation
    )
