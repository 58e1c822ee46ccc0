"""`NokvFileSystem`: the protocol `nokv` of fsspec."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import hashlib
import inspect
import io
import os
import posixpath
import re
import stat
import threading
import warnings
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from datetime import UTC, datetime
from pathlib import Path
from types import MethodType
from typing import Any, BinaryIO, Final, TypeGuard, cast

from fsspec.asyn import AsyncFileSystem, mirror_sync_methods
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import is_exception

from nokv.client import AsyncClient, ClientConfig, Entry, SnapshotView, TlsFiles, connect
from nokv.client.inner import (
    SEGMENT_BYTES,
    SNAPSHOTS,
    Connection,
    MountedSnapshot,
    Options,
    ReaderFile,
    ReadHandle,
    TextWriterFile,
    check_fits_memory,
    choose_snapshot,
    clone_anywhere,
    components,
    decode_name,
    file_type,
    find_cluster,
    find_past,
    has_magic,
    is_clonable,
    is_same,
    move,
    must_remain,
    open_file,
    snapshot_in,
)
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotSupported,
    PermissionDenied,
    ReadOnly,
    ResultTooLarge,
    SnapshotGone,
    TokenRefused,
    TooLarge,
    TooManyLinks,
)
from nokv.fsspec.calls import blocking, check_names, hosted, refuse_sdk_options
from nokv.fsspec.compressed import CompressedFile
from nokv.fsspec.reader import NokvFile
from nokv.fsspec.tokens import key_of, present_token, restricts
from nokv.fsspec.transaction import NokvTransaction
from nokv.fsspec.writer import Writer
from nokv.objects.cache.disk import find_cache
from nokv.objects.transfer.read import READ_BYTES_MAX
from nokv.types.values import Attr, FileType

Info = dict[str, Any]
"""The attributes of a file as fsspec names them: `name`, `size`, `type` and more."""

TYPES = {FileType.DIRECTORY: "directory", FileType.REGULAR: "file"}

OMITTED = (NotFound, NotADirectory, PermissionDenied)
"""Errors of a directory that a walk leaves out. After others, its result would be wrong."""


VIEWS_MAX: Final = 4096
"""Snapshots whose versions a filesystem remembers."""

LEFT_OUT: Final = "is a link to a directory, whose files are left out"


def info_of(path: str, attr: Attr) -> Info:
    """Return the attributes of a file or directory."""
    return {
        "name": path,
        "size": attr.size,
        "type": TYPES.get(file_type(attr), "other"),
        "mode": attr.mode,
        "uid": attr.uid,
        "gid": attr.gid,
        "nlink": attr.nlink,
        "ino": attr.inode,
        "mtime": attr.mtime_ns / 1e9,
        "generation": attr.generation,
        "sha256": attr.sha256.hex(),
        "ETag": etag_of(attr),
    }


def etag_of(attr: Attr) -> str:
    """Return a text that changes whenever a file's bytes change. Caches use it in their keys.

    Files of one command share a generation, and other clusters repeat both numbers, but not times.
    """
    facts = b"%d %d %d" % (attr.inode, attr.generation, attr.ctime_ns)
    return (attr.sha256 or hashlib.sha256(facts).digest()).hex()


class Surroundings:
    """The environment and the thread: with the options, they select an object of fsspec's cache.

    If threads shared an object, a transaction in one would take in the writes of the others.
    """

    def __get__(self, instance: object, owner: type) -> tuple[str | None, bytes, int]:
        """Return the present values."""
        token = key_of(present_token())
        return os.environ.get("NOKV_CLUSTER"), token, threading.get_ident()


IGNORED_OPTIONS: Final = {
    "block_size",
    "buffering",
    "client_kwargs",
    "encoding",
    "errors",
    "hf",
    "newline",
}
"""Options of files and of other filesystems, which datasets passes to every filesystem."""


@hosted
class NokvFileSystem(AsyncFileSystem):  # type: ignore[misc]  # fsspec has no types
    """The namespace of a NoKV cluster.

    `nokv:///path` and `nokv://path` are the same path. The methods work in any thread, event loop
    and process, also in one that was forked after the filesystem was created.
    `nokv:///.nokv/snapshots/NAME` is the directory of a snapshot.

    Args:
        cluster: addresses `host:port` of nodes, separated by commas. None: those in NOKV_CLUSTER,
            or the cluster started by `nokv up`.
        at: the name of a snapshot to read, instead of the present.
        cluster_id: refuse nodes of any other cluster.
        tls: paths of the authority, the certificate and its key. None: those in NOKV_TLS_CA,
            NOKV_TLS_CERT and NOKV_TLS_KEY, if set.
        token: one from `nokv token create`. Empty: that in NOKV_TOKEN or NOKV_TOKEN_FILE, if set.
            A pickled filesystem contains the option, but not the token of the environment.
        needs_token: refuse to connect without a token. A copy that has lost its token gets this.
        deadline_s: how long to wait for each answer of the cluster.
        root: refuse paths outside this directory, and links that lead out of it.
        cache_dir, cache_size: the cache on the local disk, as for `nokv.connect`. None: those in
            NOKV_CACHE_DIR and NOKV_CACHE_SIZE, if set.
        asynchronous, loop: accepted for fsspec; they change nothing.
        batch_size: how many files fsspec handles at a time.
        others: those in IGNORED_OPTIONS are ignored.

    Raises:
        ConfigError: no cluster is named, or an address is wrong.
        Unavailable: the cluster of `nokv up` is stopped.
    """

    protocol = "nokv"
    root_marker = "/"
    mirror_sync_methods = False  # `__init__` adds the blocking methods itself
    transaction_type = NokvTransaction
    surroundings = Surroundings()
    _extra_tokenize_attributes = ("surroundings",)

    def __init__(
        self,
        cluster: str | None = None,
        *,
        at: str | None = None,
        cluster_id: str = "",
        tls: Sequence[str] | None = None,
        token: str = "",
        needs_token: bool = False,
        deadline_s: float = 30.0,
        root: str = "/",
        cache_dir: str | os.PathLike[str] | None = None,
        cache_size: int | str | None = None,
        asynchronous: bool = False,
        loop: object = None,
        batch_size: int | None = None,
        **others: object,
    ) -> None:
        del loop
        if unknown := sorted(others.keys() - IGNORED_OPTIONS):
            message = f"NokvFileSystem has no option {unknown[0]!r}; see help(NokvFileSystem)"
            raise TypeError(message)
        # Otherwise the base class starts an event loop that nothing uses.
        super().__init__(asynchronous=True, batch_size=batch_size)
        mirror_sync_methods(self)
        for name in list(vars(self)):
            if inspect.iscoroutinefunction(method := getattr(type(self), f"_{name}", None)):
                setattr(self, name, MethodType(blocking(method), self))
        self.asynchronous = asynchronous
        self.at = at
        self.holding: Writer | None = None
        """Holds back the writes of the open transaction."""
        self._is_guest = False
        self._views: dict[tuple[str, bool], tuple[AsyncClient, SnapshotView]] = {}
        """By the snapshot's name, and whether a path has named it."""
        addresses, cluster_id = find_cluster(cluster, cluster_id)
        config = ClientConfig(deadline_s=deadline_s)
        files = None if tls is None else TlsFiles(*tls)
        token = token.strip() if isinstance(token, str) else token
        cache, found = find_cache(cache_dir, cache_size), token or present_token()
        self._is_restricted = restricts(found)
        lacks_token = needs_token and not (token or self._is_restricted)

        async def connecting() -> Writer:
            if lacks_token:
                hint = "set NOKV_TOKEN or NOKV_TOKEN_FILE before you restore it, or pass `token`"
                raise TokenRefused("this filesystem was saved without its token", hint=hint)
            client = await connect(
                addresses,
                config=config,
                cluster_id=cluster_id,
                tls=files,
                token=found,
                root=root,
                cache_dir=cache.directory,
                cache_size=cache.size_bytes,
            )
            return Writer(client.core, Options(deadline_s))

        self._connecting = connecting
        self._own = Connection(connecting)
        who = key_of(found), lacks_token
        self._way = addresses, cluster_id, files, who, deadline_s, root, cache, asynchronous

    @functools.cached_property
    def _shared(self) -> Connection | None:
        """The connection that cached objects share across threads and snapshots; else None."""
        cached: list[NokvFileSystem] = list(self._cache.values())
        if all(one is not self for one in cached):
            return None
        return next(one._own for one in cached if one._way == self._way)  # noqa: SLF001

    @property
    def owner(self) -> Connection:
        """The client, and the thread that runs its event loop. After a fork it connects again."""
        return self._shared or self._own

    def close(self) -> None:
        """End the connection and its open files now. A later call connects again.

        This needs `skip_instance_cache=True`, because other objects share their connection.
        """
        if self._shared is None:
            owner, self._own = self._own, Connection(self._connecting)
            owner.close()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the client in this process."""
        return self.owner.loop

    @property
    def reader(self) -> ReadHandle:
        """The client, or its handle of the snapshot `at`."""
        return self.reader_of("/")

    def reader_of(self, path: str) -> ReadHandle:
        """Return the client, or its handle of the snapshot that the path or `at` names."""
        client, name = self.owner.client(), choose_snapshot(path, self.at)
        if name is None:
            return client
        key = name, (is_in_path := bool(snapshot_in(path)))
        seen, view = self._views.get(key, (None, None))
        if view is None or seen is not client:
            if is_in_path:
                view = MountedSnapshot(client.core, client.core.options._replace(snapshot=name))
            else:
                view = client.at(name)
            if len(self._views) >= VIEWS_MAX:
                self._views.clear()
            self._views[key] = client, view
        return view

    def readers_of(self, paths: Any) -> dict[ReadHandle, list[str]]:
        """Group one path or several by `reader_of`."""
        found: dict[ReadHandle, list[str]] = {}
        for path in self._strip_all(paths):
            found.setdefault(self.reader_of(path), []).append(path)
        return found

    @contextlib.contextmanager
    def following_name(self, paths: Any = "/") -> Iterator[None]:
        """After the snapshot of a path has ended, let the next call look its name up again.

        fsspec reuses this object for the same options, as long as the process lives.
        """
        try:
            yield
        except SnapshotGone as error:
            for name in map(snapshot_in, self._strip_all(paths)):
                self._views.pop((name or self.at or "", bool(name)), None)
            error.hint = "if another snapshot has its name now, try again to read that one"
            raise

    def _live(self, path: str) -> str:
        """Return the path of a change. Raises ReadOnly if it names a snapshot."""
        path = str(self._strip_protocol(path))
        if path == SNAPSHOTS or snapshot_in(path):
            raise ReadOnly("{} is in a snapshot", path)
        return path

    @property
    def writer(self) -> Writer:
        """The client, or its handle for the open transaction.

        Raises:
            ReadOnly: the filesystem shows a snapshot.
            NotSupported: it was forked or pickled during a transaction.
        """
        if self.at is not None:
            message = f"this filesystem shows the snapshot {self.at!r}"
            raise ReadOnly(message)
        client = self.owner.client()
        assert isinstance(client, Writer)
        if self._is_guest or (self.holding and self.holding.core is not client.core):
            message = "this is a copy of a filesystem whose transaction it cannot take part in"
            hint = "write in the process that began it; or let the workers write a new directory"
            raise NotSupported(message, hint=hint)
        return self.holding or client

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling. A copy that is made during a transaction must not write past it."""
        made = cast("tuple[object, ...]", super().__reduce__())
        if self.holding is not None or self._is_guest:
            made = self._guest, (self.storage_args, self.storage_options)
        if self._is_restricted and not self.storage_options.get("token"):
            return self._restricted, made
        return made

    @staticmethod
    def _restricted(make: Callable[..., NokvFileSystem], given: tuple[Any, ...]) -> NokvFileSystem:
        """Restore a filesystem whose token was in the environment. `given` ends with options."""
        more = {} if restricts(present_token()) else {"needs_token": True}
        return make(*given[:-1], given[-1] | more)

    def to_dict(self, *, include_password: bool = True) -> dict[str, Any]:
        """Return the options, as for `to_json`. The token counts as a password."""
        found: dict[str, Any] = super().to_dict(include_password=include_password)
        left_out = "" if include_password else found.pop("token", "")
        if left_out or (self._is_restricted and not found.get("token")):
            found["needs_token"] = True
        return found

    @classmethod
    def _guest(cls, args: tuple[Any, ...], options: dict[str, Any]) -> NokvFileSystem:
        fs = cls(*args, **options)
        if fs.holding is None:
            fs = cls(*args, **options, skip_instance_cache=True)
            fs._is_guest = True
        return fs

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        if isinstance(path, bytes):
            path = decode_name(path)
        if isinstance(path, str) and (found := re.match(r"nokv://([^/]+:\d+)(/|$)", path)):
            message = f"{path}: a URL cannot name the cluster"
            hint = f"write nokv:///path, and give {found[1]} as `cluster` or in NOKV_CLUSTER"
            raise InvalidArgument(message, hint=hint)
        return "/" + super()._strip_protocol(path).lstrip("/")

    def _strip_all(self, paths: Any) -> list[str]:
        is_many = isinstance(paths, list | tuple | set)
        return [self._strip_protocol(one) for one in (paths if is_many else [paths])]

    # ------------------------------------------------------------ attributes and listings

    async def _info(self, path: str, **kwargs: object) -> Info:
        del kwargs
        path = self._strip_protocol(path)
        return info_of(path, await self.reader_of(path).stat(path))

    async def _exists(self, path: str, **kwargs: object) -> bool:
        del kwargs
        path = self._strip_protocol(path)
        return await self.reader_of(path).exists(path)

    async def _lexists(self, path: str, **kwargs: object) -> bool:
        del kwargs
        path = self._strip_protocol(path)
        return await self._exists(path) or await self.reader_of(path).is_symlink(path)

    lexists = blocking(_lexists)

    async def _isdir(self, path: str) -> bool:
        path = self._strip_protocol(path)
        return await self.reader_of(path).is_dir(path)

    async def _isfile(self, path: str) -> bool:
        path = self._strip_protocol(path)
        return await self.reader_of(path).is_file(path)

    async def _ls(
        self,
        path: str,
        detail: bool = True,
        **kwargs: object,
    ) -> list[Info] | list[str]:
        del kwargs
        path = self._strip_protocol(path)
        if path == SNAPSHOTS:
            raise NotSupported("a URL must name one snapshot", hint=f"write {SNAPSHOTS}/NAME")
        try:
            entries = [entry async for entry in self.reader_of(path).scandir(path, attrs=detail)]
        except NotADirectory:
            info = await self._info(path)
            return [info] if detail else [path]
        except PermissionDenied as error:
            error.filename = path
            raise
        if not detail:
            return [entry.path for entry in entries]
        links = await asyncio.gather(*(self._follow(one) for one in entries if one.is_symlink()))
        targets = dict(links)
        return [
            info_of(entry.path, targets.get(entry.path) or entry.attr)
            for entry in entries
            if entry.attr is not None
        ]

    async def _follow(self, link: Entry) -> tuple[str, Attr | None]:
        """Return the attributes of the file that a link leads to.

        A link to a directory remains a link, because a walk that followed it might never end.
        """
        try:
            attr = await self.reader_of(link.path).stat(link.path)
        except NotFound, NotADirectory, TooManyLinks, PermissionDenied:
            return link.path, None
        return link.path, None if file_type(attr) == FileType.DIRECTORY else attr

    async def _walk(
        self,
        path: str,
        maxdepth: int | None = None,
        on_error: str | Callable[[OSError], object] = "omit",
        **kwargs: object,
    ) -> AsyncIterator[tuple[str, Any, Any]]:
        on_error = _omit if on_error == "omit" else on_error
        async for found in super()._walk(path, maxdepth=maxdepth, on_error=on_error, **kwargs):
            yield found

    async def _find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, **kwargs: object
    ) -> dict[str, Info] | list[str]:
        """Find files, also from above the directory of a snapshot. Warn of links that it skips."""
        path, detail = self._strip_protocol(path), kwargs.pop("detail", False)
        reader = self.reader_of(path)
        top = await reader.top() if isinstance(reader, SnapshotView) else path
        levels = len(components(top)) - len(components(path))
        if levels > 0 and top.startswith(f"{path.rstrip('/')}/"):
            if maxdepth is not None and maxdepth <= levels:
                only = {top: await self._info(top)} if withdirs and maxdepth == levels else {}
                return only if detail else list(only)
            path, maxdepth = top, maxdepth and maxdepth - levels
        found: dict[str, Info]
        found = await super()._find(path, maxdepth, withdirs, detail=True, **kwargs)
        for name, info in found.items() if maxdepth is None else ():
            if stat.S_ISLNK(info.get("mode", 0)) and await reader.is_dir(name):
                warnings.warn(f"{name} {LEFT_OUT}; a clone would be included", stacklevel=1)
                break
        return found if detail else list(found)

    async def _du(
        self, path: str, total: bool = True, maxdepth: int | None = None, **kwargs: Any
    ) -> int | dict[str, int]:
        """Take the sizes from the listings. fsspec would ask for each file, which may be gone."""
        found = cast("dict[str, Info]", await self._find(path, maxdepth, detail=True, **kwargs))
        sizes = {name: info["size"] for name, info in found.items()}
        return sum(sizes.values()) if total else sizes

    # ------------------------------------------------------------ reading

    async def _cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **kwargs: object
    ) -> bytes:
        del kwargs
        path = self._strip_protocol(path)
        if (start or 0) >= 0 and (end or 0) >= 0:
            offset = start or 0
            length = None if end is None else max(0, end - offset)
            with contextlib.suppress(ResultTooLarge):
                return await self.reader_of(path).read(path, offset, length)
        async with self.reader_of(path).open(path) as file:
            first, last, _ = slice(start, end).indices(file.size)
            check_fits_memory(path, last - first)
            steps = range(first, last, READ_BYTES_MAX)
            return b"".join([await file.pread(at, min(READ_BYTES_MAX, last - at)) for at in steps])

    async def _cat(
        self,
        path: str | list[str],
        recursive: bool = False,
        on_error: str = "raise",
        batch_size: int | None = None,
        **kwargs: Any,
    ) -> bytes | dict[str, bytes | Exception]:
        paths = await self._expand_path(path, recursive=recursive)
        if kwargs or paths == [self._strip_protocol(path)]:
            found = await super()._cat(path, recursive, on_error, batch_size, **kwargs)
            return cast("bytes", found)
        contents: dict[str, bytes | Exception] = {}
        async with contextlib.aclosing(self._read_many(paths)) as files:
            async for name, result in files:
                data = result
                if isinstance(data, ResultTooLarge):
                    with contextlib.suppress(ResultTooLarge):  # `on_error` decides
                        data = await self._cat_file(name)
                if not isinstance(data, Exception):
                    contents[name] = data
                elif recursive and isinstance(data, IsADirectory):
                    pass
                elif on_error == "raise" or isinstance(data, SnapshotGone):
                    raise data
                elif on_error == "return":
                    contents[name] = data
        return contents

    async def _read_many(self, paths: list[str]) -> AsyncGenerator[tuple[str, Any]]:
        for reader, some in self.readers_of(paths).items():
            reading = cast("AsyncGenerator[Any]", reader.read_many(some, return_errors=True))
            async with contextlib.aclosing(reading) as files:
                async for file in files:
                    yield file

    async def _get(
        self, rpath: Any, lpath: Any, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        refuse_same_names(rpath, lpath)
        if recursive and is_flattened(rpath, lpath):
            refuse_same_names(await self._expand_path(rpath, recursive=True), lpath)
        await super()._get(rpath, lpath, recursive, *args, **kwargs)

    async def _get_file(
        self,
        rpath: str,
        lpath: str | BinaryIO,
        callback: Callback = DEFAULT_CALLBACK,
        **kwargs: object,
    ) -> None:
        del kwargs
        rpath = self._strip_protocol(rpath)
        if not isinstance(lpath, (str, os.PathLike)):
            async with self.reader_of(rpath).open(rpath) as file:
                async for data in file.chunks():
                    _write_all(lpath, data)
            return
        if os.path.islink(lpath) and await self.reader_of(rpath).is_symlink(rpath):  # noqa: ASYNC240, PTH114
            raise both_links(rpath, os.fspath(lpath))
        try:
            await asyncio.to_thread(os.makedirs, Path(lpath).parent, exist_ok=True)
            await self.reader_of(rpath).get_file(rpath, lpath, progress=callback.relative_update)
        except IsADirectory:
            await asyncio.to_thread(os.makedirs, lpath, exist_ok=True)

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, **kwargs: object
    ) -> io.IOBase:
        del kwargs  # about caches and transactions
        if mode == "rb":
            with self.following_name(path):
                if isinstance(reader := self.reader_of(path), SnapshotView):
                    self.owner.run(check_names(self, path))
                raw = open_file(self.owner, reader, path, mode, 0)
            return NokvFile(self, cast("ReaderFile", raw), block_size)
        path = self._live(path)
        if mode == "xb" and self.exists(path):  # the file's close checks it again, atomically
            message = f"{path} already exists"
            raise AlreadyExists(message)
        if mode == "ab" and self.writer.held is not None:
            message = f"{path}: a transaction cannot append to files"
            raise NotSupported(message, hint="append before or after the transaction")
        return open_file(self.owner, self.writer, path, mode, -1)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: object = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Open a file, as `AbstractFileSystem.open`.

        A new file becomes visible when it is closed. After an exception inside its `with`, nothing
        changes.

        Raises:
            NotSupported: `autocommit` is False outside of a transaction.
        """
        refuse_sdk_options(self, kwargs)
        compression = get_compression(path, compression)
        if "r" not in mode and not kwargs.get("autocommit", True) and not self._intrans:
            message = "autocommit=False is not supported"
            raise NotSupported(message, hint="write the file inside `with fs.transaction:`")
        if "b" not in mode:
            kwargs["encoding"] = kwargs.get("encoding") or "utf-8"
        if "r" in mode or ("b" in mode and compression is None):
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        text = {name: kwargs.pop(name, None) for name in ("encoding", "errors", "newline")}
        file = super().open(path, mode.replace("t", "").replace("b", "") + "b", **kwargs)
        if compression is not None:
            file = CompressedFile(file, compression)
        return file if "b" in mode else TextWriterFile(file, **text)

    # ------------------------------------------------------------ writing

    async def _pipe_file(
        self, path: str, value: bytes, mode: str = "overwrite", **kwargs: object
    ) -> None:
        del kwargs
        path = self._live(path)
        await self.writer.write_bytes(path, value, if_absent=mode == "create")

    async def _put(
        self, lpath: Any, rpath: Any, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        refuse_same_names(lpath, rpath)
        if recursive and isinstance(rpath, str) and lpath:
            found = await asyncio.to_thread(_expand_local, lpath)
            if is_flattened(lpath, rpath):
                refuse_same_names(found, rpath)
        await super()._put(lpath, rpath, recursive, *args, **kwargs)

    async def _put_file(
        self,
        lpath: str,
        rpath: str,
        mode: str = "overwrite",
        callback: Callback = DEFAULT_CALLBACK,
        **kwargs: object,
    ) -> None:
        del kwargs
        rpath = self._live(rpath)
        found = await asyncio.to_thread(os.stat, lpath)
        if stat.S_ISDIR(found.st_mode):
            await self._makedirs(rpath, exist_ok=True)
            return
        if os.path.islink(lpath) and await self.writer.is_symlink(rpath):  # noqa: ASYNC240, PTH114
            raise both_links(lpath, rpath)
        size = found.st_size
        if size > SEGMENT_BYTES:  # it takes several commands
            if self.writer.held is not None:
                message = f"{lpath} is too large for a transaction: {size} bytes"
                raise TooLarge(message, hint="put it before the transaction")
            await self._makedirs(self._parent(rpath), exist_ok=True)
        callback.set_size(size)
        progress = callback.relative_update
        await self.writer.put_file(lpath, rpath, if_absent=mode == "create", progress=progress)

    async def _touch(self, path: str, truncate: bool = True, **kwargs: object) -> None:
        del kwargs
        path = self._live(path)
        if truncate or not await self.writer.exists(path):
            await self.writer.write_bytes(path, b"")
        else:
            await self.writer.utime(path)

    touch = blocking(_touch)

    async def _mkdir(self, path: str, create_parents: bool = True, **kwargs: object) -> None:
        del kwargs
        path = self._live(path)
        await self.writer.create_directory(path, parents=create_parents, exist_ok=False)

    async def _makedirs(self, path: str, exist_ok: bool = False) -> None:
        path = self._live(path)
        await self.writer.create_directory(path, parents=True, exist_ok=exist_ok)

    # ------------------------------------------------------------ copying, moving and removing

    def _refuse_transaction(self, verb: str) -> None:
        """Raise NotSupported in a transaction, whose failure could not undo the change."""
        if self.writer.held is not None:
            message = f"a transaction cannot {verb} files; it only writes them"
            hint = "do this outside it; or write to a new directory, and move that when it is done"
            raise NotSupported(message, hint=hint)

    async def _cp_file(self, path1: str, path2: str, **kwargs: object) -> None:
        del kwargs
        self._refuse_transaction("copy")
        source, target = self._strip_protocol(path1), self._live(path2)
        if await self._isdir(source):
            await self._makedirs(target, exist_ok=True)
        else:
            path, at = await find_past(self.writer.core, source, None)
            await self._place(lambda *_: self.writer.copy(path, target, at=at), source, target)

    async def _copy(
        self,
        path1: str | list[str],
        path2: str | list[str],
        recursive: bool = False,
        on_error: str | None = None,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        self._refuse_transaction("copy")
        refuse_same_names(path1, path2)
        if recursive and is_flattened(path1, path2):
            refuse_same_names(await self._expand_path(path1, recursive=True), path2)
        if recursive and maxdepth is None and is_plain(path1) and isinstance(path2, str):
            source, target = self._strip_protocol(path1), await self._target(path1, path2)
            can_clone = not snapshot_in(source) and await is_clonable(self.writer, source)
            if can_clone and not await self.writer.exists(target):
                await self._place(functools.partial(clone_anywhere, self.writer), source, target)
                return
        await super()._copy(path1, path2, recursive, on_error, maxdepth, **kwargs)

    async def _mv(
        self,
        path1: str | list[str],
        path2: str | list[str],
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: object,
    ) -> None:
        del recursive, kwargs
        self._refuse_transaction("move")
        refuse_depth("mv", maxdepth)
        if not isinstance(path2, str):
            pairs = list(zip(self._strip_protocol(path1), self._strip_protocol(path2), strict=True))
        elif isinstance(path1, str) and (is_plain(path1) or await self._lexists(path1)):
            pairs = [(self._strip_protocol(path1), await self._target(path1, path2))]
        else:
            into = self._strip_protocol(path2).rstrip("/")
            # As in a copy, `d/**` means the contents of `d`, although it also matches `d`.
            pattern, matches = self._strip_protocol(path1), await self._named(path1)
            found = outermost(one for one in matches if f"{one}/**" != pattern)
            above = [posixpath.dirname(one) for one in found]
            if found and isinstance(path1, str):  # a pattern keeps the structure of its matches
                above = [posixpath.commonpath(above)] * len(found)
            below = map(posixpath.relpath, found, above, strict=False)
            pairs = [(one, f"{into}/{name}") for one, name in zip(found, below, strict=True)]
        if len({target for _, target in pairs}) < len(pairs):
            message = f"two of the files would have the same name in {path2}"
            raise InvalidArgument(message, hint="move them one by one")
        turns = {source: turn for turn, (source, _) in enumerate(pairs)}
        for turn, (source, target) in enumerate(pairs):
            if turns.get(target, turn) > turn:
                message = f"{source} would replace {target} before that is moved"
                raise InvalidArgument(message, hint="change their order, or use a third name")
        for source, target in pairs:
            if source != target:
                await self._move(self._live(source), self._live(target))

    mv = blocking(_mv)

    async def _mv_file(self, path1: str, path2: str) -> None:
        """Rename a file. fsspec would copy and remove it, also if both paths lead to it."""
        self._refuse_transaction("move")
        await self._rename(self._live(path1), self._live(path2))

    async def _move(self, source: str, target: str, top: Attr | None = None) -> None:
        """Move a file or directory. As in a copy, a directory is merged into an existing one.

        `top` is the outermost directory that is being merged. Nothing may land in it.
        """
        if not await must_remain(self.writer, target, source):
            with contextlib.suppress(NotEmpty):
                await self._rename(source, target)
                return
        top, there = top or await self.writer.stat(source), await self.writer.stat(target)
        if is_same(top, there) or target.startswith(f"{source}/"):
            message = f"{source} cannot be merged into {target}, which is being moved itself"
            raise InvalidArgument(message, hint="rename it first")
        for name in await self.writer.listdir(source):
            await self._move(f"{source}/{name}", f"{target.rstrip('/')}/{name}", top)
        await self.writer.rmdir(source)

    async def _rename(self, source: str, target: str) -> None:
        await self._place(functools.partial(move, self.writer), source, target)

    async def _target(self, path1: str, path2: str) -> str:
        """Return where fsspec places a copy of `path1`: at `path2`, or in that directory."""
        target = self._live(path2)
        if path1.endswith("/") or not (path2.endswith("/") or await self.writer.is_dir(target)):
            return target
        return f"{target.rstrip('/')}/{path1.rpartition('/')[2]}"

    async def _place(
        self, change: Callable[[str, str], Awaitable[object]], source: str, target: str
    ) -> None:
        """Copy or move `source` to `target`, whose parents are created if they are missing."""
        try:
            await change(source, target)
        except NotFound:
            if not await self._exists(source):
                raise
            await self.writer.create_directory(self._parent(target), parents=True, exist_ok=True)
            await change(source, target)

    async def _rm(
        self,
        path: str | list[str],
        recursive: bool = False,
        batch_size: int | None = None,
        maxdepth: int | None = None,
        **kwargs: object,
    ) -> None:
        del batch_size, kwargs
        self._refuse_transaction("remove")
        refuse_depth("rm", maxdepth)
        paths = await self._named(path)
        if recursive:
            paths = outermost(paths)
        remove = self._rm_tree if recursive else self._rm_file
        outcomes = await asyncio.gather(*map(remove, paths), return_exceptions=True)
        for error in filter(is_exception, outcomes):
            raise error

    async def _named(self, paths: str | list[str]) -> list[str]:
        """Expand wildcards, except in a path that exists as it is written."""
        found: set[str] = set()
        for path in map(self._live, self._strip_all(paths)):
            if is_plain(path) or await self._lexists(path):
                found.add(path)
            else:
                found.update(await self._glob(path))
        if paths and not found:
            raise FileNotFoundError(paths)
        return sorted(found)

    async def _rm_file(self, path: str, **kwargs: object) -> None:
        del kwargs
        self._refuse_transaction("remove")
        await self.writer.unlink(self._live(path))

    async def _rm_tree(self, path: str) -> None:
        try:
            await self.writer.remove_tree(path)
        except NotADirectory:
            await self.writer.unlink(path)

    async def _rmdir(self, path: str) -> None:
        self._refuse_transaction("remove")
        await self.writer.rmdir(self._live(path))

    rmdir = blocking(_rmdir)

    # ------------------------------------------------------------ others

    def start_transaction(self) -> NokvTransaction:
        """Begin a transaction that `end_transaction` publishes."""
        self.transaction.start()
        return cast("NokvTransaction", self.transaction)

    def modified(self, path: str) -> datetime:
        """Return the time of the last modification."""
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)


def is_plain(path: str | list[str]) -> TypeGuard[str]:
    """Return whether this is one path without wildcards."""
    return isinstance(path, str) and not has_magic(path)


def outermost(paths: Iterable[str]) -> list[str]:
    """Return the paths without those that lie below another one."""
    found: list[str] = []
    for path in sorted(paths, key=lambda path: path.split("/")):
        if not (found and path.startswith(f"{found[-1]}/")):
            found.append(path)
    return found


def is_flattened(sources: str | list[str], target: str | list[str]) -> bool:
    """Return whether fsspec puts all files directly into the target, also those of directories."""
    return isinstance(sources, list) and bool(sources) and isinstance(target, str)


def refuse_same_names(sources: str | list[str], target: str | list[str]) -> None:
    """Refuse a list of files that fsspec would place at the same path in the target."""
    if is_flattened(sources, target):
        names = [source.rstrip("/").rpartition("/")[2] for source in sources]
        if len(set(names)) < len(names):
            message = f"two of the files would have the same name in {target}"
            raise InvalidArgument(message, hint="give the list of their new paths")


def both_links(source: str, target: str) -> NotSupported:
    """Return the error for a copy that would overwrite the file to which an old link leads."""
    message = f"{source} and {target} are both symbolic links, which fsspec cannot copy"
    return NotSupported(message, hint=f"remove {target} first; or use nokv put -r or get -r")


def refuse_depth(name: str, maxdepth: int | None) -> None:
    """Raise NotSupported if `maxdepth` is given: more would disappear than a caller expects."""
    if maxdepth is not None:
        message = f"{name} does not support maxdepth, got {maxdepth}"
        raise NotSupported(message, hint="pass the paths that find(path, maxdepth=...) returns")


def _expand_local(paths: str | list[str]) -> list[str]:
    """Return what fsspec uploads of local trees. Warn of a link that it does not follow."""
    found: list[str] = LocalFileSystem().expand_path(paths, recursive=True)
    entered = {posixpath.dirname(path) for path in found}
    for path in map(Path, found):
        if path.is_symlink() and path.is_dir() and str(path) not in entered:
            warnings.warn(f"{path} {LEFT_OUT}", stacklevel=1)
            break
    return found


def _omit(error: OSError) -> None:
    if not isinstance(error, OMITTED):
        raise error
    if isinstance(error, PermissionDenied):
        warnings.warn(f"{error.filename} is left out: {error.message}", stacklevel=1)


def _write_all(file: BinaryIO, data: bytes) -> None:
    """Write all bytes, also to a file without a buffer, which may take only a part of them."""
    if not isinstance(file, io.RawIOBase):
        file.write(data)
        return
    rest = memoryview(data)
    while rest:
        written = file.write(rest)
        if written is None:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        rest = rest[written:]
