"""Layout of bodies: chunks, blocks, object names and checksums.

A file is divided into chunks of 64 MiB, and these into blocks of 4 MiB. Each block is one object. A
later patch of a part of a block is another object, called a piece. An object's name is

    blocks/{volume:32}/{shard:4}-{session:16}/{upload:16}/{chunk:8}/{block:4}.{piece:4}

in fixed-width lower-case hex. Names sort by volume, session, upload and position, and each name
tells the collector the session that owns it. Names are never reused.

Each 256 KiB of an object has an xxh3-64 checksum. The checksums are stored big-endian in one
vector, next to the object's length.
"""

from __future__ import annotations

import re
from typing import NamedTuple

import xxhash

from nokv.errors import InvalidArgument, ObjectCorrupt
from nokv.objects.interface import Data
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, SUM_BYTES

BLOCKS_PREFIX = "blocks/"
"""The prefix of all block objects. The collector deletes only objects below it."""

VOLUME_OBJECT = "volume.json"

CACHE_KEY_OBJECT = "cache.key"
"""Signs the passes for shared caches. The first cache creates it."""

STREAMS_PREFIX = "streams/"
"""Has the continuous backups."""

BACKUPS = "backups/"
CLUSTERS = "clusters/"
EPOCHS = "epochs/"
GONE = "gone/"

PLACES = (BLOCKS_PREFIX, STREAMS_PREFIX, VOLUME_OBJECT, BACKUPS, CLUSTERS, EPOCHS, GONE)
"""Where a volume keeps objects."""

PROBES_PREFIX = "probes/"
"""The prefix of the objects with which a signer tries the store. It deletes them at once."""

DIGEST_BYTES = 8
"""Size of one xxh3-64 checksum."""

_VOLUME = re.compile(r"[0-9a-f]{32}")
_OBJECT = re.compile(
    r"blocks/([0-9a-f]{32})/([0-9a-f]{4})-([0-9a-f]{16})/([0-9a-f]{16})"
    r"/([0-9a-f]{8})/([0-9a-f]{4})\.([0-9a-f]{4})"
)

assert CHUNK_BYTES % BLOCK_BYTES == 0
assert BLOCK_BYTES % SUM_BYTES == 0


class ObjectName(NamedTuple):
    """The parts of an object's name.

    `volume` is 32 lower-case hex digits; the others are numbers.
    """

    volume: str
    shard: int
    session: int
    upload: int
    """The upload number, leased by the session; unique per body and attempt."""
    chunk: int
    """Index of the chunk in the uploaded body: file offset // CHUNK_BYTES."""
    block: int
    """Index of the block in the chunk: its offset // BLOCK_BYTES."""
    piece: int
    """Counts the objects that one upload stored for the same block."""


def format_name(name: ObjectName) -> str:
    """Return the name of an object in the store.

    Raises:
        InvalidArgument: a part does not fit into its field.
    """
    text = f"blocks/{name.volume}/{name_in_volume(*name[1:])}"
    if _OBJECT.fullmatch(text) is None:
        raise InvalidArgument(f"invalid object name: {name}")
    return text


def name_in_volume(
    shard: int, session: int, upload: int, chunk: int, block: int, piece: int
) -> str:
    """Return the part of an object's name that follows the volume. It checks nothing."""
    return f"{shard:04x}-{session:016x}/{upload:016x}/{chunk:08x}/{block:04x}.{piece:04x}"


def parse_name(text: str) -> ObjectName:
    """Return the parts of a name. This accepts exactly the results of `format_name`.

    Raises:
        InvalidArgument: `text` is not the name of a block.
    """
    match = _OBJECT.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"{text[:160]!r} is not the name of a block")
    volume, *numbers = match.groups()
    return ObjectName(volume, *(int(number, 16) for number in numbers))


def check_volume_id(volume: str) -> str:
    """Return `volume` if it is 32 lower-case hex digits.

    Raises:
        InvalidArgument: it is not.
    """
    if _VOLUME.fullmatch(volume) is None:
        raise InvalidArgument(f"volume id {volume[:80]!r} is not 32 lower-case hex digits")
    return volume


def volume_prefix(volume: str) -> str:
    """Return the prefix of a volume's object names."""
    return f"{BLOCKS_PREFIX}{check_volume_id(volume)}/"


def shard_prefix(volume: str, shard: int) -> str:
    """Return how the names of a shard's objects begin. It is no folder."""
    return f"{volume_prefix(volume)}{shard:04x}-"


def session_prefix(volume: str, shard: int, session: int) -> str:
    """Return the prefix of a session's object names."""
    return f"{shard_prefix(volume, shard)}{session:016x}/"


def upload_prefix(volume: str, shard: int, session: int, upload: int) -> str:
    """Return the prefix of an upload's object names."""
    return f"{session_prefix(volume, shard, session)}{upload:016x}/"


def sums_count(length_bytes: int) -> int:
    """Return the number of checksums for an object of this length."""
    return -(-length_bytes // SUM_BYTES)


def sums_of(data: Data) -> bytes:
    """Return the checksums of `data`: one big-endian xxh3-64 per SUM_BYTES."""
    if len(data) <= SUM_BYTES:
        return xxhash.xxh3_64_digest(data) if len(data) else b""
    view = memoryview(data)
    digest = xxhash.xxh3_64_digest
    return b"".join([digest(view[at : at + SUM_BYTES]) for at in range(0, len(view), SUM_BYTES)])


def verify(name: str, data: Data, first_sum: int, sums: bytes) -> None:
    """Check data against an object's checksums.

    Args:
        name: the object, for the error message.
        data: whole sub-blocks, from `first_sum * SUM_BYTES` to a multiple of SUM_BYTES or to the
            end of the object.
        first_sum: index of the first checksum.
        sums: all checksums of the object.

    Raises:
        ObjectCorrupt: names the object and the offset of the first wrong sub-block.
    """
    found = sums_of(data)
    start = first_sum * DIGEST_BYTES
    wanted = sums[start : start + len(found)]
    if found == wanted:
        return
    for index in range(0, len(found), DIGEST_BYTES):
        if found[index : index + DIGEST_BYTES] != wanted[index : index + DIGEST_BYTES]:
            offset = (first_sum + index // DIGEST_BYTES) * SUM_BYTES
            raise ObjectCorrupt(f"get {name}: the bytes at {offset} do not match their checksum")
    raise AssertionError("the vectors differ, so one of their sums does")
