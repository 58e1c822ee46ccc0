"""Let git's parsers read a directory of this machine."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from nokv.client.trees.local_files import attr_of
from nokv.client.versions.fetching.stored_folder import node_of
from nokv.client.versions.git import layout
from nokv.client.versions.git.folder import is_directory, is_file, read_whole
from nokv.types.merges import Node


class Vanished(Exception):
    """A file of the object store was listed, and git has repacked it since."""


class LocalFolder:
    """A `Folder` that lists each directory once. Raises Vanished; other lost files are empty."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self._prefix = bytes(top) + b"/"
        self._listings: dict[bytes, dict[bytes, Node]] = {}

    def below(self, path: bytes) -> LocalFolder:
        """Return a directory."""
        return LocalFolder(self.top / os.fsdecode(path))

    def find(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        return {
            one: node for one in paths if (node := self._list(one.rpartition(b"/")[0]).get(one))
        }

    def listing(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        return {path: node for one in sorted(paths) for path, node in self._list(one).items()}

    def _list(self, path: bytes) -> dict[bytes, Node]:
        if path not in self._listings:
            found = self._listings[path] = {}
            for child in self._children(path):
                with suppress(FileNotFoundError):
                    node = node_of(attr_of(os.lstat(self._prefix + child)))
                    found[child] = replace(node, entries=int(stat.S_ISDIR(node.mode)))
        return self._listings[path]

    def _children(self, path: bytes) -> list[bytes]:
        with suppress(FileNotFoundError, NotADirectoryError):
            if not path or is_directory(self.find([path]).get(path)):
                names = os.listdir(self._prefix + path)  # noqa: PTH208 - bytes
                return [path + b"/" + name if path else name for name in names]
        return []

    def read_many(self, paths: Iterable[bytes], limit: int) -> dict[bytes, bytes]:
        """See `Folder`."""
        found = self.find(paths).items()
        return {path: self.read_range(path, 0, limit) for path, node in found if is_file(node)}

    def read(self, path: bytes, limit: int) -> bytes:
        """See `Folder`."""
        return read_whole(self, path, limit)

    def read_range(self, path: bytes, offset: int, length: int) -> bytes:
        """See `Folder`."""
        with suppress(FileNotFoundError), open(self._prefix + path, "rb") as file:
            file.seek(offset)
            return file.read(min(length, os.fstat(file.fileno()).st_size))
        if layout.is_store(path):
            raise Vanished
        return b""
