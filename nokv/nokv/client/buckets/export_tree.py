"""One version of the directory that an export reads, and the keys that it needs in the target."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from copy import copy
from itertools import groupby
from typing import Final, Protocol

import msgspec

from nokv.client import reserved
from nokv.client.buckets.export_manifest import FOLDER, Row, Table
from nokv.client.buckets.export_results import Exported
from nokv.client.buckets.places import MANIFEST
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import SKIPPED, Entry
from nokv.client.files import many
from nokv.client.files.bodies import EAGER_CHUNKS, fetch_map
from nokv.client.paths import AnyPath, child, decode_name, encode_name
from nokv.client.reads import ReadHandle
from nokv.errors import FileTooLarge, InvalidArgument, NotSupported
from nokv.objects.port import Data
from nokv.objects.target import TARGET_BYTES_MAX, ReadBlock
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, MAPS_MAX
from nokv.types.shards import shard_of
from nokv.types.sources import Place, key_flaw
from nokv.types.values import At, FileType, StoredChunk

LEFT_OUT: Final = "left out"
"""As content: the file or directory could not be read, so its objects must remain."""
FILLED: Final = "filled"
"""As content: the directory needs no marker, and keeps one that it has."""

_KINDS: Final = {
    FileType.SYMLINK: "a symbolic link",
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
    """

    def __init__(
        self, core: Core, options: Options, path: str, handles: dict[str, ReadHandle]
    ) -> None:
        self._core, self._options = core, options
        self._path, self._handles = path, handles

    def path_of(self, key: str) -> str:
        """Return the path of a key."""
        return child(self._path, key.removesuffix("/")) if key else self._path

    def _handle(self, key: str) -> ReadHandle:
        tops = folders_of(key) if len(self._handles) > 1 else []
        return self._handles[next((top for top in reversed(tops) if top in self._handles), "")]

    async def read_many(
        self, rows: Sequence[Row]
    ) -> AsyncGenerator[tuple[Row, bytes | Exception], None]:
        """Yield each row with the bytes of its file, or with its error."""
        for handle, group in groupby(rows, lambda row: self._handle(row.key)):
            by_path: dict[AnyPath, Row] = {self.path_of(row.key): row for row in group}
            contents = handle.read_many(by_path, return_errors=True)
            assert isinstance(contents, AsyncGenerator)
            async with aclosing(contents):
                async for path, data in contents:
                    yield by_path[path], data

    @asynccontextmanager
    async def blocks(self, key: str) -> AsyncIterator[ReadBlock]:
        """Open a file, and yield a function that reads its blocks without a copy."""
        async with self._handle(key).open(self.path_of(key)) as file:
            core = await self._core.shards.core(shard_of(file.body.at_version))
            reader = copy(await core.reader())
            reader.cache = None

            async def read(offset: int) -> Data:
                length = min(BLOCK_BYTES, file.size - offset)
                return await reader.view(await file.body.lookup(offset, length), offset, length)

            yield read

    async def walk(self, place: Place, wanted: Table, report: Callable[[Exported], None]) -> None:
        """Add a row for each file and directory to `wanted`. Report all that is left out."""

        def leave_out(key: str, error: OSError) -> None:
            wanted.put(Row(key, content=LEFT_OUT))
            report(Exported(key, "failed", error=error))

        async def add_files(folder: str, files: list[Row]) -> None:
            async for row, error in self._identified(folder, files):
                if error is None:
                    wanted.put(row)
                else:
                    leave_out(row.key, error)

        async def add_directory(folder: str) -> None:
            content = FOLDER
            files: list[Row] = []
            async for entry in self._handle(folder).scandir(self.path_of(folder)):
                assert entry.attr is not None
                key = folder + entry.name + "/" * entry.is_dir()
                if refused := _refusal(place, key, entry):
                    report(refused)
                    continue
                content = FILLED
                if entry.is_dir():
                    try:
                        await add_directory(key)
                    except SKIPPED as error:
                        leave_out(key, error)
                    continue
                files.append(Row(key, entry.attr.size, entry.attr.sha256.hex()))
                if len(files) == MAPS_MAX:
                    await add_files(folder, files)
                    files.clear()
            await add_files(folder, files)
            if folder:
                wanted.put(Row(folder, content=content))

        await add_directory("")

    async def _identified(
        self, folder: str, files: list[Row]
    ) -> AsyncIterator[tuple[Row, OSError | None]]:
        """Yield the files of a directory with their content, or with the error of reading it.

        Without a SHA-256, a digest of the map identifies the bytes, because objects never change
        and the map has their checksums. A generation would not: a restored volume issues it again.
        """
        handle = self._handle(folder)

        async def locate(path: AnyPath) -> tuple[At, Options]:
            at, version = await handle.locate(path)
            return at, self._options._replace(at_version=version)

        for row in files:
            if row.content:
                yield row, None
        files = [row for row in files if not row.content]
        async for group in many.plan(self._core, [self.path_of(row.key) for row in files], locate):
            for position, path, found in group.files:
                row = files[position]
                digest = hashlib.sha256(f"{self._core.volume.volume} {row.size}".encode())
                try:
                    at, options = await locate(path)
                    digest.update(b" %d " % (shard := shard_of(options.at_version)))
                    for one in found.chunks if found else ():
                        digest.update(_encoded(one.index, one.chunk))
                    core, step = await self._core.shards.core(shard), EAGER_CHUNKS * CHUNK_BYTES
                    for offset in () if found else range(0, row.size or 1, step):
                        view = await fetch_map(core, options, at, offset, step)
                        for index, chunk in view.chunks.items():
                            digest.update(_encoded(index, chunk))
                except SKIPPED as error:
                    yield row, error
                else:
                    yield row._replace(content=f"map:{digest.hexdigest()}"), None


@asynccontextmanager
async def tree_at(
    fs: Versions, options: Options, path: str, snapshot: str | None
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
        yield Tree(fs.core, options, path, handles)


def folders_of(key: str) -> list[str]:
    """Return the keys of a key's ancestors, and its own if it is a folder; the outermost first."""
    return [key[: at + 1] for at, character in enumerate(key) if character == "/"]


def _refusal(place: Place, key: str, entry: Entry) -> Exported | None:
    """Return why an entry gets no object; None if it gets one."""
    assert entry.attr is not None
    error: OSError
    if entry.name == MANIFEST or entry.path == f"/{reserved.NAME.decode()}":
        owner = "the manifest of an export" if entry.name == MANIFEST else "NoKV itself"
        return Exported(key, "skipped", error=NotSupported(f"its name is reserved for {owner}"))
    if not (entry.is_file() or entry.is_dir()):
        error = NotSupported(f"a bucket cannot hold {_KINDS.get(entry.file_type, 'a device')}")
        return Exported(key, "skipped", error=error)
    whole = place.key_of(key + "x" * entry.is_dir())
    # On SeaweedFS, `a\b` would replace the object `a/b`.
    if flaw := key_flaw(whole) or "some servers turn its backslash into a slash" * ("\\" in whole):
        error = InvalidArgument(f"its path cannot be a key, because {flaw}", hint="rename it")
    elif entry.attr.size > TARGET_BYTES_MAX:
        error = FileTooLarge("an object cannot be larger than 5 TiB", hint="split the file")
    else:
        return None
    return Exported(key, "failed", error=error)


def _encoded(index: int, chunk: StoredChunk) -> bytes:
    """Return the fields of a chunk record that decide its bytes."""
    extents = [(e.offset, e.length, e.object, e.object_offset, e.data) for e in chunk.extents]
    return msgspec.msgpack.encode((index, chunk.objects, extents))
