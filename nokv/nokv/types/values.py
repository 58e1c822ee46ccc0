"""Basic values: callers, addresses, attributes, file contents and the volume.

Everything that is stored or replicated derives from `Strict`, which refuses unknown fields. Replies
derive from `Lenient`, so that an older client can read a newer reply. Both are encoded as arrays:
append new fields, never move or remove one.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import Annotated, ClassVar

import msgspec

from nokv.types.formats import COPIED_FORMAT, ETAG_FORMAT, FOREIGN_FORMAT, TOKEN_FORMAT, since

ACCESS_LIST = b"system.posix_acl_access"
DEFAULT_LIST = b"system.posix_acl_default"
"""The extended attributes that hold access control lists."""

ROOT_VIEW = 0
ROOT_INODE = 1

INLINE = -1
FOREIGN = -2
"""As `StoredExtent.object`: the bytes are in the record, or in a foreign object."""


class Strict(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Base of everything that is stored, replicated or sent to a server."""


def text_of(name: bytes) -> str:
    """Return a name or path as text. Bytes that are not UTF-8 become surrogates (PEP 383)."""
    return name.decode("utf-8", "surrogateescape")


class Lenient(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Base of replies. Unknown trailing fields are ignored."""


class FileType(IntEnum):
    """The type bits of a mode, shifted right by 12 (inode(7))."""

    FIFO = 0o1
    CHARACTER = 0o2
    DIRECTORY = 0o4
    BLOCK = 0o6
    REGULAR = 0o10
    SYMLINK = 0o12
    SOCKET = 0o14


class InodeFlag(IntFlag):
    """Inode flags that the state machine enforces (ioctl_iflags(2)); set by root only."""

    IMMUTABLE = 1
    APPEND = 2


class ScopeKind(IntEnum):
    """The rights of a token in a scope. The numbers are stored."""

    READ = 1
    WRITE = 2
    PRIVATE = 3
    """Like WRITE, for the token's own workspace in `/.nokv`."""
    SNAPSHOT = 4
    """Read one snapshot."""


class Scope(Strict, frozen=True):
    """A part of the namespace that a token may use."""

    SINCE: ClassVar[int] = TOKEN_FORMAT

    kind: int
    """ScopeKind."""
    number: int
    """From `MakeScope`, or the id of a snapshot. It also determines the shard."""
    placed: int = 0
    """On another shard than 0: the number of the placed directory that it lies in."""


class Grant(Strict, frozen=True):
    """The token that a request came with. Only nodes set it."""

    SINCE: ClassVar[int] = TOKEN_FORMAT

    token: int
    """The token's id."""
    name: str
    scopes: tuple[Scope, ...]


class Caller(Strict, frozen=True):
    """The user for whom a command or read runs.

    The state machine checks its permissions by POSIX rules.
    """

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    """Supplementary groups, at most MANY_GROUPS_MAX."""
    principal: str = ""
    """If root acts for another user, as a mount does: that user's uid, which events then name."""
    grant: Annotated[Grant | None, since(TOKEN_FORMAT)] = None
    """With a token, the caller can use nothing but its scopes."""

    @property
    def token(self) -> int:
        """The id of the caller's token, or 0."""
        return 0 if self.grant is None else self.grant.token

    @property
    def event_uid(self) -> int:
        """The user whom the events of this caller's commands name."""
        named = self.principal
        if named and not self.uid and named.isascii() and named.isdigit() and int(named) < 2**32:
            return int(named)
        return self.uid


class At(Strict, frozen=True):
    """An address as in openat(2): start at (view, inode) and follow the path.

    The state machine resolves it when it applies the command, with the caller's permissions. So
    nothing can change between resolving and acting.
    """

    view: int = ROOT_VIEW
    inode: int = ROOT_INODE
    path: tuple[bytes, ...] = ()
    """Names without '/' or NUL. '.' and '..' follow the POSIX rules."""
    follow: bool = True
    """Whether to follow a symbolic link in the last component."""
    top: Annotated[int, since(4)] = -1
    """If not -1, the path cannot leave the directory to which its first `top` components lead."""


class Attr(Lenient, frozen=True):
    """The attributes of an inode."""

    view: int
    inode: int
    mode: int
    """Type and permission bits (st_mode)."""
    uid: int
    gid: int
    nlink: int
    size: int
    """Bytes of a file, or of a symbolic link's target; 0 for a directory."""
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    version: int
    """The version of the last change of the inode."""
    generation: int
    """The version that published the current body; 0 without a body."""
    rdev: int = 0
    flags: int = 0
    children: int = 0
    """Number of entries of a directory."""
    body: int = 0
    """Internal id of the body; 0: none."""
    sha256: bytes = b""
    """SHA-256 of the whole body: 32 bytes, or empty if its publish recorded none."""
    parent: int = 0
    """A directory that contains the inode; for a directory, its '..'."""
    acls: int = 0
    """1: it has an access ACL, 2: a default ACL, 3: both, 0: neither."""
    is_imported: Annotated[bool, since(FOREIGN_FORMAT)] = False
    """Whether the contents came from an import, even if they were since copied into the volume."""
    etag: Annotated[str, since(ETAG_FORMAT)] = ""
    """The ETag that the S3 gateway gave these contents; empty if they were written otherwise."""
    is_copied: Annotated[bool, since(COPIED_FORMAT)] = False
    """Whether a copy or a merge has put these contents in the place of earlier ones."""

    @property
    def is_whole(self) -> bool:
        """Whether a publish, import or copy has made its contents at once, not changes in place."""
        return bool(self.sha256) or self.is_imported or self.is_copied


class ObjectPart(Strict, frozen=True):
    """One object of the upload that a publish consumes. The numbers are relative to that upload."""

    chunk: int
    block: int
    piece: int
    length: int
    """Bytes of the whole object."""
    sums: bytes
    """xxh3-64 checksums, big-endian, 8 bytes for each SUM_BYTES of the object and for the rest."""


class Extent(Strict, frozen=True):
    """A range of bytes inside one chunk, as given in a publish."""

    offset: int
    """Position within the chunk."""
    length: int
    part: int = -1
    """Index in the chunk's parts, or -1 if the bytes are in `data`."""
    part_offset: int = 0
    data: bytes = b""


class ChunkMap(Strict, frozen=True):
    """The extents of one chunk, ascending and disjoint. Ranges without an extent read as zeros."""

    index: int
    """The chunk covers file bytes [index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES)."""
    parts: tuple[ObjectPart, ...]
    extents: tuple[Extent, ...]


class StoredObject(Strict, frozen=True):
    """An object of a chunk record, with the fields of its name and its checksums."""

    session: int
    upload: int
    chunk: int
    block: int
    piece: int
    length: int
    sums: bytes


class StoredExtent(Strict, frozen=True):
    """An extent of a chunk record."""

    offset: int
    length: int
    object: int
    """Index in the chunk's objects, or INLINE, or FOREIGN."""
    object_offset: int
    born: int
    """Version at which this hold of the object began, which may differ from the record's version.
    """
    data: bytes = b""
    """The inline bytes, or the encoded `ForeignObject`. For an object in a reply to a token: the
    seal of its `Ticket`."""


class StoredChunk(Strict, frozen=True):
    """A chunk record; readers get it in the same form."""

    objects: tuple[StoredObject, ...]
    extents: tuple[StoredExtent, ...]

    @property
    def has_foreign(self) -> bool:
        """Whether some of its bytes are in a foreign object."""
        return FOREIGN in [one.object for one in self.extents]

    @property
    def inline_ranges(self) -> list[tuple[int, bytearray]]:
        """Its inline bytes, as few pairs of offset and bytes."""
        ranges: list[tuple[int, bytearray]] = []
        for extent in self.extents:
            if extent.object != INLINE:
                continue
            if ranges and ranges[-1][0] + len(ranges[-1][1]) == extent.offset:
                ranges[-1][1].extend(extent.data)
            else:
                ranges.append((extent.offset, bytearray(extent.data)))
        return ranges

    @property
    def is_inline(self) -> bool:
        """Whether the record itself contains all its bytes."""
        return not self.objects and not self.has_foreign

    @property
    def layout(self) -> object:
        """Where its bytes are stored, without the births of its holds. A copy has the same."""
        return [
            (one.offset, one.length, one.object, one.object_offset, one.data)
            if one.object < 0
            else (one.offset, one.length, self.objects[one.object], one.object_offset)
            for one in self.extents
        ]


class Lease(Strict, frozen=True):
    """Keeps one body readable for a client that has the file open."""

    view: int
    inode: int
    body: int
    version: int
    is_blind: Annotated[bool, since(TOKEN_FORMAT)] = False
    """It keeps the objects, but opens no map. A node sets this for some leases of tokens."""


class Marks(Strict, frozen=True):
    """One session's progress.

    An update is ignored unless its number is greater than the last one.
    """

    session: int
    number: int
    floor: int
    """Oldest version that the client still reads; never decreases."""
    watermark: int
    """Smallest upload still in flight. Older unpublished uploads count as abandoned."""
    leases: tuple[Lease, ...] = ()


class Volume(Strict, frozen=True):
    """Where file bodies are stored.

    Clients receive it when they connect, so it contains no secrets.
    """

    volume: str
    """32 lower-case hex digits."""
    kind: str
    """'local', 's3' or 'memory'."""
    endpoint: str = ""
    bucket: str = ""
    """Bucket name, or the directory of a local store."""
    prefix: str = ""
    region: str = ""
    inline_max: int = 4096
    chunk_bytes: int = 64 * 1024 * 1024
    block_bytes: int = 4 * 1024 * 1024
