"""The object store of a client with a token, which has no keys.

A node's signer answers each request with a presigned URL, or proxies the bytes itself. If a request
to a presigned URL fails, the node repeats it and reports the reason.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import logging
import math
import random
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

from nokv.client.cluster.connections import HEAD_START_STEPS
from nokv.client.cluster.node_routing import PASSING, READ_ATTEMPT_S, Router
from nokv.client.cluster.nodes import Node
from nokv.client.cluster.signed_batches import Batches
from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import (
    Forbidden,
    NotLeader,
    NotSupported,
    ObjectCorrupt,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
    Overloaded,
    WrongCluster,
)
from nokv.objects.interface import LIST_NAMES_MAX, Data
from nokv.objects.layout import sums_of
from nokv.objects.retry import RetryingStore
from nokv.objects.s3.bucket_urls import is_protected
from nokv.objects.transfer.foreign_pieces import Piece
from nokv.objects.transfer.read import Part
from nokv.types.formats import SHARED_CACHE_FORMAT, SIGN_READS_FORMAT
from nokv.types.sources import decode_foreign
from nokv.types.values import StoredObject
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    CachePass,
    GetCachePass,
    GetForeign,
    GetObject,
    ObjectReply,
    OpenStore,
    PutObject,
    RequestBody,
    ResponseBody,
    StoreReply,
)

if TYPE_CHECKING:
    from nokv.objects.s3.presigned_client import Answer, HttpClient

log = logging.getLogger("nokv.client")

PROXY_S: Final = 30.0
"""Deadline of a request for which the node uses the store."""
HEAD_START_S: Final = 2.0
"""How long a client waits for one signer, which may be starting, before it also tries another."""
WATCH_S: Final = 0.5
"""How often the client checks that its signer's node still answers."""
SILENT_S: Final = 10.0
"""A signer that has answered nothing for so long, while requests were open, is left."""
FAILURES_MAX: Final = 4
"""A signer is left after its store has failed so often in a row: another node may reach it."""
MARK_S: Final = 4.0
"""Deadline of the check that presigned URLs lead to the volume's store."""
RECHECK_S: Final = 5.0
"""While the node proxies the bytes, that check is repeated this often."""
UNREACHED_S: Final = 60.0
"""How long the node proxies the bytes of a source whose host has not answered this client."""

_PASSING: Final = (*PASSING, WrongCluster)
"""Another cluster may have taken the address of a node to which the router is not connected."""

_BUSY: Final = frozenset({408, 409, 429, 503})


