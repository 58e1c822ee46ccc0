"""Follows a file and its ancestors through the event feed, to find out how it lost its path."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from nokv.client.inner import Components, expect, query_version
from nokv.errors import CursorTooOld
from nokv.types.delegations import Place
from nokv.types.events import EventKind, places
from nokv.types.reads import Event, EventsReply, ReadEvents
from nokv.types.shards import shard_of
from nokv_fuse.cluster import ROOT, Requests

VERSIONS: Final = 16_384
"""How many versions of the feed are read after a file's last change, and before the present."""

_REPLACING: Final = frozenset({EventKind.MOVE_IN, EventKind.ROLLBACK})
_ARRIVING: Final = _REPLACING | {EventKind.CREATE, EventKind.CLONE}
_LINKS: Final[dict[int, int]] = {EventKind.LINK: 1, EventKind.MOVE_IN: 1, EventKind.REMOVE: -1}
"""How an event of a file changes its link count. MOVE_IN restores it from the trash."""


class PathHistory:
    """The path of a file, which other machines may have changed since the mount looked it up.

    Args:
        inodes: the file, and its ancestors up to the top of the mount.
        names: their names, without that of the top.
        top_path: the path of the top. The inodes on it are unknown.
        links: a version of the file, and its link count at that version.
    """

    def __init__(
        self, inodes: list[Place], names: list[bytes], top_path: Components, links: tuple[int, int]
    ) -> None:
        self._file, self._top, self._top_path = inodes[0], inodes[-1], top_path
        self._entries = dict(zip(inodes, zip(inodes[1:], names, strict=True), strict=False))
        """The directory and name of each inode. The name is empty if it is unknown."""
        self._ends: dict[Place, int] = {}
        """For each inode that has lost its directory entry, the kind of that event."""
        self._counted_version, self._links = links
        self._has_hard_links = self._links > 1
        self._may_have_lost_link = False
        """Whether any directory was replaced while the file had hard links."""
        self._gap_end = 0
        """The last version of the feed that was skipped or has expired; 0 without a gap."""
        self._may_have_lost_unseen_link = False
        """Whether any directory was replaced after the file lost its path, and a gap before that
        may hide a new hard link."""
        self._is_overwritten = False
        """Whether another inode has taken the file's name."""

    @property
    def directory(self) -> Place:
        """The last directory that had the file."""
        return self._entries[self._file][0]

    @property
    def is_removed(self) -> bool:
        """Whether the file, or else its nearest lost ancestor, was removed and not replaced."""
        inode = self._file
        for _ in self._entries:
            if inode not in self._ends and inode in self._entries:
                inode = self._entries[inode][0]
        return self._ends.get(inode) == EventKind.REMOVE

    @property
    def may_be_replaced_elsewhere(self) -> bool:
        """Whether a replaced directory may have had the file under a path that is not followed."""
        if self._may_have_lost_unseen_link:
            return True
        if self._links <= 0:
            return False
        if self._has_hard_links:
            return self._may_have_lost_link or self._gap_end > 0
        return self._gap_end > 0 and not (self._ends or self._is_overwritten)

    async def read(self, requests: Requests, version: int) -> None:
        """Follow the events from a version on, as far as VERSIONS and the feed's age allow."""
        core = await requests.core.shards.core(shard_of(*self._file))
        options = requests.options._replace(caller=ROOT)
        cursor, end = max(min(version, self._counted_version) - 1, 0), 0
        while not (end and cursor >= end):
            try:
                present, reply = await query_version(core, options, ReadEvents(cursor))
            except CursorTooOld as error:
                cursor = self._gap_end = error.oldest
                continue
            page = expect(reply, EventsReply)
            for event in page.events:
                self._apply(event)
            cursor, end = page.cursor, end or present
            if version + VERSIONS < cursor < end - VERSIONS:
                cursor = self._gap_end = end - VERSIONS

    def _apply(self, event: Event) -> None:
        inode, above = (event.inode_view, event.inode), [*places(event.view, event.chain)]
        target = [*places(event.view, event.to_chain)] or above
        if event.kind in _REPLACING and (self._ends or self._is_overwritten):
            self._may_have_lost_unseen_link |= self._gap_end > self._counted_version
        if inode == self._file:
            self._count_links(event)
        elif target and self._may_be_at(self._file, target[0], event.to_name or event.name):
            self._is_overwritten |= event.kind != EventKind.REMOVE
        if event.kind in _REPLACING:
            self._may_have_lost_link |= self._has_hard_links
            for one in self._entries:
                if one != self._file and self._may_be_at(one, above[0], event.name):
                    self._ends.setdefault(one, event.kind)
        if event.kind == EventKind.REMOVE:
            self._remove(inode, above, event.name)
        elif event.to_chain:
            self._move(inode, target, event.to_name)
            if event.other is not None:
                self._move(event.other, above, event.name)
        elif event.kind in _ARRIVING or (inode == self._file and event.kind != EventKind.LINK):
            self._move(inode, above, event.name)

    def _count_links(self, event: Event) -> None:
        is_counted = event.version <= self._counted_version
        if event.kind == EventKind.LINK or (event.kind == EventKind.REMOVE and is_counted):
            self._has_hard_links = True
        if not is_counted:
            self._links += _LINKS.get(event.kind, 0)

    def _may_be_at(self, inode: Place, directory: Place, name: bytes) -> bool:
        return self._entries[inode] in {(directory, name), (directory, b"")}

    def _move(self, inode: Place, above: list[Place], name: bytes) -> None:
        if inode not in self._entries and inode != self._top:
            return
        self._ends.pop(inode, None)
        for one, directory in pairwise([inode, *above]):
            if one not in self._entries or self._entries[one][0] != directory:
                self._entries[one] = directory, b""
        if name:
            self._entries[inode] = above[0], name

    def _remove(self, inode: Place, above: list[Place], name: bytes) -> None:
        if inode == self._file and not self._may_be_at(inode, above[0], name):
            return  # another hard link
        if inode in self._entries or inode == self._top:
            self._ends[inode] = EventKind.REMOVE
        elif self._top not in self._entries and self._top_path[len(above) - 1 :][:1] == (name,):
            self._ends[self._top] = EventKind.REMOVE
