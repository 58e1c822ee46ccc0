"""A minimal HTTP/1.1 server (RFC 9112) for probes and metrics. Supports only GET and HEAD.

Everything is bounded: the size of the request head, the number of connections and their idle time.
Requests with bodies are refused. Any other data gets a 4xx or 5xx answer and closes the connection.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Mapping
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final, NamedTuple, cast

from nokv.wire.address import format_address, parse_address

HEAD_BYTES_MAX: Final = 8 * 1024
IDLE_S: Final = 10.0
"""How long a client has to read an answer and to send its next request."""

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
PROMETHEUS: Final = "text/plain; version=0.0.4; charset=utf-8"

_METHODS: Final = frozenset(
    ("GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH")
)
_TOKEN: Final = frozenset(
    b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
)


class Answer(NamedTuple):
    """A page with its status and content type."""

    status: HTTPStatus
    content_type: str
    body: bytes


Routes = Mapping[str, Callable[[], Answer]]
"""The pages by their paths."""


class BadHead(Exception):
    """The received data is not an acceptable request."""

    def __init__(self, status: HTTPStatus, why: str) -> None:
        super().__init__(why)
        self.status = status


class Head(NamedTuple):
    """A request without a body."""

    method: str
    path: str
    keep_alive: bool


def parse_head(data: bytes) -> Head:
    """Parse a request line and headers. Raises BadHead."""
    lines = data.split(b"\r\n")
    parts = lines[0].split(b" ")
    if len(parts) != 3 or any(byte < 0x21 or byte > 0x7E for part in parts for byte in part):
        raise BadHead(HTTPStatus.BAD_REQUEST, "not a request line")
    method, target, version = (part.decode("ascii") for part in parts)
    if version not in ("HTTP/1.1", "HTTP/1.0"):
        known = version.startswith("HTTP/")
        status = HTTPStatus.HTTP_VERSION_NOT_SUPPORTED if known else HTTPStatus.BAD_REQUEST
        raise BadHead(status, "not HTTP/1.1")
    if not target.startswith("/"):
        raise BadHead(HTTPStatus.BAD_REQUEST, "not a path")
    headers = _headers(lines[1:])
    if version == "HTTP/1.1" and "host" not in headers:
        raise BadHead(HTTPStatus.BAD_REQUEST, "the Host header is missing")
    if headers.get("content-length", "0") != "0" or "transfer-encoding" in headers:
        raise BadHead(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "requests with a body are not supported")
    if method not in _METHODS:
        raise BadHead(HTTPStatus.NOT_IMPLEMENTED, "unknown method")
    wish = headers.get("connection", "").lower()
    keep = wish != "close" if version == "HTTP/1.1" else wish == "keep-alive"
    return Head(method, target.partition("?")[0], keep)


def _headers(lines: list[bytes]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(b":")
        if not colon or not name or not _TOKEN.issuperset(name):
            raise BadHead(HTTPStatus.BAD_REQUEST, "not a header")
        if any(byte < 0x20 and byte != 0x09 for byte in value):
            raise BadHead(HTTPStatus.BAD_REQUEST, "a control character in a header")
        key = name.decode("ascii").lower()
        if key in headers and key in ("host", "content-length"):
            raise BadHead(HTTPStatus.BAD_REQUEST, f"duplicate {key} header")
        headers[key] = value.decode("latin-1").strip()
    return headers


class HttpServer:
    """The HTTP port of a process.

    Args:
        listen: `host:port`; port 0: any free one. Empty: do not listen.
        routes: the pages.
        connections_max: open connections; the server closes any further one at once.
        public: the pages that other machines can read. If there are any, the server listens on all
            addresses of this machine.
        keep_host: listen only at the host of `listen`, even with public pages.
    """

    def __init__(
        self,
        listen: str,
        routes: Routes,
        connections_max: int = 64,
        public: Collection[str] = (),
        *,
        keep_host: bool = False,
    ) -> None:
        self._is_everywhere: Final = bool(public) and not keep_host
        self._listen: Final = listen
        self.routes: Final = routes
        self.public: Final = public
        self.connections_max: Final = connections_max
        self.connections: set[HttpConnection] = set()
        self._listener: asyncio.Server | None = None

    async def start(self) -> str:
        """Listen if an address is configured. Return it, or an empty string. Raises OSError."""
        if not self._listen:
            return ""
        host, port = parse_address(self._listen)
        loop = asyncio.get_running_loop()
        if self._is_everywhere:
            listener = _listen_everywhere(port)
            self._listener = await loop.create_server(lambda: HttpConnection(self), sock=listener)
        else:
            self._listener = await loop.create_server(lambda: HttpConnection(self), host, port)
        bound = self._listener.sockets[0].getsockname()
        return format_address(host if self._is_everywhere else bound[0], bound[1])

    async def stop(self) -> None:
        """Stop listening and close all connections."""
        if self._listener is not None:
            self._listener.close()
        for connection in list(self.connections):
            connection.end()

    def answer(self, head: Head, *, is_local: bool = True) -> Answer:
        """Return the page, or an error page. Programs on other machines get public pages only."""
        page = self.routes.get(head.path)
        if not is_local and head.path not in self.public:
            page = None
        if page is None:
            known = ", ".join(sorted(self.routes if is_local else self.public))
            return Answer(
                HTTPStatus.NOT_FOUND, TEXT, f"no such page; available: {known}\n".encode()
            )
        if head.method not in ("GET", "HEAD"):
            return Answer(HTTPStatus.METHOD_NOT_ALLOWED, TEXT, b"GET and HEAD only\n")
        return page()


def _listen_everywhere(port: int) -> socket.socket:
    """One socket for IPv4 and IPv6: two would get different ports for port 0."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


