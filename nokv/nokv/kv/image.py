"""State images: the whole store as a stream of verified pieces (DESIGN.md: Images).

The same format is used for lagging replicas and for backups. Each piece has at most PIECE_BYTES_MAX
bytes and its own checksum: `length u32 | CRC-32C u32 | MessagePack`, little-endian.

The first piece is a `Header`. The records of each family follow in key order. The last piece is the
`Trailer` with counts and the state digest. Equal states produce equal pieces.
"""

from __future__ import annotations

import shutil
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, BinaryIO, Final

import crc32c
import lmdb
import msgspec
from xxhash import xxh3_128_intdigest

from nokv.host.paths import exists
from nokv.kv.digest import DIGEST_BYTES, SCAN_END, TOTAL_MASK, combine, total_of
from nokv.kv.errors import ImageDamaged, ImageNewer, StoreFailed
from nokv.kv.lmdb_store import (
    INCOMING_SUFFIX,
    LmdbReader,
    make_environment,
    open_environment,
    open_trees,
    put_seal,
    rename,
    store_failed,
    sync_directory,
)
from nokv.kv.scan import CHANGED
from nokv.progress import report_step
from nokv.state.store import keys
from nokv.state.store.families import REPLICATED, Family
from nokv.state.store.kv_interface import KEY_BYTES_MAX
from nokv.state.store.records import Counters, Position, decode_counters, decode_position
from nokv.types.formats import refusal

FORMAT: Final = 1
"""Format of the pieces. Newer ones are refused with `ImageNewer`."""

MAGIC: Final = b"NoKV image"

PIECE_BYTES_MAX: Final = 256 << 10
"""Maximum size of a piece, including its frame."""

VALUE_BYTES_MAX: Final = 64 << 20
"""Maximum size of a record's value, because a reader keeps it in memory. Log entries limit it to 4
MiB."""

TRANSACTION_BYTES: Final = 8 << 20
"""A sink commits and syncs after this many bytes, which bounds its memory and the time of each
sync."""

_FRAME = struct.Struct("<II")
_RECORDS_BYTES = PIECE_BYTES_MAX - 1024
"""Maximum size of the records in one piece. The rest is for the piece's own fields."""
_ITEM_BYTES = 5
"""Maximum size of the MessagePack header of a byte string."""
_LENGTHS = tuple(size.to_bytes(2, "big") for size in range(KEY_BYTES_MAX + 1))

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Sum = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


class Header(msgspec.Struct, tag=1, frozen=True, array_like=True):
    """Describes the state in the image. Append new fields only; readers ignore unknown ones."""

    magic: bytes
    format: int
    state_format: int
    """State format of the records (`nokv.types.formats`)."""
    index: Count
    term: Count
    """Term of the last applied entry."""
    version: Count
    """Version of the last applied command."""
    wall_ns: int
    """Time of the last applied entry."""
    size_bytes: Count
    """Approximate size of all pieces, estimated from the store's pages; 0 for an empty store."""


