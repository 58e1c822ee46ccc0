"""Writes the changed nodes, files and handles to the ledger before each reply."""

# ruff: noqa: SLF001 - a file and `.nokv` need not know that they are recorded

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable
from typing import Final

from nokv.client.inner import OpenBody, Session
from nokv_fuse.bindings.crashes import Loss
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.handover import rows, sessions
from nokv_fuse.handover.ledger import Ledger
from nokv_fuse.handover.rows import Row
from nokv_fuse.live.context import Context
from nokv_fuse.metadata.listing import Listing
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.modes import Mount
from nokv_fuse.snapshot.dot_nokv import SnapshotDirectory
from nokv_fuse.values import TREE_BITS

EXIT_UNRECORDED: Final = 70

_LOG: Final = logging.getLogger("nokv.mount")


class Recorder:
    """Turns the objects that have changed into rows.

    Args:
        ledger: where they go.
        start: returns the first row of a checkpoint.
        touched: what `Nodes.touch` adds to.
        mount: the filesystem.
    """

    def __init__(
        self,
        ledger: Ledger,
        start: Callable[[], rows.Start],
        touched: set[object],
        mount: Mount,
    ) -> None:
        self.sessions: Final[dict[int, Session]] = {}
        """By shard."""
        self.loss: Loss | None = None
        self._ledger = ledger
        self._start = start
        self._touched = touched
        self._live = mount.live
        self._journal = mount.journal
        self._snapshots = mount.snapshots
        self._bodies: dict[int, tuple[File, OpenBody | None]] = {}
        """The open files that the ledger has, with the last recorded body of each."""
        self._risks: rows.Risks | None = None
        mount.live.table.shared.recorder = self

    def note_session(self, session: Session) -> None:
        """Record a session before its first command."""
        self.sessions[session.shard] = session
        self._touched.add(session)
        self.record()

    def record(self) -> None:
        """Write the rows of all objects that have changed."""
        if not self._touched:
            return
        try:
            changed: list[Row] = []
            for one in self._touched:
                if type(one) is Node:
                    changed.append(_node_row(one) if one.lookups > 0 or one.is_top else _gone(one))
                else:
                    self._add(changed, one)
            self._touched.clear()
            if changed and not self._ledger.append(changed):
                self.checkpoint()
        except Exception:  # noqa: BLE001 - a successor must know all that the kernel knows
            _LOG.exception("the tables of the mount could not be recorded")
            os._exit(EXIT_UNRECORDED)

    def checkpoint(self, *, is_whole: bool = False) -> None:
        """Write all rows. `is_whole`: for a reload, while nothing is in flight."""
        self._risks = self._risks_row(is_whole=is_whole)
        found: list[Row] = [self._start(), self._risks]
        trees = [self._live]
        if self._snapshots is not None:
            found.append(_snapshots_row(self._snapshots))
            found += (_tree_row(self._snapshots, number) for number in self._snapshots._trees)
            trees += self._snapshots._trees.values()
        self._bodies.clear()
        for tree in trees:
            found.append(rows.Forgotten(tree.nodes.last))  # or else its row follows
            found += map(_node_row, tree.nodes)
            for file in tree.table.files.values():
                self._add_file(found, file, is_whole=is_whole)
            found += (_handle_row(one, is_whole=is_whole) for one in tree.table.handles.values())
            found += (_listing_row(one, 0) for one in tree.listings.values())
        self._touched.clear()
        self._ledger.checkpoint(found)

    def _tree(self, node: int) -> Context | None:
        if node >> TREE_BITS and self._snapshots is not None:
            return self._snapshots.tree(node)
        return self._live

    def _add(self, changed: list[Row], one: object) -> None:
        """Add the rows of an object. They show its current state, so their order is free."""
        if type(one) is File:
            node = one.node.id
            if (tree := self._tree(node)) and (file := tree.table.files.get(node)):
                self._add_file(changed, file, is_whole=False)
            elif self._bodies.pop(node, None):
                changed.append(rows.FileClosed(node))
        elif type(one) is Handle:
            if (tree := self._tree(one.node)) and one.number in tree.table.handles:
                changed.append(_handle_row(one, is_whole=False))
            else:
                changed.append(rows.HandleClosed(one.node, one.number))
        elif type(one) is Listing:
            if (tree := self._tree(one.node.id)) and one.handle in tree.listings:
                changed.append(_listing_row(one, one.recorded))
            else:
                changed.append(rows.ListingClosed(one.node.id, one.handle))
        elif type(one) is SnapshotDirectory:
            changed.append(_snapshots_row(one))
        elif type(one) is int and self._snapshots is not None:
            changed.append(_tree_row(self._snapshots, one))
        elif (risks := self._risks_row(is_whole=False)) != self._risks:
            self._risks = risks
            changed.append(risks)

    def _add_file(self, changed: list[Row], file: File, *, is_whole: bool) -> None:
        node, contents = file.node.id, file.contents
        body = file._body.body if file._body is not None else None
        before, recorded = self._bodies.get(node, (file, None))
        if before is not file:  # it was closed and opened again
            changed.append(rows.FileClosed(node))
        self._bodies[node] = file, body
        dirty = contents.dirty
        is_changed = bool(contents.changes)
        if contents.unnamed and dirty is not None:
            is_changed = dirty.has_body or bool(dirty.attributes)
        changed.append(
            rows.FileRow(
                node,
                contents.attr,
                sessions.body_row(body) if body and body is not recorded else None,
                is_changed,
                contents.unnamed,
                file.is_retired,
                file._dropped is not None and not file._dropped.done(),
                file._read_end,
                file.locks.users,
                _file_rest(file) if is_whole else None,
                contents.links,
            )
        )

    def _risks_row(self, *, is_whole: bool) -> rows.Risks:
        journal, loss = self._journal, self.loss
        return rows.Risks(
            [sessions.session_row(one, is_whole=is_whole) for one in self.sessions.values()],
            journal is not None and journal.has_unsent,
            _failure(journal.failure) if journal is not None else None,
            loss.time_ns if loss is not None else 0,
            list(loss.notified) if loss is not None and is_whole else [],
            list(self._live.table.incomplete),
        )


