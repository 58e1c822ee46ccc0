"""The secret that all connections of a client show, and whether the cluster still accepts it."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable
from typing import Final

from nokv.errors import NokvError, NotReady, Remedy, TokenRefused
from nokv.wire.connection import RpcConnection
from nokv.wire.secret import TokenFile


class Credential:
    """Shared by the routers of all shards. `secret` is as for `hello_with`."""

    def __init__(self, secret: bytes) -> None:
        self.secret = secret
        self.file: TokenFile | None = None
        """Where a new secret may come from."""
        self.tls: ssl.SSLContext | None = None
        """For new connections."""
        self.patience_s = 0.0
        """How long calls wait for a new secret after a refusal, instead of failing."""
        self.on_change: Callable[[], None] = lambda: None
        self._error: TokenRefused | None = None
        self._refused_s = 0.0
        self._connections: Final[list[RpcConnection]] = []

    @property
    def is_refused(self) -> bool:
        """Whether a node has reported that the token has ended."""
        return self._error is not None

    @property
    def refusal(self) -> TokenRefused | None:
        """Why the token has ended, once the wait for another one is over."""
        if self._error is None or time.monotonic() < self._refused_s + self.patience_s:
            return None
        return self._error

    def check(self) -> None:
        """Raise TokenRefused if the client's token has ended, and no other one has come in time."""
        if (refusal := self.refusal) is not None:
            raise refusal.reworded()

    def add(self, connection: RpcConnection) -> None:
        """Close a connection when the secret is refused or replaced."""
        self._connections[:] = [*(one for one in self._connections if not one.closed), connection]

    def note(self, secret: bytes, error: NokvError) -> NokvError:
        """Record why a connection with this secret has ended. Return the error for its caller."""
        if isinstance(error, TokenRefused) and error.remedy is Remedy.RESTART:
            self.patience_s = 0.0  # another token cannot help an evicted client
            return self.refuse(secret, error)
        if not (isinstance(error, TokenRefused) and secret):
            return error
        if error.remedy is Remedy.NEW_CERTIFICATE:  # its files may hold another one
            return error
        return self.refuse(secret, error)

    def refuse(self, secret: bytes, error: TokenRefused) -> NokvError:
        """Record that the token or certificate has ended. Return the error for the caller."""
        if secret == self.secret and self._error is None:
            self._error, self._refused_s = error, time.monotonic()
            self.disconnect()
        return NotReady(error.message) if self.refusal is None else error

    def change(self, secret: bytes) -> None:
        """Connect again with another secret. Open requests are repeated, as after any lost line."""
        self.secret, self._error = secret, None
        self.on_change()
        self.disconnect()

    def disconnect(self) -> None:
        """End all connections. The client opens new ones, and repeats its open requests."""
        if self.file is not None:
            self.file.is_refused = self.is_refused
        for connection in self._connections:
            connection.abort()
