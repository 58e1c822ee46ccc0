"""Let git's parsers read a directory of a snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dulwich.lru_cache import LRUSizeCache

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import read_at
from nokv.client.versions.git.folder import Folder, is_directory, is_file, read_whole
from nokv.client.versions.merging.loading import PARALLEL
from nokv.client.versions.merging.repositories.reading import CACHE_BYTES, Reading
from nokv.concurrency.tasks import in_parallel
from nokv.errors import ResultTooLarge
from nokv.paging import Pages
from nokv.types.merges import Node
from nokv.types.reads import BytesReply, DirPage, ReadDir, ReadLink
from nokv.types.values import At, Attr

ENTRIES_MAX: Final = 1_000_000

Trees = tuple["StoredFolder", "StoredFolder", Folder]
"""The copy when it began, the copy now, and the original."""


class StoredFolder:
    """A `Folder` at `options.at_version`. `entries` and `size` count nothing further below."""

    def __init__(self, reading: Reading, core: Core, options: Options, top: At | None) -> None:
        self._reading, self._core, self._options = reading, core, options
        self.addresses: dict[bytes, At] = {} if top is None else {b"": top}
        """Of the paths that were found."""
        self._listings: dict[bytes, dict[bytes, Node]] = {} if top else {b"": {}}
        self._contents: LRUSizeCache[tuple[bytes, int, int], bytes] = LRUSizeCache(
            CACHE_BYTES, compute_size=lambda data: 200 + len(data)
        )

    def below(self, path: bytes) -> StoredFolder:
        """Return a directory; an empty one if the path is something else."""
        top = self.addresses[path] if is_directory(self.find([path]).get(path)) else None
        return StoredFolder(self._reading, self._core, self._options, top)

    def find(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        above = {path: path.rpartition(b"/")[0] for path in paths}
        self._load(set(above.values()))
        return {path: node for path, at in above.items() if (node := self._listings[at].get(path))}

    def listing(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        self._load(wanted := set(paths))
        return {path: node for one in sorted(wanted) for path, node in self._listings[one].items()}

    def _load(self, paths: set[bytes]) -> None:
        levels: dict[int, set[bytes]] = {}
        for path in (one for one in paths if one not in self._listings):
            names = path.split(b"/") if path else []
            for depth in range(len(names) + 1):
                levels.setdefault(depth, set()).add(b"/".join(names[:depth]))
        for level in levels.values():
            if missing := [one for one in level if one not in self._listings]:
                self._reading.wait(in_parallel(missing, self._list, PARALLEL))

    async def _list(self, path: bytes) -> None:
        async def read(after: bytes) -> DirPage:
            version = self._options.at_version
            request = ReadDir(self.addresses[path], after, plus=True, at_version=version)
            return await query(self._core, self._options, request, DirPage)

        found = {}
        if not path or is_directory(self._listings[path.rpartition(b"/")[0]].get(path)):
            async for page in Pages(read, b""):
                if len(self.addresses) > ENTRIES_MAX:
                    raise ResultTooLarge(f"its directories have over {ENTRIES_MAX} entries")
                for one in page.entries:
                    assert one.attr is not None, "a listing with attributes has them"
                    child = path + b"/" + one.name if path else one.name
                    found[child] = node_of(one.attr)
                    self.addresses[child] = At(one.attr.view, one.attr.inode, follow=False)
        self._listings[path] = found

    def read_many(self, paths: Iterable[bytes], limit: int, offset: int = 0) -> dict[bytes, bytes]:
        """See `Folder`."""
        files = self.find(paths).items()
        keys = [(path, offset, min(limit, node.size)) for path, node in files if is_file(node)]
        found = {key[0]: self._contents.get(key) or b"" for key in keys}

        async def read(key: tuple[bytes, int, int]) -> None:
            _, data = await read_at(self._core, self._options, self.addresses[key[0]], *key[1:])
            found[key[0]] = self._contents[key] = data

        if missed := [key for key in keys if key[2] and not found[key[0]]]:
            self._reading.wait(in_parallel(missed, read, 2 * PARALLEL))
        return found

    def read(self, path: bytes, limit: int) -> bytes:
        """See `Folder`."""
        return read_whole(self, path, limit)

    def read_range(self, path: bytes, offset: int, length: int) -> bytes:
        """See `Folder`."""
        return self.read_many([path], length, offset)[path]

    def read_link(self, path: bytes) -> bytes:
        """Return the target of a symbolic link that was found."""
        request = ReadLink(self.addresses[path], self._options.at_version)
        return self._reading.wait(query(self._core, self._options, request, BytesReply)).data


def node_of(attr: Attr) -> Node:
    """Return attributes in the form that a `Folder` has."""
    return Node(
        attr.inode, (), attr.mode, attr.uid, attr.gid, attr.flags, (b"", b""), (), attr.size,
        attr.generation, b"", b"", attr.rdev, attr.mtime_ns, attr.children, 0,
    )  # fmt: skip