class Records(msgspec.Struct, tag=2, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Records of one family as alternating keys and values, ascending across all pieces."""

    family: int
    items: list[bytes]


class Part(msgspec.Struct, tag=3, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Part of a record that is too large for one piece.

    `more` is set unless it is the last part.
    """

    family: int
    key: bytes
    data: bytes
    more: bool


class Trailer(msgspec.Struct, tag=4, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The end of an image: the state digest, and each non-empty family's count and digest."""

    families: list[tuple[int, Count, Sum]]
    digest: Sum


class ImageInfo(msgspec.Struct, frozen=True):
    """Contents of a verified image."""

    header: Header
    records: int
    size_bytes: int
    """Total size of all pieces."""
    digest: bytes
    """The state digest from `nokv.kv.digest.combine`; 16 bytes."""
    sources: tuple[bytes, ...] = ()
    """The records of the sources of imports."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Header | Records | Part | Trailer)


def _frame(message: Header | Records | Part | Trailer) -> bytes:
    payload = _encoder.encode(message)
    assert _FRAME.size + len(payload) <= PIECE_BYTES_MAX
    return _FRAME.pack(len(payload), crc32c.crc32c(payload)) + payload


def _unframe(piece: bytes) -> Header | Records | Part | Trailer:
    if not _FRAME.size < len(piece) <= PIECE_BYTES_MAX:
        raise ImageDamaged(f"a piece has an invalid size of {len(piece)} bytes")
    length, crc = _FRAME.unpack_from(piece)
    payload = memoryview(piece)[_FRAME.size :]
    if length != len(payload) or crc32c.crc32c(payload) != crc:
        raise ImageDamaged("the checksum of a piece is wrong")
    try:
        message: Header | Records | Part | Trailer = _decoder.decode(payload)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise ImageDamaged(f"a piece is malformed: {error}") from error
    return message


# ---------------------------------------------------------------------- source


def refuse_damage(reason: str) -> None:
    """End an image of a damaged store."""
    raise ImageDamaged(f"the state is damaged: {reason}")


class _Shared:
    """A snapshot and the number of passes that read it."""

    def __init__(self, reader: LmdbReader) -> None:
        self.reader = reader
        self.passes = 0


class LmdbImageSource:
    """Reads an image of the store piece by piece.

    Takes ownership of the reader and closes it with the last pass. Keeps one piece and the largest
    value in memory. Raises StoreFailed.

    If the records contradict the store's running digest, `on_damage` is called with the reason
    before the trailer. It raises ImageDamaged by default, so that no such image is ever complete.
    """

    def __init__(
        self, reader: LmdbReader | _Shared, on_damage: Callable[[str], None] = refuse_damage
    ) -> None:
        self._on_damage = on_damage
        self._shared = reader if isinstance(reader, _Shared) else _Shared(reader)
        self._shared.passes += 1
        self._closed = False
        reader = self._shared.reader
        row = reader.get(Family.META, keys.COUNTERS)
        self.counters: Final = Counters() if row is None else decode_counters(row)
        row = reader.get(Family.META, keys.POSITION)
        self.position: Final = Position(0, 0, b"") if row is None else decode_position(row)
        self.size_bytes: Final = reader.used_bytes()
        self._pieces = self._make_pieces()

    @property
    def header(self) -> Header:
        """The content of the first piece."""
        counters, position = self.counters, self.position
        return Header(
            MAGIC,
            FORMAT,
            counters.format,
            position.index,
            position.term,
            counters.version,
            counters.wall_ns,
            self.size_bytes,
        )

    def read(self) -> bytes:
        """Return the next piece, or b"" after the trailer."""
        assert not self._closed
        return next(self._pieces, b"")

    def again(self) -> LmdbImageSource:
        """Return a new pass over the same snapshot."""
        assert not self._closed
        return LmdbImageSource(self._shared, self._on_damage)

    def close(self) -> None:
        """End this pass; the last one also closes the snapshot. May be called repeatedly."""
        if self._closed:
            return
        self._closed = True
        self._pieces.close()
        self._shared.passes -= 1
        if not self._shared.passes:
            self._shared.reader.close()

    def _make_pieces(self) -> Generator[bytes]:
        yield _frame(self.header)
        found: list[tuple[int, int, bytes]] = []
        sums: dict[Family, int] = {}
        for family in REPLICATED:
            records = total = 0
            for count, share, piece in self._family_pieces(family):
                records += count
                total += share
                yield piece
            if records:
                sums[family] = total & TOTAL_MASK
                found.append((family, records, sums[family].to_bytes(DIGEST_BYTES, "big")))
        if self._shared.reader.seal().contradicts(total_of(sums)):
            self._on_damage(CHANGED)
        yield _frame(Trailer(found, combine(sums)))

    def _family_pieces(self, family: Family) -> Iterator[tuple[int, int, bytes]]:
        """Yield (number of completed records, their contribution to the digest, piece)."""
        items: list[bytes] = []
        total = size = 0
        for key, value in self._shared.reader.scan(family, b"", SCAN_END):
            size += len(key) + len(value) + 2 * _ITEM_BYTES
            if size > _RECORDS_BYTES:
                if items:
                    yield len(items) // 2, total, _frame(Records(family, items))
                items, total = [], 0
                size = len(key) + len(value) + 2 * _ITEM_BYTES
                if size > _RECORDS_BYTES:
                    yield from _parts(family, key, value)
                    size = 0
                    continue
            items.append(key)
            items.append(value)
            total += xxh3_128_intdigest(_LENGTHS[len(key)] + key + value)
        if items:
            yield len(items) // 2, total, _frame(Records(family, items))


def _parts(family: Family, key: bytes, value: bytes) -> Iterator[tuple[int, int, bytes]]:
    assert len(value) <= VALUE_BYTES_MAX
    room = _RECORDS_BYTES - len(key)
    for start in range(0, len(value), room):
        more = start + room < len(value)
        share = 0 if more else xxh3_128_intdigest(_LENGTHS[len(key)] + key + value)
        yield int(not more), share, _frame(Part(family, key, value[start : start + room], more))


# ---------------------------------------------------------------------- verifying


class ImageChecker:
    """Verifies the pieces of an image in order.

    Keeps one piece and the largest value in memory. `info` is set after the trailer.
    """

    def __init__(self) -> None:
        self.header: Header | None = None
        self.info: ImageInfo | None = None
        self._family = Family.META
        self._last_key = b""
        self._part: tuple[bytes, bytearray] | None = None
        self._counts: dict[Family, int] = {}
        self._sums: dict[Family, int] = {}
        self._size_bytes = 0
        self._position: bytes | None = None
        self._counters: bytes | None = None
        self._sources: list[bytes] = []

    def take(self, piece: bytes) -> tuple[Family, list[tuple[bytes, bytes]]] | None:
        """Verify the next piece and return the records that it completes, with their family.

        Raises:
            ImageDamaged: the piece is malformed or out of order.
            ImageNewer: this build cannot read the image.
        """
        message = _unframe(piece)
        self._size_bytes += len(piece)
        if self.info is not None:
            raise ImageDamaged("there is data after the trailer")
        if self.header is None:
            self._take_header(message)
            return None
        if isinstance(message, Records):
            if self._part is not None or len(message.items) % 2:
                raise ImageDamaged("a record is cut off")
            return self._records(message.family, message.items[::2], message.items[1::2])
        if isinstance(message, Part):
            return self._take_part(message)
        if not isinstance(message, Trailer):
            raise ImageDamaged("there is a second header")
        self._take_trailer(message)
        return None

    def _take_header(self, message: Header | Records | Part | Trailer) -> None:
        if not isinstance(message, Header) or message.magic != MAGIC:
            raise ImageDamaged("it does not start with an image header")
        if message.format > FORMAT:
            raise ImageNewer(
                f"the image has format {message.format}, but this build reads {FORMAT}: use a newer"
                " build of nokv"
            )
        reason = refusal(message.state_format)
        if reason:
            raise ImageNewer(f"the image is of {reason}")
        self.header = message

    def _take_part(self, part: Part) -> tuple[Family, list[tuple[bytes, bytes]]] | None:
        if self._part is None:
            self._part = (part.key, bytearray())
        key, value = self._part
        value += part.data
        if key != part.key or len(value) > VALUE_BYTES_MAX:
            raise ImageDamaged("a record is cut off, or too large")
        if part.more:
            return None
        self._part = None
        return self._records(part.family, [key], [bytes(value)])

    def _records(
        self, number: int, names: list[bytes], values: list[bytes]
    ) -> tuple[Family, list[tuple[bytes, bytes]]]:
        try:
            family = Family(number)
        except ValueError:
            raise ImageDamaged(f"records of family {number}, which does not exist") from None
        if family != self._family:
            if family < self._family:
                raise ImageDamaged("the families are out of order")
            self._family, self._last_key = family, b""
        total, last = self._sums.get(family, 0), self._last_key
        for key, value in zip(names, values, strict=True):
            # This also rejects empty keys. Longer keys than KEY_BYTES_MAX do not fit the store.
            if key <= last or len(key) > KEY_BYTES_MAX:
                raise ImageDamaged("the keys are out of order")
            last = key
            total += xxh3_128_intdigest(_LENGTHS[len(key)] + key + value)
        self._last_key = last
        self._sums[family] = total & TOTAL_MASK
        self._counts[family] = self._counts.get(family, 0) + len(names)
        report_step(f"reading records: {sum(self._counts.values()):,}")
        records = list(zip(names, values, strict=True))
        if family == Family.META:
            for key, value in records:
                if key == keys.POSITION:
                    self._position = value
                elif key == keys.COUNTERS:
                    self._counters = value
                elif key.startswith(keys.SOURCE_PREFIX):
                    self._sources.append(value)
        return family, records

    def _take_trailer(self, trailer: Trailer) -> None:
        assert self.header is not None
        if self._part is not None:
            raise ImageDamaged("a record is cut off")
        mine = [
            (int(family), count, self._sums[family].to_bytes(DIGEST_BYTES, "big"))
            for family, count in self._counts.items()
        ]
        digest = combine(self._sums)
        if trailer.families != mine or trailer.digest != digest:
            raise ImageDamaged("its records do not match its digest")
        self._check_position(self.header)
        records = sum(self._counts.values())
        self.info = ImageInfo(self.header, records, self._size_bytes, digest, tuple(self._sources))

    def _check_position(self, header: Header) -> None:
        try:
            position = decode_position(self._position) if self._position else Position(0, 0, b"")
            counters = decode_counters(self._counters) if self._counters else Counters()
        except msgspec.MsgspecError as error:
            raise ImageDamaged(f"its position is not readable: {error}") from error
        found = (position.index, position.term, counters.version, counters.format)
        if found != (header.index, header.term, header.version, header.state_format):
            raise ImageDamaged("its header and records have different positions")

    @property
    def total(self) -> int:
        """The running digest of the records so far."""
        return total_of(self._sums)

    def finish(self) -> ImageInfo:
        """Return the verified contents. Raises ImageDamaged if the trailer is missing."""
        if self.info is None:
            raise ImageDamaged("it ends early")
        return self.info


# ---------------------------------------------------------------------- sink


class LmdbImageSink:
    """Writes an image into a new store in the directory `path`, which is emptied first.

    Commits and syncs after every TRANSACTION_BYTES. After `finish`, `LmdbKV` can open the store.
    The caller must still sync the parent directory.

    `write` and `finish` raise ImageDamaged, ImageNewer and StoreFailed. These concern only the new
    store: call `abort` and continue with the current one.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.checker: Final = ImageChecker()
        self._bytes = 0
        try:
            make_environment(path)
            self._env = open_environment(path, readonly=False)
            self._trees = open_trees(self._env)
            self._txn: lmdb.Transaction[Any] | None = self._env.begin(write=True)
        except (OSError, lmdb.Error) as error:
            store_failed(f"create {path}", error, path)

    def write(self, piece: bytes) -> None:
        """Write the next piece."""
        found = self.checker.take(piece)
        if found is None:
            return
        family, records = found
        assert self._txn is not None
        try:
            cursor = self._txn.cursor(self._trees.families[family])
            _, added = cursor.putmulti(records, append=True)
            assert added == len(records), "LMDB refused records in order"
            self._bytes += len(piece)
            if self._bytes >= TRANSACTION_BYTES:
                self._txn.commit()
                self._txn = self._env.begin(write=True)
                self._bytes = 0
        except lmdb.Error as error:
            store_failed("write an image", error, self.path)

    def finish(self) -> ImageInfo:
        """Verify the complete image, make it durable and return its contents."""
        info = self.checker.finish()
        assert self._txn is not None
        try:
            put_seal(self._txn, self._trees, self.checker.total, is_known=True)
            self._txn.commit()
            self._txn = None
            self._env.close()
            sync_directory(self.path)
        except (OSError, lmdb.Error) as error:
            store_failed("finish an image", error, self.path)
        return info

    def abort(self) -> None:
        """Discard everything that was received. May be called at any time, even repeatedly."""
        if self._txn is not None:
            self._txn.abort()
            self._txn = None
        self._env.close()
        shutil.rmtree(self.path, ignore_errors=True)


# ---------------------------------------------------------------------- files


def read_pieces(stream: BinaryIO) -> Iterator[bytes]:
    """Yield the pieces of an image from a file or pipe, until its end.

    Pass them to `ImageChecker.take` or `LmdbImageSink.write`, which verify them. Raises
    ImageDamaged if the stream ends within a piece or a length is invalid.
    """
    while frame := stream.read(_FRAME.size):
        length = _FRAME.unpack(frame)[0] if len(frame) == _FRAME.size else 0
        if not 0 < length <= PIECE_BYTES_MAX - _FRAME.size:
            raise ImageDamaged("a piece has an impossible length")
        payload = stream.read(length)
        if len(payload) != length:
            raise ImageDamaged("it ends in the middle of a piece")
        yield frame + payload


def check_piece(piece: bytes) -> None:
    """Raise ImageDamaged unless a piece is intact by itself."""
    _unframe(piece)


def is_trailer(piece: bytes) -> bool:
    """Return whether an undamaged piece is the last one of its image."""
    return piece[_FRAME.size + 1 : _FRAME.size + 2] == b"\x04"  # the tag follows the array's size


def source_pieces(source: LmdbImageSource) -> Iterator[bytes]:
    """Yield the pieces of a source. The caller must close it."""
    return iter(source.read, b"")


def verify_image(pieces: Iterable[bytes]) -> ImageInfo:
    """Verify an image without storing it. Raises ImageDamaged, ImageNewer."""
    checker = ImageChecker()
    for piece in pieces:
        checker.take(piece)
    return checker.finish()


def restore_image(pieces: Iterable[bytes], path: Path) -> ImageInfo:
    """Create the store `path` from an image, atomically and durably. `path` must not exist.

    Raises ImageDamaged, ImageNewer, StoreFailed.
    """
    if exists(path):
        raise StoreFailed(f"{path} exists")
    sink = LmdbImageSink(path.with_name(path.name + INCOMING_SUFFIX))
    try:
        for piece in pieces:
            sink.write(piece)
        info = sink.finish()
        rename(sink.path, path)
        sync_directory(path.parent)
    except OSError as error:
        store_failed(f"restore {path}", error)
    finally:
        sink.abort()
    return info
