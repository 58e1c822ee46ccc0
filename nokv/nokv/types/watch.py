"""Events as a watch reports them.

A watch covers one directory, or the whole tree below it. A rename into it is reported as MOVED_IN
and a rename out of it as MOVED_OUT. Names outside are never reported (docs/reference/rules.md:
Watches).
"""

from __future__ import annotations

from enum import IntEnum

from nokv.types.events import EventKind
from nokv.types.values import Lenient

SINCE_NOW = -1
"""As a cursor: only events of commands after the opening."""

WATCH_KINDS_MAX = 64
"""Maximum number of kinds in a watch's filter."""

WATCH_WINDOW_BYTES_MIN = 64 * 1024
WATCH_WINDOW_BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of unacknowledged events for one watch; one frame may exceed it."""

BOOKMARK_MS_MIN = 100
BOOKMARK_MS_MAX = 600_000
BOOKMARK_MS_DEFAULT = 10_000


class Moved(IntEnum):
    """Kinds of watch events for renames that cross the border of the watched tree."""

    IN = 100
    """A name came from outside. If it is a directory, list it to see its contents."""
    OUT = 101
    """A name left the watched tree, with everything below it."""


class WatchEvent(Lenient, frozen=True):
    """One change, as a watch reports it.

    `chain` and `to_chain` list the ancestors from the name's directory up to the watched one,
    including both: inode numbers, and `~view` if the next ones belong to another view. Both are
    empty for events outside the watched tree and for events of the watched inode itself.
    """

    version: int
    """The command's version, which is also a cursor."""
    kind: int
    """`EventKind` or `Moved`."""
    view: int
    """The view of the first inode in `chain`."""
    chain: tuple[int, ...]
    directory: bytes | None
    """Path of the name's directory below the watched one, when the node sent the event. Empty for
    the watched directory itself, None if the directory no longer existed."""
    name: bytes
    """If an inode changed and not a name: its current name in the directory, if it has one."""
    inode_view: int
    inode: int
    to_chain: tuple[int, ...] = ()
    """Ancestors of the target of a rename or exchange. Both ends are in the same view."""
    to_directory: bytes | None = b""
    to_name: bytes = b""
    size: int = 0
    generation: int = 0
    session: int = 0
    seq: int = 0
    names: tuple[bytes, ...] = ()
    """The names of a bulk create; their inode numbers count up from `inode`."""
    wall_ns: int = 0
    by: str = ""
    """The name of the token that made the change; empty without one."""
    uid: int | None = None
    """The caller; None for a change from before state format 33."""
    client: str = ""
    """The id of its client, or empty."""
    host: str = ""
    """The machine of its client, or empty."""


KIND_NAMES: dict[int, str] = {kind.value: kind.name.lower() for kind in EventKind} | {
    Moved.IN: "moved_in",
    Moved.OUT: "moved_out",
}
"""Names of the kinds for users."""


def kind_name(kind: int) -> str:
    """Return the name of a kind; `kind-N` for one that only newer nodes know."""
    return KIND_NAMES.get(kind, f"kind-{kind}")
