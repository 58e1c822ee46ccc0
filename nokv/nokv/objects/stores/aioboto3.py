"""The store in an S3 bucket whose requests go through aioboto3: NOKV_S3_CLIENT=aioboto3."""

from __future__ import annotations

import asyncio
import base64
import errno
import hashlib
import io
from collections.abc import AsyncIterator, Sequence
from functools import cached_property
from http.client import responses

import aioboto3
import aiohttp
from aiobotocore.httpsession import AIOHTTPSession
from botocore.handlers import _handle_200_error, add_expect_header

from nokv.errors import ObjectCorrupt, ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import OBJECT_BYTES_MAX, Data
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.objects.s3.boto_client import Untyped, client_arguments, typed_error, typed_errors
from nokv.objects.s3.errors import Refused, parse_answer
from nokv.objects.s3.obstore_client import CONNECT_TIMEOUT_S, Use
from nokv.objects.s3.presigned_client import Connector
from nokv.objects.s3.settings import (
    checksum_algorithm,
    encryption,
    payer_headers,
    proxy_for,
    tls_context,
)
from nokv.objects.stores.memory import exact_range
from nokv.objects.stores.s3 import LISTING, S3Store
from nokv.types.sources import Source


class Aioboto3Store(S3Store):
    """Replaces the requests of `S3Store`, and keeps its rules for regions, keys and odd servers."""

    async def _put(self, client: Untyped, key: str, data: Data, *, if_absent: bool = False) -> None:
        options = {"IfNoneMatch": "*"} if if_absent else {}
        if algorithm := checksum_algorithm():
            if algorithm.upper() != "SHA256":
                message = f"AWS_CHECKSUM_ALGORITHM={algorithm} is not supported"
                raise ObjectStoreDenied(message, hint="write SHA256")
            options["ChecksumSHA256"] = base64.b64encode(hashlib.sha256(data).digest()).decode()
        await client.put_object(Bucket=self.bucket, Key=key, Body=io.BytesIO(data), **options)

    async def _get(self, client: Untyped, name: str, offset: int, length: int | None) -> Data:
        wanted = {"Range": f"bytes={offset}-{offset + length - 1}"} if length else {}
        found = await client.get_object(Bucket=self.bucket, Key=self.key_of(name), **wanted)
        data = bytearray()
        async with found["Body"]:
            while piece := await found["Body"].read(OBJECT_BYTES_MAX):
                data += piece
                if len(data) > OBJECT_BYTES_MAX:
                    raise ObjectCorrupt(f"get {name}: it has more than any block")
        # Some servers ignore the range, and others send it with status 200.
        start = 0 if wanted and "ContentRange" in found else offset
        return exact_range("get", name, memoryview(data).toreadonly(), start, length)

    async def _head(self, client: Untyped, key: str) -> Untyped:
        found = await client.head_object(Bucket=self.bucket, Key=key)
        return {"size": found["ContentLength"], "last_modified": found["LastModified"]}

    async def _pages(self, client: Untyped, prefix: str, after: str, /) -> AsyncIterator[Untyped]:
        start = {"StartAfter": after} if after else {}
        async for page in client.get_paginator("list_objects_v2").paginate(
            Bucket=self.bucket, Prefix=prefix, **start
        ):
            yield [
                {"path": one["Key"], "size": one["Size"], "last_modified": one["LastModified"]}
                for one in page.get("Contents", ())
            ]

    async def _sends_listings(self, client: Untyped) -> bool:
        prefix = self._prefix + BLOCKS_PREFIX
        try:
            await client.list_objects_v2(Bucket=self.bucket, Prefix=prefix, MaxKeys=1)
        except _NoListing:
            return False
        return True

    async def _delete(self, client: Untyped, keys: str | Sequence[str]) -> None:
        if isinstance(keys, str):
            await client.delete_object(Bucket=self.bucket, Key=keys)
            return
        wanted = {"Objects": [{"Key": key} for key in keys]}
        found = await client.delete_objects(Bucket=self.bucket, Delete=wanted)
        if len(found.get("Deleted", ())) < len(set(keys)):
            raise ObjectStoreError("delete: the server did not confirm all keys")

    async def _create(self, client: Untyped) -> None:
        where = {"CreateBucketConfiguration": {"LocationConstraint": self.region}}
        await client.create_bucket(Bucket=self.bucket, **(where if self._needs_location else {}))

    async def close(self) -> None:
        """Close the connections."""
        await super().close()
        if connections := vars(self).pop("_connections", None):
            await connections.close()

    @cached_property
    def _connections(self) -> _Connections:
        """All clients share them, so a client for old settings needs no closing."""
        return _Connections(self._url("objects"), self.settings.authorities())

    def _client(self, use: Use) -> Untyped:  # noqa: ARG002 - each client serves all uses
        self.region = self.region or self.settings.region
        with typed_errors("open", self.bucket, self.bucket):
            # This is a thread: aioboto3 would block the caller's loop while it loads its models.
            return next(iter(self._clients.values()), None) or asyncio.run(self._new_client())

    async def _new_client(self) -> Untyped:
        session = aioboto3.Session("unused", "unused")
        (await session.get_credentials()).get_frozen_credentials = self._keys
        arguments = client_arguments(Source(self.endpoint, self.bucket, ""), self.region, 1)
        client = await session.client("s3", **arguments).__aenter__()
        client._endpoint.http_session = self._connections  # noqa: SLF001
        encrypted = encryption(self.kms_key).headers

        def add_headers(request: Untyped, operation_name: str, **_: object) -> None:
            headers = payer_headers() | (encrypted if operation_name == "PutObject" else {})
            if operation_name == "DeleteObjects":  # many servers know no other checksum
                digest = hashlib.md5(request.body, usedforsecurity=False).digest()
                headers["Content-MD5"] = base64.b64encode(digest).decode()
            for name, value in headers.items():
                request.headers[name] = value

        client.meta.events.register("before-sign.s3", add_headers)
        client.meta.events.register("before-parse.s3", _check_answer)
        client.meta.events.unregister("before-parse.s3.*", _handle_200_error)
        client.meta.events.unregister("before-call.s3", add_expect_header)
        return client

    def _typed(self, operation: str, name: str, error: Exception) -> ObjectStoreError:
        if isinstance(error, Refused | LookupError):
            return super()._typed(operation, name, error)
        if isinstance(error, aiohttp.ClientError | _NoListing):
            return ObjectStoreUnavailable(f"{operation} {name}: {error}")
        if getattr(error.__context__, "errno", None) == errno.ECONNREFUSED:
            return ObjectStoreUnavailable(f"{operation} {name}: the connection was refused")
        return typed_error(operation, name, self.bucket, error)


