"""Answers the requests of tokens for objects: with a presigned URL, or with the bytes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from nokv.errors import (
    BadRequest,
    Forbidden,
    Internal,
    InvalidArgument,
    NokvError,
    NotLeader,
    Overloaded,
    PermissionDenied,
    WrongCluster,
)
from nokv.objects.layout import VOLUME_OBJECT, ObjectName, format_name, parse_name, sums_of
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.read_tickets import Sealer, covered
from nokv.server.config import MIB, NodeConfig
from nokv.server.datadir import NodeFile
from nokv.server.net.admin_auth import AdminAuth
from nokv.server.net.clients import Clients
from nokv.server.net.own_node import OwnNode
from nokv.server.net.rpc import Call
from nokv.server.signer.sources import SignerSources
from nokv.server.signer.store import SignerStore
from nokv.server.signer.uploads import Uploads
from nokv.types.limits import BLOCK_BYTES, SIGNED_READS_MAX, SUM_BYTES, TICKETS_MAX, UINT63_MAX
from nokv.types.reads import SessionsReply
from nokv.types.shards import SHARDS_MAX, node_of
from nokv.types.tokens import NamedReply
from nokv.wire.clients import ListClients
from nokv.wire.rpc import (
    PROTOCOL,
    CachePass,
    GetCachePass,
    GetForeign,
    GetObject,
    Hello,
    HelloReply,
    ObjectReply,
    PutObject,
    RequestBody,
    Role,
    SignedReads,
    SignerRequest,
    SignReads,
    StoreReply,
)
from nokv.wire.secret import is_scoped

log = logging.getLogger("nokv.signer")

PROXIED_BYTES_MAX: Final = 256 * MIB
"""Bytes that are being fetched for clients, or wait to be sent to them."""
PROXIED_BYTES_PER_TOKEN_MAX: Final = 32 * MIB
SIGNING_PER_TOKEN_MAX: Final = 16 * SIGNED_READS_MAX
"""Reads in batches that are being signed for a token, or wait to be sent. Further batches queue."""
SWEEP_S: Final = 0.1
"""How often the work for requests that have ended is cancelled."""
DRAIN_S: Final = 0.002
"""How often a connection with a full send buffer is checked."""


class SignerService:
    """The `Handler` of the signer's connections. It serves tokens, and lists them to operators."""

    def __init__(
        self,
        config: NodeConfig,
        identity: NodeFile,
        store: SignerStore,
        node: OwnNode,
        admins: AdminAuth,
    ) -> None:
        self.clients: Final = Clients(time.monotonic)
        self._identity = identity
        self._volume = identity.cluster.volume.volume
        self._store = store
        self._node = node
        self._foreign = SignerSources(node)
        self._admins = admins
        self._uploads = Uploads(
            lambda shard, request: node.read(shard, request, SessionsReply),
            lambda shard, request: node.read(shard, request, NamedReply),
            config.auth.upload_bytes_max,
            config.worker.grace_ms / 1000,
            time.monotonic,
        )
        self._budget = ByteBudget(PROXIED_BYTES_MAX)
        self._budgets: WeakValueDictionary[int, ByteBudget] = WeakValueDictionary()
        self._signing: WeakValueDictionary[int, ByteBudget] = WeakValueDictionary()
        self._working: dict[Call, asyncio.Task[None]] = {}
        self._sending: set[asyncio.Task[None]] = set()
        """Tasks that have answered, and keep their budget until the client has read enough."""
        self._sweeper: asyncio.TimerHandle | None = None

    def hello(self, hello: Hello) -> HelloReply:
        """Check that the client means this cluster, and shows a token."""
        cluster = self._identity.cluster.cluster
        if hello.protocol != PROTOCOL or hello.cluster not in ("", cluster):
            raise WrongCluster(f"this is cluster {cluster}, with protocol {PROTOCOL}")
        if hello.role != Role.ADMIN and (hello.role != Role.CLIENT or not is_scoped(hello.token)):
            raise Forbidden("the signer serves only tokens")
        return HelloReply(PROTOCOL, cluster, node_of(self._identity.node), "", (), None)

    def handle(self, call: Call, body: RequestBody) -> None:
        """Begin to answer a request."""
        if call.connection.caller is None:
            if not isinstance(body, ListClients):
                raise Forbidden("the signer serves only tokens")
            call.answer(self.clients.page(body, call.connection, self._admins.keyring.record))
            return
        if not isinstance(body, SignerRequest):
            raise BadRequest(f"the signer does not answer {type(body).__name__}")
        work = self._answer(call, call.connection.caller.token, body)
        self._working[call] = task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._working.pop(call, None))
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def end_of_batch(self) -> None:
        """Do nothing: the tasks of one read run in one turn, so their answers share a write."""

    def _sweep(self) -> None:
        """Cancel requests that have ended, because the server's limits no longer count them."""
        for call, task in self._working.items():
            if not call.open:
                task.cancel()
        loop = asyncio.get_running_loop()
        self._sweeper = loop.call_later(SWEEP_S, self._sweep) if self._working else None

    async def _answer(self, call: Call, token: int, body: SignerRequest) -> None:
        try:
            await self._store.open()
            if isinstance(body, GetObject):
                await self._get(call, token, body)
            elif isinstance(body, GetForeign):
                await self._get_foreign(call, token, body)
            elif isinstance(body, SignReads):
                await self._sign_reads(call, token, body)
            elif isinstance(body, PutObject):
                call.answer(await self._put(token, body))
            elif isinstance(body, GetCachePass):
                call.answer(CachePass(*await self._store.passes.make(_sealer(call).key_of(token))))
            else:
                call.answer(self._description())
        except NokvError as error:
            call.fail(error)
        except Exception as error:
            log.exception("a request failed: %s", type(body).__name__)
            call.fail(Internal(type(error).__name__))

    def _description(self) -> StoreReply:
        gets = self._store.gets
        if gets is None:
            return StoreReply()
        mark = ObjectReply(*gets.sign("GET", VOLUME_OBJECT, {}))
        return StoreReply(mark, gets.authorities, signs_puts=self._store.puts is not None)

    async def _sign_reads(self, call: Call, token: int, body: SignReads) -> None:
        tickets = sum(len(one.tickets) for one in body.reads if isinstance(one, GetObject))
        if not 0 < len(body.reads) <= SIGNED_READS_MAX or tickets > TICKETS_MAX:
            message = f"a batch has 1 to {SIGNED_READS_MAX} reads, and up to {TICKETS_MAX} tickets"
            raise InvalidArgument(message)
        addresses = []
        own = self._signing.setdefault(token, ByteBudget(SIGNING_PER_TOKEN_MAX))
        async with own.hold(len(body.reads)):
            for one in body.reads:
                try:
                    if isinstance(one, GetObject):
                        addresses.append(self._address(call, token, one))
                    else:
                        addresses.append(await self._foreign_address(call, token, one))
                except NokvError:
                    addresses.append(None)
                await asyncio.sleep(0)  # other tokens do not wait for the whole batch
            call.answer(SignedReads(tuple(addresses)))
            await self._drain(call)

    def _name(self, body: GetObject) -> str:
        found = body.object
        key = found.session, found.upload, found.chunk, found.block, found.piece
        return format_name(ObjectName(self._volume, body.shard, *key))

    def _address(self, call: Call, token: int, body: GetObject) -> ObjectReply | None:
        """Check the tickets of a read. Return its URL, or None if this node must proxy it."""
        found, offset, length = body.object, body.offset, body.length
        if not 0 <= offset < offset + length <= found.length or len(body.tickets) > TICKETS_MAX:
            raise InvalidArgument("the range is outside the object, or has too many tickets")
        runs = covered(body.tickets, offset, offset + length)
        is_valid = _sealer(call).is_valid
        if not runs or not all(is_valid(token, body.shard, found, one) for one in body.tickets):
            raise PermissionDenied("this token has no ticket for the bytes")
        if runs != [(offset, offset + length)] or self._store.gets is None or body.is_proxied:
            return None
        return ObjectReply(*self._store.gets.get(self._name(body), offset, length))

    async def _get(self, call: Call, token: int, body: GetObject) -> None:
        if address := self._address(call, token, body):
            call.answer(address)
            return
        found, offset, length, name = body.object, body.offset, body.length, self._name(body)
        runs = covered(body.tickets, offset, offset + length)
        is_covered, store = runs == [(offset, offset + length)], self._store
        async with self._proxying(call, token, length if is_covered else length + 2 * SUM_BYTES):
            if is_covered:
                call.answer(ObjectReply(data=bytes(await store.get(name, found, offset, length))))
            else:
                data = bytes(await store.get_masked(name, found, offset, length, runs))
                call.answer(ObjectReply(data=data, sums=sums_of(data)))

    async def _foreign_address(
        self, call: Call, token: int, body: GetForeign
    ) -> ObjectReply | None:
        """Do the work of `_address` for a foreign object."""
        found, offset, length, (start, n_bytes) = body.object, body.offset, body.length, body.extent
        is_inside = start <= offset and offset + length <= start + n_bytes
        if not (is_inside and _sealer(call).covers(token, found, start, n_bytes)):
            raise PermissionDenied("this token has no ticket for the bytes")
        if not 0 < length <= BLOCK_BYTES:
            raise InvalidArgument(f"a read has 1 to {BLOCK_BYTES} bytes")
        own = None if body.is_proxied else self._store.gets
        if own and (address := await self._foreign.address(own, found, offset, length)):
            return ObjectReply(*address)
        return None

    async def _get_foreign(self, call: Call, token: int, body: GetForeign) -> None:
        if address := await self._foreign_address(call, token, body):
            call.answer(address)
            return
        async with self._proxying(call, token, body.length):
            data = bytes(await self._foreign.sources.get(body.object, body.offset, body.length))
            call.answer(ObjectReply(data=data, sums=sums_of(data)))

    @asynccontextmanager
    async def _proxying(self, call: Call, token: int, n_bytes: int) -> AsyncIterator[None]:
        """Reserve memory for an answer with bytes, until the client has read it."""
        own = self._budgets.setdefault(token, ByteBudget(PROXIED_BYTES_PER_TOKEN_MAX))
        async with own.hold(n_bytes), self._budget.hold(n_bytes):
            yield
            await self._drain(call)

    async def _drain(self, call: Call) -> None:
        """Wait until the client has read most of its answers. Dismiss it if that takes too long."""
        connection, task = call.connection, self._working.pop(call)
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)
        connection.flush()
        while connection.is_connected and not connection.writable:
            if time.monotonic() > call.deadline_s:
                connection.dismiss(Overloaded("the client does not read its answers"))
                return
            await asyncio.sleep(DRAIN_S)

    async def _put(self, token: int, body: PutObject) -> ObjectReply:
        name, store = parse_name(body.name), self._store
        is_number = 0 < name.session <= UINT63_MAX and name.upload <= UINT63_MAX
        if name.volume != self._volume or name.shard > SHARDS_MAX or not is_number:
            raise InvalidArgument(f"{body.name} is not an object of this volume")
        if not 0 < body.length <= BLOCK_BYTES or len(body.data) not in (0, body.length):
            raise InvalidArgument(f"an object has 1 to {BLOCK_BYTES} bytes, as many as stated")
        if not body.data and store.puts is None:
            return ObjectReply()
        # Two nodes could both find that an object is missing.
        if body.data and not store.is_conditional and not await self._node.leads(name.shard):
            raise NotLeader("only the leader stores objects here")
        asked_s = time.monotonic()
        await self._uploads.allow(token, name, body.length)
        if body.data:
            await store.create(body.name, body.data)
            return ObjectReply()
        assert store.puts is not None
        # The upload may have been published since the question, so the life counts from then.
        return ObjectReply(*store.puts.put(body.name, body.length, time.monotonic() - asked_s))


def _sealer(call: Call) -> Sealer:
    assert call.connection.sealer is not None, "a token was admitted without its sealer"
    return call.connection.sealer
