"""Creates backups in files or in the volume's bucket.

A backup holds the data of each shard's state, reads an image from one node of each and stores them,
the manifest last. If a node fails during the transfer, the holds are released and another node is
tried.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from nokv.backup.compare_replicas import LAG_ENTRIES_MAX, compare
from nokv.backup.format import (
    MANIFEST,
    PART_BYTES,
    Head,
    Manifest,
    ShardImage,
    encode_head,
    hold_of,
    place,
    place_of,
)
from nokv.backup.lost_clusters import check_not_gone
from nokv.backup.manage import clear
from nokv.client.cluster.core import Core
from nokv.errors import (
    AlreadyExists,
    BackupDamaged,
    DeadlineExceeded,
    NokvError,
    NotReady,
    Unavailable,
)
from nokv.kv.errors import ImageDamaged
from nokv.kv.image import ImageChecker, ImageInfo, LmdbImageSink
from nokv.kv.lmdb_store import INCOMING_SUFFIX, sync_directory
from nokv.objects.interface import ObjectStore
from nokv.types.commands import CreateBackup, EndBackup, FinishBackup
from nokv.types.formats import READER_FORMAT, STATE_FORMAT
from nokv.types.reads import VolumeReply
from nokv.types.values import Volume
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    BackupOpened,
    BackupPieces,
    CloseBackup,
    OpenBackup,
    ReadBackup,
    RequestBody,
    ResponseBody,
)

log = logging.getLogger("nokv.backup")

BUCKET: Final = "bucket"
OPEN_PAUSE_S: Final = 0.05
CLOSE_S: Final = 1.0
"""Time limit for closing the image on the node, which otherwise closes it after a while."""
TRIES_MAX: Final = 3
"""Maximum number of attempts to create one backup."""
KEEP_OPEN_S: Final = 15.0
"""How often an open image is asked for; nodes close it after a minute without a request."""


class Sink(Protocol):
    """The destination of a backup."""

    async def write(self, data: bytes) -> None:
        """Write the next bytes."""
        ...

    async def finish(self) -> tuple[int, ...]:
        """Make everything durable. Return the sizes of the parts."""
        ...

    async def abort(self) -> None:
        """Remove an incomplete file. `clear` deletes objects in the bucket."""
        ...


class FileSink:
    """Writes a backup file atomically: under a temporary name, synced, then linked.

    It never replaces an existing file, which may be another backup. The exception is the incomplete
    file of an interrupted scheduled backup, with `leftover`; only scheduled backups use such names.
    """

    def __init__(self, path: Path, *, leftover: bool = False) -> None:
        self._path = path
        self._leftover = leftover
        self._named = False
        """Whether the file has its final name."""
        self._fd, made = tempfile.mkstemp(".new", f".{path.name}.", path.parent)
        self._made = Path(made)

    async def write(self, data: bytes) -> None:
        """Write the data. This blocks the event loop."""
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._fd, rest) :]

    async def finish(self) -> tuple[int, ...]:
        """Sync the file, give it its final name and sync the directory. Raises AlreadyExists."""
        await asyncio.to_thread(os.fsync, self._fd)
        os.close(self._fd)
        self._fd = -1
        if self._leftover:
            self._path.unlink(missing_ok=True)
        try:
            self._name()
        except FileExistsError:
            raise _exists(self._path) from None
        sync_directory(self._path.parent)
        return ()

    def _name(self) -> None:
        """Give the file its final name. Raises FileExistsError."""
        try:
            os.link(self._made, self._path)
        except OSError as error:
            if error.errno not in {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS}:
                raise
            # Without hard links, reserve the name with an empty file and then replace that.
            os.close(os.open(self._path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
            self._named = True
            self._made.replace(self._path)
        else:
            self._named = True
            self._made.unlink()

    async def abort(self) -> None:
        """Remove the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        self._made.unlink(missing_ok=True)
        if self._named:
            self._path.unlink(missing_ok=True)


def check_absent(path: Path) -> None:
    """Raise AlreadyExists if a new backup's file name is taken."""
    if os.path.lexists(path):
        raise _exists(path)


def _exists(path: Path) -> AlreadyExists:
    return AlreadyExists(f"{path} exists", hint="backups never replace a file: choose another name")


