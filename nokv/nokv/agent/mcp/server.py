"""The MCP server: one tool for each verb."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import msgspec
from mcp import MCPError, types
from mcp.server import ServerRequestContext
from mcp.server.lowlevel import Server

from nokv import __version__
from nokv.agent.answers import Fields, to_json
from nokv.agent.arguments import check, schema
from nokv.agent.context import root_of
from nokv.agent.verbs import TOOLS, Verb, Verbs
from nokv.client import AsyncClient
from nokv.errors import (
    DeadlineExceeded,
    InvalidArgument,
    IsADirectory,
    NokvError,
    NotADirectory,
    NotFound,
    Remedy,
    ResultTooLarge,
)

logger = logging.getLogger(__name__)

WRITE: Final = "write"
"""The permission of an access token or MCP key that may write."""

MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Maximum size of a request."""

BATCH_MAX: Final = 32
"""Messages of a batch. Version 2025-03-26 of the protocol has batches, but the SDK has not."""

ANSWER_CHARACTERS_MAX: Final = 100_000
"""Maximum size of an answer. Hosts refuse or cut longer ones."""

CALL_S: Final = 50.0
"""Time limit of a call. Most hosts give up after a minute."""

HINTS: Final[dict[type[NokvError], str]] = {
    IsADirectory: "list it with ls, or search below it with grep",
    NotADirectory: "list the directory above it with ls",
    NotFound: "list the directory above it with ls",
}
"""Ways out for errors that have no hint of their own."""

REMEDIES: Final[dict[Remedy | None, str]] = {
    Remedy.CONNECT_AGAIN: "call the tool again",
    Remedy.NORMALIZE_PATH: "write the path without '..'",
    Remedy.OPEN_AGAIN: "read it again",
    Remedy.PIN_FIRST: "search again, and read what the file has now",
    Remedy.PIN_PLACED: "this snapshot does not show it: leave that directory out",
    Remedy.READ_PINNED: "read it again when it has stopped changing",
}
"""Words for remedies whose own texts name functions of the SDK, which an agent cannot call."""

READ_ONLY_HINT: Final = "use a token made with --write; an MCP key also needs a server with --root"


def make_server(
    verbs: Verbs[AsyncClient] | None, *, write: bool = False, root: str = "/"
) -> Server[Any]:
    """Return a server whose tools are the verbs; with `write`, also those that change something.

    Over HTTP, these need a token for writing, and each request brings its own verbs. `root` is then
    the directory to which their clients are confined.
    """

    def offered(context: ServerRequestContext[Any, Any]) -> dict[str, Verb[Any, Any]]:
        request = context.request
        may_write = write and (request is None or WRITE in request.auth.scopes)
        return {name: verb for name, verb in TOOLS.items() if may_write or not verb.needs_write}

    async def list_tools(
        context: ServerRequestContext[Any, Any], _: object
    ) -> types.ListToolsResult:
        return types.ListToolsResult(tools=[tool_of(*one) for one in offered(context).items()])

    async def call_tool(
        context: ServerRequestContext[Any, Any], called: types.CallToolRequestParams
    ) -> types.CallToolResult:
        found, given = offered(context), called.arguments or {}
        if called.name not in TOOLS:
            message = f"there is no tool {called.name!r}; the tools are {', '.join(found)}"
            raise MCPError(types.INVALID_PARAMS, message)

        def log(outcome: str) -> None:
            if context.request is not None and TOOLS[called.name].needs_write:
                token, about = context.request.user.username, given.get("path", given.get("undo"))
                logger.info("token %r: %s %r: %r", token, called.name, about, outcome)

        try:
            verb = found.get(called.name)
            if verb is None:
                message = f"{called.name} needs permission to write"
                hint = READ_ONLY_HINT if write else "start nokv mcp with --write"
                raise InvalidArgument(message, hint=hint)
            request: Any = context.request
            text = await _answer(verbs or request.user.verbs, verb, given)
        except NokvError as error:
            log(f"failed: {error.message}")
            hint = REMEDIES.get(error.remedy, error.hint) or HINTS.get(type(error), "")
            return _result(to_json({"error": error.message, "hint": hint}), failed=True)
        except asyncio.CancelledError:
            log("cancelled; it may still take effect")
            raise
        log(text)
        return _result(text, failed=False)

    root = root if verbs is None else root_of(verbs.fs)
    copies = ", or with a copy made by start" if write else ""
    return Server(
        "nokv",
        version=__version__,
        instructions=f"All paths begin with {root}{copies}" if root != "/" else None,
        on_list_tools=list_tools,
        on_call_tool=call_tool,
    )


def batch_of(data: bytes) -> list[bytes]:
    """Return the messages of a batch; no messages if the data is no batch, or too long a one."""
    try:
        items = msgspec.json.decode(data, type=list[msgspec.Raw])
    except msgspec.DecodeError, RecursionError:
        return []
    return list(map(bytes, items)) if len(items) <= BATCH_MAX else []


def tool_of(name: str, verb: Verb[Any, Any]) -> types.Tool:
    """Return the definition of a verb."""
    return types.Tool(
        name=name,
        description=verb.takes.__doc__,
        input_schema=schema(verb.takes),
        annotations=types.ToolAnnotations(read_only_hint=not verb.writes),
    )


async def _answer(verbs: Verbs[AsyncClient], verb: Verb[Any, Any], given: dict[str, Any]) -> str:
    """Return the answer to a call as JSON, within the limits of time and size."""
    try:
        async with asyncio.timeout(CALL_S):
            answer = await verbs.perform(verb, check(verb.takes, given))
            text = to_json(answer.compact() if isinstance(answer, Fields) else answer)
    except TimeoutError as error:
        if isinstance(error, NokvError):
            raise
        message = f"the answer took longer than {CALL_S:.0f} s"
        hint = "ask about fewer files or a smaller range"
        if verb.writes:
            hint = "the change may still be made: look at the file before you repeat it"
        raise DeadlineExceeded(message, hint=hint) from None
    if len(text) > ANSWER_CHARACTERS_MAX:
        message = f"the answer has {len(text)} characters, more than {ANSWER_CHARACTERS_MAX}"
        raise ResultTooLarge(message, hint="use a smaller limit or range")
    return text


def _result(text: str, *, failed: bool) -> types.CallToolResult:
    return types.CallToolResult(
        content=[types.TextContent(type="text", text=text)], is_error=failed
    )
