"""A dataset's manifest: the names and maps of its files, readable without decoding all of them.

    records | offset of each record, and of their end | number of records | checksum

The records are the files by name, then their objects, then the `Facts`. The manifest's key seeds
all checksums, so a manifest of another key counts as damaged. Each record has a checksum too,
because a mapped file can change after it was verified.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import struct
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from itertools import chain
from mmap import mmap
from typing import Final, NamedTuple, TypeVar

import msgspec
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from nokv.client.cluster.core import Core
from nokv.client.datasets.selection import Selection
from nokv.client.entries import attr_of
from nokv.client.files.read_many import plan
from nokv.client.paths import decode_name, encode_name
from nokv.client.readonly import SnapshotView
from nokv.concurrency.tasks import all_or_none
from nokv.errors import ObjectCorrupt
from nokv.types.limits import MAPS_MAX
from nokv.types.reads import BodyMapReply, ChunkAt
from nokv.types.values import INLINE, Attr, StoredChunk, StoredExtent, StoredObject

T = TypeVar("T")

LAYOUT: Final = 2
"""A part of each key. Raise it with any change of the records."""

PARALLEL: Final = 4
"""Requests for maps in flight."""

SUM_SIZE: Final = 8

_NUMBER: Final = struct.Struct("<Q")
_SPAN: Final = struct.Struct("<2Q")


class Facts(NamedTuple):
    """The number of files, a digest of their names, and one of their names and times."""

    length: int
    paths: bytes
    contents: bytes
    left_out: tuple[bytes, ...] = ()
    """Some links that lead to a folder or nowhere, and were not followed."""


class _File(msgspec.Struct, array_like=True):
    name: bytes
    size: int = 0
    sha256: bytes = b""
    chunks: list[tuple[int, list[int], tuple[StoredExtent, ...]]] | None = None
    """The index, the records of the objects, and the extents. None: ask a node for the map."""


class Manifest:
    """Reads a manifest. The constructor and all methods raise ObjectCorrupt if it is damaged."""

    def __init__(self, key: str, data: bytearray | mmap) -> None:
        self.data: Final = data
        self.checksum: Final = bytes(data[-SUM_SIZE:])
        self._seed = _seed_of(key)
        end = len(data) - SUM_SIZE - _NUMBER.size
        if end < 0 or xxh3_64_digest(memoryview(data)[:-SUM_SIZE], self._seed) != self.checksum:
            raise _damaged()
        (count,) = _NUMBER.unpack_from(data, end)
        self._table = end - (count + 1) * _NUMBER.size
        self.facts: Final = self._record(count - 1, Facts)

    def _record(self, number: int, kind: type[T]) -> T:
        try:
            start, end = _SPAN.unpack_from(self.data, self._table + number * _NUMBER.size)
            record = self.data[start + SUM_SIZE : end]
            if xxh3_64_digest(record, self._seed ^ number) == self.data[start : start + SUM_SIZE]:
                return msgspec.msgpack.decode(record, type=kind)
        except struct.error, msgspec.DecodeError, OverflowError:
            pass
        raise _damaged()

    def name(self, index: int) -> str:
        """Return the relative path of a file."""
        return decode_name(self._record(index, _File).name)

    def find(self, which: int | str) -> tuple[str, BodyMapReply | None]:
        """Return the name and map of a file. Of its attributes, only size and SHA-256 are set."""
        every = range(self.facts.length)
        if isinstance(which, str):
            index = bisect_left(every, which, key=self.name)
            is_listed = index in every and self.name(index) == which
            return self.find(index) if is_listed else (which, None)
        file = self._record(every[which], _File)
        if file.chunks is None:
            return decode_name(file.name), None
        chunks = [
            ChunkAt(at, StoredChunk(tuple(self._record(n, StoredObject) for n in objects), extents))
            for at, objects, extents in file.chunks
        ]
        attr = Attr(0, 0, 0, 0, 0, 0, file.size, 0, 0, 0, 0, 0, sha256=file.sha256)
        return decode_name(file.name), BodyMapReply(attr, tuple(chunks), 0)


async def build(
    core: Core, view: SnapshotView, root: str, pattern: str, key: str, *, follow_links: bool = False
) -> Manifest:
    """Walk a directory, and return the manifest of the files whose relative paths match."""
    prefix, inline_max = root.rstrip("/") + "/", core.volume.inline_max
    files: list[tuple[str, int]] = []
    small: set[str] = set()
    selection = Selection(view, root, pattern, follow_links=follow_links)
    async for name, entry in selection.files():
        files.append((name, (attr := attr_of(entry)).mtime_ns))
        if entry.is_file() and attr.size <= inline_max and not attr.is_imported:
            small.add(name)
    files.sort()
    names, writer = [name for name, _ in files], _Writer(key, len(files))

    async def maps_of(some: list[str]) -> list[tuple[str, BodyMapReply | None]]:
        groups = plan(core, [prefix + one for one in some if one not in small], view._locate)  # noqa: SLF001
        maps = {file.path: file.found async for group in groups for file in group.files}
        return [(one, maps.get(prefix + one)) for one in some]

    for first in range(0, len(names), PARALLEL * MAPS_MAX):
        starts = range(first, len(names), MAPS_MAX)[:PARALLEL]
        async with all_or_none() as tasks:
            asked = [tasks.create_task(maps_of(names[at : at + MAPS_MAX])) for at in starts]
        for name, found in chain.from_iterable(one.result() for one in asked):
            writer.add_file(name, found)
    digests = await asyncio.to_thread(lambda: (_digest(names), _digest(files)))
    facts = Facts(len(names), *digests, tuple(map(encode_name, selection.left_out)))
    return Manifest(key, await asyncio.to_thread(writer.finish, facts))


class _Writer:
    def __init__(self, key: str, files: int) -> None:
        self._seed = _seed_of(key)
        self._files = files
        self._data = bytearray()
        self._offsets = array("Q")
        self._objects: dict[StoredObject, int] = {}

    def _add(self, value: object) -> None:
        record, number = msgspec.msgpack.encode(value), len(self._offsets)
        self._offsets.append(len(self._data))
        self._data += xxh3_64_digest(record, self._seed ^ number) + record

    def _number_of(self, found: StoredObject) -> int:
        return self._objects.setdefault(found, self._files + len(self._objects))

    def add_file(self, name: str, found: BodyMapReply | None) -> None:
        """Add the next file. Leave out inline bytes, which a revoked token must not keep."""
        file = _File(encode_name(name))
        if found and all(one.object != INLINE for at in found.chunks for one in at.chunk.extents):
            file.size, file.sha256 = found.attr.size, found.attr.sha256
            file.chunks = [
                (one.index, list(map(self._number_of, one.chunk.objects)), one.chunk.extents)
                for one in found.chunks
            ]
        self._add(file)

    def finish(self, facts: Facts) -> bytearray:
        # The random record distinguishes a new manifest from one that was marked as outdated.
        for one in (*self._objects, os.urandom(8), facts):
            self._add(one)
        for number in chain(self._offsets, (len(self._data), len(self._offsets))):
            self._data += _NUMBER.pack(number)
        self._data += xxh3_64_digest(self._data, self._seed)
        return self._data


def _seed_of(key: str) -> int:
    return xxh3_64_intdigest(key.encode())


def _damaged() -> ObjectCorrupt:
    return ObjectCorrupt("the manifest of the dataset is damaged", hint="check the disk of TMPDIR")


def _digest(items: Sequence[object]) -> bytes:
    return hashlib.sha256(repr(items).encode()).digest()