class SignerLink:
    """The connection to the signer of one of a shard's nodes. After a failure, it takes another."""

    def __init__(self, router: Router, rng: random.Random) -> None:
        self._router = router
        self._rng = rng
        self._node: Node | None = None
        self._node_failures = 0
        """The router's count for that node when its signer was connected."""
        self._failed: set[Node] = set()
        """The nodes whose signers could not be connected since the last success."""
        self._sought_s = math.inf
        """Since when no signer has answered a hello."""
        self._connection: RpcConnection | None = None
        self._opening: asyncio.Task[RpcConnection] | None = None
        self._needs_leader = False
        self._heard_s = 0.0
        self._silent_s = SILENT_S
        self._failures = 0
        self._watching: asyncio.TimerHandle | None = None

    async def call(self, body: RequestBody, timeout_s: float) -> ResponseBody:
        """Send one request. Raises ObjectStoreUnavailable if another attempt may succeed."""
        connection = self._connection
        try:
            if connection is None or connection.closed:
                connection = None
                if self._opening is None or self._opening.done():
                    self._opening = asyncio.create_task(self._open())
                    self._opening.add_done_callback(retrieve_error)
                connection = await shielded(self._opening)
            if self._watching is None:
                self._heard_s = time.monotonic()
                self._watching = asyncio.get_running_loop().call_later(WATCH_S, self._watch)
            reply = await connection.call(body, timeout_s=timeout_s)
        except _PASSING as error:
            self._router.credential.check()
            if isinstance(error, NotLeader) and connection is not None and not connection.closed:
                self._needs_leader = True
                self._router.doubt_leader()
            if connection is not None and not isinstance(error, Overloaded):
                connection.abort()
            hint = error.hint if isinstance(error, Overloaded) else "see the logs of the nodes"
            raise ObjectStoreUnavailable(
                f"no signer answers: {error.message}", hint=hint
            ) from error
        except ObjectStoreUnavailable:
            self._heard_s, self._failures = time.monotonic(), self._failures + 1
            if self._failures >= FAILURES_MAX and connection is not None:
                connection.abort()
            raise
        self._heard_s, self._failures = time.monotonic(), 0
        return reply

    async def close(self) -> None:
        """Close the connection."""
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)
        if self._watching is not None:
            self._watching.cancel()
        if self._connection is not None:
            await self._connection.close()

    async def _open(self) -> RpcConnection:
        """Try one or two nodes. The store's retries try the others, until its deadline."""
        router = self._router
        self._sought_s = min(self._sought_s, time.monotonic())
        if self._failed.issuperset(router.nodes):
            self._failed.clear()
            # Members or certificates may be new. Loaders must not all ask while a signer starts.
            is_lost = time.monotonic() - self._sought_s > SILENT_S
            if is_lost and not any(node.live for node in router.nodes):
                await router.connection(self._rng.choice(router.nodes))
        if self._needs_leader:
            await router.find_leader(READ_ATTEMPT_S)
        nodes = sorted(router.nodes, key=self._rank)[: 1 if self._needs_leader else 2]
        try:
            node, self._connection = await self._connect_first(nodes)
        except Overloaded:
            self._sought_s = math.inf
            raise
        self._sought_s = math.inf
        self._failed.clear()
        self._heard_s, self._failures, self._node_failures = time.monotonic(), 0, node.failures
        return self._connection

    async def _connect_first(self, nodes: list[Node]) -> tuple[Node, RpcConnection]:
        """Return the attempt that succeeds first. A hung node looks like one with a queue."""
        attempts: dict[asyncio.Task[RpcConnection], Node] = {}
        try:
            for node in nodes:
                self._failed.add(node)
                task = asyncio.create_task(self._router.connect_signer(node))
                attempts[task] = node
                for _ in range(HEAD_START_STEPS if node is not nodes[-1] else 0):
                    await asyncio.wait([task], timeout=HEAD_START_S / HEAD_START_STEPS)
                if task.done():
                    break
            done, _ = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
            first = done.pop()
            if first.exception() and len(attempts) > 1:  # the other one may still succeed
                del attempts[first]
                (first,), _ = await asyncio.wait(attempts)
            self._node = attempts.pop(first)
            return self._node, first.result()
        finally:
            for task in attempts:
                task.cancel()
            for other in await asyncio.gather(*attempts, return_exceptions=True):
                if isinstance(other, RpcConnection):
                    other.abort()

    def _rank(self, node: Node) -> tuple[float, ...]:
        """Prefer a node that is known to answer. The leader has connections from all writers."""
        leads = node.live is not None and node.live is self._router.leader
        is_unfit = self._needs_leader and not leads
        is_tried = node in self._failed, node is self._node
        return is_unfit, *is_tried, node.live is None, leads, node.failures > 0, self._rng.random()

    def _watch(self) -> None:
        """Leave a signer that hangs, or whose node the router has given up."""
        connection, self._watching = self._connection, None
        if connection is None or self._node is None or not connection.in_flight:
            return
        if self._node.live is None and self._node.failures not in {0, self._node_failures}:
            connection.abort()
        elif time.monotonic() - self._heard_s > self._silent_s:
            self._silent_s = min(2 * self._silent_s, PROXY_S)  # the line may be slow
            connection.abort()
        else:
            self._watching = asyncio.get_running_loop().call_later(WATCH_S, self._watch)


