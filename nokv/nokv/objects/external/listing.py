"""List a prefix of a bucket that others have filled.

botocore lists here, because obstore alters or refuses odd keys, and cannot list versions.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from nokv.errors import ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.s3.boto_client import BotoClient, Untyped
from nokv.objects.s3.settings import AwsSettings
from nokv.types.sources import Source

ARCHIVES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE"})
"""Storage classes whose objects must be restored before they can be read."""

ATTEMPTS: Final = 5

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


class Listed(NamedTuple):
    """The current version of an object."""

    key: str
    """Relative to the prefix."""
    size: int
    mtime_ns: int
    etag: str
    """Without quotes."""
    version: str
    """Empty if the bucket keeps no versions of it, or does not let the caller list them."""
    is_archived: bool


class Lister:
    """Lists one source. Every method blocks, and raises ObjectStoreError."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.settings: Final = AwsSettings(source.profile)
        self._client = BotoClient(source, self.settings, ATTEMPTS)
        self.region: str = self._client.region
        """The bucket's region, as far as its server has named it."""

    def pages(self, *, versions: bool = True) -> Iterator[list[Listed]]:
        """Yield all objects below the prefix, in the order of the server.

        With `versions`, they have version ids if the bucket keeps versions and shows them.
        """
        first = self._first_versions() if versions else None
        yield from self._objects() if first is None else self._versions(first)

    def _first_versions(self) -> Untyped:
        """Return the first page of versions, or None if the caller cannot list any."""
        try:
            if not self._call("get_bucket_versioning").get("Status"):
                return None
        except ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            pass  # a key may list versions without this permission
        try:
            page = self._list("list_object_versions")
        except ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            return None
        # A server without versions may answer with a plain listing. Google's rows have generations
        # instead of ids, and its pages other markers.
        rows = page.get("Versions", []) + page.get("DeleteMarkers", [])
        can_continue = page.get("NextKeyMarker") or not page.get("IsTruncated")
        return page if can_continue and any("VersionId" in row for row in rows) else None

    def _versions(self, page: Untyped) -> Iterator[list[Listed]]:
        last: dict[str, str] = {}
        while True:
            yield [self._listed(row) for row in page.get("Versions", ()) if row.get("IsLatest")]
            if not page.get("IsTruncated"):
                return
            markers = {name: page.get(f"Next{name}") for name in ("KeyMarker", "VersionIdMarker")}
            last = self._next(last, markers)
            page = self._list("list_object_versions", **last)

    def _objects(self) -> Iterator[list[Listed]]:
        last: dict[str, str] = {}
        while True:
            page = self._list("list_objects_v2", **last)
            if "IsTruncated" not in page and "Name" not in page:  # or all files would be removed
                message = f"list {self._source.url}: the server's answer is not a listing"
                raise ObjectStoreError(message, hint="check the endpoint and the proxy")
            yield [self._listed(row) for row in page.get("Contents", ())]
            if not page.get("IsTruncated"):
                return
            last = self._next(last, {"ContinuationToken": page.get("NextContinuationToken")})

    def _next(self, last: dict[str, str], markers: dict[str, str | None]) -> dict[str, str]:
        """Return the arguments that continue a listing."""
        found = {name: value for name, value in markers.items() if value}
        if not found or found == last:
            message = f"list {self._source.url}: the server does not continue its listing"
            raise ObjectStoreError(message)
        return found

    def _listed(self, row: Untyped) -> Listed:
        prefix, version = self._source.place.key_of(""), row.get("VersionId") or ""
        if not row["Key"].startswith(prefix):
            message = f"list {self._source.url}: the server has listed {row['Key']!r}"
            raise ObjectStoreError(message)
        return Listed(
            row["Key"][len(prefix) :],
            row.get("Size", 0),
            max(0, (row.get("LastModified", _EPOCH) - _EPOCH) // _MICROSECOND * 1000),
            row.get("ETag", "").strip('"'),
            "" if version == "null" else version,  # a later PUT may replace that one
            row.get("StorageClass") in ARCHIVES,
        )

    def _list(self, operation: str, **markers: str) -> Untyped:
        return self._call(operation, Prefix=self._source.place.key_of(""), **markers)

    def _call(self, operation: str, **arguments: str) -> Untyped:
        reply = self._client.call(operation, "list", self._source.url, **arguments)
        headers = reply["ResponseMetadata"]["HTTPHeaders"]
        self.region = headers.get("x-amz-bucket-region") or self.region
        return reply
