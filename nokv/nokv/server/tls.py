"""A node's TLS settings: one certificate for its ports and for its own connections."""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv.errors import ConfigError, Forbidden
from nokv.server.config import TlsConfig
from nokv.types.shards import node_of
from nokv.wire.identity import ANY, Identity, identity_of
from nokv.wire.tls import (
    EXPIRY_WARN_S,
    TlsFiles,
    chain_expires_s,
    client_context,
    is_untimely,
    reason_of,
    server_context,
    server_name,
    shake_hands,
)

if TYPE_CHECKING:
    from nokv_replication.net.tls import PeerTls

log = logging.getLogger("nokv.tls")


class NodeTls(NamedTuple):
    """TLS contexts for a node's processes."""

    server: ssl.SSLContext
    """For the peer port, which demands a certificate."""
    rpc: ssl.SSLContext
    """For the RPC port, where a client may show a token instead."""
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

    def _node_of(self, certificate: Mapping[str, Any]) -> int | None:
        from nokv_replication import HandshakeRefused

        try:
            identity = identity_of(certificate)
        except Forbidden as error:
            raise HandshakeRefused(error.message) from None
        if identity == Identity(self.cluster, "node", ANY):
            return None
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
        return f"the TLS certificate or its authority expires on {when}: replace it"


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
        hint = "make another: nokv certs node"
        if is_untimely(error):
            raise ConfigError(message, hint=f"check the clock, or {hint}").passing() from None
        raise ConfigError(message, hint=hint) from None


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
    if not identity.is_node(cluster, node):
        message = f"{config.cert} is the certificate of {identity.uri}"
        wanted = Identity(cluster, "node", str(node)).uri
        raise ConfigError(
            message, hint=f"this is {wanted}: run nokv certs node {node}, or node any"
        )
    rpc = server_context(TlsFiles(config.ca, config.cert, config.key))
    rpc.verify_mode = ssl.CERT_OPTIONAL
    expires_s = chain_expires_s(certificate, config.cert, config.ca)
    return NodeTls(server, rpc, client, cluster, expires_s)


class CurrentTls:
    """A node's TLS settings, which follow its files. Raises ConfigError like `load_tls`."""

    def __init__(self, config: TlsConfig, cluster: str, node: int) -> None:
        self._config = config
        self._cluster = cluster
        self._node = node
        self._problem = ""
        # Each new Path interns its names. Once a second, that makes Python's table of them grow.
        self._paths = [Path(one) for one in (config.ca, config.cert, config.key) if one]
        self._loaded = self._contents()
        self.tls = load_tls(config, cluster, node)
        """The last settings that were valid; None without TLS."""

    def reload(self) -> bool:
        """Load the files if they have changed, and return whether `tls` is new.

        Files that are missing, half written or not valid for this node cause one warning.
        """
        # Read before they are loaded, so that the next call notices a change in between.
        contents = self._contents()
        if contents == self._loaded:
            self._problem = ""
            return False
        try:
            self.tls = load_tls(self._config, self._cluster, self._node)
        except (ConfigError, OSError) as error:
            if str(error) != self._problem:
                log.warning("the node keeps its former TLS certificate: %s", error)
            self._problem = str(error)
            return False
        self._loaded, self._problem = contents, ""
        log.info("the TLS files are loaded again")
        return True

    def client(self) -> ssl.SSLContext | None:
        """Return the context for a connection that the node opens now."""
        self.reload()
        return None if self.tls is None else self.tls.client

    def _contents(self) -> list[bytes]:
        try:
            return [path.read_bytes() for path in self._paths]
        except OSError:
            return []