class SignedStore:
    """An `ObjectStore` for the uploads of one shard, which reads only parts with tickets.

    It cannot delete, because a token could then store other bytes under a published name.
    """

    def __init__(self, router: Router, rng: random.Random) -> None:
        self._router = router
        self._link = SignerLink(router, rng)
        self._batches = Batches(partial(self._link.call, timeout_s=PROXY_S))
        self._http: HttpClient | None = None
        self._signs_puts = False
        self._is_direct = False
        """Whether presigned URLs have led to the volume's store."""
        self._check_due_s = 0.0
        self._unreached: dict[int, float] = {}
        self._checking: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Find out whether this client can use presigned URLs.

        Raises:
            ObjectStoreError: the node cannot use the store.
        """
        self._check_due_s = time.monotonic() + RECHECK_S
        reply = expect(await self._link.call(OpenStore(), PROXY_S), StoreReply)
        mark, volume = reply.mark, self._router.volume
        if mark is None or volume is None:
            return
        self._signs_puts = reply.signs_puts
        try:
            if self._http is None:
                self._http = await asyncio.to_thread(_http_client, mark.url, reply.authorities)
            async with asyncio.timeout(MARK_S):
                answer = await self._http.send("GET", mark.url, mark.headers)
        except (OSError, ValueError) as error:
            log.info("the nodes proxy the bytes, because the store does not answer: %r", error)
        else:
            # From here, the endpoint may be another server, which would accept uploads too.
            self._is_direct = answer.status == 200 and volume.volume.encode() in bytes(answer.body)

    def announce(self, part: Part) -> AbstractContextManager[object]:
        """Let the next request to the signer ask for this part too."""
        if not self._is_direct or self._router.format < SIGN_READS_FORMAT or part.is_masked:
            return nullcontext()
        found, offset, length, _ = part
        if isinstance(found, Piece):
            foreign = decode_foreign(found.data)
            read = GetForeign(foreign, found.extent, found.start + offset, length)
            return self._batches.announce(read)
        shard = self._router.shard
        return self._batches.announce(GetObject(shard, found, offset, length, part.needed_tickets))

    async def get_part(self, name: str, part: Part) -> Data:
        """Return bytes of an object. Zeros replace those without a ticket.

        In that case the node verifies the bytes, and sends new checksums with them.
        """
        found, offset, length = part.object, part.offset, part.length
        assert isinstance(found, StoredObject)
        request = self._router.shard, found, offset, length, part.needed_tickets
        is_proxied = part.is_masked or not self._may_go_direct()
        timeout_s = PROXY_S if is_proxied else READ_ATTEMPT_S
        reply = await self._ask(GetObject(*request, is_proxied), timeout_s)
        if reply.url:
            answer = await self._send("GET", name, reply)
            if answer and answer.is_range_of(found.length):
                return answer.body
            reply = await self._ask(GetObject(*request, is_proxied=True), PROXY_S)
            self._is_direct = False
        if part.is_masked and sums_of(reply.data) != reply.sums:
            raise ObjectCorrupt(f"get {name}: the bytes changed on their way from the node")
        return reply.data

    async def get_pass(self) -> tuple[str, int]:
        """Return a pass for the shared caches, and its life in seconds."""
        if self._router.format < SHARED_CACHE_FORMAT:
            raise NotSupported("the nodes are too old", hint="upgrade all nodes")
        reply = expect(await self._link.call(GetCachePass(), PROXY_S), CachePass)
        return reply.text, reply.life_s

    async def get_piece(self, piece: Piece, offset: int, length: int) -> Data:
        """Return bytes of a foreign object, as they were imported."""
        found = decode_foreign(piece.data)
        request = found, piece.extent, piece.start + offset, length
        is_direct = self._may_go_direct() and time.monotonic() > self._unreached.get(
            found.source, 0
        )
        reply = await self._ask(GetForeign(*request, not is_direct), PROXY_S)
        if reply.url:
            answer = await self._send("GET", found.key, reply)
            if answer is None:
                self._unreached[found.source] = time.monotonic() + UNREACHED_S
            elif answer.is_range_of(found.length) and answer.headers.get("etag", "").endswith(
                f'"{found.etag}"'
            ):
                return answer.body
            reply = await self._ask(GetForeign(*request, is_proxied=True), PROXY_S)
        if sums_of(reply.data) != reply.sums:
            raise ObjectCorrupt(f"get {found.key}: the bytes changed on their way from the node")
        return reply.data

    async def put(self, name: str, data: Data) -> None:
        """Store an object, unless an earlier attempt has."""
        reply = None
        if self._may_go_direct() and self._signs_puts:
            reply = await self._ask(PutObject(name, len(data)), READ_ATTEMPT_S)
        if reply is not None and reply.url:
            if not is_protected(reply.url):
                digest = await asyncio.to_thread(hashlib.md5, data, usedforsecurity=False)
                reply.headers["content-md5"] = base64.b64encode(digest.digest()).decode()
            answer = await self._send("PUT", name, reply, data)
            if answer is not None and answer.status in (200, 412):
                return
        await self._ask(PutObject(name, len(data), bytes(data)), PROXY_S)
        if reply is not None:
            self._is_direct = False

    async def _ask(
        self, request: GetObject | GetForeign | PutObject, timeout_s: float
    ) -> ObjectReply:
        if not isinstance(request, PutObject) and (found := await self._batches.take(request)):
            return found
        return expect(await self._link.call(request, timeout_s), ObjectReply)

    async def _send(
        self, method: str, name: str, address: ObjectReply, data: Data = b""
    ) -> Answer | None:
        """Return the store's answer, or None. Raises ObjectStoreUnavailable if it is busy."""
        assert self._http is not None
        begun_s = time.monotonic()
        try:
            answer = await self._http.send(method, address.url, address.headers, data)
        except OSError as error:
            log.info("%s %s: %r", method.lower(), name, error)
            return None
        except asyncio.CancelledError:
            if time.monotonic() - begun_s > SILENT_S:  # a firewall may drop it from now on
                self._is_direct = False
            raise
        if answer.status in _BUSY:
            raise ObjectStoreUnavailable(f"{method.lower()} {name}: status {answer.status}")
        return answer

    def _may_go_direct(self) -> bool:
        """Return whether to ask for a presigned URL. If not, check again in the background."""
        is_idle = self._checking is None or self._checking.done()
        if not self._is_direct and is_idle and time.monotonic() >= self._check_due_s:
            self._checking = asyncio.create_task(self.open())
            self._checking.add_done_callback(retrieve_error)
        return self._is_direct

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Leave the objects to the collector."""
        return dict.fromkeys(names, ObjectStoreDenied("a token cannot delete objects"))

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> NoReturn:  # noqa: ARG002
        """Refuse."""
        raise _needs_keys()

    async def head(self, name: str) -> NoReturn:  # noqa: ARG002 - the port's
        """Refuse."""
        raise _needs_keys()

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> NoReturn:  # noqa: ARG002
        """Refuse."""
        raise _needs_keys()

    async def ensure_bucket(self) -> NoReturn:
        """Refuse."""
        raise _needs_keys()

    async def abort_stale(self, before_ns: int) -> NoReturn:  # noqa: ARG002 - the port's
        """Refuse."""
        raise _needs_keys()

    async def close(self) -> None:
        """Close the connections."""
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.gather(self._checking, return_exceptions=True)
        await self._batches.close()
        await self._link.close()
        if self._http is not None:
            await self._http.close()


class RetryingSignedStore(RetryingStore):
    """Retries the operations of a `SignedStore`."""

    inner: SignedStore

    async def open(self) -> None:
        """Connect to a signer."""
        await self._retry("get", "the store", self.inner.open)

    async def get_part(self, name: str, part: Part) -> Data:
        """Return bytes of an object."""
        return await self._retry("get", name, lambda: self.inner.get_part(name, part), part.length)

    async def get_piece(self, piece: Piece, offset: int, length: int) -> Data:
        """Return bytes of a foreign object."""
        get = partial(self.inner.get_piece, piece, offset, length)
        return await self._retry("get", "an imported object", get, length)


def _http_client(url: str, authorities: bytes) -> HttpClient:
    from nokv.objects.s3.presigned_client import HttpClient

    return HttpClient(url, authorities)


def _needs_keys() -> Forbidden:
    return Forbidden(
        "a token cannot use the object store itself", hint="ask the cluster's operator"
    )
