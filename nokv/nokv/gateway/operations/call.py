"""An authenticated request, and the arguments that several operations read from it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import quote
from xml.etree.ElementTree import Element

from nokv.client import AsyncClient
from nokv.gateway.namespace.buckets import Bucket, Buckets
from nokv.gateway.namespace.changes import Conditions, Target
from nokv.gateway.namespace.objects import STORED_HEADER
from nokv.gateway.namespace.transfers import Transfers
from nokv.gateway.namespace.uploads import PARTS_MAX
from nokv.gateway.protocol.documents import element, parse
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Request, number
from nokv.gateway.protocol.payload import Payload
from nokv.gateway.protocol.signatures import Signature

BODY_BYTES_MAX: Final = 5 * 1024**3
XML_BYTES_MAX: Final = 3 * 1024**2
METADATA_BYTES_MAX: Final = 8 * 1024


class Call(NamedTuple):
    """A request, the client of its token, and the parts of the gateway."""

    request: Request
    signature: Signature
    fs: AsyncClient
    buckets: Buckets
    transfers: Transfers
    sealed: Callable[[str], str]
    """Returns the id by which clients know an upload."""

    async def check_owner(self, header: str, bucket: str) -> None:
        """Raise AccessDenied if a header names another uid than that of a bucket's directory."""
        if bucket and (expected := self.request.headers.get(header)):
            attr = await (await self.buckets.find(self.fs, bucket)).directory()
            if attr and expected.zfill(12) != f"{attr.uid:012}":
                raise S3Error("AccessDenied", f"{bucket!r} belongs to {attr.uid}, unlike {header}")

    async def bucket(self) -> Bucket:
        """Return the bucket of the request. A snapshot refuses requests that change something."""
        bucket = await self.buckets.find(self.fs, self.request.bucket)
        if bucket.version and self.request.method not in ("GET", "HEAD"):
            raise S3Error("AccessDenied", f"{bucket.name!r} is a snapshot, which is read-only")
        return bucket

    @property
    def conditions(self) -> Conditions:
        """The conditions of a change."""
        headers = self.request.headers
        return Conditions(headers.get("if-match"), headers.get("if-none-match"))

    async def target(self) -> Target:
        """Return the key to write, planned."""
        return await Target(await self.bucket(), self.request.key, self.conditions).plan()

    def payload(self, algorithm: str = "") -> Payload:
        """Return the contents of an object or a part."""
        if self.request.headers.keys().isdisjoint(("content-length", "transfer-encoding")):
            raise S3Error("MissingContentLength", "the header Content-Length is missing")
        return Payload(self.request, self.signature, BODY_BYTES_MAX, algorithm)

    async def document(self) -> Element:
        """Return the XML in the body. An empty body gives an empty element."""
        payload = Payload(self.request, self.signature, XML_BYTES_MAX)
        async with self.transfers.turn(self.fs.core, payload.size):
            return parse(await payload.whole() or b"<Empty/>")

    def stored_headers(self) -> dict[str, str]:
        """Return the headers to keep with an object."""
        found = {k: v for k, v in self.request.headers.items() if STORED_HEADER.fullmatch(k)}
        encodings = re.sub(r"(^|,) *aws-chunked", "", found.pop("content-encoding", "")).strip(", ")
        if encodings:
            found["content-encoding"] = encodings
        if sum(len(name) + len(value) for name, value in found.items()) > METADATA_BYTES_MAX:
            raise S3Error("MetadataTooLarge", f"the metadata has over {METADATA_BYTES_MAX} bytes")
        return found

    def part_number(self) -> int:
        """Return the parameter partNumber."""
        found = number("partNumber", self.request.query.get("partNumber", ""))
        if not 1 <= found <= PARTS_MAX:
            raise S3Error("InvalidArgument", f"partNumber must be 1 to {PARTS_MAX}, got {found}")
        return found

    def key_encoder(self) -> Callable[[str], str]:
        """Return how a listing writes keys."""
        encoding = self.request.query.get("encoding-type")
        if encoding not in (None, "url"):
            raise S3Error("InvalidArgument", f"encoding-type must be url, got {encoding!r}")
        return quote if encoding else str


def owner(uid: int, name: str = "Owner") -> str:
    """Return the XML that names a user."""
    return element(name, ID=uid, DisplayName=uid)


def check_version(version: str | None) -> None:
    """Refuse any version of an object but the only one."""
    if version not in (None, "null"):
        raise S3Error("InvalidArgument", "objects have no versions: read a snapshot instead")
