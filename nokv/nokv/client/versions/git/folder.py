"""The files that the parsers read."""

from __future__ import annotations

import stat
from collections.abc import Iterable
from typing import Protocol

from nokv.client.paths import decode_name
from nokv.errors import ResultTooLarge
from nokv.types.merges import Node


class Folder(Protocol):
    """A directory that does not change. Its methods block, and follow no symbolic link."""

    def find(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """Return those of the relative paths that exist."""

    def listing(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """Return the entries of some directories, by their relative paths."""

    def read_many(self, paths: Iterable[bytes], limit: int) -> dict[bytes, bytes]:
        """Return the first `limit` bytes of those paths that are regular files."""

    def read(self, path: bytes, limit: int) -> bytes:
        """Return a regular file, or else nothing. Raises ResultTooLarge above `limit` bytes."""

    def read_range(self, path: bytes, offset: int, length: int) -> bytes:
        """Return a part of a regular file."""


def read_whole(folder: Folder, path: bytes, limit: int) -> bytes:
    """Implement `Folder.read` with the other methods."""
    if any(is_file(node) and node.size > limit for node in folder.find([path]).values()):
        raise ResultTooLarge("{} has over {} bytes", decode_name(path), limit)
    return folder.read_many([path], limit).get(path, b"")


def is_file(node: Node | None) -> bool:
    """Return whether an entry is a regular file."""
    return node is not None and stat.S_ISREG(node.mode)


def is_directory(node: Node | None) -> bool:
    """Return whether an entry is a directory."""
    return node is not None and stat.S_ISDIR(node.mode)
