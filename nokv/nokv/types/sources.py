"""Foreign objects: bytes of files that lie in a bucket which NoKV only reads.

A *source* is a prefix of such a bucket. `Import` makes files whose extents name its objects. The
rules are in docs/reference/rules.md: Foreign objects.
"""

from __future__ import annotations

import hashlib
import re
from typing import ClassVar, Final, NamedTuple

import msgspec
from xxhash import xxh3_128_digest

from nokv.types.formats import FIND_IMPORTED_FORMAT, FOREIGN_FORMAT
from nokv.types.limits import CHUNK_BYTES, KEY_BYTES_MAX, NAME_BYTES_MAX
from nokv.types.values import At, Lenient, Strict

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_ETAG: Final = re.compile(r"[!#-~]{1,256}")
_VERSION: Final = re.compile(r"[!-~]{0,1024}")
_AWS: Final = re.compile(r"s3([.-][a-z0-9.-]+)?\.amazonaws\.com")
_LOOPBACK: Final = re.compile(r"^(localhost|\[::1\])(?=$|[:/])")


class Place(NamedTuple):
    """A prefix of a bucket."""

    endpoint: str
    """URL of the server; empty for AWS."""
    bucket: str
    prefix: str
    """Without a slash at either end; empty for the whole bucket."""

    @property
    def url(self) -> str:
        """`s3://BUCKET/PREFIX`."""
        return f"s3://{self.bucket}/{self.prefix}".removesuffix("/")

    @property
    def server(self) -> str:
        """The endpoint without the parts that can differ for one server."""
        scheme, _, rest = self.endpoint.lower().replace("{bucket}.", "", 1).partition("://")
        server = rest.rstrip("/").removesuffix(":443" if scheme == "https" else ":80")
        return "" if _AWS.fullmatch(server) else _LOOPBACK.sub("127.0.0.1", server)

    @property
    def number(self) -> int:
        """The id of a source here. It is the same if the source is removed and added again."""
        text = f"{self.server}\0{self.bucket}\0{self.prefix}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1

    def key_of(self, key: str) -> str:
        """Return the key in the bucket for one that is relative to the prefix."""
        return f"{self.prefix}/{key}" if self.prefix else key

    def overlaps(self, other: Place) -> bool:
        """Whether a key can lie in both."""
        one, two = self.key_of(""), other.key_of("")
        is_same = (self.server, self.bucket) == (other.server, other.bucket)
        return is_same and (one.startswith(two) or two.startswith(one))


class Source(Strict, frozen=True):
    """A place that files were imported from. It contains no credentials."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT

    endpoint: str
    """URL of the server; empty for AWS."""
    bucket: str
    prefix: str
    """Without a slash at either end; empty for the whole bucket."""
    region: str = ""
    profile: str = ""
    """The AWS profile that each reader looks up; empty: its usual credentials."""
    anonymous: bool = False
    """Whether requests are unsigned."""

    @property
    def place(self) -> Place:
        """Where it is."""
        return Place(self.endpoint, self.bucket, self.prefix)

    @property
    def url(self) -> str:
        """`s3://BUCKET/PREFIX`."""
        return self.place.url


class ForeignObject(Strict, frozen=True, omit_defaults=True):
    """One version of an object of a source. A foreign extent has it, encoded, as its `data`."""

    source: int
    """`Place.number`."""
    key: str
    """Relative to the source's prefix."""
    length: int
    etag: str
    """Without quotes."""
    version: str
    """Empty if the bucket keeps no versions of it."""
    seal: bytes = b""
    """In a reply to a token: the seal of the extent's `Ticket`."""


encode_foreign: Final = msgspec.msgpack.Encoder().encode
decode_foreign: Final = msgspec.msgpack.Decoder(ForeignObject).decode


def digest_of(found: ForeignObject) -> bytes:
    """Return what a file records of the object that it was imported from."""
    return xxh3_128_digest(encode_foreign(found))


def key_flaw(key: str) -> str:
    """Return why a key, without a final slash, cannot be a relative path; empty if it can.

    The library that reads objects refuses control characters.
    """
    if _CONTROL.search(key):
        return "it contains a control character"
    try:
        data = key.encode()
    except UnicodeError:
        return "it is not UTF-8"
    if len(data) > KEY_BYTES_MAX:
        return f"it is longer than {KEY_BYTES_MAX} bytes"
    for name in data.split(b"/"):
        if name in (b"", b".", b".."):
            return f"it contains the name '{name.decode()}'" if name else "it has an empty name"
        if len(name) > NAME_BYTES_MAX:
            return f"one of its names is longer than {NAME_BYTES_MAX} bytes"
    return ""


