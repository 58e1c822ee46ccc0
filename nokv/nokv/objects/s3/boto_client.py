"""Requests through botocore, for what obstore cannot do. Importing it takes half a second."""

from __future__ import annotations

import os
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, TypeAlias

import botocore
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    HTTPClientError,
    IncompleteReadError,
    SSLError,
)
from botocore.exceptions import ConnectionError as NoConnection
from botocore.handlers import add_expect_header
from botocore.httpsession import URLLib3Session

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.s3.bucket_urls import (
    BUCKET_MARK,
    bucket_url,
    check_location,
    is_protected,
    without_bucket,
)
from nokv.objects.s3.errors import Answer, refusal, tls_error
from nokv.objects.s3.obstore_client import CONNECT_TIMEOUT_S
from nokv.objects.s3.settings import AwsSettings, encryption, payer_headers, proxy_for, tls_context
from nokv.types.sources import Source

Untyped: TypeAlias = Any
"""botocore has no type annotations."""

RENEWAL_S: Final = 60.0
"""How long a request waits for new credentials, after those that have worked are refused."""
PAUSE_S: Final = 0.5
READ_TIMEOUT_S: Final = 60.0


class BotoClient:
    """A client for one bucket. Each method blocks, and raises ObjectStoreError.

    Args:
        place: the bucket.
        settings: those of its profile.
        attempts: how often a request is sent while the server is unavailable.
        parallel: the number of threads that use it.
        kms_key: encrypts new objects.
    """

    def __init__(
        self,
        place: Source,
        settings: AwsSettings,
        attempts: int,
        parallel: int = 1,
        kms_key: str = "",
    ) -> None:
        self._place, self._settings = place, settings
        self._client = _open(place, settings, attempts, parallel)
        self._closed = threading.Event()
        self.region: Final[str] = self._client.meta.region_name
        self._encrypted = encrypted = encryption(kms_key).headers
        self._of_parts: dict[str, str] = {}
        """The same after a part was denied. MinIO's policies need them there; AWS refuses them."""
        for event, headers in {
            "before-sign.s3": payer_headers(),
            "before-sign.s3.PutObject": encrypted,
            "before-sign.s3.CreateMultipartUpload": encrypted,
            "before-sign.s3.UploadPart": self._of_parts,
            "before-sign.s3.CompleteMultipartUpload": self._of_parts,
        }.items():
            self._client.meta.events.register(event, partial(_add_headers, headers))

    def accept_gzip(self) -> None:
        """Keep Google from unpacking objects. The header is unsigned, because Google alters it."""
        add = partial(_add_headers, {"Accept-Encoding": "gzip"})
        self._client.meta.events.register("before-send.s3.GetObject", add)

    def call(self, method: str, operation: str, url: str, **arguments: Untyped) -> Untyped:
        """Send a request, and again with renewed credentials. Errors name `operation` and `url`."""
        settings, bucket, end_s = self._settings, self._place.bucket, time.monotonic() + RENEWAL_S
        is_repeated = False
        with typed_errors(operation, url, bucket):
            while True:
                renewals = settings.renewals
                lacks_key = method == "upload_part" and self._of_parts != self._encrypted
                try:
                    reply = getattr(self._client, method)(Bucket=bucket, **arguments)
                except ClientError as error:
                    answer = answer_of(error)
                    if self._place.anonymous or not answer.is_denial:
                        raise
                    settings.renew(answer)
                    may_wait = settings.awaits_renewal(answer) and time.monotonic() < end_s
                    if settings.renewals != renewals and not is_repeated:
                        is_repeated = True
                    elif lacks_key and answer.code == "AccessDenied" and not answer.blames_key:
                        self._of_parts.update(self._encrypted)
                    elif not may_wait or self._closed.wait(PAUSE_S):
                        raise
                    if "Body" in arguments:
                        arguments["Body"].seek(0)
                else:
                    settings.has_worked = True
                    return reply

    def close(self) -> None:
        """Close the connections, and stop waiting for credentials."""
        self._closed.set()
        self._client.close()


