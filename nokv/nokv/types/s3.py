"""The attributes that make files and directories S3 objects, and the command that ends a prefix."""

from __future__ import annotations

import stat
from enum import IntEnum
from typing import Annotated, ClassVar, Final

import msgspec

from nokv.types.formats import S3_FORMAT
from nokv.types.values import At, Strict

PROPERTIES: Final = b"user.s3.properties"
"""The metadata of a file with an ETag. On a directory, it is the object `dir/`."""
IMPLICIT: Final = b"user.s3.implicit"
"""Marks a directory that a PUT has created. Its value comes from `first_rights`."""
HIDDEN: Final = b"user.s3.hidden"
"""Marks a directory that a DELETE has emptied. Any other empty one is the object `dir/`."""
MARKS: Final = frozenset({PROPERTIES, IMPLICIT, HIDDEN})

CLONES_MAX: Final = 8192
"""`Prune` examines this many clones. With more on a shard, it removes nothing."""
REMOVALS_MAX: Final = 64
"""So many `Prune` of a command may ask for a removal, because each examines all clones."""


_Count = Annotated[int, msgspec.Meta(ge=0)]


class Label(msgspec.Struct, frozen=True, omit_defaults=True):
    """The JSON in PROPERTIES, without the gateway's own fields. It counts only with this ETag."""

    etag: str
    headers: dict[str, str] = {}
    parts: tuple[tuple[_Count, _Count], ...] = ()
    """The size and the number of each run of equal parts."""


def first_rights(uid: int, gid: int, mode: int) -> bytes:
    """Return the value of IMPLICIT."""
    return b"%d:%d:%o" % (uid, gid, stat.S_IMODE(mode))


class Removal(IntEnum):
    """When `Prune` removes a directory instead of hiding it."""

    NEVER = 0
    IF_UNUSED = 1
    """If a PUT has created it, and nothing is attached to it."""
    REQUIRED = 2
    """Its name is needed. A quota, schedule, view or clone is NotPermitted; a key is NotEmpty."""


class Prune(Strict, frozen=True, tag=160):
    """Remove or hide a directory if it is empty, and lacks PROPERTIES. Result: Done."""

    SINCE: ClassVar[int] = S3_FORMAT

    target: At
    removal: int
    deletes_marker: bool = False
    """First remove PROPERTIES."""
    inode: int = 0
    """The directory as the client saw it. If it is watched, the leader turns IF_UNUSED into NEVER.
    """