class BucketSink:
    """Stores parts of PART_BYTES in the volume's bucket. Keeps one part in memory."""

    def __init__(self, store: ObjectStore, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._buffer = bytearray()
        self._parts: list[int] = []

    async def write(self, data: bytes) -> None:
        """Buffer the data and store each full part."""
        self._buffer += data
        while len(self._buffer) >= PART_BYTES:
            await self._put(bytes(self._buffer[:PART_BYTES]))
            del self._buffer[:PART_BYTES]

    async def _put(self, data: bytes) -> None:
        await self._store.put(f"{self._prefix}part-{len(self._parts):08x}", data)
        self._parts.append(len(data))

    async def finish(self) -> tuple[int, ...]:
        """Store the last part."""
        if self._buffer:
            await self._put(bytes(self._buffer))
        return tuple(self._parts)

    async def abort(self) -> None:
        """Do nothing, because `clear` lists and deletes the objects."""


class _ReaderFailed(Exception):
    """A node could not be read. Another one may work."""

    def __init__(self, replica: _Replica, error: NokvError) -> None:
        super().__init__(str(error))
        self.shard = replica.core.shard
        self.node = replica.hello.node
        self.error = error


async def create_backup(
    core: Core, store: ObjectStore, *, name: str, keep_ns: int, to: Path | None, slot: int = 0
) -> Manifest:
    """Create a backup of all shards of the cluster of `core`. Needs the admin secret.

    Tries up to TRIES_MAX times if a node fails or lags too far. The sessions hold the data until
    the manifest is stored, so a failed backup releases it. A node whose records differ from those
    of the others is used last.

    Raises:
        NokvError: AlreadyExists if the name, slot or file is taken; Forbidden without the token;
            ForeignVolume if the cluster was declared gone; or the error of the last node:
            Unavailable, BackupGone, DeadlineExceeded or BackupDamaged.
        OSError: the file cannot be written.
    """
    if to is not None and not to.parent.is_dir():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(to.parent))
    if to is not None and not slot:
        check_absent(to)

    async def make(replicas: list[_Replica]) -> Manifest:
        return await _Attempt(replicas).run(store, name, keep_ns, to, slot)

    shards = [one async for one in core.shards.every()]
    avoided = {}
    for shard in shards:
        avoided[shard.shard] = differing = (await compare(shard)).differing
        for node, reason in differing.items():
            log.warning("node %d, shard %d: %s", node, shard.shard, reason)
    return await _retried(shards, make, f"backup {name}", avoided)


class Pulled(NamedTuple):
    """A state image in a local store, with a hold on its data."""

    backup: int
    """The unfinished backup that holds the data. It ends with the session or by `release_image`."""
    version: int


async def pull_image(
    core: Core, *, name: str, keep_ns: int, to: Path, avoided: Container[int] = ()
) -> Pulled:
    """Create the store `to`, which must not exist, from the current state of the shard of `core`.

    It starts a backup and leaves it unfinished, so that no data of the image is deleted. The
    `avoided` nodes are used last. Raises the errors of `create_backup`.
    """

    async def pull(replicas: list[_Replica]) -> Pulled:
        return await replicas[0].pull(name, keep_ns, to)

    return await _retried([core], pull, f"image {name}", {core.shard: avoided})


async def release_image(core: Core, pulled: Pulled) -> None:
    """Release the data that an image holds."""
    deadline_s = core.config.deadline_s
    await core.propose(EndBackup(pulled.backup), (), deadline_s)
    await core.propose(EndBackup(pulled.backup, release=True), (), deadline_s)


async def _retried[T](
    shards: list[Core],
    work: Callable[[list[_Replica]], Awaitable[T]],
    what: str,
    avoided: Mapping[int, Container[int]],
) -> T:
    """Do `work` with a replica of each shard, and with another one instead of any that failed."""
    tried: dict[int, set[int]] = {core.shard: set() for core in shards}
    failure: NokvError | None = None
    for _ in range(TRIES_MAX):
        connections = [
            await _reader(core, tried[core.shard], avoided[core.shard]) for core in shards
        ]
        if None in connections:
            break
        pairs = zip(shards, connections, strict=True)
        try:
            return await work([_Replica(core, one) for core, one in pairs if one is not None])
        except _ReaderFailed as failed:
            tried[failed.shard].add(failed.node)
            failure = failed.error
            log.warning("%s at node %d: %s", what, failed.node, failure)
    raise failure or Unavailable("no node could provide the state")


