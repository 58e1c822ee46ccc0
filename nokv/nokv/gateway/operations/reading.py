"""Read objects, with ranges and conditions."""

from __future__ import annotations

import mimetypes
import posixpath
import re
from collections.abc import Mapping
from email.utils import formatdate

from nokv.gateway.namespace import objects
from nokv.gateway.namespace.changes import Conditions, matches
from nokv.gateway.namespace.objects import Object
from nokv.gateway.operations.call import Call
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Response, as_header, seconds_of


async def head_object(call: Call) -> Response:
    """Answer HeadObject."""
    return _describe(call, await objects.need(await call.bucket(), call.request.key))[0]


async def get_object(call: Call) -> Response:
    """Answer GetObject. Headers and bytes belong to one version."""
    found = await objects.need(await call.bucket(), call.request.key, with_body=True)
    try:
        response, start, end = _describe(call, found)
    except BaseException:
        if found.body:
            found.body.close()
        raise
    response.rest = call.transfers.read(found.body, start, end)
    response.body = await anext(response.rest, b"")  # an early error still gets its status
    return response


def is_modified(found: Object, headers: Mapping[str, str], prefix: str = "") -> bool:
    """Evaluate the conditions of a read, as in RFC 9110. Raises PreconditionFailed."""
    etag, changed_s = found.properties.etag, found.modified_ns // 10**9
    match, none_match = headers.get(f"{prefix}if-match"), headers.get(f"{prefix}if-none-match")
    Conditions(match).check(etag)
    until_s = seconds_of(headers.get(f"{prefix}if-unmodified-since", ""))
    if match is None and until_s is not None and changed_s > until_s:
        raise S3Error("PreconditionFailed", "the object was modified after If-Unmodified-Since")
    if none_match is not None:
        return not matches(none_match.replace("W/", ""), etag)
    since_s = seconds_of(headers.get(f"{prefix}if-modified-since", ""))
    return since_s is None or changed_s > since_s


def _describe(call: Call, found: Object) -> tuple[Response, int, int]:
    """Return the response without its body, and the range to send."""
    request, properties, size = call.request, found.properties, found.attr.size
    etag, date = f'"{properties.etag}"', formatdate(found.modified_ns // 10**9, usegmt=True)
    headers = {"etag": etag, "last-modified": date}
    if not is_modified(found, request.headers):
        return Response(304, headers), 0, 0
    ending = posixpath.splitext(request.key)[1].lower()
    usual = "application/x-directory" if request.key.endswith("/") else "binary/octet-stream"
    headers["content-type"] = mimetypes.types_map.get(ending, usual)
    headers |= properties.headers
    for name, value in request.query.items():
        if name.startswith("response-"):
            headers[name.removeprefix("response-")] = as_header(value)
    span = None
    if "partNumber" in request.query:
        if "range" in request.headers:
            raise S3Error("InvalidRequest", "give a range or a part number, not both")
        span = _part(found, call.part_number())
        if properties.parts:
            headers["x-amz-mp-parts-count"] = str(sum(count for _, count in properties.parts))
    elif request.headers.get("if-range", etag) in (etag, date):
        span = _range(request.headers.get("range", ""), size)
    start, end = span or (0, size)
    headers |= {"accept-ranges": "bytes", "content-length": str(end - start)}
    if end - start == size and request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        headers |= properties.checksum.headers
    if span is None or start == end:
        return Response(200, headers), start, end
    return Response(206, headers | {"content-range": f"bytes {start}-{end - 1}/{size}"}), start, end


def _range(header: str, size: int) -> tuple[int, int] | None:
    """Return the start and end of a range. Like S3, ignore a malformed one, or several."""
    given = re.fullmatch(r"bytes=([0-9]{0,19})-([0-9]{0,19})", header)
    first, last = given.groups() if given else ("", "")
    if not (first or last) or (first and last and int(first) > int(last)):
        return None
    start = int(first) if first else max(0, size - int(last))
    if start >= size and (first or not int(last)):
        raise S3Error("InvalidRange", f"the object has only {size} bytes")
    return start, min(size, int(last) + 1) if first and last else size


def _part(found: Object, number: int) -> tuple[int, int]:
    start = 0
    for size, count in found.properties.parts or ((found.attr.size, 1),):
        if 0 < number <= count and start + number * size <= found.attr.size:
            return start + (number - 1) * size, start + number * size
        start, number = start + count * size, number - count
    raise S3Error("InvalidPartNumber", "the object has fewer parts")
