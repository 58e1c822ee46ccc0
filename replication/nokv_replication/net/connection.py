"""One TCP connection between two nodes: TLS, frames and the handshake."""

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from typing import Protocol, cast

from nokv_replication.errors import HandshakeRefused, ProtocolError
from nokv_replication.frames import FRAME_MAX_BYTES, Purpose, encode
from nokv_replication.net.tls import PeerTls, TlsStream
from nokv_replication.ports import Endpoint

HELLO_MAX_BYTES = 4096
"""Limit for the first frame, and so for the memory that an unknown peer can use."""
FIRST_MAX_BYTES = 16 << 10
"""Limit for the first bytes of a connection that must name its group."""
HANDSHAKE_TIMEOUT_S = 2.0
BUFFER_MAX_BYTES = 64 << 20
"""Limit for unsent data; beyond it, a peer that does not read loses the connection."""
_LENGTH = struct.Struct(">I")
_UNACKED_TIMEOUT_MS = 5_000
_CLOSE_TIMEOUT_S = 2.0
"""How long `close` waits until written data is sent."""

log = logging.getLogger("nokv_replication.connection")


class ConnectionOwner(Protocol):
    """The network that owns a `Connection`, as the connection calls it."""

    tls: PeerTls | None
    password: bytes
    is_password: Callable[[bytes], bool]
    pass_on: Callable[[int, bytes], bool | None]

    @property
    def endpoint(self) -> Endpoint:
        """The group that the connections serve."""

    def new_epoch(self) -> int:
        """Return a number that no other connection has."""

    def opened(self, connection: Connection) -> None:
        """Register a connection whose handshake has not finished."""

    def admit(self, connection: Connection, peer: int) -> bool:
        """Return whether a peer that passed the handshake may have this connection.

        Raises:
            HandshakeRefused: it may not, and the peer should learn the reason.
        """

    def established(self, connection: Connection) -> None:
        """Use a connection that passed its handshake; it replaces an older one."""

    def deliver(self, connection: Connection, data: bytes) -> None:
        """Pass on one received frame."""

    def reject(self, connection: Connection, reason: str) -> None:
        """Count and log a connection that is closed because of what its peer sent."""

    def lost(self, connection: Connection) -> None:
        """Stop using a connection that is closed or closing."""

    def forget(self, connection: Connection) -> None:
        """Release a connection whose socket is closed."""


