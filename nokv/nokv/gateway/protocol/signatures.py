"""Verify AWS signatures: version 4 in headers, URLs and chunks, and version 2 in URLs."""

from __future__ import annotations

import base64
import hmac
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Request, as_header, number, seconds_of

ALGORITHM: Final = "AWS4-HMAC-SHA256"
UNSIGNED: Final = "UNSIGNED-PAYLOAD"
SKEW_S_MAX: Final = 15 * 60
EXPIRES_S_MAX: Final = 7 * 86_400

_EMPTY: Final = sha256().hexdigest()
_FIELDS: Final = ("Credential", "SignedHeaders", "Signature")
_SIGNED_BY_V2: Final = re.compile(
    r"acl|delete|location|partNumber|tagging|uploadId|uploads|version(Id|ing|s)|response-.*"
)

SecretOf = Callable[[str], str]
"""Returns the secret of an access key."""


@dataclass(slots=True)
class Signature:
    """A verified signature. That of each chunk depends on the one before it."""

    access_key: str
    key: bytes = b""
    context: str = ""
    """The time and the scope."""
    last: str = ""

    def check(self, given: str, kind: str, *lines: str) -> bool:
        """Return whether `given` signs these lines. It then is the last signature."""
        text = "\n".join((ALGORITHM + kind, self.context, *lines))
        self.last = hmac.digest(self.key, text.encode(), "sha256").hex()
        return hmac.compare_digest(self.last.encode(), given.encode())

    def check_chunk(self, given: str, digest: str) -> None:
        """Verify the next chunk, which has this SHA-256."""
        if not self.check(given, "-PAYLOAD", self.last, _EMPTY, digest):
            raise _mismatch("a chunk")

    def check_trailer(self, given: str, trailer: bytes) -> None:
        """Verify the headers that follow the last chunk."""
        if not self.check(given, "-TRAILER", self.last, sha256(trailer).hexdigest()):
            raise _mismatch("the trailer")


def verify(request: Request, secret_of: SecretOf, now_s: float) -> Signature:
    """Return the signature of a request, and remove its parameters from the query.

    Headers that a presigned URL has in its query become headers again.
    """
    if "authorization" in request.headers:
        signature = _in_header(request, secret_of, now_s)
    elif "X-Amz-Algorithm" in request.query:
        signature = _in_url(request, secret_of, now_s)
    elif "AWSAccessKeyId" in request.query:
        signature = _version_2(request, secret_of, now_s)
    else:
        message = "the request is not signed; get keys with: nokv gateway credentials"
        raise S3Error("AccessDenied", message)
    _move_headers(request, "x-amz-")
    return signature


def _move_headers(request: Request, *starts: str) -> None:
    for name in [one for one in request.query if one.lower().startswith(starts)]:
        value, header = as_header(request.query.pop(name)), name.lower()
        # The SDK for JavaScript presigns the checksum of an empty body for any body.
        is_void = header.startswith("x-amz-checksum-crc") and not value.strip("A=")
        if not is_void and header != "x-amz-sdk-checksum-algorithm":
            request.headers[header] = value


def _in_header(request: Request, secret_of: SecretOf, now_s: float) -> Signature:
    headers, malformed = request.headers, "AuthorizationHeaderMalformed"
    algorithm, _, rest = headers["authorization"].partition(" ")
    if algorithm != ALGORITHM:
        raise S3Error("InvalidRequest", f"sign the request with {ALGORITHM}")
    given = dict(one.strip().partition("=")[::2] for one in rest.split(","))
    if given.keys() != set(_FIELDS):
        raise S3Error(malformed, f"the header Authorization needs {', '.join(_FIELDS)}")
    date = headers.get("x-amz-date", headers.get("date", ""))
    signed_s = _seconds(date) or seconds_of(date)
    if signed_s is None:
        raise S3Error("AccessDenied", "the request has no valid header x-amz-date")
    if abs(signed_s - now_s) > SKEW_S_MAX:
        raise S3Error("RequestTimeTooSkewed", "the clocks of client and gateway differ too much")
    if "x-amz-content-sha256" not in headers:
        raise S3Error("InvalidRequest", "the header x-amz-content-sha256 is missing")
    payload = headers["x-amz-content-sha256"]
    return _version_4(request, secret_of, given, signed_s, payload, malformed)


