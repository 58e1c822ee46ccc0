"""MCP over HTTP, for many agents. Every request needs an access token or an MCP key."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any, Final

from mcp.server.transport_security import TransportSecuritySettings
from starlette.authentication import (
    AuthCredentials,
    AuthenticationBackend,
    AuthenticationError,
    SimpleUser,
)
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from nokv.agent.mcp.keys import find
from nokv.agent.mcp.server import CALL_S, MESSAGE_BYTES_MAX, WRITE, batch_of, make_server
from nokv.agent.verbs import Verbs
from nokv.client import AsyncClient
from nokv.errors import NokvError, TokenRefused
from nokv.serving import asgi
from nokv.serving.token_clients import TokenClients
from nokv.types.tokens import SECRET_PREFIX
from nokv.types.values import ScopeKind

REQUEST_S: Final = CALL_S + 10
"""Time limit of a request, including its transfer."""

BATCH_VERSION: Final = "2025-03-26"
"""The only version of the protocol with batches. Its clients send no header with a version."""

_OF_CLUSTER: Final = re.compile(rf"{SECRET_PREFIX}[\w-]{{1,128}}", re.ASCII)


class Agent(SimpleUser):
    """The sender of a request, and the verbs with its rights."""

    def __init__(self, name: str, verbs: Verbs[AsyncClient]) -> None:
        super().__init__(name)
        self.verbs = verbs


class Tokens(AuthenticationBackend):
    """Accepts the cluster's access tokens, and the MCP keys in a file.

    Args:
        path: the file.
        verbs: for MCP keys, over the server's own client; None: it has no client.
        token_clients: the clients for access tokens.
        at: the snapshot that these read; None: the present.
    """

    def __init__(
        self,
        path: Path,
        verbs: Verbs[AsyncClient] | None,
        token_clients: TokenClients,
        at: str | None = None,
    ) -> None:
        self._path, self._verbs, self._bearers, self._at = path, verbs, token_clients, at

    async def authenticate(self, conn: HTTPConnection) -> tuple[AuthCredentials, SimpleUser]:
        """Return who sent a request, and whether the token may write."""
        scheme, _, secret = conn.headers.get("authorization", "").partition(" ")
        secret = secret.strip() if scheme.lower() == "bearer" else ""
        if _OF_CLUSTER.fullmatch(secret):
            return await self._of_cluster(secret)
        token = find(self._path, secret) if secret else None
        if token is None or self._verbs is None:
            message = "send a token: Authorization: Bearer ..., from nokv token create"
            if self._verbs:
                message += " or nokv mcp token create"
            raise AuthenticationError(message)
        core = self._verbs.fs.core
        may_write = token.write and bool(core.root or core.caller.token)
        return AuthCredentials([WRITE] if may_write else []), Agent(token.name, self._verbs)

    async def _of_cluster(self, secret: str) -> tuple[AuthCredentials, SimpleUser]:
        try:
            client = await self._bearers.client(secret)
        except NokvError as error:
            raise AuthenticationError(error.message) from error
        grant = client.core.caller.grant
        assert grant is not None, "a client with a token has a grant"
        may_write = any(one.kind == ScopeKind.WRITE for one in grant.scopes)
        agent = Agent(grant.name, Verbs(client, at=self._at))
        return AuthCredentials([WRITE] if may_write else []), agent


def _refuse(_: HTTPConnection, error: AuthenticationError) -> Response:
    if error.__cause__ is not None and not isinstance(error.__cause__, TokenRefused):
        return JSONResponse({"error": str(error)}, 503)
    return JSONResponse({"error": str(error)}, 401, headers={"WWW-Authenticate": "Bearer"})


async def serve(
    tokens: Tokens, address: asgi.Address, *, write: bool = False, root: str = "/"
) -> None:
    """Answer requests until the process gets SIGINT or SIGTERM.

    Args:
        tokens: who may send requests.
        address: where to listen.
        write: let tokens for writing use the verbs that change something.
        root: the directory to which all clients are confined.
    """
    await asgi.serve(make_app(tokens, address.name, write=write, root=root), address)


def make_app(tokens: Tokens, name: str, *, write: bool, root: str) -> ASGIApp:
    """Return the ASGI application."""
    hosts = [name, f"{name}:*"]
    if name in {"127.0.0.1", "[::1]", "localhost"}:
        hosts = [host for one in ("127.0.0.1", "[::1]", "localhost") for host in (one, f"{one}:*")]
    security = TransportSecuritySettings(
        allowed_hosts=hosts,
        allowed_origins=[f"{scheme}://{host}" for scheme in ("http", "https") for host in hosts],
    )
    app = make_server(None, write=write, root=root).streamable_http_app(
        json_response=True,
        stateless_http=True,
        max_request_body_size=MESSAGE_BYTES_MAX,
        transport_security=security,
    )
    return _Timed(AuthenticationMiddleware(_Batches(app), tokens, _refuse))


class _Batches:
    """Answers a batch with one request to the SDK for each of its messages."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            await self._app(scope, receive, send)
            return
        body, more = bytearray(), True
        while more and len(body) <= MESSAGE_BYTES_MAX:
            message = await receive()
            if message["type"] != "http.request":
                return  # the client has disconnected
            body += message.get("body", b"")
            more = message.get("more_body", False)
        version = HTTPConnection(scope).headers.get("mcp-protocol-version", BATCH_VERSION)
        may_be_batch = version == BATCH_VERSION and len(body) <= MESSAGE_BYTES_MAX
        batch = batch_of(bytes(body)) if may_be_batch else []
        if not batch:
            await self._app(scope, _after(bytes(body), receive, more=more), send)
            return
        found = await asyncio.gather(*(self._answer(scope, one, receive) for one in batch))
        # A refusal of the headers is the same for all messages.
        refusal = next((one for one in found if not _is_about_message(*one)), None)
        answers = b",".join(answer for _, answer in found if answer)
        response = Response(status_code=202)
        if refusal:
            response = Response(refusal[1], refusal[0])
        elif answers:
            response = Response(b"[%s]" % answers, media_type="application/json")
        await response(scope, receive, send)

    async def _answer(self, scope: Scope, request: bytes, receive: Receive) -> tuple[int, bytes]:
        """Return the status and body of the answer to one message."""
        sent: list[Message] = []

        async def keep(message: Message) -> None:
            sent.append(message)

        await self._app(dict(scope), _after(request, receive, more=False), keep)
        return sent[0]["status"], b"".join(one.get("body", b"") for one in sent)


def _is_about_message(status: int, body: bytes) -> bool:
    return status in {200, 202} or (status == 400 and body.startswith(b"{"))


def _after(body: bytes, receive: Receive, *, more: bool) -> Receive:
    """Return a `receive` that first gives a body that was read already."""
    waiting = [{"type": "http.request", "body": body, "more_body": more}]

    async def again() -> Message:
        return waiting.pop() if waiting else await receive()

    return again


class _Timed:
    """Ends requests that take too long, also those that are sent slowly."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> Any:  # noqa: ANN401
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        try:
            async with asyncio.timeout(REQUEST_S):
                await self._app(scope, receive, send)
        except TimeoutError:
            text = f"the request took longer than {REQUEST_S:.0f} s"
            await JSONResponse({"error": text}, 408)(scope, receive, send)