def _gone(node: Node) -> rows.Forgotten:
    return rows.Forgotten(node.id)


def _node_row(node: Node) -> rows.NodeRow:
    kept = node.kept
    return rows.NodeRow(
        node.id,
        node.view,
        node.inode,
        node.lookups,
        node.name,
        node.named_ns,
        node.is_directory,
        node.is_retired,
        node.gid,
        node.children,
        node.links,
        node.former,
        node.acl_groups,
        node.ctimes,
        kept[0] if kept is not None and node.is_directory and not kept[0].nlink else None,
        node.ino,
        node.has_moved,
    )


def _failure(error: OSError | None) -> rows.Failure:
    if error is None:
        return None
    text = error.strerror or str(error)
    return error.errno or errno.EIO, text.encode(errors="replace").decode()


def _file_rest(file: File) -> rows.FileRest:
    contents, locks, session, local = file.contents, file.locks, file.lock_session, None
    assert contents.unnamed or not contents.changes, "all changes were published"
    if contents.unnamed:
        ranges, dirty = file._local, contents.dirty
        assert ranges is not None
        assert dirty is not None
        path = f"/proc/{os.getpid()}/fd/{ranges._file.fileno()}" if ranges._file else ""
        local = rows.LocalRest(
            *(path, ranges._starts, ranges._ends, dirty.cut, dirty.end, dirty.attributes),
            *(dirty.clears_set_id, dirty.changed_ns),
        )
    return rows.FileRest(
        locks.held,
        locks.guarded,
        file.was_locked,
        session.id if session else 0,
        contents.fresh,
        file.may_be_named,
        contents.ctimes,
        contents.holes,
        local,
    )


def _handle_row(one: Handle, *, is_whole: bool) -> rows.HandleRow:
    has_failed = one.has_failed or one.lost_lock or one.is_overtaken
    row = rows.HandleRow(
        one.node, one.number, one.generation, one.reads, one.writes, has_failed, one.is_replaced
    )
    row.executes, row.uid = one.executes, one.uid
    if is_whole:
        errors = _failure(one.error), _failure(one.lost)
        row.rest = rows.HandleRest(
            *errors, one.was_reported, one.lost_lock, one.lock_owners, one.is_overtaken
        )
    return row


def _listing_row(listing: Listing, start: int) -> rows.ListingRow:
    listing.recorded = len(listing.names)
    return rows.ListingRow(listing.node.id, listing.handle, start, listing.names[start:])


def _snapshots_row(one: SnapshotDirectory) -> rows.SnapshotsRow:
    return rows.SnapshotsRow(
        one._next, one._listings, one._next_handle, one._begun_ns, one.holds.held
    )


def _tree_row(one: SnapshotDirectory, number: int) -> rows.TreeRow:
    if (tree := one._trees.get(number)) is None:
        return rows.TreeRow(number, None, 0)
    return rows.TreeRow(number, tree.tree.top.snapshot, one._lookups[number])
