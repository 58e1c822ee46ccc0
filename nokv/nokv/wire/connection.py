"""One RPC connection to a node, used by clients, the worker and tools.

Calls are pipelined and answered in any order. Requests sent in one turn of the event loop share one
write. The number and size of calls in flight are limited; further calls wait.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from msgspec import Struct

from nokv.errors import (
    CursorTooOld,
    DeadlineExceeded,
    Forbidden,
    InvalidArgument,
    NokvError,
    Overloaded,
    Remedy,
    TokenRefused,
    Unavailable,
    WrongCluster,
)
from nokv.types.formats import STATE_FORMAT, encode_at, needed_format
from nokv.wire.address import is_loopback, parse_address
from nokv.wire.codec import decode_error
from nokv.wire.framing import FrameParser, frame
from nokv.wire.identity import identity_of
from nokv.wire.rpc import (
    PROTOCOL,
    RENEWAL_WAIT_S,
    CloseWatch,
    ErrorReply,
    GetStream,
    Hello,
    HelloReply,
    OpenBackup,
    OpenWatch,
    Ping,
    PollRecalls,
    Propose,
    Query,
    Renew,
    Request,
    RequestBody,
    ResponseBody,
    Role,
    Status,
    request_codec,
    response_codec,
)
from nokv.wire.secret import CLUSTER_OF_SECRET, is_scoped
from nokv.wire.tls import (
    CA_ENV,
    CLIENT_HINT,
    NO_TLS_HINT,
    PLAIN_HINT,
    STALLED_S,
    reason_of,
    server_name,
)

IN_FLIGHT_MAX: Final = 1024
"""Maximum number of unanswered calls per connection, which only pings and renewals exceed."""

IN_FLIGHT_BYTES_MAX: Final = 32 * 1024 * 1024
"""Size limit for unanswered calls. One call may exceed it, so that the largest frame can be sent.
"""

_SWEEP_S: Final = 0.02
"""The least time between two checks of the deadlines, and so how late a call may expire."""

QUIET_MIN_S: Final = 0.3
QUIET_MAX_S: Final = 3.0
"""A node is suspect after so much silence. It grows while the node answers only pings."""
SLOW_MAX_S: Final = 7.5
"""Timeouts grow with a node's delay up to this one, because pings and retries add to its load."""
PATIENCES_PER_ATTEMPT: Final = 3
"""A request to a crowded node is repeated after so many times its `patience_s`."""

_WRITE_BUFFER_BYTES: Final = 1024 * 1024

_NOT_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"})
"""The reasons of OpenSSL before and from version 3.2 for an answer that is not TLS."""

OnFrame = Callable[["ResponseBody | NokvError", int], None]
"""Receives a stream's messages after the first answer, with their size. An error is the last one.
"""


class _Call(Struct, frozen=True):
    answer: asyncio.Future[ResponseBody]
    deadline: float
    """In the event loop's time."""
    size_bytes: int
    kind: type
    sent_s: float


def error_of(reply: ErrorReply) -> NokvError:
    """Convert an error reply to a typed error."""
    error = decode_error(reply.code, reply.message, reply.hint, reply.fields)
    if isinstance(error, CursorTooOld):
        error.oldest = reply.oldest
    return error


async def speaks_tls(address: str, timeout_s: float) -> bool:
    """Return whether a node shows a certificate. No authority is trusted, so nothing is sent."""
    loop, context = asyncio.get_running_loop(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        async with asyncio.timeout(timeout_s):
            await loop.create_connection(asyncio.Protocol, *parse_address(address), ssl=context)
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)
    raise AssertionError("a certificate was accepted without an authority")


