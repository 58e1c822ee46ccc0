"""A node's TLS settings: one certificate for its ports and for its own connections."""

from __future__ import annotations

import ssl
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv.errors import ConfigError, Forbidden
from nokv.server.config import TlsConfig
from nokv.types.shards import node_of
from nokv.wire.identity import Identity, identity_of
from nokv.wire.tls import (
    EXPIRY_WARN_S,
    TlsFiles,
    chain_expires_s,
    client_context,
    reason_of,
    server_context,
    server_name,
    shake_hands,
)

if TYPE_CHECKING:
    from nokv_replication.net.tls import PeerTls


class NodeTls(NamedTuple):
    """TLS contexts for a node's processes."""

    server: ssl.SSLContext
    """For the peer and RPC ports."""
    client: ssl.SSLContext
    """For connections that the node opens, including the one to its own RPC port."""
    cluster: str
    expires_s: float
    """When the node's certificate or its authority's expires, whichever is first; since the epoch.
    """

    def peers(self, shard: int) -> PeerTls:
        """Return the settings for a shard's replication. It accepts only nodes of this cluster."""
        from nokv_replication.net.tls import PeerTls

        behind = node_of if shard else int
        return PeerTls(self.server, self.client, self._node_of, server_name(shard), behind)

    def _node_of(self, certificate: Mapping[str, Any]) -> int:
        from nokv_replication import HandshakeRefused

        try:
            identity = identity_of(certificate)
        except Forbidden as error:
            raise HandshakeRefused(error.message) from None
        if identity.cluster != self.cluster or not identity.node:
            message = f"its certificate is that of {identity.uri}, not of a node of this cluster"
            raise HandshakeRefused(message)
        return identity.node

    @property
    def left_s(self) -> float:
        """Return the seconds until `expires_s`."""
        return self.expires_s - time.time()

    def is_expired(self) -> bool:
        """Return whether handshakes fail by now. An expired authority may be an unused one."""
        if self.left_s > 0:
            return False
        try:
            shake_hands(self.server, self.client)
        except ssl.SSLError:
            return True
        return False

    def warning(self) -> str:
        """Return a warning if the certificate expires soon, or an empty string."""
        if self.left_s > EXPIRY_WARN_S:
            return ""
        when = time.strftime("%Y-%m-%d", time.gmtime(self.expires_s))
        return f"the TLS certificate or its authority expires on {when}: replace it and restart"


def checked_contexts(config: TlsConfig) -> tuple[ssl.SSLContext, ssl.SSLContext, Mapping[str, Any]]:
    """Return the contexts for server and client, and the certificate, after a test handshake.

    Raises:
        ConfigError: a file is missing, or the authority does not accept the certificate.
    """
    files = TlsFiles(config.ca, config.cert, config.key)
    server, client = server_context(files), client_context(files)
    try:
        return server, client, shake_hands(server, client)
    except ssl.SSLError as error:
        message = f"{files.cert} would not be accepted with {files.ca}: {reason_of(error)}"
        raise ConfigError(message, hint="make another: nokv certs node") from None


def load_tls(config: TlsConfig, cluster: str, node: int) -> NodeTls | None:
    """Return a node's TLS settings after a test handshake; None if TLS is not configured.

    Raises:
        ConfigError: a file is missing, or the certificate is expired, is not signed by the
            authority, or belongs to another node or cluster.
    """
    if not config.enabled:
        return None
    server, client, certificate = checked_contexts(config)
    try:
        identity = identity_of(certificate)
    except Forbidden as error:
        raise ConfigError(f"{config.cert}: {error.message}", hint=error.hint) from None
    if identity != Identity(cluster, "node", str(node)):
        message = f"{config.cert} is the certificate of {identity.uri}"
        wanted = Identity(cluster, "node", str(node)).uri
        raise ConfigError(message, hint=f"this is {wanted}: run nokv certs node for it")
    return NodeTls(server, client, cluster, chain_expires_s(certificate, config.cert, config.ca))
