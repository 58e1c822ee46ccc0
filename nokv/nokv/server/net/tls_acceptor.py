"""Accepts TLS connections and limits their number in each stage before the hello.

The event loop's own server does not limit connections that never finish their handshake.
"""

from __future__ import annotations

import asyncio
import logging
import select
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, cast

from nokv.server.net.descriptors import Limits
from nokv.server.net.handoff import ServerNames
from nokv.server.net.handshake_queue import HandshakeQueue
from nokv.wire.tls import reason_of

log = logging.getLogger("nokv.rpc")

BACKLOG: Final = 4096

ACCEPTS_A_TURN: Final = 64

LOG_PAUSE_S: Final = 10.0
"""Minimum time between two log lines about failed handshakes. All failures are counted."""

HELLO_BYTES_MAX: Final = 16 * 1024
"""How many bytes are searched for a server name. A hello with one usually has 517."""

ACCEPT_PAUSE_S: Final = 0.1
"""Pause after a failed accept, which usually means that no file descriptor is left."""


class TlsAcceptor:
    """Creates a protocol for each connection with a verified certificate.

    Args:
        factory: creates the protocol.
        context: the server's TLS context.
        limits: for the stages.
        handshake_s: time limit for a handshake.
        on_failure: called for each failed connection.
        pass_on: receives the shard that a connection names, if it is not 0, and the socket, from
            which nothing was read. Returns whether its process took them.
    """

    def __init__(
        self,
        factory: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext,
        *,
        limits: Limits,
        handshake_s: float,
        on_failure: Callable[[], None],
        pass_on: Callable[[int, int], bool] | None = None,
    ) -> None:
        self._factory = factory
        self.context = context
        self._handshake_s = handshake_s
        self._on_failure = on_failure
        self._pass_on = pass_on
        self._names = ServerNames()
        self._socket: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._admitting: set[asyncio.Task[None]] = set()
        self._silent: OrderedDict[socket.socket, asyncio.Task[None]] = OrderedDict()
        """Connections that have not begun their handshake, oldest first."""
        self._silent_max = limits.silent
        self._queue = HandshakeQueue(limits)
        self.handshakes_total = 0
        self._log_after_s = 0.0

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen and return the bound address. Raises OSError."""
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        family, _, _, _, address = found[0]
        self._socket = socket.create_server(
            cast("tuple[str, int]", address[:2]), family=family, backlog=BACKLOG
        )
        self._socket.settimeout(0)
        self._accepting = loop.create_task(self._accept_forever(self._socket), name="rpc-accept")
        bound = self._socket.getsockname()
        return bound[0], bound[1]

    async def stop(self) -> None:
        """Stop listening and cancel the handshakes in progress."""
        tasks = [task for task in (self._accepting, *self._admitting) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._socket is not None:
            self._socket.close()

    async def _accept_forever(self, listener: socket.socket) -> None:
        while True:
            await _readable(listener)
            try:
                for _ in range(ACCEPTS_A_TURN):
                    self.begin(listener.accept()[0])
            except BlockingIOError, ConnectionAbortedError:
                pass
            except OSError as error:
                log.warning("cannot accept a connection: %s", error)
                await asyncio.sleep(ACCEPT_PAUSE_S)

    def begin(self, accepted: socket.socket) -> None:
        """Queue the handshake of a connection."""
        accepted.settimeout(0)
        task = asyncio.get_running_loop().create_task(self._admit(accepted), name="rpc-handshake")
        self._admitting.add(task)
        self._silent[accepted] = task
        task.add_done_callback(lambda done: self._ended(done, accepted))
        if len(self._silent) > self._silent_max:
            self._silent.popitem(last=False)[1].cancel()

    def _ended(self, task: asyncio.Task[None], accepted: socket.socket) -> None:
        self._admitting.remove(task)
        self._silent.pop(accepted, None)
        accepted.close()
        if task.cancelled():
            self._on_failure()

    async def _admit(self, accepted: socket.socket) -> None:
        """Do the handshake. The protocol is created after the certificate was verified."""
        try:
            async with asyncio.timeout(self._handshake_s):
                shard = await self._shard_of(accepted)
            self._silent.pop(accepted, None)
            if shard and self._pass_on is not None and self._pass_on(shard, accepted.fileno()):
                return
            host = str(accepted.getpeername()[:1])
            async with self._queue.turn(host, lambda: _has_left(accepted)) as is_wanted:
                if not is_wanted:
                    return
                self.handshakes_total += 1
                await asyncio.get_running_loop().connect_accepted_socket(
                    self._factory,
                    socket.socket(fileno=accepted.detach()),
                    ssl=self.context,
                    ssl_handshake_timeout=self._handshake_s,
                )
        except OSError as error:  # includes ssl.SSLError and TimeoutError
            self._on_failure()
            self._report(error)

    async def _shard_of(self, accepted: socket.socket) -> int:
        """Return the shard that a connection names, without reading from it."""
        shard, size = None, -1
        while shard is None and size < HELLO_BYTES_MAX:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, max(size, 0) + 1)
            await _readable(accepted)
            hello = accepted.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
            if len(hello) == size or not hello:
                break  # the client closed the connection
            shard, size = self._names.shard(hello), len(hello)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        return shard or 0

    def _report(self, error: OSError) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._log_after_s:
            self._log_after_s = now_s + LOG_PAUSE_S
            log.warning("a TLS handshake failed: %s", why(error))


def _has_left(sock: socket.socket) -> bool:
    """Return whether a client has closed its connection, as it does if another node is faster."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    return bool(poll.poll(0))


async def _readable(sock: socket.socket) -> None:
    """Wait until a socket has as many bytes as its SO_RCVLOWAT, or is closed."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


def why(error: OSError) -> str:
    """Return the reason for a failed handshake."""
    if isinstance(error, ssl.SSLError):
        return reason_of(error)
    if isinstance(error, ConnectionError):
        return (
            "the client closed the connection. This is harmless if it had just finished its work;"
            " otherwise it may trust another authority than that of this node's certificate"
        )
    return error.strerror or str(error) or type(error).__name__
