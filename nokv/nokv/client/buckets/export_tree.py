"""One version of the directory that an export reads, and the keys that it needs in the target."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    aclosing,
    asynccontextmanager,
)
from copy import copy
from functools import partial
from itertools import groupby
from typing import Final, Protocol

import msgspec

from nokv.client import reserved
from nokv.client.buckets.export_manifest import FOLDER, Row, Table
from nokv.client.buckets.export_results import Exported
from nokv.client.buckets.s3_urls import MANIFEST
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import SKIPPED, Entry, attr_of, file_type
from nokv.client.files import read_many
from nokv.client.files.read import EAGER_CHUNKS, fetch_map
from nokv.client.files.small_file_packs import PACKED_BYTES_MAX
from nokv.client.incomplete_mark import incomplete
from nokv.client.paths import AnyPath, child, decode_name, encode_name
from nokv.client.reads import ReadHandle
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    FileTooLarge,
    InvalidArgument,
    NotFound,
    OutsideRoot,
)
from nokv.objects.external.export_target import TARGET_BYTES_MAX, ReadBlock
from nokv.objects.interface import Data
from nokv.progress import report_count
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, MAPS_MAX, SYMLINK_HOPS_MAX
from nokv.types.shards import shard_of
from nokv.types.sources import Place, key_flaw
from nokv.types.values import At, Attr, FileType, StoredChunk

FILLED: Final = "filled"
"""As content: the directory needs no marker, and keeps one that it has."""

_KINDS: Final = {
    FileType.FIFO: "a FIFO",
    FileType.SOCKET: "a socket",
}


class Versions(Protocol):
    """The methods of `AsyncClient` that an export needs."""

    @property
    def core(self) -> Core: ...  # noqa: D102
    def at(self, snapshot: str) -> ReadHandle: ...  # noqa: D102
    def pinned(self, path: AnyPath) -> AbstractAsyncContextManager[ReadHandle]: ...  # noqa: D102


class Tree:
    """Reads a directory by the keys of its files.

    Args:
        core, options: the client, and how it reads.
        path: the directory.
        handles: a pin or snapshot by the key of its directory: "" and each placed directory.
        database: receives the tables that `walk` fills.
    """

    def __init__(
        self,
        core: Core,
        options: Options,
        path: str,
        handles: dict[str, ReadHandle],
        database: sqlite3.Connection,
    ) -> None:
        self._core, self._options = core, options
        self._path, self._handles = path, handles
        self.wanted: Final = Table(database, "wanted")
        """The files, directories and links that get objects."""
        self.skipped: Final = Table(database, "skipped")
        """The names that a bucket cannot hold, with the reason as content."""
        self._links = Table(database, "links")
        """The symbolic links, with the key of their file as content."""
        self.file_count = 0

    def path_of(self, key: str) -> str:
        """Return the path of a key."""
        return child(self._path, key.removesuffix("/")) if key else self._path

    def _handle(self, key: str) -> ReadHandle:
        tops = folders_of(key) if len(self._handles) > 1 else []
        return self._handles[next((top for top in reversed(tops) if top in self._handles), "")]

    def _file(self, key: str) -> str:
        """Return the key of the regular file that has the bytes of a wanted key."""
        return link.content if (link := self._links.get(key)) else key

    async def read_many(self, rows: Sequence[Row]) -> AsyncGenerator[tuple[Row, bytes | Exception]]:
        """Yield each row with the bytes of its file, or with its error."""
        files = [(self._file(row.key), row) for row in rows]
        for handle, group in groupby(files, lambda one: self._handle(one[0])):
            by_path: dict[AnyPath, list[Row]] = {}
            for key, row in group:
                by_path.setdefault(self.path_of(key), []).append(row)
            contents = handle.read_many(by_path, return_errors=True)
            assert isinstance(contents, AsyncGenerator)
            async with aclosing(contents):
                async for path, data in contents:
                    for row in by_path[path]:
                        yield row, data

    @asynccontextmanager
    async def blocks(self, key: str) -> AsyncIterator[ReadBlock]:
        """Open a file, and yield a function that reads its blocks without a copy."""
        key = self._file(key)
        async with self._handle(key).open(self.path_of(key)) as file:
            core = await self._core.shards.core(shard_of(file.body.at_version))
            reader = copy(await core.reader())
            reader.cache = None

            async def read(offset: int) -> Data:
                length = min(BLOCK_BYTES, file.size - offset)
                return await reader.view(await file.body.lookup(offset, length), offset, length)

            yield read

    async def walk(self, place: Place, report: Callable[[Exported], None], *, force: bool) -> None:
        """Fill `wanted` and `skipped`, and report the names that fail.

        Raises NotPermitted for an incomplete directory, unless that is forced.
        """
        wanted, views = self.wanted, set[int]()

        def leave_out(key: str, error: OSError) -> None:
            report(Exported(key, "failed", error=error))

        async def add_files(folder: str, files: list[Row]) -> None:
            async for row, error in self._identified(folder, files):
                if error is None:
                    wanted.put(row)
                    self.file_count += 1
                    report_count("listing files", self.file_count)
                else:
                    leave_out(row.key, error)

        async def add_directory(folder: str, view: int = -1) -> None:
            if not force and view not in views:
                if await self._handle(folder).is_incomplete(self.path_of(folder)):
                    raise incomplete(self.path_of(folder), "export it with --force")
                views.add(view)
            content = FOLDER
            files: list[Row] = []
            async for entry in self._handle(folder).scandir(self.path_of(folder)):
                attr = attr_of(entry)
                key = folder + entry.name + ("/" if entry.is_dir() else "")
                if (reason := _why_skipped(entry)) or entry.is_symlink():
                    if refused := _refusal(place, key, 0):  # so it has no old object either
                        report(Exported(key, "skipped", error=refused))
                    else:
                        (self.skipped if reason else self._links).put(Row(key, content=reason))
                    continue
                if refused := _refusal(place, key, attr.size):
                    leave_out(key, refused)
                    continue
                content = FILLED
                if entry.is_dir():
                    try:
                        await add_directory(key, attr.view)
                    except SKIPPED as error:
                        leave_out(key, error)
                    continue
                files.append(Row(key, attr.size, attr.sha256.hex()))
                if len(files) == MAPS_MAX:
                    await add_files(folder, files)
                    files.clear()
            await add_files(folder, files)
            if folder:
                wanted.put(Row(folder, content=content))

        await add_directory("")
        await self._add_links()

    async def _add_links(self) -> None:
        """Add each symbolic link that leads to a wanted file, and skip the others."""

        async def add(top: str, link: Row) -> None:
            path = await self._resolve(top + link.key, top)
            file = self.wanted.get(path.removeprefix(top)) if path.startswith(top) else None
            if file is None or file.key.endswith("/"):
                reason = "this symbolic link does not lead to an exported file"
                self.skipped.put(link._replace(content=reason))
            else:
                self._links.put(link._replace(content=file.key))
                above = [Row(folder, content=FILLED) for folder in folders_of(link.key)[-1:]]
                self.wanted.put(file._replace(key=link.key), *above)

        async for page in self._links.pages():
            top = await self._resolve(self._path, "") or child(self._path, "")
            await in_parallel(page, partial(add, top), self._core.config.parallel)

    async def _resolve(self, path: str, top: str) -> str:
        """Return a path without links, with a final slash for a directory; or empty if it fails.

        `top` is that result for the exported directory, once it is known. The cluster cannot
        resolve the path, because each placed directory has a pin of its own.
        """
        done, todo, hops = "/", path.split("/"), 0
        while todo and done.endswith("/") and hops <= SYMLINK_HOPS_MAX:
            name = todo.pop(0)
            step = done + name
            key = step.removeprefix(top) if top and step.startswith(top) else ""
            if name in ("", ".", ".."):
                done = done[:-1].rpartition("/")[0] + "/" if name == ".." else done
            elif key and key_flaw(key):
                return ""
            elif top.startswith(f"{step}/") or self.wanted.get(f"{key}/"):
                done = f"{step}/"
            else:
                handle, where = self._handle(key), self.path_of(key) if key else step
                try:
                    kind = file_type(await handle.lstat(where))
                except (*SKIPPED, NotFound, OutsideRoot):
                    return ""
                if kind == FileType.SYMLINK:
                    target, hops = await handle.readlink(where), hops + 1
                    done, todo = "/" if target[0] == "/" else done, target.split("/") + todo
                else:
                    done = f"{step}/" if kind == FileType.DIRECTORY else step
        return "" if todo else done

    async def _identified(
        self, folder: str, files: list[Row]
    ) -> AsyncIterator[tuple[Row, OSError | None]]:
        """Yield the files of a directory with their content, or with the error of reading it.

        Without a SHA-256, a digest of the map identifies the bytes, because objects never change
        and the map has their checksums. A generation would not: a restored volume issues it again.
        The rewrite of a pack changes maps, so a second word identifies a file that may lie in one.
        """
        handle = self._handle(folder)

        async def locate(path: AnyPath) -> tuple[At, Options]:
            at, version = await handle.locate(path)
            return at, self._options._replace(at_version=version)

        for row in files:
            if row.content:
                yield row, None
        files = [row for row in files if not row.content]
        async for group in read_many.plan(
            self._core, [self.path_of(row.key) for row in files], locate
        ):
            for position, path, found in group.files:
                row = files[position]
                digest = hashlib.sha256(f"{self._core.volume.volume} {row.size}".encode())
                stamp = ""
                try:
                    at, options = await locate(path)
                    digest.update(b" %d " % (shard := shard_of(options.at_version)))
                    if found:
                        for one in found.chunks:
                            digest.update(_encoded(one.index, one.chunk))
                            stamp = stamp or _stamp(found.attr, one.chunk)
                    core, step = await self._core.shards.core(shard), EAGER_CHUNKS * CHUNK_BYTES
                    for offset in () if found else range(0, row.size or 1, step):
                        view = await fetch_map(core, options, at, offset, step)
                        for index, chunk in view.chunks.items():
                            digest.update(_encoded(index, chunk))
                            stamp = stamp or _stamp(view.attr, chunk)
                except SKIPPED as error:
                    yield row, error
                else:
                    yield row._replace(content=f"map:{digest.hexdigest()}{stamp}"), None


@asynccontextmanager
async def tree_at(
    fs: Versions, options: Options, path: str, snapshot: str | None, database: sqlite3.Connection
) -> AsyncIterator[Tree]:
    """Yield a directory as a snapshot shows it, or else pinned on each of its shards."""
    async with AsyncExitStack() as stack:
        handles: dict[str, ReadHandle] = {}
        if snapshot is not None:
            handles[""] = fs.at(snapshot)
        else:
            handles[""] = await stack.enter_async_context(fs.pinned(path))
            for placed in await fs.core.shards.below(encode_name(path)):
                key = decode_name(placed.path).removeprefix(child(path, "")) + "/"
                handles[key] = await stack.enter_async_context(fs.pinned(placed.path))
        yield Tree(fs.core, options, path, handles, database)


def folders_of(key: str) -> list[str]:
    """Return the keys of a key's ancestors, and its own if it is a folder; the outermost first."""
    return [key[: at + 1] for at, character in enumerate(key) if character == "/"]