class _NoListing(Exception):
    """botocore would take the answer for an empty listing."""


def _check_answer(operation_model: Untyped, response_dict: Untyped, **_: object) -> None:
    """Raise a refusal before botocore sees it, which would change the region without notice."""
    status, body = response_dict["status_code"], response_dict["body"]
    if status >= 300:
        answer = parse_answer(status, responses.get(status, ""), body.decode(errors="replace"))
        region = response_dict["headers"].get("x-amz-bucket-region", "")
        raise Refused(answer._replace(region=answer.region or region))
    if operation_model.name == "PutObject" and "etag" not in response_dict["headers"]:
        raise ObjectStoreError("put: the server's answer has no ETag")
    if operation_model.name == "DeleteObjects":
        if b"<Error>" in body:
            raise ObjectStoreError("delete: the server returned error responses")
        if b"DeleteResult" not in body:
            raise ObjectStoreError("delete: the server's answer is not a result")
    if operation_model.name == "ListObjectsV2" and not LISTING.search(body):
        raise _NoListing("the server's answer is not a listing")


class _Connections(AIOHTTPSession):  # type: ignore[misc]
    """The base class cannot add authorities, and checks no certificate behind a proxy."""

    def __init__(self, url: str, authorities: bytes) -> None:
        proxy = proxy_for(url)
        proxies = {"http": proxy, "https": proxy} if proxy else {}
        super().__init__(proxies=proxies, timeout=(CONNECT_TIMEOUT_S, None))
        self._tls = tls_context(authorities) if "https:" in url + proxy else None

    def __del__(self) -> None:
        """Keep aiohttp from complaining, because a program need not close its client."""
        for session in self._sessions.values():
            session.detach()

    def _create_connector(self, _: str | None) -> aiohttp.TCPConnector:
        return Connector(ssl=self._tls or True, limit=0)
