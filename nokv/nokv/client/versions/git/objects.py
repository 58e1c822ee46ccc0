"""Read loose and packed objects, and check each one against its id."""

from __future__ import annotations

import io
import re
import struct
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from dulwich.errors import ApplyDeltaError, FileFormatException
from dulwich.lru_cache import LRUSizeCache
from dulwich.object_format import ObjectFormat
from dulwich.objects import ObjectID, ShaFile
from dulwich.pack import PackIndex2, apply_delta, unpack_object

from nokv.client.versions.git.folder import Folder, is_file
from nokv.errors import ResultTooLarge
from nokv.types.merges import Node

OBJECT_BYTES_MAX: Final = 256 * 1024 * 1024
PACK_INDEXES_BYTES_MAX: Final = 1024 * 1024 * 1024
DELTAS_MAX: Final = 4096
"""Git makes no longer chain."""

COMMIT, TREE, BLOB, TAG = 1, 2, 3, 4
_KINDS: Final = (b"", b"commit", b"tree", b"blob", b"tag")
_BLOCK_BYTES: Final = 256 * 1024

_MALFORMED: Final = (
    *(ValueError, LookupError, TypeError, AssertionError, OverflowError, struct.error, zlib.error),
    *(ApplyDeltaError, FileFormatException),
)
"""The errors with which dulwich answers damaged input."""


class Raw(NamedTuple):
    """The type and the contents of an object."""

    kind: int
    data: bytes

    def id(self, form: ObjectFormat) -> bytes:
        """Return its hash in hexadecimal."""
        digest = form.hash_func()
        digest.update(b"%b %d\0" % (_KINDS[self.kind], len(self.data)))
        digest.update(self.data)
        return digest.hexdigest().encode()

    def parsed(self, form: ObjectFormat, *, strictly: bool = False) -> ShaFile:
        """Return it as an object of dulwich. Raises ValueError."""
        try:
            found = ShaFile.from_raw_string(self.kind, self.data, object_format=form)
            if strictly:
                found.check()
        except _MALFORMED:
            raise ValueError(f"object {self.id(form).decode()} is malformed") from None
        return found


class _PackIndex(PackIndex2):
    def __del__(self) -> None:
        """Do not warn of an open file: the contents are in memory."""


