"""TLS for the connections between nodes, over memory buffers.

Encrypted bytes are available as soon as a frame is written, so the frame is sent before the caller
continues with a sync. The TLS transports of event loops do not promise that.
"""

import ssl
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from nokv_replication.errors import ProtocolError

HANDSHAKE_MAX_BYTES = 64 << 10
"""Limit for what a peer may send before its certificate is verified."""

_RECORD_BYTES = 16 << 10
"""Largest plaintext of one record (RFC 8446, 5.1)."""


class PeerTls(NamedTuple):
    """The TLS settings of a node for its peers.

    Both contexts must require and verify a certificate. `node_of` returns the node id in a verified
    certificate, which it gets in the form of `SSLSocket.getpeercert`. It raises `HandshakeRefused`
    if the certificate names no node of this cluster, and returns None if it is valid for every
    node. `server_name` is sent to the nodes that this one dials. `certified_as` returns the node id
    that the certificate of a member must have.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    node_of: Callable[[Mapping[str, Any]], int | None]
    server_name: str | None = None
    certified_as: Callable[[int], int] = lambda node: node


class TlsStream:
    """The TLS state of one connection. After every call, `take` returns the bytes to send."""

    def __init__(self, tls: PeerTls, *, server: bool) -> None:
        context = tls.server if server else tls.client
        assert context.verify_mode == ssl.CERT_REQUIRED, "the peer must show a certificate"
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        name = None if server else tls.server_name
        self._object = context.wrap_bio(self._incoming, self._outgoing, server, name)
        self._received_bytes = 0
        self.ready = False
        """The peer's certificate is verified, and `write` may be called."""
        if not server:
            self._shake_hands()

    def feed(self, data: bytes) -> bytes:
        """Decrypt received bytes.

        Raises:
            ProtocolError: the bytes are not TLS, or one of the two nodes does not accept the
                other's certificate. `take` returns the alert for the peer.
        """
        self._incoming.write(data)
        if not self.ready:
            self._received_bytes += len(data)
            if self._received_bytes > HANDSHAKE_MAX_BYTES:
                message = f"a TLS handshake of more than {HANDSHAKE_MAX_BYTES} bytes"
                raise ProtocolError(message)
            self._shake_hands()
            if not self.ready:
                return b""
        pieces = []
        try:
            while piece := self._object.read(_RECORD_BYTES):
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _refusal(error) from error
        return b"".join(pieces)

    def write(self, data: bytes) -> None:
        """Encrypt data; the memory buffer takes any amount at once."""
        assert self.ready
        written = self._object.write(data)
        assert written == len(data)

    def take(self) -> bytes:
        """Return the bytes to send now, and clear them."""
        return self._outgoing.read() if self._outgoing.pending else b""

    @property
    def certificate(self) -> Mapping[str, Any]:
        """Return the peer's certificate, once `ready`."""
        certificate = self._object.getpeercert()
        assert certificate is not None
        return certificate

    def _shake_hands(self) -> None:
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            raise _refusal(error) from error
        self.ready = True


def _refusal(error: ssl.SSLError) -> ProtocolError:
    if isinstance(error, ssl.SSLCertVerificationError):
        return ProtocolError(f"its certificate is not accepted: {error.verify_message}")
    reason = (error.reason or str(error)).lower().replace("_", " ")
    if "alert" in reason:
        return ProtocolError(f"it does not accept this node's certificate, or TLS: {reason}")
    return ProtocolError(f"TLS failed: {reason}")
