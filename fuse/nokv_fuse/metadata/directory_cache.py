"""Caches the names, listings and maps of directories that are delegated, or in a snapshot.

Everything belongs to one directory, and leaves the memory with it, least recently used first.
Values are kept encoded, so their size is known and they are no work for the garbage collector.
These are step functions without clock, loop or requests.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import AttrReply, ChunkAt, DirEntry, DirPage
from nokv.types.values import At, Attr, StoredChunk

ITEM_BYTES: Final = 200
"""Python's overhead for a name or a chunk record."""

DIRECTORY_BYTES: Final = 1000
"""The same for a directory."""

FILE_BYTES: Final = 1000
"""The expected memory for the name, the attributes and the map of a file."""

MISSES_MIN: Final = 2
ENTRIES_PER_MISS: Final = 16
"""A whole directory is read after one miss for so many of its entries. Each of a thousand machines
reads few files of a directory, and a listing would cost more than their lookups."""

WINDOW: Final = 64
"""The chunks of a map that are read at a time: 4 GiB of a file."""

HOLE: Final = StoredChunk((), ())

_ATTRIBUTES: Final = b"/"
_Part = tuple[int, int, int | bytes]

_encode_into = msgpack.Encoder().encode_into
_decode_entry = msgpack.Decoder(DirEntry).decode
_decode_reply = msgpack.Decoder(AttrReply).decode
_decode_chunk = msgpack.Decoder(StoredChunk).decode


class Page(NamedTuple):
    """A part of a listing."""

    encoded: tuple[bytes, ...]
    after: bytes | None
    """Where the next page begins; None for the last one."""

    def entries(self, start: int) -> Iterator[DirEntry]:
        """Return the entries from an index on."""
        return map(_decode_entry, self.encoded[start:])


class _Directory(Struct, gc=False):
    names: dict[bytes, bytes] = {}
    """Each `DirEntry`; empty if the name is absent."""
    pages: dict[int, Page] = {}
    """By the position of the first name."""
    contents: dict[_Part, bytes] = {}
    """By view and inode of an entry, and then the index of a chunk or the name of a value."""
    order: list[bytes] | None = None
    """All names, once each of them is in `names`."""
    n_bytes: int = 0
    misses: int = 0
    is_requested: bool = False


_UNKNOWN: Final = _Directory()