def _add_headers(headers: dict[str, str], request: Untyped, **_: object) -> None:
    for name, value in headers.copy().items():  # another thread may add some
        request.headers[name] = value


def _connections(url: str, authorities: bytes, parallel: int) -> Untyped:
    """Return a pool for botocore, whose settings can replace its authorities but not add any."""

    class Pool(URLLib3Session):  # type: ignore[misc]
        def _get_ssl_context(self) -> ssl.SSLContext | None:
            return tls_context(authorities) if "https:" in url + proxy else None

    proxy = proxy_for(url)
    return Pool(
        verify=os.environ.get("REQUESTS_CA_BUNDLE") or True,
        proxies={"http": proxy, "https": proxy} if proxy else {},
        timeout=(CONNECT_TIMEOUT_S, READ_TIMEOUT_S),
        max_pool_connections=parallel,
        socket_options=[(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)],
    )


def client_arguments(place: Source, region: str, attempts: int) -> dict[str, Untyped]:
    """Return the arguments of `create_client` for a bucket."""
    url = bucket_url(place.bucket, place.endpoint, region)
    style = "virtual" if BUCKET_MARK in place.endpoint else "path"
    config = Config(
        signature_version=botocore.UNSIGNED if place.anonymous else "s3v4",
        retries={"mode": "standard", "total_max_attempts": attempts},
        s3={
            "addressing_style": style if place.endpoint else "auto",
            "payload_signing_enabled": not is_protected(url),
        },
        ignore_configured_endpoint_urls=True,
        request_checksum_calculation="when_required",  # many servers refuse the others
        response_checksum_validation="when_required",
    )
    endpoint = without_bucket(place.endpoint) or None
    return {"region_name": region, "endpoint_url": endpoint, "config": config}


def _open(place: Source, settings: AwsSettings, attempts: int, parallel: int) -> Untyped:
    check_location(place.bucket, place.endpoint, is_external=True)
    if not place.anonymous:
        settings.keys()
    region = place.region or settings.region
    url = bucket_url(place.bucket, place.endpoint, region)
    try:
        client = settings.s3_client(**client_arguments(place, region, attempts))
        client._endpoint.http_session = _connections(url, settings.authorities(), parallel)  # noqa: SLF001
    except (BotoCoreError, ValueError, ssl.SSLError) as error:
        message = f"the settings for {place.url} are invalid: {error}"
        raise ObjectStoreError(message, hint="check the endpoint and the region") from error
    # After `Expect` with an empty body, botocore misreads the connection's next answer.
    client.meta.events.unregister("before-call.s3", add_expect_header)
    return client


def answer_of(error: ClientError) -> Answer:
    """Return the server's answer in an error of botocore."""
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    found = error.response.get("Error", {})
    code = (found.get("Code") or "").removeprefix(str(status))  # botocore's substitute for none
    return Answer(status, code, found.get("Message") or "", "")


@contextmanager
def typed_errors(operation: str, url: str, bucket: str) -> Iterator[None]:
    """Turn the errors of a request into an ObjectStoreError."""
    try:
        yield
    except ObjectStoreError:
        raise
    except Exception as error:  # its parser raises classes of its own
        raise typed_error(operation, url, bucket, error) from error


def typed_error(operation: str, url: str, bucket: str, error: Exception) -> ObjectStoreError:
    """Return the `ObjectStoreError` for an error of botocore."""
    if isinstance(error, ClientError):
        return refusal(operation, url, bucket, answer_of(error))
    if isinstance(error, SSLError):
        hint = "check the endpoint; name the file of a private authority in AWS_CA_BUNDLE"
        known = tls_error(f"{operation} {url}", str(error))
        return known or ObjectStoreDenied(f"{operation} {url}: {error}", hint=hint)
    if isinstance(error, NoConnection | HTTPClientError | IncompleteReadError):
        return ObjectStoreUnavailable(f"{operation} {url}: {error}")
    return ObjectStoreError(f"{operation} {url}: {error}"[:400])
