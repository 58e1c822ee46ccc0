"""The ASGI application: authenticate a request, run its operation, and send the response."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import time
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

import msgspec

from nokv.client import AsyncClient
from nokv.client.inner import continue_token, token_left_s
from nokv.concurrency.tasks import retrieve_error
from nokv.errors import Forbidden, InvalidArgument, NokvError, TokenRefused
from nokv.gateway.credentials import Credentials
from nokv.gateway.namespace.buckets import Buckets
from nokv.gateway.namespace.transfers import Transfers
from nokv.gateway.operations.buckets import REGION
from nokv.gateway.operations.call import Call
from nokv.gateway.operations.routes import route_of
from nokv.gateway.protocol.documents import DECLARATION
from nokv.gateway.protocol.errors import S3Error, translated
from nokv.gateway.protocol.messages import STALL_S, Receive, Request, Response, xml
from nokv.gateway.protocol.signatures import Signature, verify
from nokv.monitoring.exposition import Exposition, Histogram
from nokv.serving.token_clients import Connect, TokenClients
from nokv.types.formats import S3_FORMAT
from nokv.types.tokens import SECRET_PREFIX
from nokv.wire.secret import both

log = logging.getLogger("nokv.gateway")

PATIENCE_S: Final = 10.0
"""A slow operation sends a space this often, so that its client keeps waiting."""
SEND_BYTES: Final = 1024 * 1024

Send = Callable[[Mapping[str, Any]], Awaitable[None]]
_BEARER: Final = re.compile(rf"Bearer ({SECRET_PREFIX}[\w-]{{1,128}})", re.ASCII)


class Gateway:
    """An S3 endpoint. The scope of each request must have its `transport`.

    Args:
        connect: connects to the cluster with a token.
        key: the key that all gateways of the volume share.
        buckets: where the buckets are.
        domain: the gateway's host name, below which hosts name buckets.
    """

    def __init__(self, connect: Connect, key: bytes, buckets: Buckets, domain: str) -> None:
        self._connect, self._buckets, self._domain = connect, buckets, domain
        self._credentials, self._transfers = Credentials(key), Transfers()
        self.clients: Final = TokenClients(self._client)
        self._durations: dict[str, Histogram] = defaultdict(Histogram)
        self._errors = Counter[str]()

    async def _client(self, token: str) -> AsyncClient:
        """Connect with a token, or with `both` to act as the token that it continues."""
        heir, _, first = token.partition(" ")
        if first:
            async with self.clients.using(heir) as own:
                await continue_token(own.core.router, first, first, own.core.rng)
        fs = await self._connect(token)
        fs.core.storage.upload_budget = self._transfers.upload_budget
        return fs

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        """Answer one request."""
        begun_s, name, request_id = time.monotonic(), "Other", os.urandom(8).hex()
        request, transport = None, scope["transport"]
        async with AsyncExitStack() as held:
            try:
                request = Request(scope, receive, self._domain)
                if (request.method, request.bucket, request.key) == (
                    "POST",
                    "_nokv",
                    "credentials",
                ):
                    response = await self._issue(request)
                else:
                    signature = verify(request, self._credentials.secret_of, time.time())
                    name = (route := route_of(request)).name
                    call = await self._call(request, signature, held)
                    await call.check_owner("x-amz-expected-bucket-owner", request.bucket)
                    work = route.run(call)
                    if route.is_slow:
                        work = self._patiently(asyncio.create_task(work), request, request_id)
                    response = await work
            except (S3Error, NokvError) as error:
                await held.__aexit__(type(error), error, None)  # closes an ended token's client
                response = self._failure(error, request_id)
            response.headers["x-amz-request-id"] = request_id
            if request is None or (request.has_more and "expect" in request.headers):
                response.headers["connection"] = "close"  # the body may never follow
            try:
                await _send(response, send, transport)
            except OSError as error:
                if isinstance(error, NokvError):
                    self._failure(error, request_id)
                transport.abort()  # the only way left to show that the body is incomplete
                while (await receive())["type"] != "http.disconnect":
                    pass
            finally:
                if response.rest is not None:
                    await response.rest.aclose()
        self._durations[name].observe(time.monotonic() - begun_s)

    async def _call(self, request: Request, signature: Signature, held: AsyncExitStack) -> Call:
        """Find a request's client. For an upload, it acts as the token that has created it."""
        token = first = self._credentials.token_of(signature.access_key)
        if "uploadId" in request.query:
            maker, request.query["uploadId"] = self._credentials.unsealed(request.query["uploadId"])
            first = maker or token
        try:
            fs = await held.enter_async_context(self.clients.using(both(first, token).decode()))
        except (Forbidden, InvalidArgument) as error:
            if first == token or isinstance(error, TokenRefused):
                raise
            message = "the upload belongs to a token with other rights, or to one that has ended"
            raise S3Error("NoSuchUpload", message) from None
        seal: Callable[[str], str] = partial(self._credentials.sealed, first)
        if "uploads" in request.query and not await fs.core.speaks(S3_FORMAT):
            seal = str  # during an upgrade, a gateway of 0.3 may get the next request
        return Call(request, signature, fs, self._buckets, self._transfers, seal)

    async def _issue(self, request: Request) -> Response:
        """Return the S3 credentials for a token that the cluster accepts."""
        bearer = _BEARER.fullmatch(request.headers.get("authorization", ""))
        if bearer is None:
            raise S3Error("AccessDenied", "send an access token: Authorization: Bearer ...")
        core = (await self.clients.client(bearer[1])).core
        left_s = await token_left_s(core.router, core.options.deadline_s)
        key = self._credentials.access_key_of(bearer[1])
        secret = self._credentials.secret_of(key)
        found = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": secret, "Region": REGION}
        if left_s is not None:
            end = time.gmtime(time.time() + left_s)
            found["Expiration"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", end)
        headers = {"content-type": "application/json", "cache-control": "no-store"}
        return Response(200, headers, msgspec.json.encode(found))

    async def _patiently(
        self, work: asyncio.Task[Response], request: Request, request_id: str
    ) -> Response:
        """Return the response of `work`, or one that begins with spaces if that takes long."""

        async def rest() -> AsyncGenerator[memoryview]:
            while not (await asyncio.wait([work], timeout=PATIENCE_S))[0]:
                yield memoryview(b" ")
            try:
                response = work.result()
            except (S3Error, NokvError) as error:
                response = self._failure(error, request_id)
            yield memoryview(response.body)[len(DECLARATION) :]

        work.add_done_callback(retrieve_error)  # it goes on if the client leaves
        while not (await asyncio.wait([work], timeout=PATIENCE_S))[0]:
            if not request.has_more:
                return Response(200, {"content-type": "application/xml"}, DECLARATION, rest())
        return work.result()

    def _failure(self, cause: S3Error | NokvError, request_id: str) -> Response:
        error = translated(cause)
        self._errors[error.code] += 1
        if error.status in (500, 503, 507):
            log.warning("request %s failed: %s: %r", request_id, type(cause).__name__, str(error))
        text = re.sub(r"[\x00-\x1f]", "?", str(error))
        response = xml("Error", Code=error.code, Message=text, RequestId=request_id)
        response.status = error.status
        return response

    def metrics(self, expires_s: float = math.inf) -> bytes:
        """Return the metrics for Prometheus, with the expiry of the gateway's certificate."""
        out, moved = Exposition(), self._transfers
        text = "Duration of requests, with their transfers."
        out.histograms("nokv_gateway_request_seconds", text, "operation", self._durations.items())
        out.counters("nokv_gateway_errors_total", "Failed requests.", "code", self._errors.items())
        out.counter("nokv_gateway_read_bytes_total", "Bytes read from objects.", moved.sent_bytes)
        text = "Bytes stored for objects and parts."
        out.counter("nokv_gateway_written_bytes_total", text, moved.received_bytes)
        if expires_s < math.inf:
            text = "Expiry of the certificate, in seconds since the epoch."
            out.gauge("nokv_tls_expires_seconds", text, expires_s)
        return out.render()


async def _send(response: Response, send: Send, transport: asyncio.Transport) -> None:
    """Send a response. Raises OSError if the client stalls or leaves, or the body fails."""
    if response.rest is None and response.status not in (204, 304):
        response.headers.setdefault("content-length", str(len(response.body)))
    headers = [(name.encode(), value.encode("latin-1")) for name, value in response.headers.items()]
    piece: memoryview | None = memoryview(response.body)
    response.body = b""
    async with asyncio.timeout(STALL_S) as limit:
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        while piece is not None:
            # The last, empty slice waits until the socket has taken the others.
            for start in range(0, len(piece) + SEND_BYTES, SEND_BYTES):
                if transport.is_closing():
                    raise ConnectionResetError
                if start < len(piece):
                    limit.reschedule(asyncio.get_running_loop().time() + STALL_S)
                data = piece[start : start + SEND_BYTES] or b""
                await send({"type": "http.response.body", "body": data, "more_body": True})
            limit.reschedule(None)
            piece = None  # free it before the next one is read
            if response.rest is not None:
                piece = await anext(response.rest, None)
        await send({"type": "http.response.body"})
