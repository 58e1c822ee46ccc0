"""MCP over standard input and output: one JSON message a line."""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import AsyncIterator, Iterator
from itertools import chain
from typing import Any, Final, cast

from mcp import types
from mcp.server.stdio import stdio_server
from mcp.shared.message import SessionMessage

from nokv.agent.mcp.server import MESSAGE_BYTES_MAX, make_server
from nokv.agent.verbs import Verbs
from nokv.client import AsyncClient

PIECE_BYTES: Final = 64 * 1024

ENDS_BYTES: Final = 200
"""The part at each end of a refused message that is searched for its id."""

_ID: Final = re.compile(rb'"id"\s*:\s*(\d{1,15}|"[^"\\]{1,80}")')


async def serve(verbs: Verbs[AsyncClient], *, write: bool = False) -> None:
    """Answer the client that started this process, until it closes standard input."""
    server = make_server(verbs, write=write)
    messages = _Messages()
    async with stdio_server(stdin=cast("Any", messages)) as (requests, answers):
        messages.refuse = answers.send
        await server.run(requests, answers, server.create_initialization_options())


class _Messages:
    """The lines of standard input, as the SDK wants them: `async for line in messages`.

    A thread reads them, because standard input may be a file, a pipe or a terminal. It is a daemon,
    so a client that sends nothing does not hold up the end of the process.
    """

    refuse: Any = None
    """Sends the answer to a message that is too long or malformed."""

    async def __aiter__(self) -> AsyncIterator[str]:
        """Yield each valid message of up to MESSAGE_BYTES_MAX. Answer others with an error."""
        loop = asyncio.get_running_loop()
        lines: asyncio.Queue[tuple[bytes, int] | None] = asyncio.Queue(1)

        def read() -> None:
            for line in chain(split_lines(0), (None,)):
                try:
                    asyncio.run_coroutine_threadsafe(lines.put(line), loop).result()
                except RuntimeError:  # the event loop has ended
                    return

        threading.Thread(target=read, name="nokv-mcp-stdin", daemon=True).start()
        while (found := await lines.get()) is not None:
            line, n_bytes = found
            if n_bytes > len(line):
                await self.refuse(SessionMessage(too_long(line, n_bytes)))
            elif _is_message(line):
                yield line.decode()
            elif line.strip():  # the SDK would drop it without an answer
                message = "the line is not a JSON-RPC message in UTF-8"
                await self.refuse(SessionMessage(_error(line, types.PARSE_ERROR, message)))


def _is_message(line: bytes) -> bool:
    try:
        types.jsonrpc_message_adapter.validate_json(line.decode(), by_name=False)
    except ValueError:
        return False
    return True


def split_lines(descriptor: int, limit: int = MESSAGE_BYTES_MAX) -> Iterator[tuple[bytes, int]]:
    """Yield each line of a file and its length; of lines longer than `limit`, only the ends."""
    line, n_bytes = bytearray(), 0
    while piece := os.read(descriptor, PIECE_BYTES):
        *ended, rest = piece.split(b"\n")
        for part in ended:
            line += part
            yield bytes(line), n_bytes + len(part)
            line, n_bytes = bytearray(), 0
        line += rest
        n_bytes += len(rest)
        if len(line) > limit:
            line = line[:ENDS_BYTES] + line[-ENDS_BYTES:]
    if line:
        yield bytes(line), n_bytes


def too_long(ends: bytes, n_bytes: int) -> types.JSONRPCError:
    """Return the answer to a message of which only the ends were kept."""
    message = f"the message has {n_bytes} bytes, more than {MESSAGE_BYTES_MAX}: send less at once"
    return _error(ends, types.INVALID_REQUEST, message)


def _error(line: bytes, code: int, message: str) -> types.JSONRPCError:
    """Return an error for a request, with its id if that is near one end of the line."""
    found = _ID.search(line[:ENDS_BYTES]) or _ID.search(line[-ENDS_BYTES:])
    name = None if found is None else found[1].decode("utf-8", "replace")
    return types.JSONRPCError(
        jsonrpc="2.0",
        id=int(name) if name is not None and name.isdecimal() else name and name.strip('"'),
        error=types.ErrorData(code=code, message=message),
    )
