"""Decides when write-back commits, and holds the write delegation of the view meanwhile.

The open batch is sealed and committed:

- SEAL_S after its first change, or once the earlier batches are committed;
- when it is full (`Batch.is_full`), or memory runs out;
- before fsync, a lock, or any change that bypasses the journal (`drain`);
- before the delegation is returned: after a recall, or for a reload or an unmount.

| state | `overlay` | ends with |
|---|---|---|
| free | None | a change: asking |
| asking | None | the grant: held. A refusal: quiet |
| held | the view | one idle second: free. A recall: quiet. A refused batch: failed |
| quiet | None | QUIET_S, in which each change waits for its commit: free |
| failed | None | the mount |
"""

from __future__ import annotations

import asyncio
import errno
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from nokv.client.inner import Session, expect
from nokv.errors import ObjectStoreError, SessionExpired, Stale
from nokv.types.commands import DelegateWrites, Op, ReturnWrites, Step
from nokv.types.delegations import QUIET_S
from nokv.types.reads import AttrReply, GetAttr, Read
from nokv.types.results import Made, Published, Replayed, Result, WritesDelegated
from nokv.types.values import At, Attr
from nokv.types.write_back import GetWriteBack, WriteBackReply
from nokv_fuse.files.file import File
from nokv_fuse.files.handles import Handle
from nokv_fuse.files.inline_files import inline_limit
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.files.publishing import AGAIN_S, may_repeat
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import FAILURES, Reported, io_error
from nokv_fuse.writeback.batch import Batch, Body
from nokv_fuse.writeback.fallbacks import MustWait, NeedsCluster
from nokv_fuse.writeback.overlay import Inode, NotLoaded, Overlay
from nokv_fuse.writeback.overlay_loader import Loader
from nokv_fuse.writeback.upload import BatchUpload

T = TypeVar("T")

SEAL_S: Final = 0.2
"""How long a batch collects changes, unless an earlier one is still in flight."""

IDLE_S: Final = 1.0
"""After this time without a change, the delegation is returned."""

POLL_S: Final = 0.1
"""How often an idle holder asks whether another client waits. A busy one learns that from the
results of its batches, so the cluster never has to call the mount."""

QUEUED_MAX: Final = 32
"""Changes wait while this many sealed batches are queued."""

PATIENCE_S: Final = 0.1
"""How long a change waits for direct changes to end before it bypasses the journal too. They may be
waiting for it: the kernel writes back a mapping before it drops the pages."""

NUMBERS_MIN, NUMBERS_MAX = 1 << 10, 1 << 20
"""Inode numbers of one grant. Unused ones are lost, so the first grant is small."""

ITEM_BYTES: Final = 400
"""The memory for one inode or name in the overlay."""

_LOG: Final = logging.getLogger("nokv.mount")


class _Sealed(Struct):
    """A batch that waits for its commit."""

    batch: Batch
    drafts: list[Step | Body]
    is_synced: bool
    storing: asyncio.Task[BatchUpload] | None = None


