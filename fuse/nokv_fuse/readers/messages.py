"""The messages between the server and a reader, on a socket that preserves their boundaries.

1. The server sends `Setup`, and the reader sends an empty `Report` when it is ready.
2. The server sends the connection to the kernel.
3. The server sends lists of `Job`. A `Report` follows each list, also an empty one.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from nokv.objects.transfer.read import find_packed, plan_read
from nokv.types.limits import CHUNK_BYTES, SUM_BYTES
from nokv.types.reads import VolumeReply
from nokv.types.shards import shard_of
from nokv.types.values import Attr, StoredChunk, StoredObject

MESSAGE_BYTES: Final = 128 << 10

BATCH: Final = 64
"""A message is sent at once when it has so many jobs or replies."""


class Setup(Struct, forbid_unknown_fields=True):
    """The settings of a reader. It finds the bucket's keys as the server does."""

    version: str
    """The server's. Another release may have been installed since its start."""
    volume: VolumeReply
    uses_store: bool
    cache_dir: bytes
    token: int
    """The id that names a token's entries in the disk cache, and no secret."""
    memory_bytes: int
    is_default_cache: bool = False


class Job(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A READ whose bytes lie in one object."""

    unique: int
    shard: int
    object: StoredObject
    offset: int
    length: int
    """The range of the object that has to be verified: a packed file, or whole sub-blocks."""
    sha256: bytes
    """Empty unless the file is packed."""
    skip: int
    count: int
    """The part of that range that the kernel gets."""
    size: int
    """The size of the file."""

    @property
    def is_sample(self) -> bool:
        """Whether nothing is left to read ahead. Only then may a reader ask the store."""
        return self.size <= max(self.count, SUM_BYTES)


class Counts(Struct, array_like=True):
    """A reader's requests to the caches and the store, since its start."""

    hits: int = 0
    hit_bytes: int = 0
    misses: int = 0
    refused_bytes: int = 0
    attempts: int = 0
    failures: int = 0
    shared_hits: int = 0
    shared_hit_bytes: int = 0
    shared_misses: int = 0


class Report(Struct, array_like=True):
    """The events since the last report. Jobs are named by their `unique`."""

    fetching: list[int] = []
    """These jobs have begun to ask the store."""
    answered: list[tuple[int, float]] = []
    """Each with the monotonic time of its reply."""
    returned: list[int] = []
    counts: Counts = field(default_factory=Counts)
    cache: tuple[int, str] = (0, "")
    """The size of the disk cache, and why the last write to it failed."""


def job_of(unique: int, attr: Attr, chunk: StoredChunk, offset: int, size: int) -> Job | None:
    """Return the job for a READ that begins in `chunk`; None if the server has to answer it.

    Raises:
        ObjectCorrupt: the chunk record is inconsistent.
    """
    count, shard = min(size, attr.size - offset), shard_of(attr.view, attr.inode)
    if count <= 0 or not chunk.objects:
        return None
    chunks = {offset // CHUNK_BYTES: chunk}
    if (body := find_packed(chunks, attr.size, attr.sha256)) is not None:
        place = body.object, body.offset, body.length
        return Job(unique, shard, *place, body.sha256, offset, count, attr.size)
    plan = plan_read(chunks, offset, count)
    if not plan.copies or plan.copies[0].length != count:
        return None
    fetch, skip = plan.fetches[0], plan.copies[0].start
    if not isinstance(fetch.object, StoredObject) or fetch.part.is_masked:
        return None
    return Job(unique, shard, fetch.object, fetch.offset, fetch.length, b"", skip, count, attr.size)