def _in_url(request: Request, secret_of: SecretOf, now_s: float) -> Signature:
    query, malformed = request.query, "AuthorizationQueryParametersError"
    names = ("Algorithm", "Date", "Expires", *_FIELDS)
    given = {name: query.get(f"X-Amz-{name}", "") for name in names}
    signed_s = _seconds(given["Date"])
    if not all(given.values()) or given["Algorithm"] != ALGORITHM or signed_s is None:
        raise S3Error(malformed, f"the URL needs valid values for X-Amz-: {', '.join(names)}")
    if not re.fullmatch(r"[0-9]{1,6}", given["Expires"]) or int(given["Expires"]) > EXPIRES_S_MAX:
        raise S3Error(malformed, f"X-Amz-Expires must be 0 to {EXPIRES_S_MAX} seconds")
    if not signed_s - SKEW_S_MAX <= now_s <= signed_s + int(given["Expires"]):
        raise S3Error("AccessDenied", "the URL has expired, or is not valid yet")
    del query["X-Amz-Signature"]
    payload = query.get("X-Amz-Content-Sha256", UNSIGNED)
    if "x-amz-content-sha256" in given["SignedHeaders"]:
        payload = request.headers.get("x-amz-content-sha256", "")
    signature = _version_4(request, secret_of, given, signed_s, payload, malformed)
    for name in names:
        query.pop(f"X-Amz-{name}", None)
    return signature


def _version_4(
    request: Request,
    secret_of: SecretOf,
    given: dict[str, str],
    signed_s: int,
    payload: str,
    malformed: str,
) -> Signature:
    access_key, _, scope = given["Credential"].partition("/")
    date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(signed_s))
    if scope[:8] != date[:8] or not re.fullmatch(r"\d{8}/[\w.-]{0,64}/s3/aws4_request", scope):
        raise S3Error(malformed, f"the credential must end in {date[:8]}/REGION/s3/aws4_request")
    key = _signing_key(secret_of(access_key), scope)
    headers, names = request.headers, given["SignedHeaders"].split(";")
    # Otherwise the holder of a URL for a PUT could add a header that copies any other object.
    needed = {"host", *(one for one in headers if one.startswith("x-amz-"))}
    if unsigned := needed - {"x-amz-content-sha256", *names}:
        raise S3Error("AccessDenied", f"headers are not signed: {', '.join(sorted(unsigned))}")
    if len(set(names)) < len(names):
        raise S3Error(malformed, "SignedHeaders names a header twice")
    query = sorted((quote(name, ""), quote(value, "")) for name, value in request.query.items())
    lines = (
        "&".join(map("=".join, query)),
        re.sub(r"[ \t]+", " ", "".join(f"{name}:{headers.get(name, '')}\n" for name in names)),
        given["SignedHeaders"],
        payload,
    )
    signature = Signature(access_key, key, f"{date}\n{scope}")
    # Some clients send characters such as `=` as they are, but sign their escapes.
    for path in (request.raw_path, quote(unquote(request.raw_path))):
        canonical = "\n".join((request.method, path, *lines)).encode("latin-1", "replace")
        if signature.check(given["Signature"], "", sha256(canonical).hexdigest()):
            return signature
    if missing := [name for name in names if name not in headers]:
        message = f"signed headers did not arrive: {', '.join(missing)}; a proxy may drop them"
        raise S3Error("SignatureDoesNotMatch", message)
    raise _mismatch("the request", f", and that it was signed for the Host {headers['host']!r}")


def _version_2(request: Request, secret_of: SecretOf, now_s: float) -> Signature:
    """Verify the kind of URL that boto3 presigns by default."""
    query, headers = request.query, request.headers
    access_key, expires = query.pop("AWSAccessKeyId"), query.pop("Expires", "")
    if now_s > number("Expires", expires):
        raise S3Error("AccessDenied", "the URL has expired")
    _move_headers(request, "x-amz-", "content-md5", "content-type")
    signed = sorted(filter(_SIGNED_BY_V2.fullmatch, query))
    resource = "&".join(f"{name}={query[name]}" if query[name] else name for name in signed)
    path = f"/{request.bucket}{request.raw_path}" if request.is_host_style else request.raw_path
    if not request.key and not path.endswith("/"):
        path += "/"
    lines = (
        *(request.method, headers.get("content-md5", ""), headers.get("content-type", ""), expires),
        *(f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-amz-")),
        path + as_header(resource and f"?{resource}"),
    )
    text = "\n".join(lines).encode("latin-1", "replace")
    wanted = base64.b64encode(hmac.digest(secret_of(access_key).encode(), text, "sha1"))
    if not hmac.compare_digest(wanted, query.pop("Signature", "").encode()):
        raise _mismatch("the URL")
    return Signature(access_key)


@lru_cache(1024)
def _signing_key(secret: str, scope: str) -> bytes:
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def _seconds(date: str) -> int | None:
    if re.fullmatch(r"\d{8}T\d{6}Z", date):
        with suppress(ValueError):
            return int(datetime.fromisoformat(date).timestamp())
    return None


def _mismatch(what: str, more: str = "") -> S3Error:
    return S3Error(
        "SignatureDoesNotMatch", f"the signature of {what} is wrong: check the secret{more}"
    )
