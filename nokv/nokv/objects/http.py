"""A small HTTP/1.1 client for signed addresses, which obstore cannot send.

It receives a body directly into the buffer that it returns. It follows no redirect, and reads only
bodies that have a Content-Length.
"""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple, cast
from urllib.parse import SplitResult, unquote, urlsplit

from nokv.objects.port import OBJECT_BYTES_MAX, Data

CONNECT_TIMEOUT_S: Final = 3.0
HEAD_BYTES_MAX: Final = 32 * 1024
IDLE_MAX: Final = 64
"""Unused connections that remain open."""
REUSED_BYTES_MIN: Final = 256 * 1024
REUSED_MAX: Final = 20
"""Large buffers that are kept for further bodies: enough for a stream that reads ahead."""
REUSE_S: Final = 1.0
"""How often they are given up."""

_STATUS: Final = re.compile(rb"http/1\.[01] (\d{3})")
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d{1,18}) *\r\n")

Rest = asyncio.Future[bytes] | None
"""The end of a request's body, which a probe holds back."""


class Answer(NamedTuple):
    """A server's answer."""

    status: int
    head: bytes
    """The status line and the headers, in lower case."""
    body: Data
    """Empty if it has no length, or is larger than an object."""


class _Buffers:
    """Reuses large buffers, because the page faults of new ones cost as much as receiving."""

    def __init__(self) -> None:
        self._kept: list[bytearray] = []

    def take(self, length: int) -> memoryview:
        """Return a buffer with any contents. It is free again when no view of it is left."""
        if length < REUSED_BYTES_MIN:
            return memoryview(bytearray(length))
        for buffer in self._kept:
            if len(buffer) == length:
                with suppress(BufferError):  # a view prevents a change of size
                    buffer.append(buffer.pop())
                    return memoryview(buffer)
        if not self._kept:
            asyncio.get_running_loop().call_later(REUSE_S, self._kept.clear)
        self._kept[:] = [*self._kept[1 - REUSED_MAX :], bytearray(length)]
        return memoryview(self._kept[-1])