async def _reader(core: Core, tried: set[int], avoided: Container[int]) -> RpcConnection | None:
    """Return a connection to a node that was not tried yet and that the leader reaches.

    None if all were.

    Learners come first, because no client waits for them, then voters, lagging nodes and the
    leader. The `avoided` ones come last.
    """
    status = await core.router.leader_status(core.config.deadline_s)
    peers = {peer.node: peer for peer in status.peers if peer.connected}
    ready = [
        (peers[member.node].lag_entries > LAG_ENTRIES_MAX, member.voter, member.node)
        for member in status.members
        if member.node in peers
    ]
    nodes = [*(node for *_, node in sorted(ready)), status.node]
    for node in sorted(nodes, key=lambda node: node in avoided):
        if node not in tried:
            try:
                return await core.router.connection(core.router.find_node(node))
            except NokvError as error:
                log.info("skipping node %d for the backup: %s", node, error)
    return None


class _Replica:
    """The state of one shard at one node, while it is read."""

    def __init__(self, core: Core, connection: RpcConnection) -> None:
        self.core = core
        self.hello = connection.hello
        self.backup = 0
        """The record that holds the data; 0 until there is one."""
        self._connection = connection
        self._deadline_s = core.config.deadline_s

    async def hold(self, name: str, keep_ns: int, where: str, slot: int = 0) -> None:
        """Create the record, at whose entry the node opens the image."""
        op = CreateBackup(name, self.hello.node, keep_ns, where, self.hello.cluster, slot)
        self.backup = (await self.core.propose(op, (), self._deadline_s)).version

    async def finish(self, size: int, digest: bytes) -> None:
        """Detach the record from the session."""
        await self.core.propose(FinishBackup(self.backup, size, digest), (), self._deadline_s)

    async def end(self) -> None:
        """End the record, if there is one. If that fails, it ends with the session."""
        if not self.backup:
            return
        try:
            await self.core.propose(EndBackup(self.backup), (), self._deadline_s)
        except NokvError as error:
            log.warning("backup %d could not be ended: %s", self.backup, error)

    async def pull(self, name: str, keep_ns: int, to: Path) -> Pulled:
        """Create a store from the image.

        On failure, remove the store and release the hold if possible.
        """
        await self.hold(name, keep_ns, f"file:{to}")
        sink = LmdbImageSink(to.with_name(to.name + INCOMING_SUFFIX))
        try:
            async with self.image() as opened:
                async for piece in self._pulled():
                    sink.write(piece)
            sink.finish()
            sink.path.rename(to)
        except BaseException as error:
            await self.end()
            if isinstance(error, ImageDamaged):
                raise self._damaged(error) from error
            raise
        finally:
            sink.abort()
        return Pulled(self.backup, opened.version)

    async def copy(self, sink: Sink) -> ImageInfo:
        """Copy the image."""
        checker = ImageChecker()
        try:
            async for piece in self._pulled():
                checker.take(piece)
                await sink.write(piece)
            return checker.finish()
        except ImageDamaged as error:
            raise self._damaged(error) from error

    def _damaged(self, error: ImageDamaged) -> _ReaderFailed:
        return _ReaderFailed(self, BackupDamaged(f"the node sent an invalid image: {error}"))

    async def _call(self, body: RequestBody) -> ResponseBody:
        try:
            return await self._connection.call(body, timeout_s=self._deadline_s)
        except NotReady:
            raise
        except NokvError as error:
            raise _ReaderFailed(self, error) from error

    @asynccontextmanager
    async def image(self) -> AsyncIterator[BackupOpened]:
        """Keep the image open on the node during the block, because a node opens only a few."""
        is_named = await self.core.speaks(READER_FORMAT)  # older nodes refuse the field
        request = OpenBackup(self.backup, STATE_FORMAT if is_named else 0)
        keeping = asyncio.create_task(self._keep_open(request))
        try:
            yield await self._opened(request)
        finally:
            keeping.cancel()
            try:
                wait_s = min(CLOSE_S, self._deadline_s)
                await self._connection.call(CloseBackup(self.backup), timeout_s=wait_s)
            except NokvError as error:
                log.info("backup %d stays open until it times out: %s", self.backup, error)

    async def _keep_open(self, request: OpenBackup) -> None:
        """Ask for the image while others are read, because nodes close what nobody asks for."""
        while True:
            await asyncio.sleep(KEEP_OPEN_S)
            with suppress(NokvError):
                await self._connection.call(request, timeout_s=self._deadline_s)

    async def _opened(self, request: OpenBackup) -> BackupOpened:
        """Wait until the node has applied the backup's entry."""
        try:
            async with asyncio.timeout(self._deadline_s):
                while True:
                    try:
                        reply = await self._call(request)
                    except NotReady:
                        await asyncio.sleep(OPEN_PAUSE_S)
                        continue
                    assert isinstance(reply, BackupOpened), reply
                    return reply
        except TimeoutError:
            message = f"node {self.hello.node} did not reach the backup's entry in time"
            raise _ReaderFailed(self, DeadlineExceeded(message)) from None

    async def _pulled(self) -> AsyncIterator[bytes]:
        offset = 0
        while True:
            try:
                reply = await self._call(ReadBackup(self.backup, offset))
            except NotReady as error:
                raise _ReaderFailed(self, error) from error
            assert isinstance(reply, BackupPieces), reply
            if not reply.pieces:
                break
            for piece in reply.pieces:
                offset += len(piece)
                yield piece