class Journal:
    """The unsent changes of one view.

    Args:
        table: the open files, with the client, the memory and the nodes.
        root: the root of the view; None: not known yet.
        depth: the number of directories above it.
    """

    def __init__(self, table: OpenFiles, root: At | None, depth: int) -> None:
        self.root = root or At()
        self.view = self.root.view or -1
        """The live tree is never delegated."""
        self.overlay: Overlay | None = None
        self.batch = Batch()
        """The batch that collects new changes."""
        self.since_ns = 0
        """When the delegation began (monotonic)."""
        self.failure: OSError | None = None
        self.batches_total = 0
        self.recalls_total = 0
        self._table = table
        self._shared = shared = table.shared
        self._requests, self._memory = shared.requests, shared.memory
        self._size_max = shared.memory.limit_bytes // 4 // ITEM_BYTES
        self._loader = Loader(
            shared.requests.core, shared.requests.options, self._size_max // 4, depth
        )
        self._queue: deque[_Sealed] = deque()
        self._moved = 0
        """`batches_total` after the commit of the last rename of a directory."""
        self._files: dict[Inode, tuple[Handle, File]] = {}
        """The files with unsent bytes. A handle of the journal keeps each one open."""
        self._task: asyncio.Task[None] | None = None
        self._wake = asyncio.Event()
        self._session: Session
        self._fencing_number = self._number = 0
        self._inodes = range(0)
        self.next_inode = 0
        """The number for the next new inode. The caller that uses it adds 1."""
        self._refusal: OSError | None = None
        """Why the cluster has not answered the last request for the delegation."""
        self._opened_s = 0.0
        """When the open batch got its first change; 0: it is empty."""
        self._used_s = 0.0
        """When the last batch was committed, or a change last waited for a read."""
        self._is_leaving = False
        self._quiet_until_s = 0.0
        self._direct_changes = 0
        """The running changes that bypass the journal."""

    @property
    def is_held(self) -> bool:
        """Whether the mount has the delegation."""
        return self.overlay is not None

    @property
    def unsent_steps(self) -> int:
        """About the number of changes that are not committed."""
        return self.batch.weight + sum(one.batch.weight for one in self._queue)

    @property
    def has_unsent(self) -> bool:
        """Whether a crash would lose changes."""
        return bool(self.batch.weight or self._queue)

    @property
    def is_idle(self) -> bool:
        """Whether it neither has the delegation, nor asks for it or returns it."""
        return self._task is None

    @property
    def unsent_bytes(self) -> int:
        """Written bytes that are not committed."""
        return self.batch.n_bytes + sum(one.batch.n_bytes for one in self._queue)

    # ------------------------------------------------------------ requests that memory answers

    def check(self) -> None:
        """Raise EIO if changes were lost."""
        if self.failure is not None:
            raise Reported(*self.failure.args)

    def readable(self) -> Overlay | None:
        """Return the overlay, or None without the delegation."""
        if self.overlay is None:
            self.check()
        elif not self._session.valid:  # another client may have revoked it
            raise MustWait(self.drain)
        return self.overlay

    def need_named(self, node: Node | None) -> None:
        """Raise MustWait if a direct change may have removed a file that the overlay still has."""
        if self._direct_changes and node is not None and node.may_be_removed:
            raise MustWait(self._wait_for_direct_changes)

    def changeable(self, n_bytes: int = 0) -> Overlay:
        """Return the overlay if it can accept a change of this size. Call `note_change` next."""
        overlay = self.readable()
        if overlay is None or self._is_leaving or self._direct_changes:
            if time.monotonic() < self._quiet_until_s:
                raise NeedsCluster
            raise MustWait(self._wait_for_direct_changes if self._direct_changes else self._acquire)
        if overlay.size > self._size_max:
            raise MustWait(self._evict)
        is_full = len(self._queue) >= QUEUED_MAX or self.next_inode == self._inodes.stop
        if is_full or (n_bytes and not self._memory.can_write(n_bytes)):
            raise MustWait(self._make_room)
        return overlay

    def note_change(self, uid: int) -> None:
        """Schedule the commit of a user's change that was added to the overlay and the batch."""
        self.batch.uids.add(uid)
        self._shared.nodes.touch(self)
        if self.batch.is_full:
            self._seal()
        elif not self._opened_s:
            self._opened_s = time.monotonic()
            self._wake.set()

    def moved_directory(self) -> None:
        """Note that the open batch changes the paths of nested views."""
        self._moved = self.batches_total + len(self._queue) + 1

    def attach(self, inode: Inode, file: File, n_bytes: int = 0) -> None:
        """Keep a file open until its new contents are committed, and count their bytes."""
        self._memory.written_bytes += n_bytes
        if not file.is_journaled:
            handle = Handle(0, file.node.id, 0, reads=False, writes=False)
            self._files[inode] = handle, file
            file.handles.add(handle)
            file.node.lookups += 1
            file.is_journaled = True

    def detach(self, inode: Inode) -> None:
        """Let a file close with the last handle of a program."""
        if inode in self._files:
            handle, file = self._files.pop(inode)
            file.is_journaled = False
            self._table.remove(handle, file)
            self._shared.nodes.forget(handle.node, 1)

    # ------------------------------------------------------------ requests that wait

    async def load(self, missing_part: NotLoaded, *, for_change: bool) -> None:
        """Read what the overlay lacks. Raises NeedsCluster if the overlay has ended meanwhile."""
        if self.overlay is not None and self.overlay.size > self._size_max:
            await self._evict()
            return
        if (overlay := self.overlay) is not None:
            if for_change:
                self._used_s = time.monotonic()
            await self._loader.load(overlay, missing_part)
        if overlay is not self.overlay:
            raise NeedsCluster

    def read_ahead(self, directory: Inode) -> None:
        """Begin to read the directories in a listed one, if the overlay has room."""
        if self.overlay is not None and self.overlay.size < self._size_max // 2:
            self._loader.read_ahead(self.overlay, directory)

    async def drain(self, *, synced: bool = False) -> None:
        """Wait until all changes so far are committed. Raises EIO.

        `synced`: a program waits that will probably change the same files again.
        """
        if self.overlay is not None:
            if self.batch.weight or not (self._queue or self._session.valid):
                self._seal(is_synced=synced)
            last = self.batches_total + len(self._queue)
            await self._until(lambda: self.batches_total >= last or self.overlay is None)
        self.check()

    async def drain_moves(self) -> None:
        """Wait until the cluster knows the current paths of all directories."""
        if self.overlay is not None and self._moved > self.batches_total:
            await self.drain()

    @asynccontextmanager
    async def paused(self, changed: At | None = None) -> AsyncIterator[None]:
        """Drain the journal, and pause it while the live filesystem makes a change.

        `changed`: the only inode that it changes; None: it may change any.
        """
        self._direct_changes += 1
        try:
            await self.drain()
            try:
                yield
            except BaseException as error:
                if not isinstance(error, OSError) or error.errno == errno.EIO:
                    self._leave(QUIET_S)  # the command may still be applied
                raise
            finally:
                await self._forget(changed)
        finally:
            self._direct_changes -= 1
            self._memory.progressed()

    def leave(self) -> None:
        """Begin to commit everything, and to return the delegation."""
        self._leave(0.0)

    async def give_back(self) -> None:
        """Commit everything, and return the delegation. Raises EIO."""
        if (task := self._task) is not None:
            self._leave(0.0)
            await self._until(lambda: self._task is not task)
        self.check()

    async def follow(self, root: At) -> None:
        """Write back the view of another root from now on."""
        while root != self.root and self._task is not None:
            await self.give_back()
        self.root, self.view = root, root.view or -1

    async def close(self) -> None:
        """Commit everything. Changes that the cluster does not accept in time are lost."""
        try:
            await self.give_back()
        except OSError as error:
            if self.unsent_steps:
                self._fail(error)
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait({task})

    async def _until(self, is_reached: Callable[[], bool]) -> None:
        """Wait for a condition. Raises EIO after the time that programs wait for the cluster."""
        if is_reached():
            return
        try:
            async with asyncio.timeout(self._requests.options.deadline_s):
                while not is_reached():
                    await self._memory.progress()
        except TimeoutError:
            raise OSError(errno.EIO, "the cluster or the store did not answer in time") from None

    async def _acquire(self) -> None:
        if self._task is None:
            self._refusal, self._is_leaving = None, False
            self._task = asyncio.get_running_loop().create_task(self._run())
        task = self._task
        await self._until(lambda: self._task is not task or (self.is_held and not self._is_leaving))
        if self._refusal is not None:
            raise io_error(self._refusal)

    async def _wait_for_direct_changes(self) -> None:
        try:
            async with asyncio.timeout(PATIENCE_S):
                while self._direct_changes:
                    await self._memory.progress()
        except TimeoutError:
            raise NeedsCluster from None

    async def _make_room(self) -> None:
        """Wait until a batch is committed, or the journal has got more inode numbers."""
        if self.batch.weight and len(self._queue) < QUEUED_MAX:
            self._seal()
        if not self._queue and self.next_inode < self._inodes.stop:
            raise NeedsCluster  # other files have the memory, and a direct write publishes them
        self._wake.set()
        before = self.batches_total, self._fencing_number
        await self._until(
            lambda: (self.batches_total, self._fencing_number) != before or not self.is_held
        )

    async def _evict(self) -> None:
        async with self.paused():
            pass

    async def _forget(self, changed: At | None) -> None:
        """Reload an inode after a direct change, or else start an empty overlay."""
        overlay, reply = self.overlay, None
        try:
            if overlay and changed and not overlay.has_quotas and not self._is_leaving:
                with suppress(OSError):
                    reply = await self._requests.attributes(changed)
        finally:
            if overlay is None or overlay is not self.overlay or reply is None:
                self.overlay = self.overlay and Overlay(self.root)
            else:
                inode = overlay.learn(reply.attr, reply.hole_bytes)
                inode.has_no_xattrs = False
                if reply.attr.version >= inode.attr.version:
                    inode.attr, inode.hole_bytes = reply.attr, reply.hole_bytes
                    self._update_file(reply.attr)

    # ------------------------------------------------------------ the delegation

    def _leave(self, quiet_s: float) -> None:
        self._is_leaving = True
        self._quiet_until_s = max(self._quiet_until_s, time.monotonic() + quiet_s)
        self._wake.set()

    async def _run(self) -> None:
        """Get the delegation, commit batches while programs are busy, and return it."""
        try:
            try:
                await self._ask(NUMBERS_MIN)
            except FAILURES as error:
                self._refusal = error
                return
            except OSError as error:
                _LOG.info("changes wait for their commits: %s", error)
                self._leave(QUIET_S)
                return
            self.overlay, self.since_ns = Overlay(self.root), time.monotonic_ns()
            self._memory.progressed()
            try:
                await self._commit_all()
            except Exception as error:  # noqa: BLE001 - programs must learn of every loss
                if self.unsent_steps:
                    self._fail(error)
                else:
                    _LOG.warning("the delegation has ended, and nothing was lost: %s", error)
            self._drop()
            await self._return()
        finally:
            self._task = None
            self._memory.progressed()

    async def _ask(self, inodes: int) -> None:
        """Get a fencing number and inode numbers. A held delegation must use the same session."""
        requests, root = self._requests, self.root
        core, sent_ns = await requests.home(root), requests.clock.wall_ns()

        def undo(result: Result) -> Op:
            return ReturnWrites(root, expect(result.value, WritesDelegated).token)

        deadline_s, op, result = requests.options.deadline_s, DelegateWrites(root, inodes), None
        while result is None:
            session = self._session if self.overlay else await core.session(deadline_s)
            # Abandoned commands would pass the fence, unknown to the overlay.
            await session.stream.abandoned_settled()
            result = await core.acquire(session, op, deadline_s, undo)
            if result is None and self.overlay:
                message = "the session ended before the view was delegated"
                raise SessionExpired(message)
        grant = expect(result.value, WritesDelegated)
        requests.clock.seen(sent_ns, grant.time_ns)
        self._session, self._fencing_number, self._number = session, grant.token, 0
        self._inodes = range(grant.first_inode, grant.first_inode + inodes)
        self.next_inode = grant.first_inode

    async def _commit_all(self) -> None:
        """Return when all batches are committed, and no further one is expected."""
        self._used_s = time.monotonic()
        while True:
            due_s = self._opened_s + SEAL_S if self._opened_s else self._used_s + IDLE_S
            left_s = due_s - time.monotonic()
            if self._queue:
                await self._commit(self._queue[0])
                self._used_s = time.monotonic()
            elif self._is_leaving or left_s <= 0:
                if not self.batch.weight:
                    return
                self._seal()
            elif self.next_inode == self._inodes.stop and not self.batch.weight:
                await self._ask(min(8 * len(self._inodes), NUMBERS_MAX))
                self._memory.progressed()
            else:
                await self._pause(min(left_s, POLL_S))

    async def _pause(self, pause_s: float) -> None:
        """Wait for a change. After a pause without changes, ask whether other clients wait."""
        self._wake.clear()
        try:
            async with asyncio.timeout(pause_s):
                await self._wake.wait()
        except TimeoutError:
            with suppress(OSError):
                request = GetWriteBack(self.root)
                if not self._opened_s and (await self._read(request, WriteBackReply)).is_wanted:
                    self._recalled()

    async def _read(self, request: Read, kind: type[T]) -> T:
        """Read the current state, and raise the client's own errors."""
        return await (await self._requests.home(self.root)).read(request, kind)

    def _recalled(self) -> None:
        self.recalls_total += time.monotonic() >= self._quiet_until_s
        self._leave(QUIET_S)

    async def _return(self) -> None:
        op = ReturnWrites(self.root, self._fencing_number, lost=self.failure is not None)
        while True:
            try:
                await self._requests.do(op)
            except OSError as error:
                if error.errno == errno.EIO:
                    await asyncio.sleep(AGAIN_S)
                    continue
                _LOG.warning("the delegation could not be returned: %s", error)
            return

    def _fail(self, error: Exception) -> None:
        """Stop the view: later batches would leave a gap."""
        cause = getattr(error, "message", None) or getattr(error, "strerror", None) or repr(error)
        if isinstance(error, Stale) and not self._session.valid:
            cause = (
                "another client has changed the directory while this mount was paused or cut off"
            )
        trace = None if isinstance(error, OSError) else error
        _LOG.error("changes were lost, so the directory is incomplete: %s", cause, exc_info=trace)
        self.failure = OSError(errno.EIO, f"changes were lost: {cause}")
        self._shared.losses += 1
        self._drop()

    def _drop(self) -> None:
        """Discard the overlay and all unsent changes."""
        self._memory.written_bytes -= self.unsent_bytes
        for sealed in self._queue:
            _abandon(sealed)
        self._queue.clear()
        self.overlay, self.batch, self._opened_s, self._moved = None, Batch(), 0.0, 0
        for inode, (_, file) in list(self._files.items()):
            file.contents.drop()
            self.detach(inode)
        self._shared.nodes.touch(self)
        self._memory.progressed()

    # ------------------------------------------------------------ batches

    def _seal(self, *, is_synced: bool = False) -> None:
        sealed = _Sealed(self.batch, self.batch.seal(), is_synced)
        self.batch, self._opened_s = Batch(), 0.0
        if self._queue:  # its bytes are stored while earlier batches are committed
            sealed.storing = asyncio.get_running_loop().create_task(self._store(sealed))
        self._queue.append(sealed)
        self._wake.set()

    async def _store(self, sealed: _Sealed) -> BatchUpload:
        options, core = self._requests.options, await self._requests.home(self.root)
        inline_max = core.volume.inline_max
        if sealed.is_synced and sealed.batch.n_bytes <= inline_limit(core):
            inline_max = max(inline_max, sealed.batch.n_bytes)
        stored = BatchUpload(core, options, await core.session(options.deadline_s))
        try:
            await stored.store(sealed.drafts, inline_max)
        except BaseException:
            stored.release()
            raise
        return stored

    async def _commit(self, sealed: _Sealed) -> None:
        """Commit the oldest batch. Repeat it while the cluster does not answer.

        The store gets only the time that programs wait, because other writers wait meanwhile.
        """
        loop, deadline_s = asyncio.get_running_loop(), self._requests.options.deadline_s
        end_s, was_stopped = loop.time() + deadline_s, False
        while True:
            sealed.storing = sealed.storing or loop.create_task(self._store(sealed))
            try:
                stored = await sealed.storing
                if stored.session is not self._session:
                    await self._need_locks()
                stored.session.check()
                number, uid = self._number + 1, sealed.batch.uid
                done = await stored.send(self.root, self._fencing_number, number, uid)
                attrs = await self._attributes(sealed.batch, done)
                break
            except ObjectStoreError as error:
                if not self._session.valid and not was_stopped:
                    end_s, was_stopped = loop.time() + deadline_s, True
                if not may_repeat(self._requests.core, error, end_s):
                    raise
                await asyncio.sleep(AGAIN_S)
            except SessionExpired:
                pass
            except FAILURES:
                await asyncio.sleep(AGAIN_S)
            finally:
                _abandon(sealed)
        self._session, self._number = stored.session, self._number + 1
        self._committed(self._queue.popleft().batch, attrs)
        if done.is_wanted:
            self._recalled()

    async def _need_locks(self) -> None:
        """Wait for all reclaims. Raise if locks were lost, because others may have had them."""
        for file in list(self._table.files.values()):
            await self._table.reclaims.decided(file)
        lost = self._shared.lost_sessions.get(self._session.shard, 0)
        if lost >= self._session.id and self.unsent_steps:
            raise OSError(errno.EIO, "the session ended with locks that protected them")

    async def _attributes(self, batch: Batch, done: Replayed) -> dict[int, Attr]:
        """Return the attributes of changed inodes after a batch."""
        attrs = [one.attr for one in done.values if isinstance(one, Made | Published)]
        if not done.values:  # an earlier attempt has committed it
            reads = [GetAttr(inode.at) for inode in (*batch.written, *batch.changed)]
            attrs = [(await self._read(one, AttrReply)).attr for one in reads]
        return {attr.inode: attr for attr in attrs if attr is not None}

    def _committed(self, batch: Batch, attrs: dict[int, Attr]) -> None:
        self.batches_total += 1
        self._requests.commands += 1
        self._memory.written_bytes -= batch.n_bytes
        for inode in batch.written:
            if inode in self._files:  # else it was removed
                attr, file = attrs[inode.attr.inode], self._files[inode][1]
                file.committed(attr)
                inode.attr = replace(inode.attr, version=attr.version, generation=attr.generation)
                if not file.contents.changes:
                    inode.hole_bytes = attr.size - file.contents.stored_bytes
                    self.detach(inode)
        for inode in batch.changed:
            self._update_file(attrs[inode.attr.inode])
        self._shared.nodes.touch(self)
        self._shared.record()
        self._memory.progressed()

    def _update_file(self, attr: Attr) -> None:
        """Pass committed attributes to the cache and the open file."""
        if (node := self._shared.nodes.of(attr)) is not None:
            self._table.cache.committed(node, attr.version)
            if (file := self._table.files.get(node.id)) is not None:
                file.seen(attr)


def _abandon(sealed: _Sealed) -> None:
    """End the uploads of a batch."""
    storing, sealed.storing = sealed.storing, None
    if storing is None or storing.cancel() or storing.cancelled():
        return
    if storing.exception() is None:
        storing.result().release()