class Connection(asyncio.Protocol):
    """One connection, before and after its handshake. `dialed` is the peer it was dialed to."""

    def __init__(
        self,
        network: ConnectionOwner,
        dialed: int | None = None,
        purpose: Purpose = Purpose.RAFT,
        *,
        first: bytes = b"",
    ) -> None:
        self._network = network
        self._first = first
        # Another group may take an inbound connection, until its first bytes name this one.
        self._claimed = dialed is not None or bool(first)
        self._buffer = bytearray()
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._tls: TlsStream | None = None
        self._certified: int | None = None
        # Closed or closing: no more frames are delivered.
        self._ended = False
        self.password = b""
        """The password that a peer has dialed with."""
        self.dialed = dialed
        self.purpose = purpose
        self.began_s = asyncio.get_running_loop().time()
        """When it was created, in the loop's time."""
        self.peer: int | None = None
        """The peer's node id after the handshake; never changes afterwards."""
        self.epoch = network.new_epoch() if dialed is not None else 0
        self.settled = asyncio.Event()
        """Set when the handshake has succeeded or failed."""
        self.closed = asyncio.Event()

    @property
    def name(self) -> str:
        """Return the peer's name for messages, as far as it is known."""
        for node in (self.peer, self._certified, self.dialed):
            if node is not None:
                return f"node {node}"
        return "an unknown peer"

    # ------------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start TLS; without TLS, send the hello if this node dialed."""
        self._transport = transport = cast("asyncio.Transport", transport)  # uvloop's own type
        if self._ended:
            transport.abort()  # the dial was cancelled meanwhile
            return
        # Send frames as soon as they are written, not at the loop's next turn, because the caller
        # continues with a sync.
        transport.set_write_buffer_limits(high=0)
        tune(transport.get_extra_info("socket"))
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(HANDSHAKE_TIMEOUT_S, self._too_slow)
        self._network.opened(self)
        tls = self._network.tls
        if tls is not None:
            self._tls = TlsStream(tls, server=self.dialed is None)
            self._flush_tls()
        elif self.dialed is not None:
            self._send_hello()
        if self._first:
            self.data_received(self._first)

    def data_received(self, data: bytes) -> None:
        """Handle received bytes; invalid ones close this connection and have no other effect."""
        if self._ended:
            return
        if not self._claimed:
            self._first += data
            if self._is_for_other_group(self._first):
                return
            data, self._first = self._first, b""
        try:
            if self._tls is not None:
                data = self._decrypt(self._tls, data)
            self._take(data)
        except HandshakeRefused as refusal:
            self._refuse(refusal)
        except ProtocolError as error:
            self._network.reject(self, str(error))
            self._flush_tls()  # the alert
            self.close()

    def connection_lost(self, _error: Exception | None) -> None:
        """Release the connection."""
        self._end()
        self._network.forget(self)
        self.closed.set()

    # ------------------------------------------------------------------ bytes in

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        """Return the decrypted bytes.

        Once TLS is ready, check the peer's certificate, and send the hello if this node dialed.
        """
        was_ready = tls.ready
        data = tls.feed(data)
        self._flush_tls()
        if tls.ready and not was_ready:
            settings = self._network.tls
            assert settings is not None
            self._certified = settings.node_of(tls.certificate)
            if self.dialed is not None:
                if self._certified not in {None, settings.certified_as(self.dialed)}:
                    message = f"node {self._certified} answers at the address of node {self.dialed}"
                    raise ProtocolError(message)
                self._send_hello()
        return data

    def _take(self, data: bytes) -> None:
        """Split the received bytes into frames."""
        buffer = self._buffer
        buffer += data
        position, size = 0, len(buffer)
        while size - position >= _LENGTH.size and not self._ended:
            (length,) = _LENGTH.unpack_from(buffer, position)
            limit = FRAME_MAX_BYTES if self.peer is not None else HELLO_MAX_BYTES
            if not 0 < length <= limit:
                message = f"a frame of {length} bytes, {limit} is the limit"
                raise ProtocolError(message)
            end = position + _LENGTH.size + length
            if end > size:
                break
            self._frame(bytes(memoryview(buffer)[position + _LENGTH.size : end]))
            position = end
        del buffer[:position]

    def _frame(self, data: bytes) -> None:
        if self.peer is not None:
            self._network.deliver(self, data)
            return
        if self.dialed is None:
            data, self.password = _split_password(data, self._network)
        greeting = self._network.endpoint.greet(data)
        tls = self._network.tls
        if tls is not None and self._certified not in {None, tls.certified_as(greeting.node)}:
            message = f"node {self._certified}, by its certificate, says it is node {greeting.node}"
            raise HandshakeRefused(message)
        if self.dialed is None:
            if greeting.epoch == 0:
                message = f"node {greeting.node} dialed without an epoch for the connection"
                raise ProtocolError(message)
            self.epoch = greeting.epoch
            self.purpose = greeting.purpose
            admitted = self._network.admit(self, greeting.node)
            if admitted:
                self.write(self._network.endpoint.hello(0, self.purpose))
        else:
            if greeting.node != self.dialed:
                message = f"node {greeting.node} answers at the address of node {self.dialed}"
                raise HandshakeRefused(message)
            if greeting.purpose != self.purpose:
                message = f"node {greeting.node} answers for another purpose"
                raise ProtocolError(message)
            admitted = self._network.admit(self, greeting.node)
        if not admitted:
            log.debug("a second connection with node %d is closed", greeting.node)
            self.close()
            return
        if self._timer is not None:
            self._timer.cancel()
        self.peer = greeting.node
        self._network.established(self)
        self.settled.set()

    def _is_for_other_group(self, first: bytes) -> bool:
        """Whether the connection is for another group, or may be. This one forgets it then."""
        assert self._transport is not None
        sock = self._transport.get_extra_info("socket")
        is_passed_on = self._network.pass_on(sock.fileno(), first)
        if is_passed_on is None and len(first) < FIRST_MAX_BYTES:
            return True
        self._claimed = True
        if is_passed_on:
            self.abort()
        return bool(is_passed_on)

    def _refuse(self, refusal: HandshakeRefused) -> None:
        self._network.reject(self, str(refusal))
        if self.dialed is None:
            self.write(encode(str(refusal)[:512]))
        self.close()

    def _too_slow(self) -> None:
        self._network.reject(self, f"no hello within {HANDSHAKE_TIMEOUT_S:g} s")
        self.abort()

    # ------------------------------------------------------------------ bytes out

    def _send_hello(self) -> None:
        network = self._network
        self.write(network.endpoint.hello(self.epoch, self.purpose) + network.password)

    def write(self, frame: bytes) -> None:
        """Send one frame; a peer that does not read loses the connection."""
        transport = self._transport
        if self._ended or transport is None or transport.is_closing():
            return
        if transport.get_write_buffer_size() > BUFFER_MAX_BYTES:
            log.warning("%s does not read; closing the connection", self.name)
            self.abort()
            return
        data = _LENGTH.pack(len(frame)) + frame
        if self._tls is None:
            transport.write(data)
        elif self._tls.ready:
            self._tls.write(data)
            transport.write(self._tls.take())

    def _flush_tls(self) -> None:
        data = self._tls.take() if self._tls is not None else b""
        if data and self._transport is not None:
            self._transport.write(data)

    # ------------------------------------------------------------------ closing

    def abort(self) -> None:
        """Close immediately, without sending queued data."""
        self._end()
        if self._transport is not None:
            self._transport.abort()
        # Frames that have already arrived on it must not be delivered.
        self._network.lost(self)

    def close(self) -> None:
        """Close once the written data is sent, or after a timeout; deliver nothing more."""
        self._end()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_CLOSE_TIMEOUT_S, self._transport.abort)
        self._network.lost(self)

    def _end(self) -> None:
        self._ended = True
        self._buffer.clear()
        self.settled.set()
        if self._timer is not None:
            self._timer.cancel()


def _split_password(frame: bytes, network: ConnectionOwner) -> tuple[bytes, bytes]:
    """Return hello and password of a dialer's first frame. Raises HandshakeRefused."""
    length = max(0, len(frame) - len(network.password))
    if not network.is_password(frame[length:]):
        message = "the hello lacks the cluster's password: all nodes or none must require it"
        raise HandshakeRefused(message)
    return frame[:length], frame[length:]


def tune(sock: socket.socket) -> None:
    """Set the socket options that detect a dead peer."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_USER_TIMEOUT", _UNACKED_TIMEOUT_MS),
        ("TCP_KEEPIDLE", 5),
        ("TCP_KEEPINTVL", 2),
        ("TCP_KEEPCNT", 3),
    ):
        option = getattr(socket, name, None)  # tcp(7); absent on macOS
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