class _Attempt:
    """One try to create a backup from a replica of each shard, shard 0 first."""

    def __init__(self, replicas: list[_Replica]) -> None:
        self._replicas = replicas
        self._first, *self._others = replicas

    async def run(
        self, store: ObjectStore, name: str, keep_ns: int, to: Path | None, slot: int
    ) -> Manifest:
        """Create the backup. On failure, remove its data and release the holds if possible."""
        first, core = self._first, self._first.core
        where = BUCKET if to is None else f"file:{to}"
        prefix, sink = "", None
        try:
            async with AsyncExitStack() as images:
                # A deleted backup of the same name may still be held there.
                unique = f"{name[:80]}-{core.rng.getrandbits(64):016x}"
                for replica in self._others:
                    await replica.hold(unique, keep_ns, where)
                # Shard 0 comes last: DESIGN.md says why.
                await first.hold(name, keep_ns, where, slot)
                prefix = place_of(core.volume.volume, name, first.hello.cluster, first.backup)
                opened = [await images.enter_async_context(one.image()) for one in self._replicas]
                await self._check_shards()
                for replica in self._others:
                    await store.put(hold_of(prefix, replica.backup), b'{"format":1}')
                sink = BucketSink(store, prefix) if to is None else FileSink(to, leftover=slot > 0)
                head = self._head(name, opened)
                assert place(head) == prefix, "the head and the command have different places"
                data = encode_head(head)
                await sink.write(data)
                infos = [await replica.copy(sink) for replica in self._replicas]
            parts = await sink.finish()
            for replica, info in zip(self._others, infos[1:], strict=True):
                await replica.finish(info.size_bytes, info.digest)
            size, digest = len(data) + sum(info.size_bytes for info in infos), infos[0].digest
            manifest = Manifest(
                head=head, where=where, size_bytes=size, digest=digest.hex(), parts=parts
            )
            await store.put(prefix + MANIFEST, msgspec.json.encode(manifest))
            # A new owner of the volume writes its declaration before it looks for manifests.
            await check_not_gone(store, core.volume.volume, first.hello.cluster)
            await first.finish(size, digest)
        except BaseException:
            for replica in self._replicas:
                await replica.end()
            if prefix:
                await self._clear(store, prefix, sink)
            raise
        return manifest

    def _head(self, name: str, opened: list[BackupOpened]) -> Head:
        first = self._first
        others = tuple(
            [
                ShardImage(
                    shard=replica.core.shard,
                    backup=replica.backup,
                    version=image.version,
                    index=image.index,
                )
                for replica, image in zip(self._others, opened[1:], strict=True)
            ]
        )
        return Head(
            cluster=first.hello.cluster,
            volume=_volume(first.core.volume),
            name=name,
            backup=first.backup,
            version=opened[0].version,
            index=opened[0].index,
            created_ns=time.time_ns(),
            shards=others or msgspec.UNSET,
        )

    async def _check_shards(self) -> None:
        """Raise Unavailable if a shard was added before the image of shard 0 was taken."""
        listed = {one.number for one in await self._first.core.shards.listed()}
        added = listed - {replica.core.shard for replica in self._replicas}
        if added:
            message = f"shard {min(added)} was added during the backup"
            raise Unavailable(message, hint="run it again")

    async def _clear(self, store: ObjectStore, prefix: str, sink: Sink | None) -> None:
        """Remove the written data. The worker removes the rest in its next round."""
        try:
            if sink is not None:
                await sink.abort()
            await clear(store, prefix)
        except NokvError as error:
            log.warning("the data of %s could not be deleted: %s", prefix, error)


def _volume(reply: VolumeReply) -> Volume:
    return Volume(
        reply.volume,
        reply.kind,
        reply.endpoint,
        reply.bucket,
        reply.prefix,
        reply.region,
        reply.inline_max,
        reply.chunk_bytes,
        reply.block_bytes,
    )
