"""The ports of a gateway: one for S3, and one for health and metrics."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Final

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from nokv.gateway.app import Gateway
from nokv.gateway.protocol.messages import HEAD_BYTES_MAX
from nokv.monitoring.http import Answer, HttpServer
from nokv.serving import asgi
from nokv.wire.address import parse_address

CONNECTIONS_MAX: Final = 1024
PIPELINED_MAX: Final = 16
GATHERED_BYTES_MAX: Final = 64 * 1024
PROBE_S: Final = 2.0
SHUTDOWN_S: Final = 25
"""How long running requests may continue after SIGTERM."""


class _Gathering:
    """Wraps a transport, so that the head of a response and a small body share a packet."""

    def __init__(self, transport: asyncio.Transport, close: Callable[[], None]) -> None:
        self._transport, self._held, self._close = transport, b"", close
        self.is_closing = transport.is_closing

    def write(self, data: bytes | memoryview) -> None:
        if len(self._held) + len(data) > GATHERED_BYTES_MAX:
            self._flush()
            self._transport.write(data)
        elif data:
            if not self._held:
                asyncio.get_running_loop().call_soon(self._flush)
            self._held += data

    def close(self) -> None:
        self._flush()
        self._close()

    def _flush(self) -> None:
        held, self._held = self._held, b""
        if held and not self.is_closing():
            self._transport.write(held)


class Connection(asgi.IdleLimit, HttpToolsProtocol):
    """A connection with the parser httptools, which is faster than h11 but has no limits."""

    _unparsed_bytes = 0
    _is_in_body = _is_lingering = False

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse bytes. End the connection if headers or waiting requests pile up."""
        if self._is_lingering:
            return
        self._unparsed_bytes += len(data)
        super().data_received(data)
        if self._unparsed_bytes > 2 * HEAD_BYTES_MAX or len(self.pipeline) > PIPELINED_MAX:
            self.transport.abort()

    def on_headers_complete(self) -> None:
        """Start a request, and let the application cut its connection."""
        self._unparsed_bytes = 0
        self.scope["transport"] = self.transport  # type: ignore[typeddict-unknown-key]
        super().on_headers_complete()
        self.cycle.transport = _Gathering(self.transport, self._close)
        self._is_in_body = True

    def on_message_complete(self) -> None:
        """End the body of a request."""
        self._is_in_body = False
        super().on_message_complete()

    def _close(self) -> None:
        """Close after a response. Unread bytes would cause a reset, which destroys the response."""
        if self.transport.is_closing() or not (self._is_in_body and self.cycle.response_complete):
            self.transport.close()
            return
        self._is_lingering = True  # until the client closes, or `IdleLimit` ends it
        if self.transport.can_write_eof():
            self.transport.write_eof()

    def on_body(self, body: bytes) -> None:
        """Pass on a part of a body."""
        self._unparsed_bytes = 0
        super().on_body(body)


async def serve(gateway: Gateway, address: asgi.Address) -> None:
    """Answer S3 requests until the process gets SIGINT or SIGTERM."""
    try:
        await asgi.serve(
            gateway,
            address,
            http=Connection,
            lifespan="off",
            limit_concurrency=CONNECTIONS_MAX,
            timeout_keep_alive=asgi.SILENCE_S,
            timeout_graceful_shutdown=SHUTDOWN_S,
        )
    finally:
        await gateway.clients.close()


@asynccontextmanager
async def monitored(
    gateway: Gateway, listen: str, nodes: Sequence[str], expires_s: float = math.inf
) -> AsyncIterator[str]:
    """Serve health and metrics during a block, and yield their address.

    The gateway has no token of its own, so it is ready if a node accepts connections.
    """
    good = Answer(HTTPStatus.OK, "text/plain", b"ok\n")
    ready = bad = Answer(HTTPStatus.SERVICE_UNAVAILABLE, "text/plain", b"no node is reachable\n")

    async def probe() -> Answer:
        for node in nodes:
            with suppress(OSError):
                async with asyncio.timeout(PROBE_S):
                    (await asyncio.open_connection(*parse_address(node)))[1].close()
                return good
        return bad

    async def watch() -> None:
        nonlocal ready
        while listen:
            ready = await probe()
            await asyncio.sleep(PROBE_S)

    routes = {
        "/healthz": lambda: good,
        "/readyz": lambda: ready,
        "/metrics": lambda: Answer(
            HTTPStatus.OK, "text/plain; version=0.0.4", gateway.metrics(expires_s)
        ),
    }
    server = HttpServer(listen, routes, public=routes, keep_host=True)
    watching = asyncio.create_task(watch())
    try:
        yield await server.start()
    finally:
        watching.cancel()
        await server.stop()
