"""Reads the names, listings and maps of a snapshot, and keeps them in `DirectoryCache`.

All reads run as root, because the kernel checks the permissions.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from nokv.errors import NotFound, SnapshotGone
from nokv.types.formats import MAPS_FORMAT
from nokv.types.limits import CHUNK_BYTES, MAPS_MAX
from nokv.types.reads import (
    UNCOUNTED,
    AttrReply,
    BodyMap,
    BodyMapReply,
    BodyMaps,
    BodyMapsReply,
    BytesReply,
    DirEntry,
    GetAttr,
    GetXattr,
    Lookup,
    Read,
    ReadLink,
)
from nokv.types.values import At, Attr, FileType, StoredChunk
from nokv_fuse.cluster import MAP_BYTES, ROOT, Requests, ignore_error
from nokv_fuse.metadata.directory_cache import HOLE, WINDOW, DirectoryCache, Page, entry_of
from nokv_fuse.metadata.listing import PAGE_PLUS, read_pages
from nokv_fuse.metadata.lookup import Lookups
from nokv_fuse.metadata.nodes import Node, Nodes
from nokv_fuse.values import Who

T = TypeVar("T")

LOADS_MAX: Final = 4
"""Directories that are read in the background at the same time."""

IN_ORDER: Final = 10
"""Names in order after which a page is read. A page lacks the maps, so it would cost a shuffled
reader a second request. Ten random names are in order once in 3,600,000 times."""

_START: Final = ((0, b""),)


class SnapshotMetadata:
    """The metadata of a snapshot. Each method that does not wait returns None if it is unknown.

    Args:
        directories: the memory.
        ended: called when a read finds that the snapshot was deleted or has expired.
    """

    def __init__(
        self,
        requests: Requests,
        nodes: Nodes,
        lookups: Lookups,
        directories: DirectoryCache,
        ended: Callable[[], None],
    ) -> None:
        self._requests = requests
        self.nodes = nodes
        self._lookups = lookups
        self._directories = directories
        self._ended = ended
        self._root: DirEntry | None = None
        self._loads: set[asyncio.Task[None]] = set()

    async def read(self, request: Read, kind: type[T]) -> T:
        """Ask the cluster."""
        try:
            return await self._requests.read(request, kind)
        except SnapshotGone:
            self._ended()
            raise

    def close(self) -> None:
        """End the reads in the background."""
        for task in self._loads:
            task.cancel()

    def _parent(self, node: Node) -> Node:
        """Return the directory with which an inode is kept: the root, if it has no name."""
        return (node.name and self.nodes.known(node.name[0])) or self.nodes.root

    # ------------------------------------------------------------ names and attributes

    def named(self, directory: Node, name: bytes) -> DirEntry | None:
        """Return the cached entry of a name."""
        found = self._directories.entry(directory.at, name)
        return None if found is None or found.hole_bytes == UNCOUNTED else found

    def is_absent(self, directory: Node, name: bytes) -> bool:
        """Return whether the cluster has answered that a name is absent."""
        return self._directories.is_absent(directory.at, name)

    async def look_up(self, who: Who, directory: Node, name: bytes) -> DirEntry:
        """Read the entry of a name, with the map of a small file.

        A listing does not answer for the names that it lacks. So programs get ESTALE for each new
        name after the snapshot has ended.
        """
        at, reply = directory.at, None
        if not self._directories.has_room(directory.children):
            reply = await self._lookups.scan(who, ROOT, directory, at, name, IN_ORDER)
        if reply is None:
            map_bytes = MAP_BYTES if self._has_maps else 0
            try:
                reply = await self.read(Lookup(at, name, map_bytes=map_bytes), AttrReply)
            except NotFound:
                self._directories.keep_name(at, name, None)
                raise
        found = entry_of(name, reply)
        self._directories.keep_name(at, name, found)
        if reply.chunks is not None:
            self._directories.keep_map(at, reply.attr, reply.chunks)
            if self._directories.entry(at, name) is None:  # the map has displaced its directory
                self._directories.keep_name(at, name, found)
        self._missed(directory)
        return found

    def inode(self, node: Node) -> DirEntry | None:
        """Return the attributes of an inode."""
        if node is self.nodes.root:
            return self._root
        directory = node.name and self.nodes.known(node.name[0])
        return self.named(directory, node.name[1]) if node.name and directory else None

    async def read_inode(self, who: Who, node: Node) -> DirEntry:
        """Return the attributes of an inode, from the cluster if they are not cached."""
        if (found := self.inode(node)) is not None:
            return found
        if node.name and (directory := self.nodes.known(node.name[0])):
            return await self.look_up(who, directory, node.name[1])
        reply = await self.read(GetAttr(node.at), AttrReply)
        found = entry_of(b"", reply)
        if node is self.nodes.root:
            self._root, node.children = found, reply.attr.children
        return found

    def value(self, node: Node, name: bytes = b"") -> bytes | None:
        """Return an ACL, or without a name the target of a link."""
        return self._directories.value(self._parent(node).at, node.at, name)

    async def read_value(self, node: Node, name: bytes = b"") -> bytes:
        """Return an ACL or a link's target, from the cluster if it is not cached."""
        if (data := self.value(node, name)) is None:
            request = GetXattr(node.at, name) if name else ReadLink(node.at)
            data = (await self.read(request, BytesReply)).data
            self._directories.keep_value(self._parent(node).at, node.at, name, data)
        return data

    # ------------------------------------------------------------ listings

    def listed(self, directory: Node, position: int) -> Iterator[DirEntry] | None:
        """Return the next entries from a position of the listing on; none at its end."""
        while True:
            start, _ = _page_start(directory, position)
            page = self._directories.page(directory.at, start)
            if page is None:
                return None
            if position < start + len(page.encoded) or page.after is None:
                return page.entries(position - start)
            _add_page_start(directory, start, page)

    async def read_listed(self, directory: Node, position: int) -> Iterator[DirEntry]:
        """Return the entries from a position on, from the cluster if they are not cached."""
        while (found := self.listed(directory, position)) is None:
            start, after = _page_start(directory, position)
            async for page in read_pages(self.read, directory.at, after):
                if page.entries or not page.more:
                    self._directories.keep_page(directory.at, start, page)
                    break
        return found

    # ------------------------------------------------------------ maps

    def chunk(self, node: Node, attr: Attr, index: int) -> StoredChunk | None:
        """Return a part of a file's map."""
        return self._directories.chunk(self._parent(node).at, attr, index)

    async def read_chunk(self, node: Node, attr: Attr, index: int) -> StoredChunk:
        """Return a part of a file's map, from the cluster if it is not cached."""
        if (found := self.chunk(node, attr, index)) is not None:
            return found
        directory = self._parent(node)
        request = BodyMap(node.at, index * CHUNK_BYTES, WINDOW * CHUNK_BYTES)
        reply = await self.read(request, BodyMapReply)
        self._directories.keep_map(directory.at, attr, reply.chunks, index, reply.next_chunk)
        if not index:
            self._missed(directory)
        return next((one.chunk for one in reply.chunks if one.index == index), HOLE)

    # ------------------------------------------------------------ whole directories

    @property
    def _has_maps(self) -> bool:
        return self._requests.core.router.format >= MAPS_FORMAT

    def _missed(self, directory: Node) -> None:
        may_read = len(self._loads) < LOADS_MAX
        if self._directories.missed(directory.at, directory.children, may_read=may_read):
            task = asyncio.get_running_loop().create_task(self._load(directory))
            self._loads.add(task)
            task.add_done_callback(self._loads.discard)
            task.add_done_callback(ignore_error)

    async def _load(self, directory: Node) -> None:
        """Read a directory, and the maps of its files of one chunk, while there is room."""
        at, directories, position = directory.at, self._directories, 0
        while directories.has_room(PAGE_PLUS) and (
            page := [*await self.read_listed(directory, position)]
        ):
            position += len(page)
            files = [
                At(one.view, one.inode)
                for one in page
                if one.attr and one.file_type == FileType.REGULAR
                if 0 < one.attr.size <= CHUNK_BYTES and directories.chunk(at, one.attr, 0) is None
            ]
            while files and self._has_maps and directories.has_room(PAGE_PLUS):
                reply = await self.read(BodyMaps(tuple(files[:MAPS_MAX])), BodyMapsReply)
                del files[: len(reply.maps)]
                for found in filter(None, reply.maps):
                    directories.keep_map(at, found.attr, found.chunks, 0, found.next_chunk)


def _page_start(directory: Node, position: int) -> tuple[int, bytes]:
    """Return the last known beginning of a page up to a position, and the name before it."""
    page_starts = directory.page_starts or _START
    return page_starts[bisect_right(page_starts, position, key=lambda start: start[0]) - 1]


def _add_page_start(directory: Node, start: int, page: Page) -> None:
    """Note where the page after this one begins."""
    assert page.after is not None
    directory.page_starts = sorted(
        [*(directory.page_starts or _START), (start + len(page.encoded), page.after)]
    )
