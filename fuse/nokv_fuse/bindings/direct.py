"""The default binding: runs each request of the kernel, and handles errors and interrupts.

Requests run side by side. The kernel itself waits where one depends on another: it sends a FLUSH
after the replies to the WRITEs before it, and locks a directory while it changes a name. So each
request starts in the order in which it was read, and may end in any order.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from nokv.errors import ReadOnly, Stale
from nokv.host.mounts import (
    KEEPER_XATTR,
    NAMESPACE_XATTR,
    PROCESS_XATTR,
    RELOAD_XATTR,
    SQUASH_XATTR,
    STATS_XATTR,
    pid_namespace,
)
from nokv.objects.interface import Data
from nokv_fuse.bindings.busiest import RequestCounts
from nokv_fuse.bindings.calls import AT_ONCE, CALLS, EAGER, Answer, in_removed_directory, sized
from nokv_fuse.bindings.crashes import Loss, may_repeat
from nokv_fuse.bindings.metrics import READ, Metrics
from nokv_fuse.filesystem import Filesystem, SnapshotTrees
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.callers import is_killed, squashed
from nokv_fuse.kernel.protocol import RESENT, Opcode
from nokv_fuse.stats import Busiest
from nokv_fuse.values import ROOT_NODE, TREE_BITS, Reported, Who, io_error

LOCKING: Final = frozenset({Opcode.GETLK, Opcode.SETLK, Opcode.SETLKW})
"""The requests that can wait for a lock. All do so for the cached lock of a stalled mount."""

KILLED_POLL_S: Final = 0.2
"""How often an interrupted request checks whether its caller was killed."""
UNSEEN_S: Final = 5.0
"""After this time, an interrupted caller that is not visible in /proc counts as killed."""

ERRNO_MAX: Final = 511
"""The kernel refuses a reply with a higher one."""

OWN_XATTRS: Final = {
    name.encode()
    for name in (PROCESS_XATTR, KEEPER_XATTR, NAMESPACE_XATTR, SQUASH_XATTR, STATS_XATTR)
}
RELOAD: Final = RELOAD_XATTR.encode()

GETXATTR: Final = Opcode.GETXATTR
"""An alias, because access to a member of an enum is slow in Python 3.11."""

WITHOUT_REPLY: Final = frozenset({Opcode.FORGET, Opcode.BATCH_FORGET, Opcode.INTERRUPT})
"""Requests without a reply."""

RENAMES: Final = frozenset({Opcode.RENAME, Opcode.RENAME2})

STORING: Final = {Opcode.WRITE, Opcode.FLUSH, Opcode.FSYNC, Opcode.RELEASE}
"""Requests that may be storing what programs wrote."""

Reply = Callable[[int, Data, int], bool]
"""Sends the reply to a request: its number, the data, an errno. False: the kernel does not wait."""

_LOG: Final = logging.getLogger("nokv.mount")


class Readers(Protocol):
    """Other processes that answer READs. They give requests back through `Binding.repeat`."""

    def offer(self, header: protocol.Header, read: protocol.Read) -> bool:
        """Return whether a reader has taken a request."""

    def take_back(self, unique: int) -> None:
        """Give a request back, if a reader has it."""

    def suspend(self) -> None:
        """Give all requests back, and take no more until `resume`."""

    def resume(self) -> None:
        """Take requests again."""

    async def finish(self) -> None:
        """Give all requests back, and end."""


def own_xattr(
    name: bytes,
    metrics: Metrics,
    fs: Filesystem,
    squash: str,
    busiest: Callable[[], Busiest | None] = lambda: None,
) -> bytes:
    """Return the value of one of `OWN_XATTRS`."""
    if name == PROCESS_XATTR.encode():
        return str(os.getpid()).encode()
    if name == KEEPER_XATTR.encode():
        return str(metrics.keeper).encode()
    if name == NAMESPACE_XATTR.encode():
        return pid_namespace()
    if name == SQUASH_XATTR.encode():
        return squash.encode()
    return msgspec.json.encode(msgspec.structs.replace(metrics.stats(fs), busiest=busiest()))


def _code_of(error: Exception) -> int:
    code = io_error(error).errno if isinstance(error, OSError) else None
    return code if code and code <= ERRNO_MAX else errno.EIO


def errno_of(error: Exception, request: protocol.Header) -> int:
    """Return the answer to a request that has failed. Log what the errno does not explain."""
    if not isinstance(error, OSError):
        _LOG.error("%s failed", Opcode(request.opcode).name, exc_info=error)
        return errno.EIO
    code = _code_of(error)
    is_odd = code == errno.EIO or (code == errno.ESTALE and request.node == ROOT_NODE)
    if is_odd and not isinstance(error, Reported):
        _LOG.warning("%s: %s", Opcode(request.opcode).name, error)
    return code


class Binding:
    """Answers the requests of one mount. The kernel stops sending those in `skipped`."""

    def __init__(
        self,
        fs: Filesystem,
        reply: Reply,
        snapshots: SnapshotTrees | None = None,
        squash: str = "",
        metrics: Metrics | None = None,
        skipped: Collection[int] = (),
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._squash = squash
        self._answered = CALLS.keys() - set(skipped)
        self._eager = EAGER if fs.writes_back else ()
        if not fs.writes_back:  # after ENOSYS, the kernel lets each FSYNCDIR succeed
            self._answered.discard(Opcode.FSYNCDIR)
        self._fs = fs
        self._snapshots = snapshots
        self._all_nodes = snapshots or fs
        self._reply = reply
        self.metrics: Final = metrics or Metrics()
        self._counts = RequestCounts(fs.directory_of)
        self._running: dict[int, tuple[protocol.Header, asyncio.Task[None]]] = {}
        self._released: set[int] = set()
        """Running requests whose callers were killed or interrupted, and got their answer."""
        self._watches: dict[int, asyncio.Task[None]] = {}
        """Interrupted requests."""
        self._suspended: set[int] = set()
        """Running requests for locks that get no answer if they leave the queue."""
        self._unanswered: list[tuple[protocol.Header, Callable[[], Coroutine[Any, Any, None]]]] = []
        """The requests that have left the queue, each with the call that repeats it."""
        self._is_suspended = False
        self._withdrawals = 0
        self.on_reload: Callable[[protocol.Header, int], None] | None = None
        """Gets a request for RELOAD_XATTR and the size of its buffer, and answers it."""
        self.loss: Loss | None = None
        self.readers: Readers | None = None

    def receive(self, message: memoryview) -> None:
        """Start to work on a request. The message is valid only during the call."""
        try:
            header = protocol.decode_header(message)
        except protocol.Malformed as error:
            _LOG.error("the kernel sent a damaged message: %s", error)
            return
        try:
            arguments = protocol.decode(header, message)
            if header.opcode in WITHOUT_REPLY:
                self._handle_without_reply(header, arguments)
                return
        except protocol.Malformed as error:
            _LOG.error("the kernel sent a damaged request: %s", error)
            self._reply(header.unique, b"", errno.EIO)
            return
        if header.opcode == GETXATTR and self._answer_about_itself(header, arguments):
            return
        if header.opcode not in self._answered:
            self._reply(header.unique, b"", errno.ENOSYS)
            return
        if (header.unique >= RESENT or self.loss) and self._refuse(header, arguments):
            return
        self._counts.add(header.uid, header.pid, header.node)
        if self.readers and header.opcode == READ and self.readers.offer(header, arguments):
            return
        self._start(header, arguments)

    def _start(self, header: protocol.Header, arguments: Any) -> None:  # noqa: ANN401
        fs, who = self._find(header, arguments), Who(header.uid, header.gid, header.pid)
        if self._squash:
            who = squashed(who, self._squash)
        may_be_known = header.opcode in AT_ONCE and fs is self._fs
        if may_be_known and self._at_once(who, header, arguments):
            return
        if type(arguments) is protocol.Write:  # the next message overwrites its bytes
            arguments = msgspec.structs.replace(arguments, data=bytes(arguments.data))
        self.metrics.begin(header)
        work = self._work(fs, who, header, arguments)
        if header.opcode in self._eager and fs is self._fs:
            try:
                awaited = work.send(None)
            except StopIteration:
                return
            assert awaited is None, "a request waits without a task"
        self._running[header.unique] = header, self._loop.create_task(work)

    def repeat(self, header: protocol.Header, read: protocol.Read) -> None:
        """Run a READ that a reader had."""
        self._running[header.unique] = header, self._loop.create_task(self._repeat(header, read))

    async def _repeat(self, header: protocol.Header, read: protocol.Read) -> None:
        """Count an error only if the kernel accepts it.

        The reader may have answered already, and the kernel may have forgotten the file since.
        """
        unique, code = header.unique, 0
        data: Data = b""
        try:
            data = await self._fs.read(
                read.handle or header.node, read.offset, read.size, direct=read.is_direct
            )
        except Exception as error:  # noqa: BLE001 - without a reply, the program would wait for ever
            if self._reply(unique, b"", _code_of(error)):
                code = errno_of(error, header)
        else:
            self._reply(unique, data, 0)
        self._end(header, data, code)
        self._released.discard(unique)

    def _end(self, header: protocol.Header, data: Data, code: int) -> None:
        self._running.pop(header.unique, None)
        self.metrics.end(header, data, code)
        if watch := self._watches.pop(header.unique, None):
            watch.cancel()

    def _at_once(self, who: Who, header: protocol.Header, arguments: Any) -> bool:  # noqa: ANN401
        """Answer a request that needs no waiting. Return False if it does."""
        begun_s, code = time.monotonic(), 0
        try:
            result = AT_ONCE[header.opcode](self._fs, who, header.node, arguments)
        except Exception as error:  # noqa: BLE001 - without a reply, the program would wait for ever
            result, code = b"", errno_of(error, header)
        if result is None:
            return False
        data = result.data if isinstance(result, Answer) else result
        if not self._reply(header.unique, data, code) and isinstance(result, Answer):
            for node in result.nodes:
                self._fs.forget(node, 1)
            if result.handle is not None and header.opcode == Opcode.OPENDIR:
                self._fs.releasedir_at_once(result.handle)
            elif result.handle is not None:
                self._fs.release_at_once(result.handle)
        self.metrics.count(header.opcode, begun_s, data, code)
        return True

    def _refuse(self, header: protocol.Header, arguments: Any) -> bool:  # noqa: ANN401
        """Answer with EIO if a crash has cut off a change, or if success would hide a loss."""
        is_change = not may_repeat(header.opcode, arguments)
        is_reported = self.loss is not None and self.loss.refuses(header, is_change=is_change)
        if not (is_reported or (is_change and header.unique >= RESENT)):
            return False
        self._reply(header.unique, b"", errno.EIO)
        self.metrics.count(header.opcode, time.monotonic(), b"", errno.EIO)
        return True

    def _answer_about_itself(self, header: protocol.Header, wanted: protocol.GetXattr) -> bool:
        """Answer for an attribute that needs no cluster. Return False for all others."""
        if wanted.name == RELOAD and self.on_reload is not None:
            self.on_reload(header, wanted.size)
            return True
        if wanted.name not in OWN_XATTRS:
            return False
        unique = header.unique
        only_uid = None if header.uid in {0, os.geteuid()} else header.uid
        busiest = partial(self._counts.busiest, self._fs.path_of, only_uid)
        value = own_xattr(wanted.name, self.metrics, self._fs, self._squash, busiest)
        try:
            self._reply(unique, sized(value, wanted.size), 0)
        except OSError as error:  # the buffer is too small
            self._reply(unique, b"", error.errno or errno.EIO)
        return True

    def _handle_without_reply(self, header: protocol.Header, arguments: Any) -> None:  # noqa: ANN401
        """Handle one of `WITHOUT_REPLY`."""
        match header.opcode:
            case Opcode.FORGET:
                self._all_nodes.forget(header.node, arguments.lookups)
            case Opcode.BATCH_FORGET:
                for node, count in protocol.forgotten(arguments):
                    self._all_nodes.forget(node, count)
            case Opcode.INTERRUPT:
                self._end_unanswered(arguments.unique)
                if self.readers:
                    self.readers.take_back(arguments.unique)
                if arguments.unique in self._running and arguments.unique not in self._watches:
                    watch = self._release_killed(arguments.unique)
                    self._watches[arguments.unique] = asyncio.create_task(watch)

    def _end_unanswered(self, unique: int) -> None:
        """Answer an interrupted request for a lock that `suspend` has taken from the queue."""
        for one in [one for one in self._unanswered if one[0].unique == unique]:
            self._unanswered.remove(one)
            self._reply(unique, b"", errno.EINTR)
            self.metrics.end(one[0], b"", errno.EINTR)

    def _find(self, header: protocol.Header, arguments: Any) -> Filesystem | None:  # noqa: ANN401
        """Return the filesystem that answers a request. See `SnapshotTrees.route`."""
        is_near = header.node >> TREE_BITS or header.node == ROOT_NODE or header.opcode in RENAMES
        if self._snapshots is None or not is_near:
            return self._fs
        places = (
            (header.node, getattr(arguments, "name", b"")),
            (getattr(arguments, "new_parent", 0), getattr(arguments, "new_name", b"")),
        )
        return self._snapshots.route(header.node, *places)

    async def _work(
        self,
        fs: Filesystem | None,
        who: Who,
        header: protocol.Header,
        arguments: Any,  # noqa: ANN401
    ) -> None:
        call, unique, code = CALLS[header.opcode], header.unique, 0
        try:
            if fs is None:
                raise ReadOnly
            try:
                result = await call(fs, who, header.node, arguments)
            except Stale:
                await asyncio.sleep(0)  # see EAGER
                if header.node == ROOT_NODE:
                    await fs.follow_top()
                    result = await call(fs, who, header.node, arguments)
                elif (answer := await in_removed_directory(fs, header, arguments)) is not None:
                    result = answer
                else:
                    raise
        except Exception as error:  # noqa: BLE001 - without a reply, the program would wait for ever
            result, code = b"", errno_of(error, header)
            error.__traceback__ = None  # its frames refer to it, and would wait for the collector
        data = result.data if isinstance(result, Answer) else result or b""
        if unique in self._suspended:
            self._suspended.remove(unique)
            if code == errno.EINTR and unique not in self._watches:
                del self._running[unique]
                self._unanswered.append((header, partial(self._work, fs, who, header, arguments)))
                if not self._is_suspended:
                    self.resume()
                return
        is_taken = unique not in self._released and self._reply(unique, data, code)
        self._end(header, data, code)
        if not is_taken:
            self._released.discard(unique)
            if fs is not None and isinstance(result, Answer):
                self._withdrawals += 1
                try:
                    await self._withdraw(fs, header, result)
                finally:
                    self._withdrawals -= 1

    async def _withdraw(self, fs: Filesystem, header: protocol.Header, answer: Answer) -> None:
        """Release the lookups, handle and lock of a reply that the kernel did not accept."""
        await asyncio.sleep(0)  # see EAGER
        for node in answer.nodes:
            self._all_nodes.forget(node, 1)
        if answer.undo is not None:
            with suppress(KeyError, OSError):  # the file is closed, which has released the lock
                await answer.undo()
        if answer.handle is not None:
            if header.opcode == Opcode.OPENDIR:
                await fs.releasedir(answer.handle)
            else:
                await fs.release(answer.handle, 0)

    async def _release_killed(self, unique: int) -> None:
        """Answer a request with EINTR when its caller was killed.

        The kernel sends one INTERRUPT for the first signal of any kind, also for a timer. A program
        whose open(2) or mkdir(2) then failed would give up, so the request continues. But a killed
        process remains until it has an answer.

        Only a wait for a lock ends with any signal, as fcntl(2) and flock(2) promise.
        """
        header, task = self._running[unique]
        waits = header.opcode in LOCKING
        if waits:
            self._fs.interrupt(task)
            await asyncio.sleep(KILLED_POLL_S)  # it ends meanwhile, unless the cluster is silent
        end = time.monotonic() + UNSEEN_S
        while not is_killed(header.pid) if header.pid else time.monotonic() < end:
            if waits:
                if self._fs.abandon(task):
                    break
                self._fs.interrupt(task)
            await asyncio.sleep(KILLED_POLL_S)
        self._released.add(unique)
        self._reply(unique, b"", errno.EINTR)
        while waits:  # until it has left the queue
            self._fs.interrupt(task)
            await asyncio.sleep(KILLED_POLL_S)

    def suspend(self) -> bool:
        """End the waits for locks without an answer. Return whether no request is running."""
        self._is_suspended = True
        if self.readers:
            self.readers.suspend()
        for unique, (header, task) in self._running.items():
            if header.opcode in LOCKING:
                self._suspended.add(unique)
                self._fs.interrupt(task)
        return not (self._running or self._withdrawals)

    def resume(self) -> None:
        """Let the requests that `suspend` has ended wait again."""
        self._is_suspended = False
        if self.readers:
            self.readers.resume()
        while self._unanswered:
            header, work = self._unanswered.pop(0)
            self._running[header.unique] = header, self._loop.create_task(work())

    async def finish(self) -> None:
        """Store what programs wrote, and end all other requests.

        No program waits for their replies any more.
        """
        if self.readers:
            await self.readers.finish()
        while self._running:
            tasks = [task for _, task in self._running.values()]
            await asyncio.wait(tasks, timeout=KILLED_POLL_S)
            for unique, (header, task) in list(self._running.items()):
                if header.opcode == Opcode.SETLKW:
                    self._fs.interrupt(task)
                elif header.opcode not in STORING:
                    task.cancel()
                    del self._running[unique]