class _Connection(asyncio.BufferedProtocol):
    """Sends one request at a time."""

    def __init__(self, buffers: _Buffers) -> None:
        self._buffers = buffers
        self.transport: asyncio.Transport
        self.is_reusable = True
        self._head = bytearray(HEAD_BYTES_MAX)
        self._buffer = memoryview(self._head)
        """What is being filled: the head, then the body."""
        self._filled = 0
        self._answer: Answer | None = None
        """Set while its body arrives."""
        self._waiter: asyncio.Future[Answer] | None = None

    async def exchange(self, head: str, data: Data = b"", rest: Rest = None) -> Answer:
        waiter: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiter = waiter
        self.transport.write(head.encode())
        if data:
            self.transport.write(data)
        try:
            if rest is not None:
                both: list[asyncio.Future[Any]] = [waiter, rest]
                await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                if not waiter.done():
                    self.transport.write(rest.result())
            return await waiter
        except BaseException:
            waiter.cancel()
            self.transport.abort()
            raise

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(str(exc or "the server closed the connection"))

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - asyncio's signature
        return self._buffer[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._waiter is None or self._waiter.done():
            self._fail("the server sent more than an answer")
            return
        if self._answer is None:
            self._read_head()
        if self._answer is not None and self._filled == len(self._buffer):
            self.is_reusable &= not self.transport.get_write_buffer_size()
            self._waiter.set_result(self._answer)
            self._buffer, self._filled, self._answer = memoryview(self._head), 0, None
            self._waiter = None

    def _read_head(self) -> None:
        end = self._head.find(b"\r\n\r\n", 0, self._filled) + 4
        if end < 4 and self._filled < HEAD_BYTES_MAX:
            return
        head = bytes(self._buffer[:end]).lower()
        if (status := _STATUS.match(head)) is None:
            self._fail("the answer is not HTTP")
            return
        stated = _LENGTH.search(head)
        has_body = stated is not None and int(stated[1]) <= OBJECT_BYTES_MAX
        body = self._buffers.take(int(stated[1]) if stated and has_body else 0)
        first = self._buffer[end : min(self._filled, end + len(body))]
        body[: len(first)] = first
        is_exact = has_body and end + len(first) == self._filled
        self.is_reusable = is_exact and b"\r\nconnection: close" not in head
        self._answer = Answer(int(status[1]), head, body)
        self._buffer, self._filled = body, len(first)

    def _fail(self, reason: str) -> None:
        self.is_reusable, self._filled = False, 0
        self.transport.abort()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(ConnectionError(reason))


class HttpClient:
    """The connections to one server, through the proxy that the environment names.

    Create it in a thread, because it reads the system's certificates. Use it from one event loop.

    Args:
        url: any address of the server.
        authorities: further certificates to trust, as PEM.
    """

    def __init__(self, url: str, authorities: bytes = b"") -> None:
        self._server = server = urlsplit(url)
        self.origin: Final = f"{server.scheme}://{server.netloc}"
        self._port = server.port or (443 if server.scheme == "https" else 80)
        self._tls = ssl.create_default_context() if server.scheme == "https" else None
        if self._tls is not None and authorities:
            self._tls.load_verify_locations(cadata=authorities.decode())
            self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # obstore accepts these too
        self._proxy = _proxy_of(server)
        self._proxy_lines = ""
        if self._proxy is not None and self._proxy.username:
            login = unquote(f"{self._proxy.username}:{self._proxy.password or ''}").encode()
            self._proxy_lines = f"Proxy-Authorization: Basic {base64.b64encode(login).decode()}\r\n"
        self._idle: list[_Connection] = []
        self._is_closed = False
        self._make = partial(_Connection, _Buffers())

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], data: Data = b"", rest: Rest = None
    ) -> Answer:
        """Send a request that may be repeated. `headers` must contain Host, and a body's length.

        Raises:
            OSError: there is no answer. The message does not contain the address.
        """
        if not url.startswith(self.origin + "/"):
            message = "the address is of another server"
            raise ConnectionError(message)
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        if self._proxy is None or self._tls is not None:
            head = f"{method} {url[len(self.origin) :]} HTTP/1.1\r\n{lines}\r\n"
        else:
            head = f"{method} {url} HTTP/1.1\r\n{lines}{self._proxy_lines}\r\n"
        while self._idle and not self._idle[-1].is_reusable:
            self._idle.pop()
        if self._idle:
            try:
                return await self._exchange(self._idle.pop(), head, data, rest)
            except ConnectionError:
                pass  # the server may have just closed it
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            connection = await self._connect()
        return await self._exchange(connection, head, data, rest)

    def close(self) -> None:
        """Close the connections."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().transport.abort()

    async def _exchange(self, connection: _Connection, head: str, data: Data, rest: Rest) -> Answer:
        answer = await connection.exchange(head, data, rest)
        # A server that refuses may not read the rest of a request.
        is_clean = connection.is_reusable and answer.status < 300
        if is_clean and len(self._idle) < IDLE_MAX and not self._is_closed:
            self._idle.append(connection)
        else:
            connection.transport.abort()
        return answer

    async def _connect(self) -> _Connection:
        loop, host, proxy = asyncio.get_running_loop(), self._server.hostname or "", self._proxy
        if proxy is None:
            return (await loop.create_connection(self._make, host, self._port, ssl=self._tls))[1]
        if proxy.scheme != "http":
            message = f"a proxy with {proxy.scheme} is not supported"
            raise ConnectionError(message)
        _, made = await loop.create_connection(self._make, proxy.hostname or "", proxy.port or 80)
        if self._tls is not None:
            to = self._server.netloc + ("" if self._server.port else f":{self._port}")
            head = f"CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{self._proxy_lines}\r\n"
            if (status := (await made.exchange(head)).status) != 200:
                made.transport.abort()
                message = f"the proxy answered with status {status}"
                raise ConnectionError(message)
            secured = await loop.start_tls(made.transport, made, self._tls, server_hostname=host)
            made.transport = cast("asyncio.Transport", secured)
        return made


def _proxy_of(server: SplitResult) -> SplitResult | None:
    """Return the proxy that obstore would use for a server."""
    proxies = urllib.request.getproxies_environment()
    proxy = proxies.get(server.scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass(server.netloc):
        return None
    for network in proxies.get("no", "").split(","):
        with suppress(ValueError):
            if ip_address(server.hostname or "") in ip_network(network.strip(), strict=False):
                return None
    return urlsplit(proxy if "://" in proxy else f"http://{proxy}")
