"""Connects to a permitted server, directly or through a company's proxy."""

from __future__ import annotations

import asyncio
import re
from contextlib import ExitStack

from nokv.errors import NotPermitted
from nokv.wire.address import format_address
from nokv_fuse.sandbox.destinations import Destinations, hint_to_allow, is_internal
from nokv_fuse.sandbox.grants import Upstream
from nokv_fuse.sandbox.proxy import HEAD_S, Connection, connect_first


async def connect(
    destinations: Destinations, upstream: Upstream | None, host: str, port: int
) -> Connection:
    """Connect to a server. Private and local addresses never pass through `upstream`.

    Raises:
        NotPermitted: the command may not connect there.
        OSError: the server or the proxy cannot be reached, or refuses.
    """
    addresses = await destinations.checked(host, port)
    if upstream is None or any(map(is_internal, addresses)):
        return await connect_first(addresses, port)
    if not (addresses or destinations.allows(host, port)):  # it could be any internal server
        raise NotPermitted("this machine cannot resolve the name", hint=hint_to_allow(host, port))
    try:
        return await _tunnel(upstream, format_address(host, port))
    except (OSError, EOFError, asyncio.LimitOverrunError) as error:
        reason = error if isinstance(error, ConnectionError) else "it does not answer in HTTP"
        raise ConnectionError(f"proxy {format_address(*upstream.endpoint)}: {reason}") from None


async def _tunnel(upstream: Upstream, server: str) -> Connection:
    """Use CONNECT for plain HTTP too, so that the command never talks to the proxy itself."""
    host, port = upstream.endpoint
    reader, writer = await connect_first([host], port)
    with ExitStack() as on_failure:
        on_failure.callback(writer.close)
        login = upstream.login and f"Proxy-Authorization: Basic {upstream.login}\r\n"
        writer.write(f"CONNECT {server} HTTP/1.1\r\nHost: {server}\r\n{login}\r\n".encode())
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), HEAD_S)
        if not re.match(rb"HTTP/1\.[01] 2", head):
            raise ConnectionError(f"it answers {head.splitlines()[0][:80].decode('latin-1')!a}")
        on_failure.pop_all()
    return reader, writer
