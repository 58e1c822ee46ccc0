"""The RPC server: connections, requests and deadlines.

The server cuts each read of a socket into requests and passes them to the `Handler`, which answers
each `Call` at once or later. Requests need no tasks or futures. All answers of one turn of the
event loop leave in one write per connection.

Malformed data closes the connection that sent it and has no other effect.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, Protocol, cast

import msgspec
from msgspec.structs import replace

from nokv.errors import (
    BadRequest,
    CursorTooOld,
    DeadlineExceeded,
    Forbidden,
    NokvError,
    NotReady,
    Overloaded,
    TokenRefused,
    TooLarge,
    Unavailable,
    WrongCluster,
    WrongShard,
)
from nokv.monitoring.exposition import Histogram
from nokv.objects.read_tickets import Sealer
from nokv.server.config import RpcConfig
from nokv.server.net.admin_auth import AdminAuth
from nokv.server.net.admission import Admission
from nokv.server.net.clients import Clients, Rate, keep_alive
from nokv.server.net.deadlines import Deadlines
from nokv.server.net.descriptors import limits
from nokv.server.net.fair_share import Shares
from nokv.server.net.tls_acceptor import BACKLOG, TlsAcceptor
from nokv.server.net.token_auth import Tokens, Use, unconfirmed
from nokv.server.net.turns import Turns
from nokv.server.tls import NodeTls
from nokv.types.values import Caller, Lenient
from nokv.wire.codec import fields_of
from nokv.wire.framing import HEADER, FrameParser, frame
from nokv.wire.identity import Identity, identity_of
from nokv.wire.rpc import (
    SIGNER,
    CloseWatch,
    ErrorReply,
    GrantWatch,
    Hello,
    HelloReply,
    Ping,
    Pong,
    Renew,
    Request,
    RequestBody,
    Response,
    ResponseBody,
    Role,
    request_codec,
    response_codec,
)
from nokv.wire.secret import SECRET_BYTES_MAX, is_scoped

log = logging.getLogger("nokv.rpc")

OUTPUT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Size of unread answers above which the server closes a connection."""

TURN_REQUESTS_MAX: Final = 512
"""Requests taken from one connection before other connections and replication get their turn."""

LOOKAHEAD_FRAMES: Final = 16
LOOKAHEAD_BYTES: Final = 64 * 1024
"""A waiting connection is read this far, so that renewals and pings can overtake other requests."""

STREAM_ERROR_ID: Final = 0
"""Id of what belongs to no request. After such an error, the server closes the connection."""

STRANGER_BYTES_MAX: Final = 64 * 1024
"""How much a TLS connection without a certificate may send before its hello is accepted."""

_WRITE_HIGH_BYTES: Final = 1024 * 1024
_PONG: Final = Pong()
_encode: Final = msgspec.msgpack.encode


class Call:
    """A pending request. It is answered once; an answer after its deadline is dropped."""

    __slots__ = ("arrived_s", "connection", "deadline_s", "id", "open", "size_bytes")

    def __init__(
        self, connection: Connection, number: int, now_s: float, deadline_s: float, size_bytes: int
    ) -> None:
        self.connection = connection
        self.id = number
        self.arrived_s = now_s
        self.deadline_s = deadline_s
        self.size_bytes = size_bytes
        self.open = True
        """Whether the client still waits for the answer."""

    @property
    def role(self) -> int:
        """Return the client's role."""
        return self.connection.role

    def answer(self, body: ResponseBody) -> None:
        """Send the answer, unless the deadline has passed or the connection is closed."""
        if self.open:
            self.connection.finish(self, body)

    def fail(self, error: NokvError, leader: str = "") -> None:
        """Answer with an error."""
        if self.open:
            self.connection.finish(self, error_reply(error, leader))


class Stream(Protocol):
    """Sends further messages after the first answer to a request, for example a watch."""

    def grant(self, n_bytes: int) -> None:
        """The client has processed this many bytes."""
        ...

    def writable(self) -> None:
        """The connection's send buffer has room again (`Connection.writable`)."""
        ...

    def ended(self) -> None:
        """The client closed the stream or the connection; send nothing more."""
        ...


class Handler(Protocol):
    """Answers requests."""

    def hello(self, hello: Hello) -> HelloReply:
        """Return the answer to a connection's first request, or raise a typed error."""
        ...

    def handle(self, call: Call, body: RequestBody) -> None:
        """Handle a request: answer `call` at once or later, or raise a typed error."""
        ...

    def end_of_batch(self) -> None:
        """All requests from one read of a socket were passed on."""
        ...


