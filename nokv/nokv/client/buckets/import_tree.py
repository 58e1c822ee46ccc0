"""Make a tree equal to the listing of a bucket."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from nokv.client.buckets import import_inventory
from nokv.client.buckets.import_inventory import Inventory
from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import decode_name
from nokv.errors import InvalidArgument, NotFound
from nokv.paging import Pages
from nokv.types.commands import Atomic, InnerOp, Mkdir, RemoveTree, Unlink
from nokv.types.limits import IMPORT_BYTES_MAX
from nokv.types.merges import ListNodes, NodesReply
from nokv.types.sources import Import, ImportedFile, Source, map_bytes
from nokv.types.values import At

FILE_MODE: Final = 0o644
DIRECTORY_MODE: Final = 0o755

COMMAND_BYTES: Final = 512 * 1024
"""Keeps a command short, so that other commands wait little: about 2,000 files with short keys."""

_OP_BYTES: Final = 256
_NAME_BYTES: Final = 64
"""The bytes that are counted for an operation, and for each name of its path."""


class Totals(NamedTuple):
    """The totals of a bucket's listing."""

    files: int
    bytes: int
    directories: int
    invalid: int
    """Keys that were skipped."""


class Filler:
    """Lists a source, and then brings a tree up to date.

    Args:
        on_invalid: receives the key and the reason of each object that cannot be imported.
        on_step: receives the name of a step, the objects that are done, and their total or 0.
    """

    def __init__(
        self,
        source: Source,
        on_invalid: Callable[[str, str], object],
        on_step: Callable[[str, int, int], object],
    ) -> None:
        self._source = source
        self._on_invalid = on_invalid
        self._on_step = on_step
        self._inventory = Inventory(source.place.number)

    async def list(self, *, skip_invalid: bool) -> Totals:
        """Read the whole listing.

        Raises:
            InvalidArgument: an object cannot be imported, and `skip_invalid` is False.
            NotFound: no object is a file.
            ObjectStoreError: the bucket cannot be listed.
        """
        from nokv.objects.external.listing import Lister  # botocore takes half a second

        lister = await asyncio.to_thread(Lister, self._source)
        listed, invalid, first = 0, 0, ""

        def refuse(key: str, reason: str) -> None:
            nonlocal invalid, first
            key = self._source.place.key_of(key)
            invalid, first = invalid + 1, first or f"{key!r}: {reason}"
            self._on_invalid(key, reason)

        pages = ((len(page), self._inventory.add(page)) for page in lister.pages())
        async for count, refused in _in_threads(pages):
            listed += count
            self._on_step("listing", listed, 0)
            for key, reason in refused:
                refuse(key, reason)
        async for rows in _in_threads(self._inventory.pages(import_inventory.CLASHES)):
            for (key,) in rows:
                refuse(key, "it is both a file and a directory")
        if invalid and not skip_invalid:
            message = f"cannot import {first}"
            if invalid > 1:
                message += f", and {invalid - 1} more"
            raise InvalidArgument(message, hint="import the others with --skip-invalid")
        await asyncio.to_thread(self._inventory.drop_clashes)
        ([totals],) = [
            rows async for rows in _in_threads(self._inventory.pages(import_inventory.TOTALS))
        ]
        if not totals[0]:  # a refresh would remove all files
            raise no_objects(self._source)
        return Totals._make((*totals[1:], invalid))

    async def load(self, core: Core, options: Options, tree: At) -> None:
        """Read the tree of an earlier import, at the version of `options`. Call `list` first."""
        following: tuple[str, int] | None = ("", tree.inode)
        count = 0

        async def read(inode: int, after: bytes) -> NodesReply:
            request = ListNodes(tree, options.at_version, inode, after)
            return await query(core, options, request, NodesReply)

        while following is not None:
            path, inode = following
            async for page in Pages(partial(read, inode), b""):
                entries = [
                    (decode_name(name), one.inode * stat.S_ISDIR(one.mode), one.imported)
                    for one in page.nodes
                    for directory, name in one.names
                    if directory == inode
                ]
                self._inventory.add_old(path, entries)
                count += len(entries)
                self._on_step("comparing", count, 0)
            following = self._inventory.next_old()

    async def fill(
        self, core: Core, options: Options, tree: At, total: int, check: Callable[[], None]
    ) -> None:
        """Change the tree, with many commands. `check` runs before each."""
        done = 0
        async for ops, _ in _in_threads(_batches(self._operations(tree, core.config.umask))):
            check()
            await core.propose(Atomic(ops), (), options.deadline_s, options.caller, local=True)
            done += sum(len(op.files) for op in ops if isinstance(op, Import))
            self._on_step("importing", done, total)

    def _operations(self, tree: At, umask: int) -> Iterator[tuple[InnerOp, int]]:
        """Yield each operation, with the bytes that it counts for."""

        def at(directory: str) -> tuple[At, int]:
            path = tuple(directory.encode().split(b"/")) if directory else ()
            return At(tree.view, tree.inode, path), _OP_BYTES + len(directory) + _NAME_BYTES * len(
                path
            )

        for rows in self._inventory.pages(import_inventory.REMOVED):
            for directory, name, is_directory in rows:
                parent, n_bytes = at(directory)
                yield (RemoveTree if is_directory else Unlink)(parent, name.encode()), n_bytes
        for rows in self._inventory.pages(import_inventory.NEW_DIRECTORIES):
            for directory, name in rows:
                parent, n_bytes = at(directory)
                yield Mkdir(parent, name.encode(), DIRECTORY_MODE, umask), n_bytes
        source = self._source.place.number
        for rows in self._inventory.pages(import_inventory.NEW_FILES):
            for directory, some in groupby(rows, itemgetter(0)):
                parent, n_bytes = at(directory)
                files = (ImportedFile(*row[1:]) for row in some)
                costs = ((one, _cost(directory, one)) for one in files)
                for batch, cost in _batches(costs):
                    yield Import(parent, source, directory, batch, FILE_MODE, umask), n_bytes + cost


def no_objects(source: Source) -> NotFound:
    """Return the error for a prefix without objects."""
    hint = "nothing was changed; the URL must be a prefix with objects below it"
    return NotFound("{} has no files", source.url + "/", hint=hint)


def _cost(directory: str, file: ImportedFile) -> int:
    """Return at least what a file takes in the command, and in the state."""
    key = f"{directory}/{file.name}"
    least = _NAME_BYTES + 4 * len(file.name) + len(file.etag + file.version)
    return min(IMPORT_BYTES_MAX, max(least, _NAME_BYTES + map_bytes(key, file)))


def _batches[T](items: Iterator[tuple[T, int]]) -> Iterator[tuple[tuple[T, ...], int]]:
    """Yield groups of up to COMMAND_BYTES, or of one larger item, with their bytes."""
    batch, total = list[T](), 0
    for item, n_bytes in items:
        if batch and total + n_bytes > COMMAND_BYTES:
            yield tuple(batch), total
            batch, total = [], 0
        batch.append(item)
        total += n_bytes
    if batch:
        yield tuple(batch), total


async def _in_threads[T](items: Iterator[T]) -> AsyncIterator[T]:
    """Yield the items of an iterator that blocks, while the event loop renews the session."""
    while (item := await asyncio.to_thread(next, items, None)) is not None:
        yield item