class RpcConnection(asyncio.Protocol):
    """A connection whose hello was accepted. Create it with `connect`; it never reconnects.

    Use it on one event loop. Once `closed` is set, every call raises Unavailable.
    """

    def __init__(
        self, address: str, shard: int, on_close: Callable[[NokvError], object] | None
    ) -> None:
        self.address: Final = address
        """The address of the node."""
        self.leader = ""
        """The leader's RPC address, as last reported by the node; empty if unknown."""
        self.hello: HelloReply
        """The node's answer to the hello."""
        self.format = 0
        """The newest state format that the node certainly supports."""
        self.news: HelloReply | None = None
        """The node's last announcement of other members, another patience, or a new format."""
        self.patience_s = 0.0
        """How long the node may be silent because it is crowded with clients; otherwise 0."""
        self.on_news: Callable[[], object] = lambda: None
        self.on_silence: Callable[[], object] = lambda: None
        """Called repeatedly while calls or streams wait, and the node is unusually quiet."""
        self.heard_s = 0.0
        """When the node last sent anything, in the event loop's time."""
        self._awaited_s = self._asked_s = 0.0
        """Since when any answer is expected, and that to the last call other than a ping."""
        self._took_s = 0.0
        """How long the last read, command or status took; at most SLOW_MAX_S."""
        self._shard = shard
        self._on_close = on_close
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._parser = FrameParser()
        self._calls: dict[int, _Call] = {}
        self._streams: dict[int, OnFrame] = {}
        self._in_flight_bytes = 0
        self._polls = 0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._outgoing: list[bytes] = []
        self._flush_due = False
        self._write_paused = False
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweep_s = math.inf
        self._next_id = 0
        self._error: NokvError | None = None
        self._lost: asyncio.Future[None] = self._loop.create_future()

    @classmethod
    async def connect(
        cls,
        address: str,
        hello: Hello,
        *,
        timeout_s: float = 5.0,
        queue_s: float = 0.0,
        shard: int = 0,
        tls: ssl.SSLContext | None = None,
        on_close: Callable[[NokvError], object] | None = None,
    ) -> RpcConnection:
        """Connect to `address` and send `hello`.

        With `tls`, the node's certificate must be valid and match the node and cluster in its
        answer. `on_close` is called once with the reason when the connection ends. Once the node's
        machine has accepted it, a TLS connection may wait `queue_s` longer for its handshake.

        Raises:
            Unavailable: the node does not answer in time, or TLS fails.
            Overloaded: the node has too many connections.
            WrongCluster, Forbidden: the node refuses the hello, or does not match its certificate.
            InvalidArgument: the address is invalid.
        """
        host, _ = parse_address(address)
        if tls is None and is_scoped(hello.token) and not is_loopback(host):
            message = f"a token needs TLS, because {address} is not a loopback address"
            raise Forbidden(message, hint=f"name the cluster's authority in {CA_ENV}")
        owner = CLUSTER_OF_SECRET.get(hello.token, "")
        if owner and tls is None:
            await cls._ask_for_cluster(address, owner, shard, timeout_s)
        loop = asyncio.get_running_loop()
        connection = cls(address, shard, on_close)
        begun_s = loop.time()
        try:
            async with asyncio.timeout(timeout_s) as limit:
                await connection._open(tls, limit, queue_s, owner)
                reply = await connection.call(hello, timeout_s=timeout_s + queue_s)
            if not isinstance(reply, HelloReply):
                message = f"{address} answered a hello with {type(reply).__name__}"
                raise Unavailable(message)
            if tls is not None:
                connection.check_certificate(reply)
            if is_scoped(hello.token) and reply.caller is None:
                message = f"{address} is too old for tokens, and would not restrict this client"
                raise Forbidden(message, hint="upgrade all nodes")
        except BaseException as error:
            # A node also ends a handshake that takes long, whatever the certificate.
            ended = connection.closed and (tls is None or loop.time() < begun_s + STALLED_S)
            connection.abort()
            if isinstance(error, TimeoutError):
                message = f"{address} did not answer within {loop.time() - begun_s:.1f} s"
                raise Unavailable(message) from None
            if isinstance(error, ssl.SSLError):
                message = f"no TLS with {address}: {reason_of(error)}"
                if error.reason in _NOT_TLS:
                    raise Unavailable(message, hint=NO_TLS_HINT) from None
                if isinstance(error, ssl.SSLCertVerificationError):
                    message = f"the certificate of {address} is not accepted: {reason_of(error)}"
                raise Unavailable(message, hint=CLIENT_HINT) from None
            if isinstance(error, Unavailable) and ended and not error.own_hint:
                # A node with TLS closes the connection after a plain hello. With TLS 1.3, a client
                # learns only after its part of the handshake that the node rejected its
                # certificate.
                message = f"{error.message} before a hello was answered"
                message += "; is it not the rpc port, or does it want TLS?" if tls is None else ""
                raise Unavailable(
                    message, hint=PLAIN_HINT if tls is None else CLIENT_HINT
                ) from None
            if isinstance(error, OSError) and not isinstance(error, NokvError):
                # asyncio's own text repeats the address. Errors of name resolution have negative
                # numbers.
                number = error.errno or 0
                reason = os.strerror(number) if number > 0 else error.strerror or str(error)
                reason = reason or "it ended the handshake, as it does if too many clients connect"
                message = f"no connection to {address}: {reason}"
                hint = Remedy.CLOSE_FILES if number == errno.EMFILE else ""
                raise Unavailable(message, hint=hint) from None
            raise
        connection.hello, connection.format = reply, reply.format
        connection.leader = reply.leader
        return connection

    @classmethod
    async def _ask_for_cluster(
        cls, address: str, cluster: str, shard: int, timeout_s: float
    ) -> None:
        """Raise WrongCluster unless a node claims to be of this cluster. Send no secret."""
        hello = Hello(PROTOCOL, cluster, role=Role.ADMIN)
        try:
            with suppress(Forbidden):  # every release checks the cluster before the secret
                (await cls.connect(address, hello, shard=shard, timeout_s=timeout_s)).abort()
        except WrongCluster as error:
            raise _withheld(address, error.message) from None

    async def _open(
        self, tls: ssl.SSLContext | None, limit: asyncio.Timeout, queue_s: float, cluster: str
    ) -> None:
        host, port = parse_address(self.address)
        if tls is None:
            await self._loop.create_connection(lambda: self, host, port)
            return
        plain, _ = await self._loop.create_connection(asyncio.Protocol, host, port)
        limit.reschedule((limit.when() or 0.0) + queue_s)
        name, secure = server_name(self._shard), None
        try:
            if not plain.is_closing():
                secure = await self._loop.start_tls(plain, self, tls, server_hostname=name)
        finally:
            if secure is None:
                plain.abort()
        if secure is None:
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        if not self.closed:
            self.connection_made(secure)
            found = cluster and identity_of(secure.get_extra_info("peercert")).cluster
            if found != cluster:
                raise _withheld(self.address, f"this is cluster {found}, not {cluster!r}")

    def check_certificate(self, reply: HelloReply) -> None:
        """Raise WrongCluster unless the node's certificate matches its answer."""
        assert self._transport is not None, "a hello was answered"
        identity = identity_of(self._transport.get_extra_info("peercert"))
        if not identity.is_node(reply.cluster, reply.node):
            message = (
                f"{self.address} claims to be node {reply.node} of cluster {reply.cluster}, but"
                f" shows the certificate of {identity.uri}"
            )
            raise WrongCluster(message)

    @property
    def closed(self) -> bool:
        """Whether the connection has ended or is being closed."""
        return self._error is not None

    @property
    def in_flight(self) -> int:
        """Number of unanswered calls."""
        return len(self._calls)

    @property
    def load(self) -> int:
        """The same without polls, which wait at the node and cause no work there."""
        return len(self._calls) - self._polls

    @property
    def streams(self) -> int:
        """Number of open streams."""
        return len(self._streams)

    def attempt_s(self, usual_s: float) -> float:
        """Return the timeout of a request that is then repeated. A busy node gets longer."""
        return max(usual_s, 4 * self._took_s, PATIENCES_PER_ATTEMPT * self.patience_s)

    async def call(self, body: RequestBody, *, timeout_s: float = 30.0) -> ResponseBody:
        """Send one request and return its answer.

        The node receives the remaining time of `timeout_s` as its deadline. For a batch, each
        command's error is in its outcome; all other errors are raised.

        A command may still be applied if the call is cancelled or raises DeadlineExceeded (no
        answer in time) or Unavailable (the connection ended). Raises Overloaded if the request
        could not be sent in time.
        """
        if not 0 < timeout_s < math.inf:
            message = f"timeout_s must be greater than 0 and finite, got {timeout_s}"
            raise InvalidArgument(message)
        deadline = self._loop.time() + timeout_s
        if self.full and not (type(body) in (Ping, Renew) and len(self._calls) < 2 * IN_FLIGHT_MAX):
            await self._wait_for_room(deadline)
        answer = self._send(body, deadline)
        if self._waiting:
            self._wake()
        return await answer

    def send(self, body: RequestBody, *, timeout_s: float) -> asyncio.Future[ResponseBody]:
        """Send one request at once and return the future of its answer.

        Check `full` first. Raises Unavailable if the connection has ended.
        """
        assert not self.full, "check `full` first, or use `call`"
        return self._send(body, self._loop.time() + timeout_s)

    async def open_stream(
        self, body: RequestBody, on_frame: OnFrame, *, timeout_s: float
    ) -> tuple[int, ResponseBody]:
        """Open a stream and return its id and the first answer.

        `on_frame` receives all further messages in order, until an error or `close_stream`. The end
        of the connection is also reported as an error. Raises the errors of `call`.
        """
        deadline = self._loop.time() + timeout_s
        if self.full:
            await self._wait_for_room(deadline)
        answer = self._send(body, deadline)
        number = self._next_id
        self._streams[number] = on_frame
        try:
            return number, await answer
        except BaseException:
            # The node may have opened the stream already, or may still do so.
            self._streams.pop(number, None)
            self.post(CloseWatch(number))
            raise

    def close_stream(self, number: int) -> None:
        """Stop receiving a stream. The caller must notify the node with `post`."""
        self._streams.pop(number, None)

    def post(self, body: RequestBody) -> None:
        """Send a request without an answer. Does nothing if the connection has ended."""
        if self._error is None:
            self._write_later(frame(request_codec.encode(Request(0, 0, self._shard, body))))

    async def close(self) -> None:
        """Close the connection and wait until it is closed. Open calls raise Unavailable."""
        self._fail(Unavailable(f"the connection to {self.address} was closed"))
        if self._transport is not None:
            await asyncio.shield(self._lost)

    def give_up_reads(self) -> None:
        """Let the open reads raise Unavailable, so that their callers ask another node."""
        for call in self._calls.values():
            if call.kind is Query and not call.answer.done():
                call.answer.set_exception(Unavailable(f"{self.address} does not answer"))

    def abort(self) -> None:
        """Close the connection without waiting."""
        self._fail(Unavailable(f"the connection to {self.address} was dropped"))

    # ------------------------------------------------------------ sending

    @property
    def full(self) -> bool:
        """Whether the next call would have to wait."""
        return (
            len(self._calls) >= IN_FLIGHT_MAX
            or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            or bool(self._waiting)
        )

    async def _wait_for_room(self, deadline: float) -> None:
        room: asyncio.Future[None] = self._loop.create_future()
        self._waiting.append(room)
        try:
            async with asyncio.timeout_at(deadline):
                await room
        except BaseException as error:
            if room in self._waiting:
                self._waiting.remove(room)
            else:
                self._wake()
            if not isinstance(error, TimeoutError):
                raise
            message = f"{self.address} has too many open calls to accept another one in time"
            raise Overloaded(message) from None

    def _wake(self) -> None:
        """Wake one waiting call if there is room. It wakes the next one."""
        if len(self._calls) < IN_FLIGHT_MAX and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX:
            while self._waiting:
                room = self._waiting.popleft()
                if not room.done():
                    room.set_result(None)
                    return

    def _send(self, body: RequestBody, deadline: float) -> asyncio.Future[ResponseBody]:
        if self._error is not None:
            raise Unavailable(self._error.message)
        self._next_id += 1
        now_s = self._loop.time()
        left_ms = max(1, int((deadline - now_s) * 1000))
        request = Request(self._next_id, left_ms, self._shard, body)
        if self.format < STATE_FORMAT and isinstance(
            body, Query | OpenWatch | OpenBackup | Renew | GetStream | PollRecalls
        ):
            # Older nodes refuse unknown fields, even unused ones.
            data = frame(encode_at(request, needed_format(request)))
        else:
            data = frame(request_codec.encode(request))
        answer: asyncio.Future[ResponseBody] = self._loop.create_future()
        is_kept = type(body) is Renew or (type(body) is PollRecalls and body.waits)
        expected_s = now_s + (min(RENEWAL_WAIT_S, left_ms / 4000) if is_kept else 0.0)
        if not self._calls or expected_s < self._awaited_s:
            self._awaited_s = expected_s
        if type(body) is not Ping:
            self._asked_s = expected_s
        self._calls[self._next_id] = _Call(answer, deadline, len(data), type(body), now_s)
        self._in_flight_bytes += len(data)
        self._polls += type(body) is PollRecalls
        if len(self._calls) == 1 and not self._outgoing and not self._write_paused:
            # Write at once, because no other request could share this write.
            assert self._transport is not None, "an open connection has a transport"
            self._transport.write(data)
        else:
            self._write_later(data)
        if (due_s := min(deadline, expected_s + self._patience_s(0.0))) < self._sweep_s - _SWEEP_S:
            self._sweep_at(due_s)
        return answer

    def _patience_s(self, waited_s: float) -> float:
        return max(QUIET_MIN_S, 2 * self._took_s, self.patience_s, min(QUIET_MAX_S, waited_s))

    def _measure(self, call: _Call) -> None:
        """Note how long a node has kept a call waiting, while it was certainly alive."""
        if call.kind in (Query, Propose, Status) and self.heard_s >= call.sent_s:
            self._took_s = min(SLOW_MAX_S, self.heard_s - call.sent_s)

    def _sweep_at(self, due_s: float) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._sweep_s, self._sweeper = due_s, self._loop.call_at(due_s, self._sweep)

    def _write_later(self, data: bytes) -> None:
        self._outgoing.append(data)
        if not self._flush_due and not self._write_paused:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._error is None and self._outgoing and self._transport is not None:
            data, self._outgoing = self._outgoing, []
            self._transport.write(data[0] if len(data) == 1 else b"".join(data))

    def _sweep(self) -> None:
        """Fail the calls whose deadline has passed, and report a silent node.

        Their answers are ignored if they still arrive.
        """
        self._sweeper, self._sweep_s = None, math.inf
        now = self._loop.time()
        late = {number: call.sent_s for number, call in self._calls.items() if call.deadline <= now}
        for number in late:
            call = self._settle(number)
            assert call is not None, "a call disappeared during the check"
            self._measure(call)
            if not call.answer.done():
                message = f"{self.address} did not answer in time"
                call.answer.set_exception(DeadlineExceeded(message))
        if self._calls or self._streams or late:
            since_s = max(self.heard_s, self._awaited_s)
            suspect_s = since_s + self._patience_s(2 * (since_s - self._asked_s))
            if suspect_s <= now + _SWEEP_S or any(
                sent_s > self.heard_s for sent_s in late.values()
            ):
                self.on_silence()
                suspect_s = now + QUIET_MIN_S
            due_s = min([suspect_s, *(call.deadline for call in self._calls.values())])
            self._sweep_at(max(due_s, now + _SWEEP_S))

    def _settle(self, number: int) -> _Call | None:
        call = self._calls.pop(number, None)
        if call is not None:
            self._in_flight_bytes -= call.size_bytes
            self._polls -= call.kind is PollRecalls
            assert self._in_flight_bytes >= 0, "more bytes answered than sent"
            if self._waiting:
                self._wake()
        return call

    # ------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the new connection's transport."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        """Pass each answer to its call. Malformed data closes the connection."""
        self.heard_s = self._loop.time()
        try:
            for payload in self._parser.feed(data):
                self._answer(payload)
        except NokvError as error:
            message = f"{self.address} sent a malformed answer: {error.message}"
            hint = "use a node's port for clients (rpc), not that for peers or HTTP"
            self._fail(Unavailable(message, hint=hint))

    def _answer(self, payload: bytes) -> None:
        response = response_codec.decode(payload)
        body = response.body
        if isinstance(body, HelloReply):
            self.patience_s = body.patience_ms / 1000
        call = self._settle(response.id)
        if call is None and response.id in self._streams:
            self._stream(response.id, body, len(payload))
            return
        if isinstance(body, ErrorReply):
            if not response.id and body.code in (TokenRefused.code, Overloaded.code):
                self._fail(error_of(body))
            if body.leader:
                self.leader = body.leader
            if call is not None and not call.answer.done():
                call.answer.set_exception(error_of(body))
        elif call is not None and not call.answer.done():
            call.answer.set_result(body)
            self._measure(call)
        elif not response.id and isinstance(body, HelloReply):
            self.news = body
            self.on_news()

    def _stream(self, number: int, body: ResponseBody, size_bytes: int) -> None:
        if isinstance(body, ErrorReply):
            self._streams.pop(number)(error_of(body), size_bytes)
        else:
            self._streams[number](body, size_bytes)

    def pause_writing(self) -> None:
        """Stop writing while the send buffer is full."""
        self._write_paused = True

    def resume_writing(self) -> None:
        """Send the requests that were held back."""
        self._write_paused = False
        self._flush()

    def eof_received(self) -> bool:
        """Close the connection when the node closes its side."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all open calls."""
        details = reason_of(exc) if isinstance(exc, ssl.SSLError) else str(exc or "")
        reason = f": {details}" if details else ""
        if not self._lost.done():
            self._lost.set_result(None)
        self._fail(Unavailable(f"the connection to {self.address} ended{reason}"))

    def _fail(self, error: NokvError) -> None:
        """Close the socket and fail all calls and streams. Only the first error counts."""
        if self._error is not None:
            return
        self._error = error
        if self._transport is not None and not self._lost.done():
            self._transport.abort()
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        calls, self._calls = self._calls, {}
        self._in_flight_bytes = 0
        self._outgoing.clear()
        for call in calls.values():
            if not call.answer.done():
                call.answer.set_exception(Unavailable(error.message, hint=error.own_hint))
        streams, self._streams = self._streams, {}
        for on_frame in streams.values():
            on_frame(Unavailable(error.message), 0)
        for room in self._waiting:
            if not room.done():
                room.set_result(None)
        self._waiting.clear()
        if self._on_close is not None:
            self._on_close(error)


def _withheld(address: str, reason: str) -> WrongCluster:
    hint = (
        "name one of its nodes with --config, or put its secret into NOKV_TOKEN;"
        " for the cluster of this secret, leave out --cluster and unset NOKV_CLUSTER"
    )
    return WrongCluster(f"the admin secret was not sent to {address}: {reason}", hint=hint)
