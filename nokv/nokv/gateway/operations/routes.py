"""Choose the operation of a request. Refuse each parameter and header that it would ignore."""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from typing import Final, NamedTuple

from nokv.gateway.operations import buckets, copying, details, listings, multipart, reading, writing
from nokv.gateway.operations.call import Call, check_version
from nokv.gateway.protocol.checksums import SIZES
from nokv.gateway.protocol.errors import not_implemented
from nokv.gateway.protocol.messages import Request, Response


class Route(NamedTuple):
    """An operation."""

    run: Callable[[Call], Coroutine[object, object, Response]]
    parameters: str = ""
    """Those that it accepts, besides the one that selects it."""
    is_slow: bool = False
    """Whether S3 may begin its answer early, so that clients expect errors with status 200."""

    @property
    def name(self) -> str:
        """Its name in the API of S3."""
        return self.run.__name__.title().replace("_", "")


_LIST: Final = "prefix delimiter encoding-type"
_READ: Final = (
    "versionId partNumber response-cache-control response-content-disposition response-expires"
    " response-content-encoding response-content-language response-content-type"
)
ROUTES: Final = {
    "GET /": Route(buckets.list_buckets, "prefix max-buckets continuation-token"),
    "PUT /bucket": Route(buckets.create_bucket),
    "HEAD /bucket": Route(buckets.head_bucket),
    "DELETE /bucket": Route(buckets.delete_bucket),
    "GET /bucket?location": Route(buckets.get_bucket_location),
    "GET /bucket?versioning": Route(buckets.get_bucket_versioning),
    "GET /bucket": Route(listings.list_objects, f"{_LIST} max-keys marker"),
    "GET /bucket?list-type": Route(
        listings.list_objects_v2, f"{_LIST} max-keys continuation-token start-after fetch-owner"
    ),
    "GET /bucket?versions": Route(
        listings.list_object_versions, f"{_LIST} max-keys key-marker version-id-marker"
    ),
    "GET /bucket?uploads": Route(
        multipart.list_multipart_uploads, f"{_LIST} max-uploads key-marker upload-id-marker"
    ),
    "POST /bucket?delete": Route(writing.delete_objects),
    "GET /key": Route(reading.get_object, _READ),
    "HEAD /key": Route(reading.head_object, _READ),
    "GET /key?tagging": Route(details.get_object_tagging, "versionId"),
    "PUT /key?tagging": Route(details.put_object_tagging, "versionId"),
    "DELETE /key?tagging": Route(details.delete_object_tagging, "versionId"),
    "GET /key?acl": Route(details.get_object_acl, "versionId"),
    "GET /key?attributes": Route(details.get_object_attributes, "versionId"),
    "PUT /key": Route(writing.put_object),
    "COPY /key": Route(copying.copy_object, is_slow=True),
    "DELETE /key": Route(writing.delete_object, "versionId"),
    "POST /key?uploads": Route(multipart.create_multipart_upload),
    "PUT /key?uploadId": Route(multipart.upload_part, "partNumber"),
    "COPY /key?uploadId": Route(copying.upload_part_copy, "partNumber", is_slow=True),
    "GET /key?uploadId": Route(multipart.list_parts, "max-parts part-number-marker"),
    "POST /key?uploadId": Route(multipart.complete_multipart_upload, is_slow=True),
    "DELETE /key?uploadId": Route(multipart.abort_multipart_upload),
}
"""COPY stands for a PUT with the header x-amz-copy-source."""

_HEADERS: Final = re.compile(
    r"x-amz-(date|content-sha256|decoded-content-length|trailer|te|user-agent|api-version"
    r"|security-token|request-payer|optional-object-attributes|bypass-governance-retention"
    r"|meta-.*|.*-directive|mp-object-size|sdk-.*"
    r"|(source-)?expected-bucket-owner|object-attributes|max-parts|part-number-marker"
    rf"|checksum-(mode|type|algorithm|{'|'.join(SIZES)})"
    r"|copy-source(-range|-if-(none-)?match|-if-(un)?modified-since)?)"
)
_DEFAULTS: Final = {
    "x-amz-acl": ("private", "bucket-owner-full-control"),
    "x-amz-storage-class": ("standard",),
    "x-amz-bucket-object-lock-enabled": ("false",),
    "x-amz-object-ownership": ("bucketownerenforced",),
}
"""Values with which a header asks for nothing."""


def route_of(request: Request) -> Route:
    """Return the operation of a request. Raises NotImplemented."""
    method, headers = request.method, request.headers
    if method == "COPY":
        raise not_implemented("the method COPY")
    if method == "PUT" and copying.SOURCE in headers:
        method = "COPY"
    place = f"{method} /{'key' if request.key else 'bucket' if request.bucket else ''}"
    given = {name for name in request.query if not name.startswith("x-")}  # S3 only logs these
    selector = min((name for name in given if f"{place}?{name}" in ROUTES), default="")
    route = ROUTES.get(f"{place}?{selector}" if selector else place)
    if route is None:
        raise not_implemented(f"this {request.method} request")
    if unknown := given - {selector, *route.parameters.split()}:
        raise not_implemented(f"{request.method} with the parameter {min(unknown)!r}")
    for name, value in headers.items():
        is_unknown = name.startswith("x-amz-") and not _HEADERS.fullmatch(name)
        if is_unknown and value and value.lower() not in _DEFAULTS.get(name, ()):
            raise not_implemented(f"this value of the header {name}")
        if name in ("content-range", "if-unmodified-since") and method not in ("GET", "HEAD"):
            raise not_implemented(f"{request.method} with the header {name}")
    check_version(request.query.get("versionId"))
    return route
