"""The network port over TCP, for asyncio: with mutual TLS, or unencrypted on loopback.

- Each pair of nodes has one Raft connection. The smaller id dials at once. The larger id dials
  after a second without a connection, because a node that lags does not know its newest peers yet.
- A state image has a connection of its own, dialed by the sender.
- A frame is a four-byte big-endian length and that many bytes, at most 8 MiB.
- The dialer sends the first hello, which names the connection's epoch. The other side answers with
  its own hello, or with a refusal.
- A connection that sends malformed data is closed; nothing else is affected.
"""

import asyncio
import hmac
import ipaddress
import logging
import socket
from collections.abc import Callable
from random import Random

from nokv_replication.errors import ConfigurationError, HandshakeRefused
from nokv_replication.frames import Purpose
from nokv_replication.net.connection import HANDSHAKE_TIMEOUT_S, Connection
from nokv_replication.net.tls import PeerTls
from nokv_replication.ports import Endpoint

_BACKOFF_MIN_S = 0.05
_BACKOFF_MAX_S = 1.0
_CONNECT_TIMEOUT_S = 2.0
_DIAL_MAX_S = _CONNECT_TIMEOUT_S + HANDSHAKE_TIMEOUT_S + 1.0
DEFER_S = 1.0
"""How long the larger id waits for a connection before it dials."""
PENDING_MAX = 64
"""Limit for inbound connections without a handshake; one more closes the oldest."""
NON_MEMBERS_MAX = 8
"""Limit for connected nodes that are not among this node's peers."""
_WARN_PAUSE_S = 1.0
"""Minimum interval between warnings about unknown peers; the others are debug messages."""

log = logging.getLogger("nokv_replication.tcp")


def parse_address(address: str) -> tuple[str, int]:
    """Return (host, port) of "host:port" or "[v6]:port".

    Raises:
        ConfigurationError: the address has another form.
    """
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 <= int(port) <= 65_535:
        message = f"{address!r} is not an address: write host:port"
        raise ConfigurationError(message)
    return host.removeprefix("[").removesuffix("]"), int(port)


def check_loopback(address: str) -> None:
    """Raise `ConfigurationError` unless the address is on loopback, where TLS is optional."""
    host, _ = parse_address(address)
    try:
        loopback = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        loopback = False
    if not loopback:
        message = (
            f"peer address {address} is not loopback: without TLS, replication listens and dials"
            " on 127.0.0.0/8, ::1 and localhost only"
        )
        raise ConfigurationError(message)


