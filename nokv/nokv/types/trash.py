"""Trash: commands and replies.

Each view has a hidden directory for trash, owned by root and without a path. A name moves there in
one step, with everything below it. It can be restored until its retention expires
(docs/reference/rules.md: Trash).
"""

from __future__ import annotations

from typing import Annotated

from nokv.types.formats import OWNED_TRASH_FORMAT, since
from nokv.types.values import At, Lenient, Strict, text_of

TRASH_KEEP_NS_DEFAULT = 7 * 86_400 * 1_000_000_000
TRASH_KEEP_NS_MAX = 100 * 365 * 86_400 * 1_000_000_000

TRASH_EMPTY_MAX = 1024
"""Maximum number of entries that one EmptyTrash removes."""


class Trash(Strict, frozen=True, tag=18):
    """Move a name into the trash of its view. Result: Trashed."""

    parent: At
    name: bytes


class RestoreTrash(Strict, frozen=True, tag=19):
    """Move an entry of the trash back. Result: Made, or Published with `exchange`."""

    view: int
    trash: int
    """The entry's id."""
    parent: At | None = None
    """None means the directory that it was in."""
    name: bytes = b""
    """Empty means its former name."""
    exchange: Annotated[bool, since(2)] = False
    """If the name is taken, move the existing file or tree to the trash. A directory there keeps
    its inode and gets the entry's contents."""


class EmptyTrash(Strict, frozen=True, tag=50):
    """Delete entries of the trash permanently. Result: Reaped."""

    entries: tuple[tuple[int, int], ...]
    """(view, id) of each, at most TRASH_EMPTY_MAX. Entries that no longer exist are ignored."""


class KeepTrash(Strict, frozen=True, tag=51):
    """Set how long the volume retains its trash; uid 0 only. Result: Done."""

    keep_ns: int
    """Cluster time, at most TRASH_KEEP_NS_MAX; 0 deletes removed files at once."""


class ExpireTrash(Strict, frozen=True, tag=75):
    """Delete entries whose retention has expired; internal. Result: Reaped."""

    limit: int


class Trashed(Lenient, frozen=True, tag=14):
    """An entry of the trash."""

    view: int
    trash: int
    """The entry's id: the version that moved it there."""


class Replaced(Lenient, frozen=True):
    """The file or tree that a command replaced."""

    file_type: int
    """FileType."""
    entries: int
    """Names below it, at any depth."""
    size_bytes: int
    view: int
    trash: int
    """(view, trash) is its entry in the trash; 0 if it was deleted."""
    keep_ns: int
    """How long the trash retains it."""


class ListTrash(Strict, frozen=True, tag=42):
    """List a page of the caller's entries, sorted by view and age. Reply: TrashPage.

    The caller's entries are those that the caller removed and those whose inode the caller owns.
    uid 0 gets all entries.
    """

    after_view: int = 0
    after: int = 0
    """(view, id) of the previous page's last entry."""
    limit: int = 256
    restorable: Annotated[bool, since(OWNED_TRASH_FORMAT)] = False
    """Also list what a token may restore, but not empty. Older clients empty all that they list."""


class TrashRow(Lenient, frozen=True):
    """An entry of the trash."""

    view: int
    trash: int
    path: bytes
    """The absolute path before the removal."""
    uid: int
    """uid of the caller that removed it."""
    file_type: int
    """FileType."""
    inode_view: int
    """(inode_view, inode) is the removed inode."""
    inode: int
    entries: int
    """Number of names below it."""
    size_bytes: int
    trashed_wall_ns: int
    until_cluster_ns: int
    """End of its retention in cluster time."""

    @property
    def path_text(self) -> str:
        """The path as `str`."""
        return text_of(self.path)


class TrashPage(Lenient, frozen=True, tag=20):
    """A page; the cursor for the next one is the last row that was examined."""

    rows: tuple[TrashRow, ...]
    more: bool
    after_view: int
    after: int
    cluster_ns: int
    """Cluster time of the reply."""
