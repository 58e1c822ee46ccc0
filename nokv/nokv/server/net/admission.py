"""Decides when a node is overloaded, and which requests and connections it then refuses."""

from __future__ import annotations

from typing import Final

from nokv.errors import Overloaded
from nokv.server.config import RpcConfig
from nokv.server.net.token_auth import Use
from nokv.wire.rpc import PollRecalls, Renew, RequestBody, Role, Status

TOKEN_SHARE: Final = 4
"""One token may have a quarter of the open requests, and of their bytes."""

URGENT_FACTOR: Final = 2
"""The limits of open requests are so much higher for renewals, operators and the node itself."""

OPERATORS_MORE: Final = 16
"""Connections beyond the limit, so that an operator can revoke a client that has all others."""

_RENEWALS: Final = frozenset({Renew, PollRecalls, Status})
"""With `Status`, a client finds the leader for its renewal."""


class Admission:
    """Counts the open requests of one RPC port.

    Args:
        config: the limits.
        connections_max: the limit of connections if `config` has none.
    """

    def __init__(self, config: RpcConfig, connections_max: int) -> None:
        self._config = config
        self.connections_max = config.connections_max or connections_max
        self.requests = 0
        """Number of unanswered requests."""
        self.request_bytes = 0
        """Total size of the unanswered requests."""
        self.overloaded_total = 0

    def count(self, sign: int, size_bytes: int, use: Use | None) -> None:
        """Add an open request to those of the port and of its token, or subtract it."""
        self.requests += sign
        self.request_bytes += sign * size_bytes
        if use is not None:
            use.requests += sign
            use.request_bytes += sign * size_bytes

    def refusal_of_request(
        self, body: RequestBody, role: int, use: Use | None
    ) -> Overloaded | None:
        """Return the error for a new request; None if there is room. `use` is that of its token."""
        factor = URGENT_FACTOR if type(body) in _RENEWALS or role != Role.CLIENT else 1
        requests_max = factor * self._config.requests_max
        bytes_max = factor * self._config.request_bytes_max
        if self.requests >= requests_max:
            return self._refuse("this node has as many open requests as rpc.requests_max allows")
        if self.request_bytes >= bytes_max:
            return self._refuse("the open requests of this node have reached rpc.request_bytes_max")
        if use is not None and (
            use.requests * TOKEN_SHARE >= requests_max
            or use.request_bytes * TOKEN_SHARE >= bytes_max
        ):
            return self._refuse("the token has too many open requests")
        return None

    def refusal_of_hello(self, role: int, connections: int) -> Overloaded | None:
        """Return the error for the newest of so many connections; None if there is room."""
        limit = self.connections_max
        if role == Role.ADMIN:
            limit += OPERATORS_MORE
        if connections <= limit or role == Role.WORKER:
            return None
        hint = "close other clients, or raise rpc.connections_max on the nodes"
        return self._refuse(f"this node has reached its limit of {limit} connections", hint)

    def _refuse(self, message: str, hint: str = "") -> Overloaded:
        self.overloaded_total += 1
        return Overloaded(message, hint=hint)
