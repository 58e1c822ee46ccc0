"""The request with which an operator lists the connections of one process."""

from __future__ import annotations

from typing import Final

from nokv.types.values import Lenient, Strict

VERSION: Final = "0.6.0.dev0"
"""As in pyproject.toml. Reading the package's metadata would slow down each command's start."""

VERSION_MARK: Final = " nokv/"
"""Precedes the version at the end of `Hello.agent`. Older nodes would refuse a new field."""


class ListClients(Strict, frozen=True, tag=190):
    """List a page of connections, without the nodes' own; operators only. Reply: ClientsReply."""

    after: int = 0


class Connected(Lenient, frozen=True):
    """One connection."""

    number: int
    host: str
    agent: str
    certificate: str
    """A client's name, `node/NUMBER`, or empty."""
    serial: str
    token: str
    is_operator: bool
    connected_s: float
    requests: int
    requests_per_s: float
    expires_s: float | None = None
    """When the certificate expires, since the epoch."""
    has_old_secret: bool = False


class ClientsReply(Lenient, frozen=True, tag=190):
    """Connections, ascending by number."""

    rows: tuple[Connected, ...]
    more: bool
    revoked: int
    """The number of revocations that the process enforces."""
    has_signer: bool
    """Whether it has passed connections to a signer. Asking any other signer would start it."""
    secret_step: int = 0
    """The `AdminSecrets.step` that the process enforces."""
