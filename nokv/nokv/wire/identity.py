"""Identities in TLS certificates.

Both sides of a connection present a certificate signed by the cluster's authority. A URI in its
subject alternative names (RFC 5280, 4.2.1.6) identifies the node or client, independent of its
address:

    nokv://CLUSTER/node/NUMBER       a node
    nokv://CLUSTER/node/any          any node, whatever its number
    nokv://CLUSTER/client/NAME       a client
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from nokv.errors import Forbidden

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""Valid names of clusters and clients."""

ANY: Final = "any"
"""The name in a certificate that is valid for every node of its cluster."""

_URI: Final = re.compile(rf"nokv://({NAME.pattern})/(node|client)/({NAME.pattern})")

Kind = Literal["node", "client"]


class Identity(NamedTuple):
    """The node or client that a certificate identifies."""

    cluster: str
    kind: Kind
    name: str
    """A node's number or a client's name."""

    @property
    def uri(self) -> str:
        """The URI in the certificate."""
        return f"nokv://{self.cluster}/{self.kind}/{self.name}"

    @property
    def node(self) -> int:
        """The node's number; 0 for a client or an invalid number."""
        is_number = self.kind == "node" and self.name.isascii() and self.name.isdigit()
        return int(self.name) if is_number and len(self.name) <= 5 else 0

    def is_node(self, cluster: str, node: int) -> bool:
        """Return whether the certificate is valid for this node."""
        is_any = self.kind == "node" and self.name == ANY
        return self.cluster == cluster and (is_any or 0 < self.node == node)


def identity_of(certificate: Mapping[str, Any] | None) -> Identity:
    """Return the identity in a verified certificate, given in the form of `SSLSocket.getpeercert`.

    Raises:
        Forbidden: the certificate has no such identity, or more than one.
    """
    names = (certificate or {}).get("subjectAltName", ())
    found = [_URI.fullmatch(text) for kind, text in names if kind == "URI"]
    matches = [match for match in found if match is not None]
    if len(matches) != 1:
        message = "the certificate does not name one node or client of a cluster"
        raise Forbidden(message, hint="it needs one URI as nokv://CLUSTER/node/1; see nokv certs")
    cluster, kind, name = matches[0].groups()
    return Identity(cluster, "node" if kind == "node" else "client", name)