def tag_flaw(etag: str, version: str) -> str:
    """Return why an ETag or a version id cannot identify an object; empty if they can."""
    if not _ETAG.fullmatch(etag):
        return "it has no usable ETag"
    return "" if _VERSION.fullmatch(version) else "its version id is not usable"


def map_bytes(key: str, file: ImportedFile) -> int:
    """Return what the chunk records of an imported file count towards IMPORT_BYTES_MAX."""
    return -(-file.size // CHUNK_BYTES) * (len(key.encode()) + len(file.etag + file.version) + 100)


# ---------------------------------------------------------------- commands


class ImportedFile(Strict, frozen=True):
    """A file of an `Import`, as a listing shows its object."""

    name: str
    """Its name in the directory, and the end of its key."""
    size: int
    mtime_ns: int
    etag: str
    version: str


class Import(Strict, frozen=True, tag=102):
    """Create or replace regular files of one directory with foreign objects. Result: Done."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT

    parent: At
    source: int
    directory: str
    """The part of their keys between the source's prefix and the name, without outer slashes."""
    files: tuple[ImportedFile, ...]
    """Ascending by name, at most BULK_NAMES_MAX."""
    mode: int
    """Permission bits of new files."""
    umask: int = 0


class AddSource(Strict, frozen=True, tag=103):
    """Store a source in shard 0, or replace the one at the same place. Result: Done."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT

    source: Source


class RemoveSource(Strict, frozen=True, tag=104):
    """Delete a source's record. The client has checked that no file needs it. Result: Done."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT

    source: int


# ---------------------------------------------------------------- reads


class ListSources(Strict, frozen=True, tag=76):
    """List the sources of shard 0, by their ids. Reply: SourcesReply."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT


class SourcesReply(Lenient, frozen=True, tag=49):
    """All sources."""

    sources: tuple[Source, ...]


class FindForeign(Strict, frozen=True, tag=77):
    """List the foreign objects in the files of a view or snapshot. Reply: ForeignReply."""

    SINCE: ClassVar[int] = FOREIGN_FORMAT

    view: int
    """Its present files and its trash, without the views below it. Ignored with `snapshot`."""
    snapshot: str = ""
    after: bytes = b""
    """Cursor: `after` of the previous page; or the 8 bytes of a view, to leave out older ones."""
    limit: int = 1024
    """Chunk records to look at, 1 to PAGE_MAX."""


class ForeignRow(Lenient, frozen=True):
    """A foreign object that a file uses. A file of several chunks may have it on several pages."""

    view: int
    inode: int
    object: ForeignObject
    path: bytes
    """Absolute in the shard; in a snapshot it begins with the snapshot's path. Empty in the trash,
    in a view that lies in a trash, and below DEPTH_MAX directories. It ends with a slash if only
    the directory is known, as for a file with several names."""
    in_trash: bool


class ForeignReply(Lenient, frozen=True, tag=50):
    """A page, which may be empty although more follows."""

    rows: tuple[ForeignRow, ...]
    after: bytes
    """Empty at the end."""

    @property
    def more(self) -> bool:
        """Whether another page follows."""
        return bool(self.after)


class FindImported(Strict, frozen=True, tag=172):
    """List imported files that two snapshots may store differently. Reply: ImportedReply."""

    SINCE: ClassVar[int] = FIND_IMPORTED_FORMAT

    snapshot: str
    """The one whose files are listed."""
    other: str
    after: tuple[int, int] = (0, 0)
    """`after` of the previous page."""


class ImportedRow(Lenient, frozen=True):
    """A file whose imported bytes are all stored, or one that is foreign only in this snapshot."""

    view: int
    inode: int
    generation: int
    imported: bytes
    """`digest_of` its object; empty after a write."""
    is_foreign: bool
    is_twin: bool
    """The other snapshot has the same body, and it is foreign in exactly one of the two."""


class ImportedReply(Lenient, frozen=True, tag=172):
    """A page, which may be empty although more follows."""

    rows: tuple[ImportedRow, ...]
    version: int
    """That of the snapshot."""
    more: bool = False
    after: tuple[int, int] = (0, 0)
