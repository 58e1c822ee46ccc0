"""The URLs of buckets.

A volume's endpoint also records how requests name the bucket. With `https://{bucket}.HOST` it is
part of the host name (virtual-hosted style). With any other URL it begins the path. Without an
endpoint, the bucket is on AWS.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import urlsplit

from nokv.errors import InvalidArgument

BUCKET_MARK: Final = "://{bucket}."
GOOGLE: Final = "https://storage.googleapis.com"
"""The S3 interface of Google Cloud Storage, which `gs://` means."""

_BUCKET: Final = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_EXTERNAL_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{2,254}")
"""Google allows `_` and longer names, and old buckets of AWS have capitals too."""
_WITHOUT_SUBDOMAINS: Final = re.compile(r"https?://(\[.*\]|[\d.]+|localhost)([:/].*)?")
_AWS_DOMAINS: Final = {
    "cn": "amazonaws.com.cn",
    "eusc-de": "amazonaws.eu",
    "us-iso": "c2s.ic.gov",
    "us-isob": "sc2s.sgov.gov",
    "us-isof": "csp.hci.ic.gov",
    "eu-isoe": "cloud.adc-e.uk",
}
"""The domains other than amazonaws.com, by the region without its last two parts."""


def check_location(bucket: str, endpoint: str, *, is_external: bool = False) -> None:
    """Raise InvalidArgument unless a volume, or else an import or export, can use this bucket."""
    plain = bucket.replace("_", "-") if endpoint else bucket  # Google allows it, unlike AWS
    if (_EXTERNAL_BUCKET if is_external else _BUCKET).fullmatch(plain) is None:
        raise InvalidArgument(
            f"{bucket[:80]!r} is not the name of an S3 bucket",
            hint="use 3 to 63 lower-case letters, digits, '-' and '.'",
        )
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise InvalidArgument(f"S3 endpoint {endpoint[:80]!r} is not an http or https URL")
    if "{" in without_bucket(endpoint):
        raise InvalidArgument(
            f"S3 endpoint {endpoint[:80]!r} is invalid", hint="write https://{bucket}.HOST"
        )
    if bucket.endswith(("--x-s3", "--xa-s3")) and (not endpoint or ".amazonaws." in endpoint):
        raise InvalidArgument(
            f"{bucket} is a directory bucket (S3 Express), which cannot list objects in order",
            hint="use a general purpose bucket",
        )


def with_bucket(endpoint: str, bucket: str) -> str:
    """Return an endpoint in the virtual-hosted style, if it can have that style.

    IP addresses and localhost have no subdomains, and wildcard certificates do not cover dots.
    """
    if _WITHOUT_SUBDOMAINS.fullmatch(endpoint) or ("." in bucket and endpoint.startswith("https")):
        return endpoint
    return without_bucket(endpoint).replace("://", BUCKET_MARK, 1)


def without_bucket(endpoint: str) -> str:
    """Return an endpoint in the path style, to compare it with another one or to show it."""
    return endpoint.replace(BUCKET_MARK, "://", 1)


def server_url(bucket: str, endpoint: str, region: str) -> str:
    """Return the URL of the server that has a bucket."""
    domain = _AWS_DOMAINS.get(region.rsplit("-", 2)[0], "amazonaws.com")
    return endpoint.replace(BUCKET_MARK, f"://{bucket}.", 1) or f"https://s3.{region}.{domain}"


def bucket_url(bucket: str, endpoint: str, region: str) -> str:
    """Return the URL of a bucket."""
    server = server_url(bucket, endpoint, region)
    if BUCKET_MARK in endpoint:
        return server
    if endpoint or "." in bucket or not _BUCKET.fullmatch(bucket):
        return f"{server}/{bucket}"
    return server.replace("://", f"://{bucket}.", 1)


def is_protected(url: str) -> bool:
    """Return whether requests are safe from changes on the way: they use TLS or stay on this host.

    Otherwise a hash of the data is sent with the request, and the server checks it.
    """
    parts = urlsplit(url)
    return parts.scheme != "http" or parts.hostname in ("localhost", "127.0.0.1", "::1")
