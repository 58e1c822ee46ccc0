"""Call a gateway on a cluster in this process, with requests that botocore signs."""

from __future__ import annotations

import asyncio
import functools
import inspect
from contextlib import asynccontextmanager
from typing import NamedTuple
from unittest.mock import Mock
from urllib.parse import quote, urlencode, urlsplit
from xml.etree.ElementTree import fromstring

import botocore.credentials
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from tests.unit.agent.reserving import cluster

from nokv.gateway.app import Gateway
from nokv.gateway.credentials import Credentials
from nokv.gateway.namespace.buckets import Buckets

KEY = b"k" * 32


class Signer(SigV4Auth):
    def _normalize_url_path(self, path):
        return path


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes
    is_cut: bool

    def texts(self, *path):
        found = fromstring(self.body).findall("/".join("{*}" + one for one in path))
        return [one.text for one in found]

    @property
    def code(self):
        return self.texts("Code")[0] if b"<Error><Code>" in self.body else self.status


class S3:
    """A client of a gateway of its own."""

    def __init__(self, running, token):
        self.running, self.token = running, token
        buckets = Buckets(aliases={"alias": (b"b", b"inner")})
        self.gateway = Gateway(lambda one: running.connect(token=one), KEY, buckets, "s3.test")
        access_key = Credentials(KEY).access_key_of(token)
        secret = Credentials(KEY).secret_of(access_key)
        self.keys = botocore.credentials.Credentials(access_key, secret)

    def signed(self, method, path, headers=(), host="s3.test", **query):
        query = urlencode({k.replace("_", "-"): v for k, v in query.items()}, quote_via=quote)
        headers = {"x-amz-content-sha256": "UNSIGNED-PAYLOAD", **dict(headers)}
        request = AWSRequest(method, f"http://{host}{quote(path)}?{query}", headers)
        Signer(self.keys, "s3", "us-east-1").add_auth(request)
        return request

    def __call__(self, method, path, body=b"", headers=(), **query):
        return self.send(self.signed(method, path, headers, **query), body)

    async def send(self, request, body=b"", piece=1 << 20, stall=None):
        url, sent = urlsplit(request.url), []
        headers = {"host": url.netloc, "content-length": str(len(body))}
        headers |= {name.lower(): value for name, value in request.headers.items()}
        coming = [
            {"body": body[n : n + piece], "more_body": True} for n in range(0, len(body), piece)
        ]
        coming = iter([*coming, {"body": b""}])

        async def receive():
            if stall is not None:
                stall.set()
                await asyncio.Future()
            return {"type": "http.request"} | next(coming, {"type": "http.disconnect"})

        async def send(message):
            sent.append(message)

        scope = {
            "method": request.method,
            "raw_path": url.path.encode(),
            "query_string": url.query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "transport": Mock(is_closing=bool),
        }
        await self.gateway(scope, receive, send)
        headers = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        body = b"".join(one.get("body", b"") for one in sent)
        return Answer(sent[0]["status"], headers, body, scope["transport"].abort.called)

    def with_token(self, token):
        """Return another client of the same gateway."""
        other = S3(self.running, token.secret)
        other.gateway = self.gateway
        return other

    async def keys_of(self, bucket="/b", **query):
        return (await self("GET", bucket, **query)).texts("Contents", "Key")

    async def begin(self, path, *parts, headers=()):
        """Return the id of a new upload with these parts, and the body that completes it."""
        (upload,) = (await self("POST", path, b"", headers, uploads="")).texts("UploadId")
        rows = ""
        for n, part in enumerate(parts, 1):
            etag = (await self("PUT", path, part, uploadId=upload, partNumber=n)).headers["etag"]
            rows += f"<Part><PartNumber>{n}</PartNumber><ETag>{etag}</ETag></Part>"
        return upload, f"<CompleteMultipartUpload>{rows}</CompleteMultipartUpload>".encode()


@asynccontextmanager
async def world():
    """Yield a client that may write to `b` and read `ro`, and the operator's SDK."""
    async with cluster() as running, running.operator() as fs:
        for name in ("/b", "/ro", "/hidden"):
            await fs.workspaces.create(name, 0o777)
        token = await fs.tokens.create("t", write="/b", read="/ro", user="1000:1000", groups=[50])
        s3 = S3(running, token.secret)
        try:
            yield s3, fs
        finally:
            await s3.gateway.clients.close()


def in_world(test):
    """Run an async test whose arguments `s3` and `fs` come from `world`."""
    wanted = inspect.signature(test).parameters

    @functools.wraps(test)
    def run(**more):
        async def main():
            async with world() as (s3, fs):
                await test(s3, *[fs] * ("fs" in wanted), **more)

        asyncio.run(main())

    run.__signature__ = inspect.Signature([wanted[n] for n in wanted if n not in ("s3", "fs")])
    return run