class HttpConnection(asyncio.Protocol):
    """One connection, which may send several requests in sequence."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._is_local = True
        self._is_paused = False
        self._buffer = bytearray()
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, unless there are too many."""
        self._transport = cast("asyncio.Transport", transport)
        peer = ip_address(transport.get_extra_info("peername")[0].partition("%")[0])
        self._is_local = (getattr(peer, "ipv4_mapped", None) or peer).is_loopback
        if len(self._server.connections) >= self._server.connections_max:
            self._transport.abort()
            return
        self._server.connections.add(self)
        self._wait()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Forget the connection."""
        self._server.connections.discard(self)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        """Answer each complete request."""
        buffer = self._buffer
        buffer += data
        try:
            while self._transport and not (self._is_paused or self._transport.is_closing()):
                end = buffer.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX + 4)
                if end < 0:
                    if len(buffer) > HEAD_BYTES_MAX:
                        status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
                        raise BadHead(status, "the request head exceeds 8 KiB")
                    return
                head = parse_head(bytes(buffer[:end]))
                del buffer[: end + 4]
                self._wait()
                self._send(head, self._server.answer(head, is_local=self._is_local))
        except BadHead as error:
            head = Head("GET", "/", keep_alive=False)
            self._send(head, Answer(error.status, TEXT, f"{error}\n".encode()))

    def pause_writing(self) -> None:
        """Take no further request until the client has read the answers."""
        assert self._transport is not None
        self._is_paused = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        """Answer the waiting requests, after the transport has finished its own callback."""
        asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._is_paused = False
            self._transport.resume_reading()
            self.data_received(b"")

    def _wait(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self.end)

    def _send(self, head: Head, answer: Answer) -> None:
        assert self._transport is not None, "an answer without a connection"
        status = answer.status
        lines = [
            f"HTTP/1.1 {status.value} {status.phrase}",
            f"Content-Type: {answer.content_type}",
            f"Content-Length: {len(answer.body)}",
            "Cache-Control: no-store",
        ]
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            lines.append("Allow: GET, HEAD")
        if not head.keep_alive:
            lines.append("Connection: close")
        text = ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")
        self._transport.write(text if head.method == "HEAD" else text + answer.body)
        if not head.keep_alive:
            self._transport.close()

    def end(self) -> None:
        """Close the connection, even if the client has not read its answer."""
        if self._transport is not None:
            self._transport.abort()