def _why_skipped(entry: Entry) -> str:
    """Return why a bucket cannot hold an entry; empty if it can."""
    if entry.name == MANIFEST or entry.path == f"/{reserved.NAME.decode()}":
        owner = "the manifest of an export" if entry.name == MANIFEST else "NoKV itself"
        return f"its name is reserved for {owner}"
    if entry.is_file() or entry.is_dir() or entry.is_symlink():
        return ""
    return f"a bucket cannot hold {_KINDS.get(entry.file_type, 'a device')}"


def _refusal(place: Place, key: str, size: int) -> OSError | None:
    """Return why a file or directory cannot get an object; None if it can."""
    whole = place.key_of(f"{key}x" if key.endswith("/") else key)
    # On SeaweedFS, `a\b` would replace the object `a/b`.
    backslash = "some servers turn its backslash into a slash" if "\\" in whole else ""
    if flaw := key_flaw(whole) or backslash:
        return InvalidArgument(f"its path cannot be a key, because {flaw}", hint="rename it")
    if size > TARGET_BYTES_MAX:
        return FileTooLarge("an object cannot be larger than 5 TiB", hint="split the file")
    return None


def _stamp(attr: Attr, chunk: StoredChunk) -> str:
    """Return a second word for the content of a file, if its chunk may name a pack."""
    small = (e for e in chunk.extents if e.object >= 0 and e.length <= PACKED_BYTES_MAX)
    if all(chunk.objects[e.object].chunk or chunk.objects[e.object].block for e in small):
        return ""
    return f" file:{attr.inode}:{attr.generation}:{attr.ctime_ns}"


def _encoded(index: int, chunk: StoredChunk) -> bytes:
    """Return the fields of a chunk record that decide its bytes."""
    extents = [(e.offset, e.length, e.object, e.object_offset, e.data) for e in chunk.extents]
    return msgspec.msgpack.encode((index, chunk.objects, extents))
