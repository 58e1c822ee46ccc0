"""Watch a directory: stream its changes, each exactly once, even if nodes fail.

A watch is a stream from one node. Its window limits how much the node sends before the consumer
takes changes. If the node fails, falls behind or is overloaded, the watch continues at another node
after the last frame that it received, so no change is lost or repeated.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from typing import Final, NamedTuple, Self

from nokv.client.arguments import checked
from nokv.client.cluster.backoff import backoff_s
from nokv.client.cluster.confine import confine
from nokv.client.cluster.core import Core
from nokv.client.cluster.node_routing import READ_ATTEMPT_S
from nokv.client.cluster.nodes import Node
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.paths import AnyPath, at, decode_name, join, without_dots
from nokv.concurrency.tasks import retrieve_error
from nokv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NokvError,
    NotReady,
    Overloaded,
    Stale,
    Unavailable,
)
from nokv.types.events import EventKind
from nokv.types.values import At
from nokv.types.watch import (
    BOOKMARK_MS_MAX,
    BOOKMARK_MS_MIN,
    KIND_NAMES,
    SINCE_NOW,
    WATCH_WINDOW_BYTES_MAX,
    WATCH_WINDOW_BYTES_MIN,
    WatchEvent,
    kind_name,
)
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import CloseWatch, GrantWatch, OpenWatch, ResponseBody, WatchFrame, WatchOpened

WINDOW_BYTES: Final = 1024 * 1024
"""Default limit of the bytes that are in flight or waiting to be taken."""

SILENCE_BOOKMARKS: Final = 3
"""Give up a node after it has sent nothing, not even a bookmark, for this many bookmark periods."""

SILENCE_MIN_S: Final = 5.0

WINDOW_BYTES_MAX: Final = WATCH_WINDOW_BYTES_MAX // 2
"""Half of the wire's limit: frames left from a failed node also enlarge the next node's window."""

TAKE: Final = 1024
"""Changes that `take` returns by default."""

_PASSING = (Unavailable, DeadlineExceeded, NotReady, Overloaded)
_KINDS: Final = {name: kind for kind, name in KIND_NAMES.items()}


class Change(NamedTuple):
    """One change. Its paths start with the path given to `watch`."""

    kind: str
    """`create`, `remove`, `rename`, `exchange`, `publish`, `setattr`, `xattr`, `link`, `move_in`,
    `snapshot`, `clone` or `rollback`; `moved_in` and `moved_out` if a name enters or leaves the
    watched directory. After move_in, moved_in, clone and rollback of a directory, list it."""
    path: str | None
    """The changed path; the directory of a bulk create. None if it is not known any more, as
    after a removal: see "Watches" in docs/reference/rules.md."""
    to_path: str | None
    """The new path of a rename or exchange, if it is inside the watched directory."""
    names: tuple[str, ...]
    """The new names of a bulk create."""
    inode: int
    view: int
    size: int
    generation: int
    cursor: int
    """The version of the change. Pass it as `since` to continue after it."""
    wall_ns: int
    """The time of the change, in ns since 1970."""
    event: WatchEvent
    """The event as the node sent it."""

    @property
    def by(self) -> str:
        """The name of the token that made the change; empty if it was made without one."""
        return self.event.by

    @property
    def uid(self) -> int | None:
        """The user who made the change, or None. A mount stores written bytes as root."""
        return self.event.uid

    @property
    def host(self) -> str:
        """The machine of the client that made the change; empty if it is unknown."""
        return self.event.host

    @property
    def who(self) -> str:
        """What is known of its maker, such as `uid 2001 on gpu-17`."""
        user = "" if self.uid is None else f"uid {self.uid}"
        return " on ".join(filter(None, (", ".join(filter(None, (self.by, user))), self.host)))


def kinds_of(types: Iterable[str | int]) -> tuple[int, ...]:
    """Return the numbers of kinds of changes given by name.

    Raises:
        InvalidArgument: there is no such kind.
    """
    found: list[int] = []
    for one in types:
        kind = _KINDS.get(one.replace("-", "_")) if isinstance(one, str) else one
        if not isinstance(kind, int) or kind not in KIND_NAMES:
            message = f"{one!r} is not a kind of change"
            raise InvalidArgument(message, hint="use one of " + ", ".join(_KINDS))
        found.append(kind)
    return tuple(found)


class _Stream:
    """A watch opened at one node. `Watch` ignores its frames once it has given the stream up."""

    __slots__ = ("connection", "error", "node", "number", "watch")

    def __init__(self, watch: Watch, node: Node, connection: RpcConnection) -> None:
        self.watch = watch
        self.node = node
        self.connection = connection
        self.number = 0
        self.error: NokvError | None = None

    def take(self, body: ResponseBody | NokvError, size_bytes: int) -> None:
        """Receive a frame or an error from the node (`nokv.wire.connection.OnFrame`)."""
        if isinstance(body, NokvError):
            self.error = body
        elif not isinstance(body, WatchFrame):
            self.error = Unavailable(f"{self.connection.address} sent an invalid watch frame")
        self.watch.arrived(self, body, size_bytes)

    def close(self) -> None:
        """Ask the node to stop sending."""
        self.connection.close_stream(self.number)
        self.connection.post(CloseWatch(self.number))


class Watch:
    """The changes of a directory: `async with fs.watch("/runs") as changes`, then `async for`.

    Use it from one event loop, with one consumer.

    - `cursor` is the position after the last returned change. Pass it as `since` to continue later.
    - `behind` is the number of versions that are not delivered yet.
    - `oldest` is the oldest cursor that still works.

    The watch continues if nodes fail. It raises CursorTooOld if events were deleted before they
    were delivered (`error.oldest` is the oldest cursor that works), Stale if the directory was
    removed, PermissionDenied and TokenRefused. If no node answers in time it raises Unavailable;
    nothing is lost if you then iterate again.
    """

    def __init__(
        self,
        core: Core,
        options: Options,
        path: AnyPath | At,
        *,
        recursive: bool = True,
        since: int | None = None,
        types: Iterable[str | int] = (),
        window_bytes: int = WINDOW_BYTES,
        bookmark_s: float = 10.0,
    ) -> None:
        if not WATCH_WINDOW_BYTES_MIN <= window_bytes <= WINDOW_BYTES_MAX:
            message = f"window_bytes is out of range: {window_bytes}"
            hint = f"use {WATCH_WINDOW_BYTES_MIN} to {WINDOW_BYTES_MAX}"
            raise InvalidArgument(message, hint=hint)
        if not BOOKMARK_MS_MIN <= bookmark_s * 1000 <= BOOKMARK_MS_MAX:
            message = f"bookmark_s is out of range: {bookmark_s}"
            hint = f"use {BOOKMARK_MS_MIN / 1000:g} to {BOOKMARK_MS_MAX / 1000:g} s"
            raise InvalidArgument(message, hint=hint)
        self.cursor: int | None = since
        """The position after the last returned change; None until a new watch is open."""
        self._version = 0
        """The node's version at its last frame."""
        self.oldest = 0
        """The oldest cursor that worked at the last frame."""
        self._core = core
        self._options = options
        self._root: At = path if isinstance(path, At) else at(path)
        self._prefix = decode_name(join(without_dots(self._root.path))).rstrip("/")
        self._recursive = recursive
        self._kinds = kinds_of(types)
        self._window_bytes = window_bytes
        self._bookmark_s = bookmark_s
        self._rng = core.rng
        self._received = SINCE_NOW if since is None else since
        """The position up to which frames have arrived. Another node continues here."""
        self._frames: deque[tuple[WatchFrame, int]] = deque()
        self._next = 0
        """How many events of the first frame were returned."""
        self._stream: _Stream | None = None
        self._connecting: asyncio.Task[object] | None = None
        """Looks for a node, also between two calls of `take` with a short timeout."""
        self._silent_s = 0.0
        """How long `take` has waited since the last frame."""
        self._waiting: set[asyncio.Future[None]] = set()
        self._closed = False

    @property
    def behind(self) -> int:
        """Versions that were not returned yet, as of the node's last message."""
        frames = self._frames.copy()  # the synchronous watch asks from another thread
        is_waiting = not self._closed and any(one.events for one, _ in frames)
        return max(0, self._version - ((self.cursor or 0) if is_waiting else self._received))

    # ------------------------------------------------------------ life

    async def open(self) -> Self:
        """Start the watch, unless it was closed. All later changes are reported.

        Raises:
            NotFound, PermissionDenied, InvalidArgument, CursorTooOld, Stale, Unavailable.
        """
        if self._closed:
            message = "a closed watch cannot be opened again"
            raise InvalidArgument(message, hint="start a new one with since=changes.cursor")
        if self._stream is None:
            await on_shard(self._core, self._options, self._root, self._begin)
        return self

    async def _begin(self, core: Core) -> None:
        self._core = core
        await self._connect(None)

    async def __aenter__(self) -> Self:
        """Open it."""
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        """Close it."""
        self.close()

    def close(self) -> None:
        """Stop the watch and any iteration over it."""
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
        if self._stream is not None:
            self._stream.close()
            self._stream = None
        self._notify()

    # ------------------------------------------------------------ taking

    def __aiter__(self) -> AsyncIterator[Change]:
        """Return itself."""
        return self

    async def __anext__(self) -> Change:
        """Wait for the next change and return it."""
        found = [] if self._closed else self._take_arrived(1) or await self.take(1)
        if not found:
            raise StopAsyncIteration
        self.cursor = found[0].cursor
        return found[0]

    @checked
    async def take(self, limit: int = TAKE, timeout_s: float | None = None) -> list[Change]:
        """Wait for changes and return up to `limit` of them.

        Return an empty list after `timeout_s` seconds (None: no limit), when the watch is closed,
        and for a `limit` of 0.
        """
        loop = asyncio.get_running_loop()
        end = None if timeout_s is None else loop.time() + timeout_s
        if not limit:
            await asyncio.sleep(0)  # or a loop of such calls would block all other tasks
            return []
        while not self._closed:
            found = self._take_arrived(limit)
            if found:
                return found
            stream = self._stream
            if self._connecting is None and stream is not None and stream.error is None:
                if not await self._wait(end):
                    break
            elif not await self._reconnect(end):
                break
        return []

    async def _reconnect(self, end: float | None) -> bool:
        """Wait for a new stream. Return False if `end` comes first, or the watch is closed."""
        if self._connecting is None:
            failed = self._stream
            if failed is not None:
                self._give_up(failed)
            work = self.open() if failed is None else self._connect(failed)
            self._connecting = asyncio.create_task(work)
            self._connecting.add_done_callback(retrieve_error)
        task, now = self._connecting, asyncio.get_running_loop().time()
        await asyncio.wait([task], timeout=None if end is None else end - now)
        if not task.done() or self._closed:
            return False
        self._connecting, self._silent_s = None, 0.0
        task.result()
        return True

    def _take_arrived(self, limit: int) -> list[Change]:
        found: list[Change] = []
        while self._frames and len(found) < limit:
            frame, size_bytes = self._frames[0]
            events = frame.events[self._next : self._next + limit - len(found)]
            found.extend([self._change(event) for event in events])
            self._next += len(events)
            if self._next < len(frame.events):
                self.cursor = events[-1].version
                break
            self._frames.popleft()
            self._next = 0
            self.cursor = frame.cursor
            if frame.events and self._stream is not None and self._stream.number:
                self._stream.connection.post(GrantWatch(self._stream.number, size_bytes))
        return found

    async def _wait(self, end: float | None) -> bool:
        """Wait until something arrives. Return False if `end` comes first.

        Mark the stream as failed if the node has not even sent bookmarks for too long.
        """
        loop = asyncio.get_running_loop()
        silence_s = max(SILENCE_MIN_S, SILENCE_BOOKMARKS * self._bookmark_s)
        start = loop.time()
        silent_at = start + silence_s - self._silent_s
        until = silent_at if end is None else min(end, silent_at)
        self._waiting.add(wake := loop.create_future())
        try:
            async with asyncio.timeout_at(until):
                await wake
        except TimeoutError:
            self._silent_s += loop.time() - start
            if until == end:
                return False
            stream = self._stream
            if stream is not None:
                message = f"{stream.connection.address} sent nothing for {silence_s:g} s"
                stream.error = Unavailable(message)
        finally:
            self._waiting.discard(wake)
        return True

    # ------------------------------------------------------------ arriving

    def arrived(self, stream: _Stream, body: ResponseBody | NokvError, size_bytes: int) -> None:
        """Store a frame of the current stream, or wake the consumer if the stream failed."""
        if stream is not self._stream:
            return
        if isinstance(body, WatchFrame):
            assert body.cursor >= self._received, "a node repeated events"
            self._received = body.cursor
            self._version, self._silent_s = body.version, 0.0
            for event in body.events:
                if event.kind == EventKind.MOVE_IN and not event.chain:  # the root has new contents
                    self._root = At(event.inode_view, event.inode)
            self.oldest = body.oldest
            if self._frames and not body.events and not self._frames[-1][0].events:
                self._frames.pop()  # only the newest bookmark counts
            self._frames.append((body, size_bytes))
        self._notify()

    def _notify(self) -> None:
        for wake in self._waiting:
            if not wake.done():
                wake.set_result(None)

    # ------------------------------------------------------------ connecting

    def _give_up(self, failed: _Stream) -> None:
        """Close a stream. Raise its error unless another node can go on."""
        assert failed.error is not None
        self._stream = None
        failed.close()
        if not isinstance(failed.error, _PASSING):
            self.close()
            if isinstance(failed.error, Stale):
                message = f"{self._prefix or '/'} was removed or replaced"
                hint = "to follow a name that is replaced, watch the directory above it"
                raise Stale(message, hint=hint) from failed.error
            raise failed.error

    async def _connect(self, failed: _Stream | None) -> None:
        """Open a stream at any node, continuing where the last one failed."""
        self._core.check_open()
        loop = asyncio.get_running_loop()
        end = loop.time() + self._options.deadline_s
        attempt = 0
        last: NokvError | None = None if failed is None else failed.error
        while True:
            for node in self._order(None if failed is None else failed.node):
                try:
                    await self._open_at(node, max(0.05, end - loop.time()))
                except _PASSING as error:
                    last = error
                else:
                    return
                if loop.time() >= end:
                    break
            attempt += 1
            failed = None
            pause = backoff_s(attempt, self._rng)
            if loop.time() + pause >= end:
                message = (
                    f"no node accepts the watch: {last.message if last else 'no node is known'}"
                )
                raise Unavailable(message, hint=last.hint if isinstance(last, Overloaded) else "")
            await asyncio.sleep(pause)

    def _order(self, failed: Node | None) -> list[Node]:
        """Return the nodes in the order to try them: connected ones first, the failed one last.

        The leader is best, because followers learn of an idle cluster's commits up to 5 ms later.
        """
        router = self._core.router
        if self._options.node is not None:
            return [router.find_node(self._options.node.number)]
        nodes = list(router.nodes)
        self._rng.shuffle(nodes)
        nodes.sort(
            key=lambda node: (node is failed, node.live is None, node.live is not router.leader)
        )
        return nodes

    async def _open_at(self, node: Node, timeout_s: float) -> None:
        timeout_s = min(timeout_s, READ_ATTEMPT_S)
        try:
            async with asyncio.timeout(timeout_s):
                connection = await self._core.router.connection(node)
        except TimeoutError:
            message = f"could not connect to {node.address} in time"
            raise Unavailable(message) from None
        # Frames may arrive before this task resumes after the first answer.
        stream = self._stream = _Stream(self, node, connection)
        body = OpenWatch(
            self._core.caller,
            self._root,
            self._window_left(),
            self._recursive,
            self._kinds,
            self._received,
            round(self._bookmark_s * 1000),
        )
        body = await self._core.here(body)
        if root := self._core.root:
            body = confine(body, root)
        try:
            stream.number, opened = await connection.open_stream(
                body, stream.take, timeout_s=timeout_s
            )
        except BaseException:
            self._stream = None
            raise
        if not isinstance(opened, WatchOpened):
            self._stream = None
            message = f"{node.address} answered a watch with {type(opened).__name__}"
            raise Unavailable(message)
        # Address the directory by inode from now on, so that the watch follows it if it is moved.
        self._root = At(opened.view, opened.inode)
        if self._received == SINCE_NOW:
            self._received = self.cursor = opened.cursor

    def _window_left(self) -> int:
        """Return the window of a new stream, less the unread bytes of earlier ones."""
        held_bytes = sum(size_bytes for frame, size_bytes in self._frames if frame.events)
        return max(WATCH_WINDOW_BYTES_MIN, self._window_bytes - held_bytes)

    # ------------------------------------------------------------ changes

    def _change(self, event: WatchEvent) -> Change:
        path: str | None
        if event.chain:
            path = self._path(event.directory, event.name or None, here=bool(event.names))
        else:
            # The watched inode itself changed, or it was exchanged with a name outside.
            path = None if event.to_chain else self._prefix or "/"
        to_path = None
        if event.to_chain:
            to_path = self._path(event.to_directory, event.to_name, here=False)
        return Change(
            kind_name(event.kind),
            path,
            to_path,
            tuple([decode_name(name) for name in event.names]),
            event.inode,
            event.inode_view,
            event.size,
            event.generation,
            event.version,
            event.wall_ns,
            event,
        )

    def _path(self, directory: bytes | None, name: bytes | None, *, here: bool) -> str | None:
        """Return the path of `name` in a directory, or of the directory itself if `here` is set."""
        if directory is None or (name is None and not here):
            return None
        base = f"{self._prefix}/{decode_name(directory)}" if directory else self._prefix
        return base or "/" if name is None else f"{base}/{decode_name(name)}"
