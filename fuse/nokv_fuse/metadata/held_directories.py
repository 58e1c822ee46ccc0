"""The contents of delegated directories, and the rules for replies that cross the mount's commands.

- Memory never answers for a key that a command without an outcome may change. Another machine may
  have seen that change already.
- A reply is not kept for a key that has changed since its request was sent.

These are step functions without clock, loop or requests.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable
from typing import Final

from nokv.errors import NotFound
from nokv.types.delegations import DelegationReply
from nokv.types.limits import CHUNK_BYTES, NAME_BYTES_MAX
from nokv.types.reads import UNCOUNTED, AttrReply, DirEntry
from nokv.types.values import At, Attr, FileType
from nokv_fuse.metadata.delegations import Delegations, Grant
from nokv_fuse.metadata.directory_cache import DirectoryCache, entry_of
from nokv_fuse.metadata.nodes import DIRECTORY
from nokv_fuse.values import HIDDEN

Key = tuple[int, int, bytes]
"""The view and number of an inode, and a name in it, INODE or LISTING."""

INODE: Final = b""
"""The attributes and the map of a file; the permissions and the path of a directory."""

LISTING: Final = b"/"
"""All names of a directory, with the times and counts that follow them."""

CHANGED_MAX: Final = 4096
"""Keys whose last change is remembered."""


def key_of(inode: At | Attr | DirEntry, part: bytes = INODE) -> Key:
    """Return the key for a part of an inode."""
    return inode.view, inode.inode, part


class HeldDirectories:
    """Keeps replies, and answers from them. `sent` is always the `tick` before the request."""

    def __init__(self, delegations: Delegations, cache: DirectoryCache) -> None:
        self.delegations: Final = delegations
        self.cache: Final = cache
        self.pending: Counter[Key] = Counter()
        """The keys of the commands without an outcome."""
        self.tick = 0
        """Increases with each change."""
        self._changed: OrderedDict[Key, int] = OrderedDict()
        self._forgotten = 0
        """Keys that are not in `_changed` have not changed after this tick."""

    # ------------------------------------------------------------ changes

    def note_changes(self, keys: Iterable[Key]) -> None:
        """Outdate the replies in flight for these keys."""
        self.tick += 1
        for key in keys:
            self._changed[key] = self.tick
            self._changed.move_to_end(key)
        while len(self._changed) > CHANGED_MAX:
            self._forgotten = self._changed.popitem(last=False)[1]

    def has_changed(self, key: Key, sent: int) -> bool:
        """Return whether a reply may be outdated for a key."""
        return self._changed.get(key, self._forgotten) > sent

    def empty(self, grant: Grant) -> None:
        """Forget the entries of a directory, also those in flight. The delegation remains."""
        self.cache.drop(grant.at)
        grant.emptied = self.tick = self.tick + 1

    # ------------------------------------------------------------ replies

    def confirm(self, grant: Grant, reply: DelegationReply, version: int, sent: int) -> bool:
        """Apply the cluster's reply about a delegation. Return whether the mount holds it."""
        if is_held := self.delegations.confirm(grant, reply, version):
            self.empty(grant)
            self.keep_directory(grant, reply.attr, sent)
        return is_held

    def accepts(self, grant: Grant, sent: int) -> bool:
        """Return whether a delegation has lasted since before a request."""
        return self.delegations.is_current(grant) and max(grant.emptied, self._forgotten) <= sent

    def accepts_file(self, grant: Grant, attr: Attr, sent: int) -> bool:
        """Return whether the attributes and the contents of an inode may be kept."""
        is_file = attr.mode >> 12 != DIRECTORY and attr.nlink == 1
        is_covered = is_file and (attr.view, attr.parent) == (grant.at.view, grant.at.inode)
        return is_covered and self.accepts(grant, sent) and not self.has_changed(key_of(attr), sent)

    def keep_entry(self, grant: Grant, name: bytes, entry: DirEntry | None, sent: int) -> bool:
        """Keep what a name leads to; None: nothing. Return whether that includes its attributes."""
        at, attr = grant.at, entry and entry.attr
        is_unlisted = name == HIDDEN and at == At()
        if is_unlisted or not self.accepts(grant, sent) or self.has_changed(key_of(at, name), sent):
            return False
        self.cache.keep_name(
            at, name, entry and DirEntry(name, entry.inode, entry.file_type, entry.view)
        )
        if not (entry and attr and self.accepts_file(grant, attr, sent)):
            return False
        self.cache.keep_attributes(at, attr, entry.hole_bytes)
        return True

    def keep_directory(self, grant: Grant, attr: Attr, sent: int) -> None:
        """Keep the attributes of a delegated directory."""
        grant.attr = None if self.has_changed(key_of(attr), sent) else attr
        grant.has_times = not self.has_changed(key_of(attr, LISTING), sent)

    # ------------------------------------------------------------ answers

    def settled(self, at: At) -> Grant | None:
        """Return the delegation at an address, unless its permissions or its path are changing."""
        grant = self.delegations.granted(at)
        return None if grant is None or key_of(grant.at) in self.pending else grant

    def directory(self, at: At) -> AttrReply | None:
        """Return the attributes of a directory; None if they are unknown."""
        grant = self.settled(at)
        if grant and grant.attr and grant.has_times and key_of(at, LISTING) not in self.pending:
            return AttrReply(grant.attr)
        return None

    def named(self, at: At, name: bytes) -> AttrReply | None:
        """Return the attributes of a name; None if they are unknown. Raises NotFound."""
        if key_of(at, name) in self.pending:
            return None
        entry = self.cache.entry(at, name)
        if entry is None:
            is_listed = self.cache.order(at) is not None and name != HIDDEN
            if (is_listed and len(name) <= NAME_BYTES_MAX) or self.cache.is_absent(at, name):
                raise NotFound
            return None
        if entry.file_type == DIRECTORY:
            return self.directory(At(entry.view, entry.inode))
        found = self._file(at, entry)
        return None if found is None or found.hole_bytes == UNCOUNTED else found

    def order(self, at: At) -> list[bytes] | None:
        """Return all names of a directory; None if they are unknown."""
        return None if key_of(at, LISTING) in self.pending else self.cache.order(at)

    def listed(self, at: At, name: bytes, *, plus: bool) -> DirEntry:
        """Return the entry of a name in `order`; `plus`: with its attributes, if they are known."""
        entry = self.cache.entry(at, name)
        assert entry is not None
        found = self._file(at, entry) if plus else None
        return entry if found is None else entry_of(name, found)

    def files_without_maps(self, at: At) -> list[At]:
        """Return the files of one chunk in a listed directory whose maps are unknown."""
        files = []
        for name in self.cache.order(at) or ():
            attr = self.listed(at, name, plus=True).attr
            if attr is None or attr.mode >> 12 != FileType.REGULAR or attr.size > CHUNK_BYTES:
                continue
            if self.cache.whole_map(at, attr) is None:
                files.append(At(attr.view, attr.inode))
        return files

    def _file(self, at: At, entry: DirEntry) -> AttrReply | None:
        return None if key_of(entry) in self.pending else self.cache.attributes(at, entry)
