"""Serve an ASGI application with uvicorn: TLS beyond loopback, and bounded connections."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from nokv.concurrency.unused_memory import free_regularly
from nokv.errors import ConfigError, UsageError
from nokv.wire.address import format_address, is_loopback, parse_address
from nokv.wire.tls import certificate_expires_s, expiry_warning

SILENCE_S: Final = 20.0
"""Time limit for a connection without a request: until the next one's headers are there."""

CONNECTIONS_MAX: Final = 256
"""Connections and requests at a time. More get status 503."""


class Address(NamedTuple):
    """Where a server listens, and how clients name it."""

    listen: socket.socket
    name: str
    """The host in the URL that clients use."""
    certificate: Path | None = None
    key: Path | None = None
    expires_s: float = math.inf
    """When the certificate expires, since the epoch."""

    @property
    def url(self) -> str:
        """The URL of the server, without a path."""
        scheme = "http" if self.certificate is None else "https"
        return f"{scheme}://{self.name}:{self.listen.getsockname()[1]}"


@contextmanager
def listening(
    where: str, name: str | None = None, certificate: Path | None = None, key: Path | None = None
) -> Iterator[Address]:
    """Listen at `HOST:PORT` during a block. Raises UsageError without TLS beyond loopback."""
    host, port = parse_address(where)
    if (certificate is None) != (key is None):
        raise UsageError("--tls-cert and --tls-key belong together")
    if certificate is None and not is_loopback(host):
        message = (
            f"{host} is not a loopback address, and tokens would cross the network unencrypted"
        )
        raise UsageError(message, hint="add --tls-cert and --tls-key, or listen on 127.0.0.1")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, port), family=family) as listen:
        listen.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
        name = name or format_address(host, 0).rpartition(":")[0]
        expires_s = certificate_expires_s(str(certificate), str(key)) if certificate else math.inf
        yield Address(listen, name, certificate, key, expires_s)


class IdleLimit(asyncio.Protocol):
    """Ends a connection of uvicorn if no request begins in time. uvicorn would wait for ever."""

    cycle: Any
    transport: asyncio.Transport
    _limit: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to wait for the first request."""
        super().connection_made(transport)
        self._wait()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop waiting."""
        super().connection_lost(exc)
        if self._limit is not None:
            self._limit.cancel()

    def on_response_complete(self) -> None:
        """Begin to wait for the next request."""
        super().on_response_complete()  # type: ignore[misc]
        self._wait()

    def _wait(self) -> None:
        if self._limit is not None:
            self._limit.cancel()
        self._limit = asyncio.get_running_loop().call_later(SILENCE_S, self._end)

    def _end(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.transport.abort()  # the client may not even read the last answer


class Connection(IdleLimit, H11Protocol):
    """A connection with the parser h11, which limits the size of headers."""


async def serve(
    app: Callable[..., Awaitable[None]],
    address: Address,
    **settings: Any,  # noqa: ANN401
) -> None:
    """Answer requests until the process gets SIGINT or SIGTERM.

    `settings` are further arguments of `uvicorn.Config`, or replace the usual ones.
    """
    usual: dict[str, Any] = {
        "http": Connection,
        "log_config": None,
        "access_log": False,
        "server_header": False,
        "ws": "none",
        "proxy_headers": False,
        "limit_concurrency": CONNECTIONS_MAX,
        "timeout_graceful_shutdown": 5,
        "ssl_certfile": address.certificate,
        "ssl_keyfile": address.key,
    }
    config = uvicorn.Config(app, **usual | settings)
    try:
        config.load()
    except OSError as error:
        message = f"the certificate or its key cannot be used: {error}"
        failed = ConfigError(message, hint="give PEM files that belong together")
        raise failed.passing(when=isinstance(error, FileNotFoundError)) from None
    free_regularly()
    warning = asyncio.create_task(_warn_daily(address))
    try:
        await uvicorn.Server(config).serve(sockets=[address.listen])
    finally:
        warning.cancel()


async def _warn_daily(address: Address) -> None:
    while True:
        if text := expiry_warning(address.expires_s):
            message = "the certificate in %s %s: replace it, and restart this server"
            logging.getLogger("nokv.tls").warning(message, address.certificate, text)
        await asyncio.sleep(86_400)