class Objects:
    """The objects of one repository, without its alternates. Damage raises ValueError."""

    def __init__(self, folder: Folder, form: ObjectFormat) -> None:
        self.form = form
        self.inflated_bytes = 0
        """Of all reads, also the failed ones."""
        self._folder = folder
        self._empty_tree = Raw(TREE, b"").id(form)
        """Git knows this object without storing it."""
        self._indexes: dict[bytes, _PackIndex] = {}
        self._bases: LRUSizeCache[tuple[bytes, int], Raw] = LRUSizeCache(
            64 * 1024 * 1024, compute_size=lambda one: 200 + len(one.data)
        )

    def beyond(self, other: Objects) -> list[bytes]:
        """Return the ids that another repository lacks, in a good order for reading."""
        there = other._folder.listing([b"objects"])
        directories = (
            path
            for path, node in self._folder.listing([b"objects"]).items()
            if re.fullmatch(rb"objects/[0-9a-f]{2}", path) and not _is_same(node, there.get(path))
        )
        names = (path[8:].replace(b"/", b"") for path in self._folder.listing(directories))
        ids = [one for one in names if re.fullmatch(rb"[0-9a-f]{%d}" % self.form.hex_length, one)]
        for pack in sorted(self._packs - other._packs):
            with suppress(*_MALFORMED):  # its objects count as missing
                rows = sorted(self._index(pack).iterentries(), key=lambda row: row[1])
                ids += [row[0].hex().encode() for row in rows]
        return other.lacking(ids)

    def lacking(self, ids: Iterable[bytes]) -> list[bytes]:
        """Return the ids that this repository does not have."""
        unpacked = [one for one in dict.fromkeys(ids) if self._place(one) is None]
        nodes = self._folder.find(map(_loose_path, unpacked))
        found = {path for path, node in nodes.items() if node.size}  # a crash leaves empty files
        return [one for one in unpacked if _loose_path(one) not in found]

    def is_implicit(self, name: bytes) -> bool:
        """Return whether every repository has an object."""
        return name == self._empty_tree

    def prefetching(self, ids: list[bytes]) -> Iterator[bytes]:
        """Yield ids, and fetch small loose objects in parallel before."""
        for first in range(0, len(ids), 64):
            some = ids[first : first + 64]
            self._folder.read_many(map(_loose_path, some), _BLOCK_BYTES)
            yield from some

    def read(self, name: bytes) -> Raw:
        """Return an object. Raises ValueError if it is missing, and ResultTooLarge."""
        with suppress(*_MALFORMED):
            found = Raw(TREE, b"") if self.is_implicit(name) else self._loose(name)
            if found is None and (place := self._place(name)):
                found = self._packed(*place)
            if found is not None and found.id(self.form) == name:
                return found
        raise ValueError(f"object {name.decode()} is missing or damaged")

    def _loose(self, name: bytes) -> Raw | None:
        if not (stored := self._folder.read(_loose_path(name), 2 * OBJECT_BYTES_MAX)):
            return None
        whole = zlib.decompressobj().decompress(stored, OBJECT_BYTES_MAX + 64)
        head, _, data = whole.partition(b"\0")
        self.inflated_bytes += len(whole)
        _limit(len(data))
        return Raw(_KINDS.index(head.split()[0]), data)

    # ------------------------------------------------------------ packs

    @cached_property
    def _packs(self) -> set[bytes]:
        """The paths of the complete packs, without their suffix."""
        found = self._folder.listing([b"objects/pack"])
        sizes = {path[:-4]: node.size for path, node in found.items() if path.endswith(b".idx")}
        if sum(sizes.values()) > PACK_INDEXES_BYTES_MAX:
            raise ResultTooLarge(f"its pack indexes have over {PACK_INDEXES_BYTES_MAX} bytes")
        return {path for path in sizes if is_file(found.get(path + b".pack"))}

    def _index(self, pack: bytes) -> _PackIndex:
        if pack not in self._indexes:
            data = self._folder.read(pack + b".idx", PACK_INDEXES_BYTES_MAX)
            self._indexes[pack] = _PackIndex("", self.form, io.BytesIO(), data, len(data))
        return self._indexes[pack]

    def _place(self, name: bytes) -> tuple[bytes, int] | None:
        for pack in self._packs:
            with suppress(*_MALFORMED):
                return pack, self._index(pack).object_offset(ObjectID(name))
        return None

    def _packed(self, pack: bytes, offset: int) -> Raw:
        deltas: list[tuple[int, bytes]] = []
        while (found := self._bases.get((pack, offset))) is None:
            first, *more = _Stream(self._folder, pack, offset).read(16)
            _limit(sum(len(one) for _, one in deltas) + (first >> 7 and _number(iter(more)) << 4))
            one, _ = unpack_object(_Stream(self._folder, pack, offset).read, self.form.hash_func)
            data, base = b"".join(one.decomp_chunks), one.delta_base
            self.inflated_bytes += len(data)
            if base is None:
                found = self._bases[pack, offset] = Raw(_kind(one.pack_type_num), data)
                break
            if len(deltas) == DELTAS_MAX:
                raise ValueError("the deltas form a cycle")
            deltas.append((offset, data))
            if isinstance(base, int):
                offset -= base
            else:
                offset = self._index(pack).object_offset(ObjectID(base.hex().encode()))
        for at, delta in reversed(deltas):
            sizes = iter(delta[:32])
            _limit(max(_number(sizes), _number(sizes)))
            data = b"".join(apply_delta(found.data, delta))
            self.inflated_bytes += len(data)
            found = self._bases[pack, at] = Raw(found.kind, data)
        return found


class _Stream:
    """Reads a pack from an offset on, in blocks that the folder can cache."""

    def __init__(self, folder: Folder, pack: bytes, offset: int) -> None:
        if not 0 <= offset < 1 << 40:
            raise ValueError("an offset lies outside its pack")
        self._folder, self._path, self._offset = folder, pack + b".pack", offset

    def read(self, length: int) -> bytes:
        block, first = divmod(self._offset, _BLOCK_BYTES)
        whole = self._folder.read_range(self._path, block * _BLOCK_BYTES, _BLOCK_BYTES)
        data = whole[first : first + length]
        self._offset += len(data)
        return data + self.read(length - len(data)) if 0 < len(data) < length else data


def _kind(number: int) -> int:
    if number not in (COMMIT, TREE, BLOB, TAG):
        raise ValueError(f"{number} is no type of object")
    return number


def _number(data: Iterator[int]) -> int:
    """Decode a size of a pack, so that it can be refused before dulwich inflates it."""
    value = 0
    for place, byte in enumerate(data):
        value |= (byte & 0x7F) << 7 * place
        if not byte & 0x80:
            break
    return value


def _limit(size: int) -> None:
    if size > OBJECT_BYTES_MAX:
        raise ResultTooLarge(f"an object has over {OBJECT_BYTES_MAX} bytes")


def _loose_path(name: bytes) -> bytes:
    return b"objects/%b/%b" % (name[:2], name[2:])


def _is_same(one: Node, other: Node | None) -> bool:
    """Whether a directory looks unchanged. If it is not, the check of links misses its objects."""
    facts = (node and (node.inode, node.mtime_ns, node.entries, node.size) for node in (one, other))
    return len(set(facts)) == 1