class DirectoryCache:
    """Remembers the replies about directories, within a limit for bytes.

    The newest entry always remains, even if it exceeds the limit.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes: Final = limit_bytes
        self.n_bytes = 0
        self._directories: OrderedDict[At, _Directory] = OrderedDict()

    def _use(self, at: At) -> _Directory:
        found = self._directories.get(at)
        if found is None:
            return _UNKNOWN
        self._directories.move_to_end(at)
        return found

    def _grow(self, at: At, n_bytes: int) -> _Directory:
        """Return a directory with room for more bytes. If it alone is too large, it is emptied."""
        directories = self._directories
        self._use(at)
        while directories and self.n_bytes + n_bytes + DIRECTORY_BYTES > self.limit_bytes:
            self.n_bytes -= directories.popitem(last=False)[1].n_bytes
        if at not in directories:
            directories[at] = _Directory()
            n_bytes += DIRECTORY_BYTES
        directories[at].n_bytes += n_bytes
        self.n_bytes += n_bytes
        return directories[at]

    def _shrink(self, directory: _Directory, n_bytes: int) -> None:
        directory.n_bytes -= n_bytes
        self.n_bytes -= n_bytes

    def drop(self, at: At) -> None:
        """Forget everything about a directory."""
        self.n_bytes -= self._directories.pop(at, _UNKNOWN).n_bytes

    # ------------------------------------------------------------ names

    def entry(self, at: At, name: bytes) -> DirEntry | None:
        """Return the entry of a name; None if it is absent or unknown."""
        data = self._use(at).names.get(name)
        return _decode_entry(data) if data else None

    def is_absent(self, at: At, name: bytes) -> bool:
        """Return whether the cluster has answered that a name does not exist."""
        return self._use(at).names.get(name) == b""

    def keep_name(self, at: At, name: bytes, entry: DirEntry | None) -> None:
        """Cache the entry of a name; None if the name is absent."""
        data = b"" if entry is None else _encode(entry)
        if self._use(at).names.get(name) == data:
            return
        n_bytes = ITEM_BYTES + len(name)
        directory = self._grow(at, n_bytes + len(data))
        if (old := directory.names.get(name)) is not None:
            self._shrink(directory, n_bytes + len(old))
        directory.names[name] = data
        if (order := directory.order) is not None:
            index = bisect_left(order, name)
            order[index : index + bool(old)] = [name] if data else []
            if not data:  # the list shows that it is absent
                del directory.names[name]
                self._shrink(directory, n_bytes)

    def order(self, at: At) -> list[bytes] | None:
        """Return all names of a directory, if `entry` knows each."""
        return self._use(at).order

    def begin_order(self, at: At) -> None:
        """Note that `keep_name` will get each name of a directory."""
        self._grow(at, 0).is_requested = True

    def end_order(self, at: At) -> None:
        """Note that it has got them all, unless some have left the memory already."""
        if (directory := self._use(at)).is_requested:
            directory.order = sorted(name for name, data in directory.names.items() if data)

    def page(self, at: At, position: int) -> Page | None:
        """Return the page that begins at a position of the listing."""
        return self._use(at).pages.get(position)

    def keep_page(self, at: At, position: int, page: DirPage) -> None:
        """Keep a page with attributes."""
        if position in self._use(at).pages:
            return
        names = {one.name: _encode(one) for one in page.entries}
        n_bytes = sum([ITEM_BYTES + len(name) + len(data) for name, data in names.items()])
        directory = self._grow(at, ITEM_BYTES + n_bytes)
        directory.names |= names
        directory.pages[position] = Page(tuple(names.values()), page.after if page.more else None)

    # ------------------------------------------------------------ contents

    def chunk(self, at: At, attr: Attr, index: int) -> StoredChunk | None:
        """Return a part of the map of a file in a directory."""
        data = self._use(at).contents.get((attr.view, attr.inode, index))
        return None if data is None else _decode_chunk(data)

    def whole_map(self, at: At, attr: Attr) -> dict[int, StoredChunk] | None:
        """Return all chunks of a file, if each is known."""
        known, chunks = self._use(at).contents, {}
        for index in range(-(-attr.size // CHUNK_BYTES)):
            if (data := known.get((attr.view, attr.inode, index))) is None:
                return None
            if (chunk := _decode_chunk(data)).extents:
                chunks[index] = chunk
        return chunks

    def keep_map(
        self, at: At, attr: Attr, chunks: Iterable[ChunkAt], first: int = 0, end: int = 0
    ) -> None:
        """Keep the first WINDOW of the chunks from `first` to `end`; 0: to the end of the file."""
        found, known = {one.index: one.chunk for one in chunks}, self._use(at).contents
        end = min(end or -(-attr.size // CHUNK_BYTES), first + WINDOW)
        keys = [(attr.view, attr.inode, index) for index in range(first, end)]
        if not all(key in known for key in keys):
            new = {key: _encode(found.get(key[2], HOLE)) for key in keys}
            n_bytes = sum([ITEM_BYTES + len(data) for data in new.values()])
            self._grow(at, n_bytes).contents.update(new.items())

    def value(self, at: At, inode: At, name: bytes) -> bytes | None:
        """Return an ACL of an entry, or for an empty name the target of a link."""
        return self._use(at).contents.get((inode.view, inode.inode, name))

    def keep_value(self, at: At, inode: At, name: bytes, data: bytes) -> None:
        """Cache an ACL or the target of a link."""
        self._keep(at, (inode.view, inode.inode, name), data)

    def attributes(self, at: At, inode: Attr | DirEntry) -> AttrReply | None:
        """Return what `keep_attributes` has got for an entry."""
        data = self._use(at).contents.get((inode.view, inode.inode, _ATTRIBUTES))
        return None if data is None else _decode_reply(data)

    def keep_attributes(self, at: At, attr: Attr, hole_bytes: int) -> None:
        """Cache the attributes of a file apart from its name, so that they can leave alone."""
        data = _encode(AttrReply(attr, hole_bytes=hole_bytes))
        self._keep(at, (attr.view, attr.inode, _ATTRIBUTES), data)

    def drop_inode(self, at: At, inode: At | DirEntry) -> None:
        """Forget the attributes of an entry, its target, and the map that begins at its start."""
        directory = self._use(at)
        for part in (_ATTRIBUTES, b""):
            self._pop(directory, (inode.view, inode.inode, part))
        index = 0
        while self._pop(directory, (inode.view, inode.inode, index)):
            index += 1

    def _keep(self, at: At, key: _Part, data: bytes) -> None:
        self._pop(self._use(at), key)
        self._grow(at, ITEM_BYTES + len(data)).contents[key] = data

    def _pop(self, directory: _Directory, key: _Part) -> bool:
        if (data := directory.contents.pop(key, None)) is not None:
            self._shrink(directory, ITEM_BYTES + len(data))
        return data is not None

    # ------------------------------------------------------------ whole directories

    def has_room(self, files: int) -> bool:
        """Return whether so many files would probably displace nothing."""
        return self.n_bytes + files * FILE_BYTES <= self.limit_bytes

    def missed(self, at: At, entries: int, *, may_read: bool) -> bool:
        """Count a read for one name or map. Return True, once, to read the whole directory."""
        directory = self._grow(at, 0)
        directory.misses += 1
        if directory.misses < max(MISSES_MIN, entries / ENTRIES_PER_MISS):
            return False
        if directory.is_requested or not may_read or not self.has_room(entries):
            return False
        directory.is_requested = True
        return True


def entry_of(name: bytes, reply: AttrReply) -> DirEntry:
    """Return the reply to a lookup as a listing would show it."""
    attr = reply.attr
    return DirEntry(name, attr.inode, attr.mode >> 12, attr.view, attr, 0, 0, reply.hole_bytes)


def _encode(value: Struct) -> bytes:
    """Return bytes without the spare room that `encode` leaves behind them."""
    buffer = bytearray()
    _encode_into(value, buffer)
    return bytes(buffer)
