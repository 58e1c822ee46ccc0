"""Requests through botocore, for what obstore cannot do. Importing it takes half a second."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

import botocore
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError, SSLError
from botocore.exceptions import ConnectionError as NoConnection
from botocore.handlers import add_expect_header

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.addresses import (
    BUCKET_MARK,
    bucket_url,
    check_location,
    is_protected,
    without_bucket,
)
from nokv.objects.aws import AwsSettings
from nokv.objects.s3_client import CONNECT_TIMEOUT_S
from nokv.objects.s3_errors import Answer, refusal
from nokv.types.sources import Source

Untyped: TypeAlias = Any
"""botocore has no type annotations."""


def open_client(place: Source, attempts: int, parallel: int = 1) -> Untyped:
    """Return a client for a bucket. It blocks, and raises ObjectStoreError or InvalidArgument."""
    check_location(place.bucket, place.endpoint)
    settings = AwsSettings(place.profile)
    if not place.anonymous:
        settings.credentials()
    region = place.region or settings.region
    style = "virtual" if BUCKET_MARK in place.endpoint else "path"
    config = Config(
        signature_version=botocore.UNSIGNED if place.anonymous else "s3v4",
        connect_timeout=CONNECT_TIMEOUT_S,
        retries={"mode": "standard", "total_max_attempts": attempts},
        max_pool_connections=parallel,
        s3={
            "addressing_style": style if place.endpoint else "auto",
            "payload_signing_enabled": not is_protected(
                bucket_url(place.bucket, place.endpoint, region)
            ),
        },
        ignore_configured_endpoint_urls=True,
        request_checksum_calculation="when_required",  # many servers refuse the others
        response_checksum_validation="when_required",
    )
    try:
        endpoint = without_bucket(place.endpoint) or None
        client = settings.s3_client(region_name=region, endpoint_url=endpoint, config=config)
    except (BotoCoreError, ValueError) as error:
        message = f"the settings for {place.url} are invalid: {error}"
        raise ObjectStoreError(message, hint="check the endpoint and the region") from error
    # After `Expect` with an empty body, botocore misreads the connection's next answer.
    client.meta.events.unregister("before-call.s3", add_expect_header)
    return client


@contextmanager
def typed_errors(operation: str, url: str, bucket: str) -> Iterator[None]:
    """Turn the errors of a request into an ObjectStoreError."""
    try:
        yield
    except ClientError as error:
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        found = error.response.get("Error", {})
        answer = Answer(status, found.get("Code") or "", found.get("Message") or "", "")
        raise refusal(operation, url, bucket, answer) from error
    except SSLError as error:
        hint = "check the endpoint; name the file of a private authority in AWS_CA_BUNDLE"
        raise ObjectStoreDenied(f"{operation} {url}: {error}", hint=hint) from error
    except (NoConnection, HTTPClientError) as error:
        raise ObjectStoreUnavailable(f"{operation} {url}: {error}") from error
    except Exception as error:  # its parser raises classes of its own
        raise ObjectStoreError(f"{operation} {url}: {error}"[:400]) from error