class TcpNetwork:
    """The connections of one node. Create it, pass it to `Group`, then call `start`."""

    def __init__(
        self,
        node: int,
        listen: str,
        addresses: dict[int, str],
        rng: Random,
        tls: PeerTls | None = None,
    ) -> None:
        """Check the addresses; `listen` may differ from the advertised `addresses[node]`.

        If `listen` is empty, `adopt` brings the inbound connections.

        Raises:
            ConfigurationError: an address is malformed, or not loopback and there is no TLS.
        """
        self.node = node
        self.tls = tls
        self.password = b""
        """Follows the hello of a node that dials. It keeps out other accounts of this machine."""
        self.is_password: Callable[[bytes], bool] = lambda one: hmac.compare_digest(
            one, self.password
        )
        """Checks the password of a dialer, which has the same length."""
        for address in (*filter(None, [listen]), *addresses.values()):
            self._check(address)
        self._listen = listen
        self._peers = {peer: address for peer, address in addresses.items() if peer != node}
        self._rng = rng
        self._server: asyncio.Server | None = None
        self._dialers: dict[int, asyncio.Task[None]] = {}
        self._image_dialers: dict[int, asyncio.Task[None]] = {}
        self._open: set[Connection] = set()
        # Inbound connections before their hello, the oldest first.
        self._pending: dict[Connection, None] = {}
        self._raft: dict[int, Connection] = {}
        self._images: dict[tuple[int, bool], Connection] = {}
        self._endpoint: Endpoint | None = None
        self.pass_on: Callable[[int, bytes], bool | None] = lambda _fd, _first: False
        """Receives the socket of a new connection, and all that was read from it. Returns whether
        another group must have it, which then got it if it runs; None if more bytes are needed."""
        self._started = self._closing = False
        self._reported: dict[str, str] = {}
        self._warn_after_s = 0.0
        self.rejected = 0
        """Number of connections that were closed because of their data or their peer."""

    def _check(self, address: str) -> None:
        if self.tls is None:
            check_loopback(address)
        else:
            parse_address(address)

    @property
    def endpoint(self) -> Endpoint:
        """Return the group that the connections serve."""
        assert self._endpoint is not None
        return self._endpoint

    @property
    def port(self) -> int:
        """Return the bound port, for a configuration that asked for port 0."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    def new_epoch(self) -> int:
        """Return a number that no other connection has."""
        return self._rng.getrandbits(62) + 1

    # ------------------------------------------------------------------ start and stop

    async def start(self, endpoint: Endpoint) -> None:
        """Listen, and dial the peers until `close`.

        Raises:
            OSError: the address cannot be bound.
        """
        self._endpoint = endpoint
        self._started = True
        if self._listen:
            host, port = parse_address(self._listen)
            loop = asyncio.get_running_loop()
            self._server = await loop.create_server(lambda: Connection(self), host, port)
        self._start_dialers()

    async def adopt(self, sock: socket.socket, first: bytes) -> None:
        """Use an inbound connection, from which `first` was read already."""
        loop = asyncio.get_running_loop()
        await loop.connect_accepted_socket(lambda: Connection(self, first=first), sock)

    async def close(self) -> None:
        """Stop listening and dialing, close all connections, and wait until they are closed."""
        self._closing = True
        if self._server is not None:
            self._server.close()
        tasks = [*self._dialers.values(), *self._image_dialers.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        connections = list(self._open)
        for connection in connections:
            connection.abort()
        await asyncio.gather(*(connection.closed.wait() for connection in connections))
        if self._server is not None:
            await self._server.wait_closed()

    def set_password(self, password: bytes, is_password: Callable[[bytes], bool]) -> None:
        """Use other passwords, and close the connections of those that are no longer accepted."""
        self.password, self.is_password = password, is_password
        for connection in (*self._raft.values(), *self._images.values()):
            if connection.password and not is_password(connection.password):
                asyncio.get_running_loop().call_soon(connection.close)  # not within a step

    def set_peers(self, peers: dict[int, str]) -> None:
        """Dial these peers from now on (`Network`); unusable addresses are logged and skipped."""
        usable = {}
        for peer, address in peers.items():
            try:
                self._check(address)
            except ConfigurationError as error:
                self.report(f"node {peer}", str(error))
            else:
                if peer != self.node:
                    usable[peer] = address
        old, self._peers = self._peers, usable
        for peer in [peer for peer in self._dialers if old.get(peer) != usable.get(peer)]:
            self._dialers.pop(peer).cancel()
        if self._started and not self._closing:
            self._start_dialers()
            gone = old.keys() - usable.keys()
            if gone:
                asyncio.get_running_loop().call_soon(self._drop, gone)

    def _drop(self, gone: set[int]) -> None:
        """Close the connections of nodes that are no longer peers."""
        for peer in sorted(gone - self._peers.keys()):
            for connection in (
                self._raft.get(peer),
                self._images.get((peer, True)),
                self._images.get((peer, False)),
            ):
                if connection is not None:
                    connection.close()

    # ------------------------------------------------------------------ dialing

    def _start_dialers(self) -> None:
        loop = asyncio.get_running_loop()
        for peer in sorted(self._peers.keys() - self._dialers.keys()):
            self._dialers[peer] = loop.create_task(self._dial_forever(peer), name=f"dial {peer}")

    async def _dial_forever(self, peer: int) -> None:
        """Dial whenever there is no connection; the larger id first waits for the smaller one."""
        defer_s = DEFER_S if peer < self.node else 0.0
        pause_s = 0.0
        while True:
            await asyncio.sleep(defer_s + pause_s * (0.5 + self._rng.random()))
            present = self._raft.get(peer)
            if present is not None:
                await present.closed.wait()
                pause_s = _BACKOFF_MIN_S
                continue
            connection = await self._dial(peer, Purpose.RAFT)
            if connection is not None:
                await connection.settled.wait()
            if connection is not None and connection.peer is not None:
                pause_s = 0.0
            else:
                pause_s = min(max(2 * pause_s, _BACKOFF_MIN_S), _BACKOFF_MAX_S)

    async def _dial(self, peer: int, purpose: Purpose) -> Connection | None:
        """Return an open connection, before its handshake, or None if dialing failed."""
        host, port = parse_address(self._peers[peer])
        loop, connection = asyncio.get_running_loop(), Connection(self, peer, purpose)
        made = False
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await loop.create_connection(lambda: connection, host, port)
            made = True
        except (OSError, UnicodeError) as error:  # a timeout, or an invalid host name
            log.debug("node %d at %s:%d: %s", peer, host, port, error)
            return None
        finally:
            if not made:
                # When a dial is cancelled, uvloop closes the socket without calling
                # `connection_lost`, although it may have called `connection_made`, or still will.
                connection.connection_lost(None)
        return connection

    async def _dial_image(self, peer: int) -> None:
        connection = None
        try:
            if peer in self._peers:
                connection = await self._dial(peer, Purpose.IMAGE)
            if connection is not None:
                await connection.settled.wait()
        except asyncio.CancelledError:
            # Cancelled by `close_image` or `close`, so there is nothing to report.
            if connection is not None:
                connection.abort()
            raise
        if self._image_dialers.get(peer) is asyncio.current_task():
            del self._image_dialers[peer]
        if (connection is None or connection.peer is None) and not self._closing:
            self.endpoint.image_disconnected(peer, outgoing=True)

    # ------------------------------------------------------------------ connections

    def opened(self, connection: Connection) -> None:
        """Register a connection whose handshake has not finished."""
        self._open.add(connection)
        if self._closing:
            connection.abort()
        elif connection.dialed is None:
            self._pending[connection] = None
            if len(self._pending) > PENDING_MAX:
                oldest = next(iter(self._pending))
                self.reject(oldest, f"{PENDING_MAX} newer connections wait for a handshake too")
                oldest.abort()

    def admit(self, connection: Connection, peer: int) -> bool:
        """Return whether a peer that passed the handshake may have this connection.

        Of two connections between a pair, the one that the smaller id dialed is kept. But if the
        present one is older than any dial can take, the peer must have lost it, and the new one
        replaces it.

        Raises:
            HandshakeRefused: it may not, and the peer should learn the reason.
        """
        if peer == self.node:
            message = f"node {peer} connects to itself: does another node use its number?"
            raise HandshakeRefused(message)
        if peer not in self._peers:
            non_members = {*self._raft, *(other for other, _ in self._images)} - self._peers.keys()
            if len(non_members - {peer}) >= NON_MEMBERS_MAX:
                message = (
                    f"too many nodes that are not peers of node {self.node} are connected to it"
                )
                raise HandshakeRefused(message)
        present = self._raft.get(peer)
        if connection.purpose != Purpose.RAFT or present is None:
            return True
        young = asyncio.get_running_loop().time() < present.began_s + _DIAL_MAX_S
        return not (young and self._wins(present, peer) and not self._wins(connection, peer))

    def _wins(self, connection: Connection, peer: int) -> bool:
        """Return whether the smaller id dialed this connection: of two, that one is kept."""
        dialer = peer if connection.dialed is None else self.node
        return dialer == min(peer, self.node)

    def established(self, connection: Connection) -> None:
        """Use a connection that passed its handshake; it replaces an older one with that peer."""
        peer = connection.peer
        assert peer is not None
        self._pending.pop(connection, None)
        self._reported.pop(f"node {peer}", None)
        if connection.purpose == Purpose.IMAGE:
            self._established_image(connection, peer)
            return
        old = self._raft.get(peer)
        if old is not None:
            old.abort()
        assert peer not in self._raft, "the old connection must be reported as lost first"
        self._raft[peer] = connection
        self.endpoint.connected(peer, connection.epoch)

    def _established_image(self, connection: Connection, peer: int) -> None:
        outgoing = connection.dialed is not None
        if outgoing and self._image_dialers.get(peer) is None:
            connection.abort()  # `close_image` was called before it was open
            return
        old = self._images.get((peer, outgoing))
        if old is not None:
            old.abort()
        self._images[peer, outgoing] = connection
        self.endpoint.image_connected(peer, connection.epoch, outgoing=outgoing)

    def deliver(self, connection: Connection, data: bytes) -> None:
        """Pass a frame to the group, unless a newer connection has replaced this one."""
        peer = connection.peer
        assert peer is not None
        if connection.purpose == Purpose.RAFT:
            if self._raft.get(peer) is connection:
                self.endpoint.receive(peer, data)
            return
        outgoing = connection.dialed is not None
        if self._images.get((peer, outgoing)) is connection:
            self.endpoint.receive_image(peer, data, outgoing=outgoing)

    def lost(self, connection: Connection) -> None:
        """Stop using a connection that is closed or closing; safe to repeat."""
        self._pending.pop(connection, None)
        peer = connection.peer
        if peer is None:
            return
        if self._raft.get(peer) is connection:
            del self._raft[peer]
            self.endpoint.disconnected(peer)
        outgoing = connection.dialed is not None
        if self._images.get((peer, outgoing)) is connection:
            del self._images[peer, outgoing]
            self.endpoint.image_disconnected(peer, outgoing=outgoing)

    def forget(self, connection: Connection) -> None:
        """Release a connection whose socket is closed."""
        self.lost(connection)
        self._open.discard(connection)

    # ------------------------------------------------------------------ frames out

    def send(self, peer: int, frame: bytes) -> None:
        """Queue one frame; drop it silently if there is no connection (`Network`)."""
        connection = self._raft.get(peer)
        if connection is not None:
            connection.write(frame)

    def open_image(self, peer: int) -> None:
        """Dial an image connection (`Network`)."""
        self.close_image(peer, outgoing=True)
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._dial_image(peer), name=f"dial {peer} for an image")
        self._image_dialers[peer] = task

    def send_image(self, peer: int, frame: bytes, *, outgoing: bool) -> None:
        """Queue one frame of an image connection (`Network`)."""
        connection = self._images.get((peer, outgoing))
        if connection is not None:
            connection.write(frame)

    def close_image(self, peer: int, *, outgoing: bool) -> None:
        """Close an image connection once its frames are sent, or stop dialing it (`Network`)."""
        if outgoing:
            task = self._image_dialers.pop(peer, None)
            if task is not None:
                task.cancel()
        connection = self._images.pop((peer, outgoing), None)
        if connection is not None:
            connection.close()

    # ------------------------------------------------------------------ rejected connections

    def reject(self, connection: Connection, reason: str) -> None:
        """Count and log a connection that is closed because of what its peer sent."""
        self.rejected += 1
        self.report(connection.name, reason)

    def report(self, peer: str, reason: str) -> None:
        """Log why a connection was closed, once while a peer repeats the same fault.

        Unknown peers cause one warning a second at most, because they may send anything.
        """
        level = logging.DEBUG if self._reported.get(peer) == reason else logging.WARNING
        self._reported[peer] = reason
        if not peer.startswith("node ") and level == logging.WARNING:
            now_s = asyncio.get_running_loop().time()
            if now_s < self._warn_after_s:
                level = logging.DEBUG
            else:
                self._warn_after_s = now_s + _WARN_PAUSE_S
        log.log(level, "closing the connection with %s: %s", peer, reason)
