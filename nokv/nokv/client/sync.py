"""The synchronous client. It runs the asynchronous one on an event loop in its own thread.

It may be used from any thread, after a fork, and in processes that get a pickled copy (`spawn`). A
child process connects again at its first call, with its own session. Files that were opened before
the fork raise Stale in the child, and keep working in the parent.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import os
import sys
import threading
import weakref
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from itertools import islice
from operator import attrgetter, methodcaller
from typing import Any, Concatenate, Final, NoReturn, Self, TypeVar, cast

from nokv.client.arguments import Words, checked, checked_methods
from nokv.client.buckets.sources import Sources
from nokv.client.cluster.core import ClientConfig, own_caller
from nokv.client.cluster.known_cluster import KnownCluster
from nokv.client.connect import Connecting, connect, find_cluster
from nokv.client.fs import AsyncClient
from nokv.client.paths import AnyPath
from nokv.client.readonly import CHANGES, PinnedView, SnapshotView, refused
from nokv.client.reads import ReadHandle
from nokv.client.shard_placement import ShardSet
from nokv.client.sync_files import (
    ReaderFile,
    SyncLock,
    SyncWatch,
    TextWriterFile,
    WriterFile,
    open_file,
)
from nokv.client.tokens import Tokens
from nokv.client.training.checkpoints import Checkpoints
from nokv.client.training.drafts import Drafts
from nokv.client.training.large_jobs import job_config, job_ranks
from nokv.client.trash import TrashCan
from nokv.client.versions.clones_workspaces import Workspaces
from nokv.client.versions.history_view import fixed
from nokv.client.versions.private_copies import Runs, Work
from nokv.client.versions.schedules import Schedules
from nokv.client.versions.snapshots import Snapshots
from nokv.client.watch import WINDOW_BYTES
from nokv.concurrency.threads import Threads
from nokv.errors import InvalidArgument, Remedy, Stale, Unavailable
from nokv.objects.cache.disk import find_cache
from nokv.types.reads import VolumeReply
from nokv.types.values import Caller
from nokv.wire.secret import find_token, is_scoped

T = TypeVar("T")
R = TypeVar("R", bound=ReadHandle)

ITEMS: Final = 256
"""Items that an iterator fetches from the event loop's thread at a time."""

PATHS: Final = 1024
"""Paths that `read_many` takes from an iterator at a time."""

CANCEL_S: Final = 5.0
"""How long `close` waits for the calls that it has cancelled."""

_owners: weakref.WeakSet[Owner] = weakref.WeakSet()
_abandoned: list[object] = []
"""Keeps the parent's loops, sockets and threads alive in a forked child, which cannot use them."""


class _Call[T]:
    """A coroutine that another thread waits for.

    A `concurrent.futures.Future` would do, but a signal can arrive while the waiting thread holds
    its lock. The event loop would then wait for that lock for ever.
    """

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work
        self._task: asyncio.Task[T] | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self._result: T
        self._error: BaseException | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._work)
        self._task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[T]) -> None:
        self._task = None  # its finalizer could swallow a signal in the caller's thread
        self._error = CancelledError() if task.cancelled() else task.exception()
        if self._error is None:
            self._result = task.result()
        self._running.release()

    def cancel(self) -> None:
        if self._task is None:
            self._work.close()
        else:
            self._task.cancel()

    def result(self) -> T:
        self._running.acquire()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback leads back here


