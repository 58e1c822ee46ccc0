"""The HTTP proxy that is a confined command's only way to the network."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from typing import Final, TypeAlias

from nokv.errors import InvalidArgument, NotPermitted
from nokv.wire.address import format_address, parse_address
from nokv_fuse.sandbox.destinations import Endpoint

Connection: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

CONNECTIONS_MAX: Final = 256
"""Further connections get the status 503."""
REPORTS_MAX: Final = 100
"""Different failures that are printed."""
CHUNK_BYTES: Final = 64 * 1024
"""Also the limit of a request's head."""
HEAD_S: Final = 30.0
CONNECT_S: Final = 10.0
"""For each address. An open tunnel has no deadline, because a model may think for long."""

REQUEST: Final = (
    rb"(?:CONNECT |(?P<method>[A-Z]+) http://)"
    rb"(?P<host>[\w.-]{1,254}|\[[0-9a-fA-F:.]{2,45}\])(?::(?P<port>\d{1,5}))?"
    rb"(?P<path>/\S*)? (?P<version>HTTP/1\.[01])"
)


class Proxy:
    """Passes connections on with `connect`. `report` receives each failure once, with a hint."""

    def __init__(
        self,
        connect: Callable[[str, int], Awaitable[Connection]],
        report: Callable[[str, str], None],
    ) -> None:
        self._connect = connect
        self._report = report
        self._reported: set[str] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def serving(
        self, listeners: Mapping[socket.socket, Endpoint | None]
    ) -> AsyncIterator[None]:
        """Serve during the block. A listener with an endpoint leads there without a request."""
        try:
            with ExitStack() as servers:
                for listener, endpoint in listeners.items():
                    accept = partial(self._accept, endpoint)
                    server = await asyncio.start_server(accept, sock=listener, limit=CHUNK_BYTES)
                    servers.callback(server.close)
                yield
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(
        self, endpoint: Endpoint | None, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._tasks) >= CONNECTIONS_MAX:
            text = f"the sandbox allows {CONNECTIONS_MAX} connections at once"
            self._fail(writer, "503 Service Unavailable", text)
            writer.close()
            return
        task = asyncio.create_task(self._serve(endpoint, reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(
        self, endpoint: Endpoint | None, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        request = reply = b""
        try:
            if endpoint is None:
                async with asyncio.timeout(HEAD_S):
                    endpoint, request = _parse(await reader.readuntil(b"\r\n\r\n"))
                reply = b"" if request else b"HTTP/1.1 200 Connection established\r\n\r\n"
        except InvalidArgument, asyncio.LimitOverrunError:
            self._fail(writer, "400 Bad Request", "the sandbox's proxy got an invalid request")
            return
        except OSError, EOFError:
            return
        name = format_address(*endpoint)
        try:
            answers, server = await self._connect(*endpoint)
        except NotPermitted as error:
            text = f"the sandbox refused {name}: {error.message}"
            self._fail(writer, "403 Forbidden", text, error.hint)
        except OSError as error:
            self._fail(writer, "502 Bad Gateway", f"the sandbox cannot reach {name}: {error}")
        else:
            with closing(server):
                await asyncio.gather(_copy(request, reader, server), _copy(reply, answers, writer))

    def _fail(self, writer: asyncio.StreamWriter, status: str, text: str, hint: str = "") -> None:
        if text not in self._reported and len(self._reported) < REPORTS_MAX:
            self._reported.add(text)
            self._report(text, hint)
        if not writer.is_closing():
            writer.write(f"HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{text}\n".encode())


async def connect_first(addresses: Iterable[str], port: int) -> Connection:
    """Connect to the first address that answers, or raise ConnectionError."""
    reason = "the name has no address"
    for address in addresses:
        try:
            async with asyncio.timeout(CONNECT_S):
                return await asyncio.open_connection(address, port)
        except OSError as error:
            reason = error.strerror or "it does not answer"
    raise ConnectionError(reason)


def _parse(head: bytes) -> tuple[Endpoint, bytes]:
    """Return a request's server, and the head to send there, which is empty for CONNECT."""
    first, *fields = head.split(b"\r\n")
    found = re.fullmatch(REQUEST, first)
    if found is None:
        raise InvalidArgument
    endpoint = parse_address(f"{found['host'].decode()}:{int(found['port'] or 80)}")
    if not found["method"]:
        return endpoint, b""
    # The client's next request may be for another server, so it needs a new connection.
    kept = [one for one in fields if not one.lower().startswith((b"connection:", b"proxy-"))]
    first = b" ".join((found["method"], found["path"] or b"/", found["version"]))
    return endpoint, b"\r\n".join((first, b"Connection: close", *kept))


async def _copy(first: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass on one direction. After an error, closing the writer also ends the other direction."""
    with suppress(OSError, RuntimeError):  # uvloop's error for a closed connection
        writer.write(first)
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
        return
    writer.close()