def error_reply(error: NokvError, leader: str = "") -> ErrorReply:
    """Convert an error for the wire. The client adds the class's default hint."""
    oldest = error.oldest if isinstance(error, CursorTooOld) else 0
    return ErrorReply(error.code, error.message, error.own_hint, leader, oldest, fields_of(error))


class _Head(Lenient, frozen=True):
    """The id of a request that could not be decoded completely."""

    id: int


_head_decoder = msgspec.msgpack.Decoder(_Head)


def _is_urgent(data: bytes) -> bool:
    """Return whether a frame keeps a session or the connection alive."""
    try:
        return len(data) <= LOOKAHEAD_BYTES and type(request_codec.decode(data).body) in (
            Renew,
            Ping,
        )
    except BadRequest:
        return False


class RpcServer:
    """All connections of one node's RPC port. Use it on one event loop only."""

    def __init__(
        self,
        config: RpcConfig,
        handler: Handler,
        tls: NodeTls | None = None,
        now_s: Callable[[], float] = time.monotonic,
        shard: int = 0,
        tokens: Tokens | None = None,
        admins: AdminAuth | None = None,
    ) -> None:
        self.now_s: Final = now_s
        self.tokens: Final = tokens
        """Admits the connections that show a token; None: the server refuses them."""
        self.admins: Final = admins
        """Checks admin secrets; None: the handler must do that."""
        self.clients = Clients(now_s)
        self.shares: Shares | None = None
        """Limits the time for the requests of each token; None: nothing does."""
        self.requires_auth = False
        """Whether a connection needs a token or a certificate even without TLS."""
        self.limits: Final = limits()
        self.strangers: OrderedDict[Connection, int] = OrderedDict()
        """Connections without a hello -> bytes received; oldest first."""
        self.intake: Final = Turns(now_s)
        """Reads the requests of connections that have no share."""
        self.urgent: Final = Turns(now_s)
        """Reads their renewals and pings, because the wait for `intake` can outlast a session."""
        self.deadlines: Final = Deadlines(now_s, self._missed)
        self.hellos: Final = Deadlines(now_s, Connection.hello_is_late)
        self.shard: Final = shard
        self.refusal: Callable[[int], str] = lambda _shard: ""
        """Returns why the process of another shard stays down, or an empty string."""
        self.pass_on: Callable[[int, int, bytes], bool] = lambda _shard, _fd, _first: False
        """Receives a shard, the socket of a connection to it, and what was read from that. Returns
        whether its process took them."""
        self.config: Final = config
        self.handler: Final = handler
        self.tls = tls
        self.loop: Final = asyncio.get_running_loop()
        self.connections: set[Connection] = set()
        self.admission: Final = Admission(config, self.limits.served)
        self.stopping = False
        """While this is set, new requests fail with NotReady."""
        self.requests_total = 0
        self.late_total = 0
        """Number of requests that missed their deadline."""
        self.hostile_total = 0
        """Number of connections closed because of malformed data or a wrong identity."""
        self.seconds = Histogram()
        """Time from the arrival of a request to its answer."""
        self.taking = False
        """Whether requests are being read. Their answers are written together afterwards."""
        self._dirty: list[Connection] = []
        self._flush_due = False
        self._listener: asyncio.Server | None = None
        self._acceptor: TlsAcceptor | None = None
        if tls is not None:
            self._acceptor = TlsAcceptor(
                lambda: Connection(self),
                tls.rpc,
                limits=self.limits,
                handshake_s=config.hello_ms / 1000,
                on_failure=self._count_failure,
                pass_on=None if shard else self._pass_on_unread,
            )
        self._drained: asyncio.Future[None] | None = None

    @property
    def handshakes_total(self) -> int:
        """The number of TLS handshakes that this process has begun."""
        return 0 if self._acceptor is None else self._acceptor.handshakes_total

    def use_tls(self, tls: NodeTls) -> None:
        """Use other TLS settings for new connections."""
        assert self._acceptor is not None, "TLS cannot be turned on later"
        self.tls, self._acceptor.context = tls, tls.rpc

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen and return the bound address. Raises OSError."""
        if self._acceptor is not None:
            bound = await self._acceptor.start(host, port)
        else:
            self._listener = await self.loop.create_server(
                lambda: Connection(self), host, port, reuse_address=True, backlog=BACKLOG
            )
            bound = self._listener.sockets[0].getsockname()
        return bound[0], bound[1]

    async def adopt(self, sock: socket.socket, first: bytes) -> None:
        """Serve a connection, from which `first` was read already. With TLS, that is nothing."""
        if self._acceptor is not None:
            self._acceptor.begin(sock)
        else:
            await self.loop.connect_accepted_socket(lambda: Connection(self, first), sock)

    def _pass_on_unread(self, shard: int, fd: int) -> bool:
        return self.pass_on(shard, fd, b"")

    def _count_failure(self) -> None:
        self.hostile_total += 1

    async def stop(self, wait_s: float) -> None:
        """Refuse new requests, wait up to `wait_s` for open ones, and close all connections."""
        self.stopping = True
        if self._listener is not None:
            self._listener.close()
        if self._acceptor is not None:
            await self._acceptor.stop()
        if self.admission.requests:
            self._drained = self.loop.create_future()
            try:
                async with asyncio.timeout(wait_s):
                    await self._drained
            except TimeoutError:
                log.warning("stopped with %d requests unanswered", self.admission.requests)
        self.flush()
        self.deadlines.cancel()
        self.hellos.cancel()
        for connection in list(self.connections):
            connection.end()
        if self.tokens is not None:
            await self.tokens.close()
        if self.admins is not None:
            await self.admins.close()

    # ------------------------------------------------------------ output

    def mark_dirty(self, connection: Connection) -> None:
        """Schedule the connection's answers to be written at the end of this turn."""
        self._dirty.append(connection)
        if not self._flush_due and not self.taking:
            self._flush_due = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write all pending answers, with one write per connection."""
        self._flush_due = False
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            connection.flush()

    def announce(self, news: HelloReply) -> None:
        """Tell all clients that the answer to their hello has changed. Older ones ignore that."""
        for connection in list(self.connections):
            self.intake.add((connection, HelloReply), partial(connection.announce, news))

    def settled(self) -> None:
        """Wake `stop` if no request is open any more."""
        if not self.admission.requests and self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def _missed(self, call: Call) -> None:
        self.late_total += 1
        call.fail(DeadlineExceeded("the node could not answer in time"))


class Connection(asyncio.Protocol):
    """One client's connection."""

    __slots__ = (
        "_backlog",
        "_calls",
        "_first",
        "_greeting",
        "_held",
        "_hello_due_s",
        "_is_dismissed",
        "_output",
        "_parser",
        "_reading_paused",
        "_server",
        "_streams",
        "_take_due",
        "_transport",
        "_use",
        "_writing_paused",
        "caller",
        "certified",
        "greeted",
        "rate",
        "role",
        "sealer",
    )

    def __init__(self, server: RpcServer, first: bytes = b"") -> None:
        self._server = server
        self._first = first
        """The bytes that another process has already read from it."""
        self._transport: asyncio.Transport | None = None
        self._parser = FrameParser()
        self._backlog: deque[bytes] = deque()
        """Frames that wait for room or for their turn. Reading is paused when many arrive."""
        self._calls: set[Call] = set()
        self._streams: dict[int, Stream] = {}
        """Open streams by the id of the request that opened them."""
        self._output: list[bytes] = []
        self._reading_paused = False
        self._writing_paused = False
        self._take_due = False
        self._hello_due_s = server.now_s() + server.config.hello_ms / 1000
        self.greeted = False
        """Whether a hello was accepted."""
        self.role: int = Role.CLIENT
        self.rate = Rate(server.now_s())
        self.certified: Identity | None = None
        """The identity in the client's certificate; None without one."""
        self.caller: Caller | None = None
        """The caller of the connection's token; None without one."""
        self.sealer: Sealer | None = None
        """Makes and checks the tickets of that token."""
        self._use: Use | None = None
        self._greeting: tuple[int, HelloReply] | None = None
        """The id of the hello and its answer, while the token or secret is looked up."""
        self._held: int | None = None
        """The id of a request that waits for the confirmation of the admin secret."""
        self._is_dismissed = False

    # ------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection. If there are too many, its hello gets an error."""
        self._transport = cast("asyncio.Transport", transport)
        server = self._server
        if server.stopping:
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=_WRITE_HIGH_BYTES)
        keep_alive(transport)
        if server.tls is not None and not self._is_certified(server.tls):
            server.hostile_total += 1
            self._transport.abort()
            return
        server.connections.add(self)
        server.strangers[self] = 0
        if len(server.strangers) > server.limits.silent:
            next(iter(server.strangers)).dismiss(Overloaded("too many clients send no hello"))
        server.hellos.add(self, self._hello_due_s)
        if self._first:
            self.data_received(self._first)

    def _is_certified(self, tls: NodeTls) -> bool:
        """Read the identity from the certificate. Return False if it is of another cluster."""
        assert self._transport is not None
        certificate = self._transport.get_extra_info("peercert")
        if certificate is None:
            return True  # its hello needs a token
        try:
            self.certified = identity_of(certificate)
        except Forbidden as error:
            log.warning("closed a connection: %s", error.message)
            return False
        if self.certified.cluster == tls.cluster:
            return True
        log.warning("closed a connection: %s is not of this cluster", self.certified.uri)
        return False

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Forget the connection. Its commands continue, but their results are not sent."""
        server = self._server
        server.connections.discard(self)
        self._transport = None
        self._drop_all()
        self._output.clear()

    def _drop_all(self) -> None:
        """Give up the connection's token, requests and streams."""
        server = self._server
        server.strangers.pop(self, None)
        server.hellos.remove(self, self._hello_due_s)
        server.intake.forget(self)
        server.urgent.forget(self)
        server.clients.leave(self)
        if server.tokens is not None:
            server.tokens.leave(self, self._use)
        if server.admins is not None:
            server.admins.leave(self)
        for call in self._calls:
            call.open = False
            server.deadlines.remove(call, call.deadline_s)
            self._count(-1, call)
        self._calls.clear()
        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.ended()
        self._backlog.clear()
        server.settled()

    def pause_writing(self) -> None:
        """Stop reading requests while the client does not read its answers."""
        self._writing_paused = True

    def resume_writing(self) -> None:
        """Continue after the client has read its answers."""
        self._writing_paused = False
        self.flush()
        for stream in list(self._streams.values()):
            stream.writable()
        self._take_soon()

    def eof_received(self) -> bool:
        """Close the connection when the client stops sending."""
        return False

    def data_received(self, data: bytes) -> None:
        """Cut the data into requests and handle as many as the limits allow."""
        if self._is_dismissed:
            return
        strangers = self._server.strangers
        try:
            if self in strangers and self._server.tls is not None and self.certified is None:
                strangers[self] += len(data)
                if strangers[self] > STRANGER_BYTES_MAX:
                    raise TooLarge("the hello is too large")
            frames = self._parser.feed(data)
        except TooLarge as error:
            self._condemn(error)
            return
        if frames:
            self._backlog.extend(frames)
            self._take()
            if self._backlog:
                self._look_ahead(frames)

    # ------------------------------------------------------------ requests

    def _take_soon(self) -> None:
        if not self._take_due and self._backlog:
            self._take_due = True
            self._server.loop.call_soon(self._take)

    def _has_room(self) -> bool:
        return (
            len(self._calls) < self._server.config.requests_per_connection_max
            and not self._writing_paused
            and self._greeting is None
            and self._held is None
        )

    def _take(self) -> None:
        """Handle requests now, or when it is the turn of the connection or its token."""
        server = self._server
        if not self.greeted:  # the queue of handshakes sets the pace
            self._take_turn()
        elif share := server.shares and server.shares.of(self.caller):
            share.take(self._take_turn)
        elif self.role == Role.WORKER:  # it confirms tokens
            self._take_turn()
        else:
            server.intake.add(self, self._take_turn)

    def _look_ahead(self, frames: list[bytes]) -> None:
        """Let new renewals and pings skip the queue, or stop reading if too many wait."""
        server, backlog = self._server, self._backlog
        if len(backlog) > LOOKAHEAD_FRAMES or sum(map(len, backlog)) > LOOKAHEAD_BYTES:
            self._pause_reading()
        elif self.greeted and any(map(_is_urgent, frames[-len(backlog) :])):
            if share := server.shares and server.shares.of(self.caller):
                share.take(self._take_urgent, is_urgent=True)
            else:
                server.urgent.add(self, self._take_urgent)

    def _take_urgent(self) -> None:
        """Handle the waiting renewals and pings. They do not depend on earlier requests."""
        for data in list(filter(_is_urgent, islice(self._backlog, LOOKAHEAD_FRAMES))):
            if data in self._backlog and self._has_room():  # a refusal empties the backlog
                self._backlog.remove(data)
                self._take_one(data, self._server.now_s())
        self._server.handler.end_of_batch()

    def _pause_reading(self) -> None:
        if not self._reading_paused and self._transport is not None:
            self._reading_paused = True
            self._transport.pause_reading()

    def _take_turn(self) -> None:
        """Handle requests until none is left, a limit is reached, or this turn is over."""
        self._take_due = False
        backlog = self._backlog
        server = self._server
        now_s = server.now_s()
        turn = TURN_REQUESTS_MAX
        server.taking = True
        try:
            while backlog and turn and self._transport is not None and self._has_room():
                turn -= 1
                self._take_one(backlog.popleft(), now_s)
            server.handler.end_of_batch()
        finally:
            server.taking = False
        server.flush()
        if self._transport is None:
            return
        if backlog:
            self._pause_reading()
            if not turn:
                self._take_soon()
        elif self._reading_paused:
            self._reading_paused = False
            self._transport.resume_reading()

    def _take_one(self, data: bytes, now_s: float) -> None:
        server = self._server
        server.requests_total += 1
        self.rate.add(now_s)
        try:
            request = request_codec.decode(data)
        except BadRequest as error:
            self._refuse_bytes(data, error)
            return
        body = request.body
        if not self.greeted:
            if request.shard == server.shard:
                self._greet(request)
            else:
                self._pass_on(request, data)
            return
        if self._use is not None and self._use.until_s <= now_s:
            self.suspend(unconfirmed())
            self._send(request.id, error_reply(unconfirmed()))
            return
        if self.role == Role.ADMIN and server.admins and not server.admins.may_send(self, body):
            self._held = request.id
            self._backlog.appendleft(data)
            return
        if isinstance(body, Ping):
            self._send(request.id, _PONG)
            return
        if isinstance(body, GrantWatch | CloseWatch):
            self._steer(body)
            return
        limit_ms = server.config.deadline_ms
        left_ms = min(request.deadline_ms or limit_ms, limit_ms)
        if server.stopping or request.shard != server.shard or left_ms < 0:
            self._send(request.id, error_reply(self._refusal(request)))
            return
        if refusal := server.admission.refusal_of_request(body, self.role, self._use):
            self._send(request.id, error_reply(refusal))
            return
        call = Call(self, request.id, now_s, now_s + left_ms / 1000, len(data))
        self._calls.add(call)
        server.deadlines.add(call, call.deadline_s)
        self._count(1, call)
        try:
            server.handler.handle(call, body)
        except NokvError as error:
            call.fail(error)

    def _count(self, sign: int, call: Call) -> None:
        """Add an open request to the server's and the token's, or subtract it."""
        server, use = self._server, self._use
        server.admission.count(sign, call.size_bytes, use)
        if sign < 0 and use and server.shares and (share := server.shares.of(self.caller)):
            share.forget(call)

    def _steer(self, body: GrantWatch | CloseWatch) -> None:
        """Pass a message to its stream.

        It has no answer, and is ignored if the stream has just ended. A close can also overtake the
        request that opens the stream, while that waits for the leader.
        """
        stream = self._streams.get(body.watch)
        if stream is None:
            if isinstance(body, CloseWatch):
                for call in [call for call in self._calls if call.id == body.watch]:
                    call.fail(Unavailable("the client has closed this watch"))
            return
        if isinstance(body, GrantWatch):
            stream.grant(body.n_bytes)
        else:
            del self._streams[body.watch]
            stream.ended()

    def _refusal(self, request: Request) -> NokvError:
        if request.shard != self._server.shard:
            message = f"this process serves shard {self._server.shard}, not {request.shard}"
            return WrongShard(message)
        if request.deadline_ms < 0:
            return BadRequest(f"the deadline must not be negative, got {request.deadline_ms} ms")
        return NotReady("this node is stopping")

    def _pass_on(self, request: Request, data: bytes) -> None:
        """Give the connection to the process of its shard, with everything that was read."""
        assert self._transport is not None
        if self._server.tls is None:
            fd = self._transport.get_extra_info("socket").fileno()
            first = b"".join([frame(one) for one in (data, *self._backlog)]) + self._parser.rest
            if self._server.pass_on(request.shard, fd, first):
                self._backlog.clear()
                self._transport.abort()
                return
        message = f"this node does not serve shard {request.shard}"
        if request.shard == SIGNER:
            message = "the signer of this node is starting"
        reason = self._server.refusal(request.shard)
        error = Unavailable(f"{message}: {reason}" if reason else message)
        self._send(request.id, error_reply(error))
        self.end()

    def _without_secret(self, hello: Hello) -> NokvError:
        """Return the refusal from which a command learns whether its secret is for this cluster."""
        try:
            self._server.handler.hello(hello)
        except NokvError as error:
            return error
        return Forbidden("the admin secret is missing")

    def _greet(self, request: Request) -> None:
        """Handle the first request of a connection, which must be a hello."""
        if not isinstance(request.body, Hello):
            self._condemn(
                WrongCluster("the first request of a connection must be a hello"), request.id
            )
            return
        server, hello = self._server, request.body
        server.strangers.pop(self, None)
        server.hellos.remove(self, self._hello_due_s)
        served = len(server.connections) - len(server.strangers)
        if refusal := server.admission.refusal_of_hello(hello.role, served):
            self.dismiss(refusal, request.id)
            return
        if hello.role == Role.ADMIN and not hello.token:
            self.dismiss(self._without_secret(hello), request.id)
            return
        try:
            server.clients.enter(self, hello, self._transport)
            reply = server.handler.hello(hello)
            self._check_credentials(hello)
            is_admitted = self._enter_admin(hello)
        except NokvError as error:
            if isinstance(error, TokenRefused) and server.tokens is not None:
                server.tokens.refused_total += 1
            self._condemn(error, request.id)
            return
        if server.requires_auth or server.tls is not None:
            reply = replace(reply, requires_auth=True)
        self._greeting, self.role = (request.id, reply), hello.role
        if hello.role == Role.CLIENT and is_scoped(hello.token):
            assert server.tokens is not None
            server.tokens.enter(self, hello.token)
        elif is_admitted:
            self.confirmed()

    def _enter_admin(self, hello: Hello) -> bool:
        """Return False if a hello must wait for the confirmation of its admin secret."""
        admins = self._server.admins
        if admins is None or hello.role == Role.CLIENT:
            return True
        return admins.enter(self, hello, has_certificate=self.certified is not None)

    def confirmed(self) -> None:
        """Answer the hello of a client without a token, or go on with its requests."""
        if self._greeting is not None:
            self._send(*self._greeting)
        self._greeting, self._held, self.greeted = None, None, True
        self._take_soon()

    def _check_credentials(self, hello: Hello) -> None:
        """Raise Forbidden unless a hello has enough, apart from the right admin secret."""
        server, certified = self._server, self.certified
        if hello.role == Role.WORKER and server.tls is not None:
            if certified is None or certified.kind != "node":
                shown = "the client has" if certified is None else f"{certified.uri} is"
                raise Forbidden(f"{shown} no node's certificate: a worker needs one")
        elif is_scoped(hello.token):
            if server.tokens is None or len(hello.token) > SECRET_BYTES_MAX:
                raise TokenRefused("this cluster does not know the token")
        elif hello.role == Role.CLIENT and certified is None:
            if server.tls is not None:
                raise TokenRefused(
                    "this cluster requires a token or a certificate",
                    hint="set NOKV_TOKEN or NOKV_TOKEN_FILE; its operator makes one:"
                    " nokv token create",
                )
            if server.requires_auth:  # without TLS, the client is on the nodes' machine
                hint = "set NOKV_TOKEN; for your own cluster: export NOKV_TOKEN=$(nokv token admin)"
                raise TokenRefused("this cluster requires a token", hint=hint)

    def admit(self, use: Use, caller: Caller, sealed_by: bytes) -> None:
        """Answer the hello, and serve the connection as a token."""
        assert self._greeting is not None
        self._use = use
        if (admins := self._server.admins) is not None:
            self.sealer = admins.sealer(sealed_by)
            if self.sealer is None:
                self.dismiss(NotReady("this node has not got all admin secrets from the others"))
                return
        (number, reply), self._greeting = self._greeting, None
        self.caller, self.greeted = caller, True
        reply = replace(reply, caller=caller, token_clients=use.limits.clients)
        self._send(number, replace(reply, token_end_ns=use.token.until_cluster_ns))
        self._take_soon()

    def suspend(self, error: NokvError) -> None:
        """End the open requests and streams. Their commands may still be applied."""
        for call in list(self._calls):
            call.fail(Unavailable(error.message))
        for number, stream in list(self._streams.items()):
            self.end_stream(number, error)
            stream.ended()

    def dismiss(self, error: NokvError, number: int = STREAM_ERROR_ID) -> None:
        """Send an error and close the connection. It gets no further answers or events."""
        self._is_dismissed = True
        self._server.connections.discard(self)
        self._drop_all()
        waiting = self._held if self._greeting is None else self._greeting[0]
        self._send(number if waiting is None else waiting, error_reply(error))
        self.end()

    def _refuse_bytes(self, data: bytes, error: BadRequest) -> None:
        """Answer a malformed request with an error, under its id if that can be read."""
        try:
            number = _head_decoder.decode(data).id
        except msgspec.DecodeError, RecursionError, UnicodeDecodeError, OverflowError:
            self._condemn(error)
            return
        if self.greeted:
            self._send(number, error_reply(error))
        else:
            self._condemn(error, number)

    def _condemn(self, error: NokvError, number: int = STREAM_ERROR_ID) -> None:
        """Send an error and close the connection."""
        self._server.hostile_total += 1
        self.dismiss(error, number)

    def hello_is_late(self) -> None:
        """Close the connection, because its time for the hello is over."""
        self._condemn(DeadlineExceeded("the client sent no hello in time"))

    def announce(self, news: HelloReply) -> None:
        """Send a newer answer to the hello, if the client has sent one."""
        if self._greeting is not None:  # its token may be false
            number, reply = self._greeting
            self._greeting = number, replace(news, requires_auth=reply.requires_auth)
        elif self.greeted:
            self._send(STREAM_ERROR_ID, news)
            self.flush()

    # ------------------------------------------------------------ answers

    def finish(self, call: Call, body: ResponseBody) -> None:
        """Send the answer to an open call."""
        server = self._server
        call.open = False
        self._calls.discard(call)
        server.deadlines.remove(call, call.deadline_s)
        self._count(-1, call)
        server.seconds.observe(server.now_s() - call.arrived_s)
        self._send(call.id, body)
        if self._backlog:
            self._take_soon()
        if server.stopping:
            server.settled()

    # ------------------------------------------------------------ streams

    @property
    def is_connected(self) -> bool:
        """Whether the socket is still open."""
        return self._transport is not None

    @property
    def writable(self) -> bool:
        """Whether the connection's send buffer has room for a stream."""
        return self._transport is not None and not self._writing_paused

    @property
    def streams(self) -> int:
        """Return the number of open streams."""
        return len(self._streams)

    def open_stream(self, call: Call, stream: Stream) -> None:
        """Open a stream under the id of an open call.

        Raises BadRequest if another stream has the id.
        """
        if call.id in self._streams:
            raise BadRequest(f"request id {call.id} belongs to an open stream")
        self._streams[call.id] = stream

    def push(self, number: int, body: bytes) -> None:
        """Send an encoded body on a stream. Several streams may share the same bytes."""
        # Encode the response as an array of two: the id and the given body.
        head = b"\x92" + _encode(number)
        if not self._output:
            self._server.mark_dirty(self)
        self._output.append(HEADER.pack(len(head) + len(body)) + head)
        self._output.append(body)

    def end_stream(self, number: int, error: NokvError) -> None:
        """End a stream and send the client the reason."""
        if self._streams.pop(number, None) is not None and self._transport is not None:
            self._send(number, error_reply(error))

    def _send(self, number: int, body: ResponseBody) -> None:
        try:
            data = frame(response_codec.encode(Response(number, body)))
        except TooLarge:
            error = TooLarge("the answer does not fit a frame", hint="request less data at a time")
            data = frame(response_codec.encode(Response(number, error_reply(error))))
        if not self._output:
            self._server.mark_dirty(self)
        self._output.append(data)

    def flush(self) -> None:
        """Write the pending answers to the transport."""
        transport, output = self._transport, self._output
        if not output or transport is None:
            return
        self._output = []
        transport.write(output[0] if len(output) == 1 else b"".join(output))
        if self._writing_paused and transport.get_write_buffer_size() > OUTPUT_BYTES_MAX:
            log.warning("closed a connection because the client does not read its answers")
            self._server.hostile_total += 1
            transport.abort()

    def end(self) -> None:
        """Close the connection after writing pending answers, at the latest after one second."""
        if self._transport is not None:
            self.flush()
            self._transport.close()
            self._server.loop.call_later(1.0, self._abort)

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