class Owner:
    """A connected client and the thread that runs its event loop."""

    def __init__(self, connecting: Callable[[], Awaitable[AsyncClient]]) -> None:
        self._connecting = connecting
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._client: AsyncClient | None = None
        self.epoch = 0
        """Number of forks between this process and the creation of the client.

        Files, locks and watches of an earlier epoch belong to the parent process.
        """
        self.closed = False
        _owners.add(self)

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling: the copy connects by itself."""
        return Connection, (self._connecting,)

    def client(self, known: KnownCluster | None = None) -> AsyncClient:
        """Return the client. Connect it at the first call in this process.

        With `known`, a new client connects only when it needs a node.

        Raises:
            Unavailable: no node answers, or the client was closed.
        """
        client = self._client
        if client is not None:
            return client
        with self._lock:
            if self.closed:
                raise _closed()
            if self._client is None:
                self._start()
                try:
                    self._client = self.run(_connected(self._connecting, known))
                except BaseException:
                    self._stop()
                    raise
            return self._client

    def run(self, work: Coroutine[Any, Any, T], *, cancel: bool = True) -> T:
        """Run a coroutine in the loop's thread and return its result.

        If the caller is interrupted, the coroutine is cancelled, unless `cancel` is False.

        Raises:
            Unavailable: the client was closed.
            InvalidArgument: the caller runs in that thread itself, which would deadlock.
        """
        loop = self._loop
        if loop is None:
            work.close()
            raise _closed()
        if sys.is_finalizing():  # the thread no longer runs
            work.close()
            raise Unavailable("Python is shutting down", hint="make the call before the exit")
        if threading.current_thread() is self._thread:
            work.close()
            message = "the synchronous client was called by a callback, in its own event loop"
            raise InvalidArgument(message, hint="make the call later, or use a second client")
        call = _Call(work)
        try:
            loop.call_soon_threadsafe(call.start)
            return call.result()
        except CancelledError:
            if self.closed:
                raise _closed() from None
            raise
        except BaseException:
            if cancel:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(call.cancel)
            raise

    async def host(self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function in the client's event loop, for callers in any event loop.

        Raises:
            Unavailable: no node answers, or the client was closed.
        """
        if self._client is None:
            await asyncio.to_thread(self.client)
        loop = self._loop
        assert loop is not None, "the client is connected"
        if asyncio.get_running_loop() is loop:
            return await call()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), loop))

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the client. Raises the errors of `client`."""
        self.client()
        assert self._loop is not None, "the client is connected"
        return self._loop

    def submit(self, work: Coroutine[Any, Any, object]) -> None:
        """Start a coroutine in the loop's thread without waiting for it; for finalizers."""
        loop = self._loop
        if loop is None or not loop.is_running() or sys.is_finalizing():
            work.close()
            return
        asyncio.run_coroutine_threadsafe(work, loop)

    def clean_up(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that releases something, and wait for it where that is possible.

        The garbage collector ends the blocks of generators in any thread, and also at exit. Without
        a running loop, the end of the session releases everything.
        """
        if self._loop is None or sys.is_finalizing() or threading.current_thread() is self._thread:
            self.submit(work)
        else:
            self.run(work, cancel=False)

    def close(self) -> None:
        """Close the client and stop the thread."""
        if sys.is_finalizing():
            return
        if threading.current_thread() is self._thread:  # see `clean_up`
            threading.Thread(target=self.close, name="nokv-close").start()
            return
        with self._lock:
            self.closed = True
            client, self._client = self._client, None
            if client is not None:
                try:
                    self.run(client.close())
                finally:
                    self._stop()

    def _start(self) -> None:
        loop = asyncio.new_event_loop()
        self._helpers = Threads(thread_name_prefix="nokv-helper")
        loop.set_default_executor(self._helpers)
        started = threading.Event()

        def serve() -> None:
            asyncio.set_event_loop(loop)
            loop.call_soon(started.set)
            loop.run_forever()

        self._loop = loop
        self._thread = threading.Thread(target=serve, name="nokv-client", daemon=True)
        self._thread.start()
        started.wait()

    def _stop(self) -> None:
        loop, thread = self._loop, self._thread
        self._loop = self._thread = None
        if loop is None or thread is None:
            return
        asyncio.run_coroutine_threadsafe(_cancel_others(), loop).result()
        asyncio.run_coroutine_threadsafe(loop.shutdown_asyncgens(), loop).result()
        self._helpers.shutdown()  # the loop would need a new thread for this, which atexit forbids
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()

    def keep_tasks(self) -> None:
        """Let the loop refer to its tasks, or Python's exit would destroy them with a traceback."""
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(loop.call_later, 86_400, len, asyncio.all_tasks(loop))

    def forked(self) -> None:
        """Reset this object in a forked child, without touching the parent's loop and sockets."""
        _abandoned.append((self._loop, self._thread, self._client))
        self._lock = threading.Lock()
        self._loop = self._thread = self._client = None
        self.epoch += 1


class Connection(Owner):
    """A client that ends with the last object that uses it.

    Nobody closes a filesystem of fsspec, or the copy of a client that a pool passes to each task.
    A client of `connect_sync` remains instead, because it may hold locks.
    """

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Close the client. Its loop starts that, because this thread may hold any lock."""
        if self._loop is not None and not is_finalizing():
            self._loop.call_soon_threadsafe(self.close)


def _closed() -> Unavailable:
    return Unavailable("the client is closed", hint=Remedy.CONNECT_AGAIN)


def _forget_parents() -> None:
    for owner in list(_owners):
        owner.forked()


os.register_at_fork(after_in_child=_forget_parents)


@atexit.register
def _keep_tasks() -> None:
    for owner in list(_owners):
        owner.keep_tasks()


async def _cancel_others() -> None:
    """End the calls of other threads, which would wait for a stopped loop for ever."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others, timeout=CANCEL_S)


async def _connected(
    make: Callable[[], Awaitable[AsyncClient]], known: KnownCluster | None
) -> AsyncClient:
    made = make()
    return await (made._connect(known) if isinstance(made, Connecting) else made)  # noqa: SLF001


async def _take[T](items: AsyncIterator[T], count: int) -> list[T]:
    taken: list[T] = []
    async for item in items:
        taken.append(item)
        if len(taken) == count:
            break
    return taken


def _sync[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Facade[Any], P], T]:
    """Return the synchronous form of a coroutine method, with its signature and docstring."""

    @functools.wraps(method)
    def call(self: Facade[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        handle = self._handle()
        return self._owner.run(method(handle, *args, **kwargs))

    return call


def _listing_iterators[F: Callable[..., Any]](method: F) -> F:
    """Make a method read iterators in the caller's thread, because they may use the client too."""

    def listed(value: object) -> object:
        return list(value) if isinstance(value, Iterator) else value

    @functools.wraps(method)
    def call(*args: object, **kwargs: object) -> object:
        return method(*map(listed, args), **{name: listed(one) for name, one in kwargs.items()})

    return cast("F", call)


def _in_batches[F: Callable[..., Any]](read_many: F) -> F:
    """Make `read_many` take its paths in the caller's thread, in parts: they may never end."""

    @functools.wraps(read_many)
    def call(self: object, paths: object, **kwargs: object) -> Iterator[object]:
        if not isinstance(paths, Iterable) or isinstance(paths, Sequence):
            yield from read_many(self, paths, **kwargs)
            return
        coming = iter(paths)
        while batch := list(islice(coming, PATHS)):
            yield from read_many(self, batch, **kwargs)

    return cast("F", call)


def _at_once[F: Callable[..., Any]](method: F) -> F:
    """Make a generator method do all its work when it is called, as its results may be ignored."""

    @functools.wraps(method)
    def call(*args: object, **kwargs: object) -> Iterator[object]:
        return iter(list(method(*args, **kwargs)))

    return cast("F", call)


def _sync_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]], items: int = ITEMS
) -> Callable[Concatenate[Facade[Any], P], Iterator[T]]:
    """Return the synchronous form of an asynchronous generator method."""

    @functools.wraps(method)
    def call(self: Facade[Any], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        found = method(self._handle(), *args, **kwargs)
        run = self._owner.run
        while batch := run(_take(found, items)):
            yield from batch
            if len(batch) < items:
                return

    return call


async def _apply[H, T](handle: H, work: Callable[[H], Awaitable[T]]) -> T:
    return await work(handle)


run_with = _sync(_apply)
"""Run a coroutine function with the asynchronous form of a synchronous object."""


def start_lazily(fs: Client, known: KnownCluster) -> None:
    """Start a forked or unpickled client without a connection, unless it has started already."""
    fs._owner.client(known)  # noqa: SLF001


def _itself(client: AsyncClient) -> AsyncClient:
    return client


def _changed[H, T](
    make: Callable[[AsyncClient], H], change: Callable[[H], T], client: AsyncClient
) -> T:
    return change(make(client))


class Facade[H]:
    """Wraps an asynchronous object for synchronous callers. Creates it again in a forked child."""

    def __init__(self, owner: Owner, make: Callable[[AsyncClient], H]) -> None:
        self._owner = owner
        self._make = make
        self._made: tuple[int, H] | None = None

    def __getstate__(self) -> tuple[Owner, Callable[[AsyncClient], H]]:
        """Support pickling: another process connects at its first call, as after a fork."""
        return self._owner, self._make

    def __setstate__(self, state: tuple[Owner, Callable[[AsyncClient], H]]) -> None:
        """Return from a pickle, not connected yet."""
        Facade.__init__(self, *state)

    def _then(self, change: Callable[[H], T]) -> Callable[[AsyncClient], T]:
        """Return how to make another object from this one. It can be pickled, unlike a closure."""
        return functools.partial(_changed, self._make, change)

    def _handle(self) -> H:
        made = self._made
        if made is None or made[0] != self._owner.epoch or self._owner.closed:
            client = self._owner.client()
            made = self._made = (self._owner.epoch, self._make(client))
        return made[1]


@checked_methods
class SyncReadHandle(Facade[R]):
    """The methods that read: those of `nokv.client.reads.ReadHandle`, without `await`."""

    def _with(self, change: Callable[[R], R]) -> Self:
        found = object.__new__(type(self))
        Facade.__init__(found, self._owner, self._then(change))
        found._handle()
        return found

    def within(self, deadline_s: float) -> Self:
        """Return a handle whose calls wait up to `deadline_s` seconds for each answer of a node.

        This does not limit the object store: see `ClientConfig.store_deadline_s`.
        """
        return self._with(methodcaller("within", deadline_s))

    def reading_from(self, node: int | str) -> Self:
        """Return a handle that reads from one node only, given by its number or address."""
        return self._with(methodcaller("reading_from", node))

    def stale(self, max_stale_s: float) -> Self:
        """Return a handle whose reads may be up to `max_stale_s` seconds old."""
        return self._with(methodcaller("stale", max_stale_s))

    @property
    def volume(self) -> VolumeReply:
        """The volume: its id, kind of store and sizes."""
        return self._handle().volume

    locate = _sync(ReadHandle.locate)
    stat = _sync(ReadHandle.stat)
    lstat = _sync(ReadHandle.lstat)
    exists = _sync(ReadHandle.exists)
    is_dir = _sync(ReadHandle.is_dir)
    is_file = _sync(ReadHandle.is_file)
    is_symlink = _sync(ReadHandle.is_symlink)
    access = _sync(ReadHandle.access)
    readlink = _sync(ReadHandle.readlink)
    getxattr = _sync(ReadHandle.getxattr)
    listxattr = _sync(ReadHandle.listxattr)
    statfs = _sync(ReadHandle.statfs)
    usage = _sync(ReadHandle.usage)
    read_events = _sync(ReadHandle.read_events)
    events = _sync_iterator(ReadHandle.events)
    scandir = _sync_iterator(ReadHandle.scandir)
    listdir = _sync(ReadHandle.listdir)
    read_page = _sync(ReadHandle.read_page)
    walk = _sync_iterator(ReadHandle.walk, 1)  # one at a time, so that callers can prune the walk
    glob = _sync_iterator(ReadHandle.glob)
    read = _sync(ReadHandle.read)
    read_bytes = _sync(ReadHandle.read_bytes)
    # One at a time, because several would need memory for all of them.
    read_many = _in_batches(_sync_iterator(ReadHandle.read_many, 1))
    read_text = _sync(ReadHandle.read_text)
    imported_from = _sync(ReadHandle.imported_from)
    get_file = _sync(ReadHandle.get_file)
    get_files = _at_once(_sync_iterator(ReadHandle.get_files))
    is_incomplete = _sync(ReadHandle.is_incomplete)
    get_tree = _sync(ReadHandle.get_tree)
    warm = _sync(ReadHandle.warm)

    def watch(
        self,
        path: AnyPath,
        *,
        recursive: bool = True,
        since: int | None = None,
        types: Iterable[str | int] = (),
        window_bytes: int = WINDOW_BYTES,
        bookmark_s: float = 10.0,
    ) -> SyncWatch:
        """Return a watch that streams changes to a directory or file; see `ReadHandle.watch`."""
        watch = self._handle().watch(
            path,
            recursive=recursive,
            since=since,
            types=types,
            window_bytes=window_bytes,
            bookmark_s=bookmark_s,
        )
        return SyncWatch(self._owner, watch)

    def open(
        self,
        path: AnyPath,
        mode: str = "rb",
        *,
        buffering: int = -1,
        encoding: str = "utf-8",
        errors: str | None = None,
        newline: str | None = None,
    ) -> Any:  # noqa: ANN401  depends on the mode, as for the builtin
        """Open a file for reading (`rb`, `r`) or writing (`wb`, `xb`, `ab`, `w`, `x`, `a`).

        A file open for reading is an `io.BufferedReader` (with buffering=0 the raw file), so it
        works with torch.load, zipfile, pyarrow and other code that reads file objects.

        A file open for writing becomes visible when it is closed. It is unchanged after `abort()`,
        after an exception inside its `with`, and if it is never closed.
        """
        return open_file(
            self._owner, self._handle(), path, mode, buffering, (encoding, errors, newline)
        )


class SyncReadOnlyHandle(SyncReadHandle[R]):
    """A handle with the reading methods of a client. All other methods raise ReadOnly."""


def _refuse(name: str) -> None:
    def refuse(self: SyncReadOnlyHandle[Any], *args: object, **kwargs: object) -> None:
        del self, args, kwargs
        raise refused(name)

    refuse.__name__ = name
    refuse.__doc__ = "Raise ReadOnly."
    setattr(SyncReadOnlyHandle, name, refuse)


for _name in CHANGES:
    _refuse(_name)


class SyncPinnedView(SyncReadOnlyHandle[PinnedView]):
    """A read-only handle of the live tree at one version, valid inside its `pinned` block."""

    def __reduce__(self) -> NoReturn:
        """Refuse pickling, because the pin belongs to this process's session."""
        message = "a pinned view cannot be pickled: make a snapshot, and pass fs.at(its name)"
        raise TypeError(message)

    @property
    def version(self) -> int:
        """The version that the handle reads."""
        return self._handle().version


class SyncSnapshotView(SyncReadOnlyHandle[SnapshotView]):
    """A read-only handle of a snapshot; see `nokv.client.readonly.SnapshotView`."""

    @property
    def name(self) -> str:
        """The snapshot's name."""
        return self._handle().name

    info = _sync(SnapshotView.info)
    top = _sync(SnapshotView.top)
    taken_ns = _sync(SnapshotView.taken_ns)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Keep a time of the history from expiring during a block."""
        block = self._handle().held()
        self._owner.run(block.__aenter__())
        try:
            yield
        finally:
            self._owner.clean_up(block.__aexit__(None, None, None))


class SyncSnapshots(Facade[Snapshots]):
    """The snapshots of a volume; see `nokv.client.versions.snapshots.Snapshots`."""

    create = _sync(Snapshots.create)
    get = _sync(Snapshots.get)
    list = _sync(Snapshots.list)
    renew = _sync(Snapshots.renew)
    delete = _sync(Snapshots.delete)


class SyncSchedules(Facade[Schedules]):
    """The schedules of snapshots; see `nokv.client.versions.schedules.Schedules`."""

    set = _sync(Schedules.set)
    list = _sync(Schedules.list)
    remove = _sync(Schedules.remove)


class SyncWorkspaces(Facade[Workspaces]):
    """Workspaces, clones and rolled-back directories; see `AsyncClient.workspaces`."""

    create = _sync(Workspaces.create)
    convert = _sync(Workspaces.convert)
    list = _sync(Workspaces.list)
    origin = _sync(Workspaces.origin)
    forget_history = _sync(Workspaces.forget_history)
    set_history = _sync(Workspaces.set_history)
    own_bytes = _sync(Workspaces.own_bytes)
    is_incomplete = _sync(Workspaces.is_incomplete)
    delete = _sync(Workspaces.delete)


class SyncTrashCan(Facade[TrashCan]):
    """Removed files and directories; see `nokv.client.trash.TrashCan`."""

    put = _sync(TrashCan.put)
    list = _sync(TrashCan.list)
    restore = _sync(TrashCan.restore)
    exchange = _sync(TrashCan.exchange)
    empty = _listing_iterators(_sync(TrashCan.empty))
    keep = _sync(TrashCan.keep)


class SyncRuns(Facade[Runs]):
    """The caller's private copies of directories; see `AsyncClient.runs`."""

    start = _sync(Runs.start)
    start_checkout = _sync(Runs.start_checkout)
    list = _sync(Runs.list)
    get = _sync(Runs.get)
    diff = _sync_iterator(Runs.diff)
    is_changed = _sync(Runs.is_changed)
    is_incomplete = _sync(Runs.is_incomplete)
    conflicts = _sync_iterator(Runs.conflicts)
    accept = _sync(Runs.accept)
    merge = _sync(Runs.merge)
    fetch = _sync(Runs.fetch)
    branch = _sync(Runs.branch)
    follow = _sync(Runs.follow)
    states = _sync(Runs.states)
    keep_state = _sync(Runs.keep_state)
    rewind = _sync(Runs.rewind)
    renew = _sync(Runs.renew)
    discard = _sync(Runs.discard)
    status = _sync(Runs.status)

    @contextmanager
    def working(self, name: str, command: Words = (), *, sandboxed: bool = False) -> Iterator[Work]:
        """Record that a command works in a copy during the block, and then its exit code."""
        owner, block = self._owner, self._handle().working(name, command, sandboxed=sandboxed)
        work, epoch = owner.run(block.__aenter__()), owner.epoch
        try:
            yield work
        finally:
            if owner.epoch == epoch:  # after a fork, the lock belongs to the parent
                owner.clean_up(block.__aexit__(None, None, None))


class SyncDrafts(Facade[Drafts]):
    """Publishes by many processes; see `AsyncClient.drafts`."""

    begin = _sync(Drafts.begin)
    commit = _sync(Drafts.commit)
    discard = _sync(Drafts.discard)


class SyncCheckpoints(Facade[Checkpoints]):
    """The steps of training runs; see `AsyncClient.checkpoints`."""

    steps = _sync(Checkpoints.steps)
    fields = _sync(Checkpoints.fields)
    best = _sync(Checkpoints.best)
    begin = _sync(Checkpoints.begin)
    commit = _sync(Checkpoints.commit)
    hold = _sync(Checkpoints.hold)
    release = _sync(Checkpoints.release)


class SyncShardSet(Facade[ShardSet]):
    """The shards of a volume; see `nokv.client.shard_placement.ShardSet`."""

    list = _sync(ShardSet.list)
    find = _sync(ShardSet.find)
    add = _sync(ShardSet.add)
    remove = _sync(ShardSet.remove)
    mkdir = _sync(ShardSet.mkdir)
    rmdir = _sync(ShardSet.rmdir)


class SyncSources(Facade[Sources]):
    """Files that lie in other buckets; see `nokv.client.buckets.sources.Sources`."""

    import_tree = _sync(Sources.import_tree)
    refresh = _sync(Sources.refresh)
    copy = _sync(Sources.copy)
    of = _sync(Sources.of)
    list = _sync(Sources.list)
    add = _sync(Sources.add)
    remove = _sync(Sources.remove)


class SyncTokens(Facade[Tokens]):
    """The tokens of a volume; see `nokv.client.tokens.Tokens`."""

    create = _sync(Tokens.create)
    list = _sync(Tokens.list)
    extend = _sync(Tokens.extend)
    revoke = _sync(Tokens.revoke)
    own = _sync(Tokens.own)


@checked_methods
class Client(SyncReadHandle[AsyncClient]):
    """A connected client, made by `nokv.connect_sync`. It has the methods of `AsyncClient`."""

    def close(self) -> None:
        """End the session and close all connections. Open files become unusable."""
        self._owner.close()

    def __enter__(self) -> Self:
        """Return the client."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close it."""
        self.close()

    session_id = _sync(AsyncClient.session_id)
    mkdir = _sync(AsyncClient.mkdir)
    create = _sync(AsyncClient.create)
    bulk_create = _listing_iterators(_sync(AsyncClient.bulk_create))
    mknod = _sync(AsyncClient.mknod)
    symlink = _sync(AsyncClient.symlink)
    link = _sync(AsyncClient.link)
    unlink = _sync(AsyncClient.unlink)
    remove = _sync(AsyncClient.remove)
    rmdir = _sync(AsyncClient.rmdir)
    remove_tree = _sync(AsyncClient.remove_tree)
    rename = _sync(AsyncClient.rename)
    move = _sync(AsyncClient.move)
    replace = _sync(AsyncClient.replace)
    chmod = _sync(AsyncClient.chmod)
    chown = _sync(AsyncClient.chown)
    utime = _sync(AsyncClient.utime)
    truncate = _sync(AsyncClient.truncate)
    set_flags = _sync(AsyncClient.set_flags)
    setxattr = _sync(AsyncClient.setxattr)
    set_fields = _sync(AsyncClient.set_fields)
    removexattr = _sync(AsyncClient.removexattr)
    write_bytes = _sync(AsyncClient.write_bytes)
    write_text = _sync(AsyncClient.write_text)
    put = _sync(AsyncClient.put)
    put_file = _sync(AsyncClient.put_file)
    put_files = _sync(AsyncClient.put_files)
    put_tree = _sync(AsyncClient.put_tree)
    copy_tree = _sync(AsyncClient.copy_tree)
    export_tree = _sync(AsyncClient.export_tree)
    append = _sync(AsyncClient.append)
    patch = _sync(AsyncClient.patch)
    publish = _sync(AsyncClient.publish)
    publish_tree = _sync(AsyncClient.publish_tree)
    clone = _sync(AsyncClient.clone)
    merge = _sync(AsyncClient.merge)
    status = _sync(AsyncClient.status)
    backup_status = _sync(AsyncClient.backup_status)
    backups = _sync(AsyncClient.backups)
    undo_merge = _sync(AsyncClient.undo_merge)
    rollback = _sync(AsyncClient.rollback)
    restore = _sync(AsyncClient.restore)
    copy = _sync(AsyncClient.copy)
    copy_range = _sync(AsyncClient.copy_range)
    quota = _sync(AsyncClient.quota)
    space = _sync(AsyncClient.space)
    set_quota = _sync(AsyncClient.set_quota)
    diff = _sync_iterator(AsyncClient.diff)
    history = _sync(AsyncClient.history)
    timeline = _sync(AsyncClient.timeline)
    losses = _sync(AsyncClient.losses)
    log = _sync(AsyncClient.log)
    lineage = _sync(AsyncClient.lineage)
    revert = _sync(AsyncClient.revert)

    @property
    def snapshots(self) -> SyncSnapshots:
        """The snapshots of the volume: create, get, list, renew, delete."""
        return SyncSnapshots(self._owner, self._then(attrgetter("snapshots")))

    @property
    def schedules(self) -> SyncSchedules:
        """The schedules of snapshots: set, list, remove."""
        return SyncSchedules(self._owner, self._then(attrgetter("schedules")))

    @property
    def workspaces(self) -> SyncWorkspaces:
        """The workspaces: create, convert, list, delete."""
        return SyncWorkspaces(self._owner, self._then(attrgetter("workspaces")))

    @property
    def trash(self) -> SyncTrashCan:
        """The trash: put, list, restore, empty, keep."""
        return SyncTrashCan(self._owner, self._then(attrgetter("trash")))

    @property
    def runs(self) -> SyncRuns:
        """Private copies of directories: start, list, diff, accept, discard."""
        return SyncRuns(self._owner, self._then(attrgetter("runs")))

    @property
    def drafts(self) -> SyncDrafts:
        """Publishes by many processes: begin, commit, discard."""
        return SyncDrafts(self._owner, self._then(attrgetter("drafts")))

    @property
    def checkpoints(self) -> SyncCheckpoints:
        """The steps of training runs: begin, commit, steps, best, hold."""
        return SyncCheckpoints(self._owner, self._then(attrgetter("checkpoints")))

    @property
    def shards(self) -> SyncShardSet:
        """The shards: list, add, remove, and the directories that are placed on them."""
        return SyncShardSet(self._owner, self._then(attrgetter("shards")))

    @property
    def sources(self) -> SyncSources:
        """Files that lie in other buckets: import_tree, refresh, copy; list, add, remove."""
        return SyncSources(self._owner, self._then(attrgetter("sources")))

    @property
    def tokens(self) -> SyncTokens:
        """The access tokens: create, list, extend, revoke, own."""
        return SyncTokens(self._owner, self._then(attrgetter("tokens")))

    def at(self, snapshot: str) -> SyncSnapshotView:
        """Return a read-only handle of a snapshot, or of a time such as `@14:05`."""
        return SyncSnapshotView(self._owner, self._then(methodcaller("at", fixed(snapshot))))

    def lock(
        self,
        path: AnyPath,
        *,
        shared: bool = False,
        span: tuple[int, int] | None = None,
        timeout_s: float | None = None,
    ) -> SyncLock:
        """Return an advisory lock: `with fs.lock(path):`.

        The arguments are those of `AsyncClient.lock`.
        """
        lock = self._handle().lock(path, shared=shared, span=span, timeout_s=timeout_s)
        return SyncLock(self._owner, lock)

    @contextmanager
    def pinned(self, path: AnyPath = "/") -> Iterator[SyncPinnedView]:
        """Yield a read-only handle of the live tree at its current version, valid in the block."""
        owner = self._owner
        block = self._handle().pinned(path)
        view = owner.run(block.__aenter__())
        epoch = owner.epoch

        def pinned_here(client: AsyncClient) -> PinnedView:
            del client
            if owner.epoch != epoch:
                message = "the view was pinned before a fork"
                raise Stale(message, hint="pin one in this process")
            return view

        try:
            yield SyncPinnedView(owner, pinned_here)
        except BaseException as error:
            owner.clean_up(block.__aexit__(type(error), error, None))
            raise
        owner.clean_up(block.__aexit__(None, None, None))


@checked
def connect_sync(
    cluster: str | Sequence[str] | None = None,
    *,
    config: ClientConfig | None = None,
    caller: Caller | None = None,
    cluster_id: str = "",
    **how: Any,  # noqa: ANN401  the other arguments of `connect`
) -> Client:
    """Connect to a cluster and return a synchronous client. Takes the arguments of `nokv.connect`.

    Raises:
        ConfigError: no cluster is named, an address is wrong, or a TLS file is wrong.
        Unavailable: no node answers in time.
        WrongCluster: the nodes belong to another cluster.
    """
    addresses, cluster_id = find_cluster(cluster, cluster_id)
    how |= {"config": config, "caller": caller, "cluster_id": cluster_id}
    connect(addresses, **how)  # checks the arguments
    how["token"] = how.get("token") or find_token()
    # A child may have another environment or working directory when it connects again.
    how["cache_dir"], how["cache_size"] = find_cache(how.get("cache_dir"), how.get("cache_size"))
    owner = Owner(functools.partial(connect, addresses, **how))
    owner.client()
    return Client(owner, _itself)


class _SharedConnection(Connection):
    """The connection of all results of `own_client` that have the same settings."""

    key: object

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling: the copies in another process share one connection too."""
        return _share, (self.key, self._connecting)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Accept no further users. Weak references remain valid while the client closes."""
        if not is_finalizing() and _shared.get(self.key) is self:
            del _shared[self.key]
        super().__del__()


_shared: Final = weakref.WeakValueDictionary[object, _SharedConnection]()


def _share(key: object, connecting: Callable[[], Awaitable[AsyncClient]]) -> Connection:
    new = _SharedConnection(connecting)
    new.key = key
    return _shared.setdefault(key, new)


class _SharedClient(Client):
    def close(self) -> None:
        """Do nothing, because other objects use the connection. It ends with the last of them."""


def own_client() -> Client:
    """Return the client of the default cluster that the objects of this process share."""
    (addresses, cluster_id), token = find_cluster(None, ""), find_token()
    secret = token if isinstance(token, str) else token.first
    ranks = job_ranks()
    config = job_config(ranks, has_token=is_scoped(secret.encode())) if ranks > 1 else None
    connecting = functools.partial(
        connect, addresses, cluster_id=cluster_id, token=token, config=config
    )
    settings = frozenset(one for one in os.environ.items() if one[0].startswith("NOKV_"))
    key = addresses, cluster_id, secret, own_caller(), settings
    return _SharedClient(_share(key, connecting), _itself)


__all__ = ["Client", "ReaderFile", "TextWriterFile", "WriterFile", "connect_sync"]
