"""The request with which a node gets the admin secrets that it has missed."""

from __future__ import annotations

from nokv.types.admin_secrets import AdminSecrets
from nokv.types.values import Lenient, Strict


class FetchKeyring(Strict, frozen=True, tag=191):
    """Shard 0: return the node's secrets, except a pending one. Reply: KeyringReply.

    With TLS, it needs a member's certificate. Without TLS, it needs a valid secret in the hello.
    """

    secret: str
    """Any admin secret that the cluster has had."""

    def __repr__(self) -> str:
        """Leave the secret out."""
        return "FetchKeyring()"


class KeyringReply(Lenient, frozen=True, tag=191):
    """The newest record that a node knows, and the secrets that it has for those hashes."""

    record: AdminSecrets
    secrets: tuple[str, ...]

    def __repr__(self) -> str:
        """Leave the secrets out."""
        return f"KeyringReply(step={self.record.step})"
