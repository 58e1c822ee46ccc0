"""Read foreign objects. Nothing here can write or delete one.

A read names the version that was imported, or else requires its ETag. It never does both, because
SeaweedFS compares with the newest version. It also compares the ETag and size in the answer,
because some servers ignore conditions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import quote

from nokv.errors import (
    ImportedObjectChanged,
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
)
from nokv.objects.port import Data
from nokv.objects.retry import Retries, RetryPolicy
from nokv.objects.s3_client import S3Client
from nokv.objects.s3_errors import answer_in
from nokv.types.limits import BLOCK_BYTES
from nokv.types.sources import ForeignObject, Source

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Store as Obstore

LoadSources = Callable[[], Awaitable[Sequence[Source]]]


class SourceBucket(S3Client):
    """The objects of one source."""

    def __init__(self, source: Source) -> None:
        super().__init__(
            source.bucket,
            source.endpoint,
            source.region,
            source.profile,
            anonymous=source.anonymous,
        )
        self.source = source

    def name_of(self, key: str) -> str:
        """Return the `s3://` URL of an object. `key` is relative to the prefix."""
        return f"{self.source.url}/{key}"

    def key_of(self, name: str) -> str:
        """Return an object's key in the bucket."""
        return self.source.place.key_of(name)

    def url_of(self, name: str) -> str:
        """Return an object's URL on its server."""
        return f"{self._url('objects')}/{quote(self.key_of(name))}"

    async def get(self, found: ForeignObject, offset: int, length: int) -> Data:
        """Return a range of an object as it was imported.

        Raises:
            ImportedObjectChanged: the bucket has other bytes, or none.
            ObjectStoreError: the request failed.
        """
        if found.version:
            try:
                return await self._get(found, offset, length, found.version)
            except (ImportedObjectChanged, ObjectStoreDenied):
                pass  # the current one may have the same bytes, and needs fewer permissions
        return await self._get(found, offset, length, "")

    async def _get(self, found: ForeignObject, offset: int, length: int, version: str) -> Data:
        url, key = self.name_of(found.key), self.key_of(found.key)
        options: GetOptions = {"version": version} if version else {"if_match": f'"{found.etag}"'}
        if length != found.length:
            options["range"] = (offset, offset + length)

        def changed(how: str) -> ImportedObjectChanged:
            return ImportedObjectChanged(f"{url} was {how} after it was imported")

        async def request(client: Obstore) -> Data:
            try:
                answer = await self._obstore.get_async(client, key, options=options)
            except Exception as error:
                status, code, _, _ = answer_in(error)
                if status in (412, 416):
                    raise changed("changed") from error
                # A version can be a delete marker, or unknown to a bucket that was made anew.
                is_gone = status == 404 or (version and status in (400, 405))
                if is_gone and code != "NoSuchBucket":
                    raise changed("deleted") from error
                if "NotPartial" in str(error):
                    message = f"get {url}: the server does not send ranges of objects"
                    raise ObjectStoreError(message, hint="copy the files with nokv put") from error
                raise
            meta = answer.meta
            etag = (meta["e_tag"] or "").removeprefix("W/").strip('"')
            if (etag, meta["size"]) != (found.etag, found.length):
                raise changed("changed")
            data = memoryview(await answer.bytes_async())
            if len(data) != length:
                raise ObjectCorrupt(f"get {url}: {len(data)} of {length} bytes at {offset}")
            return data

        return await self._ask("get", url, request)


class Sources:
    """The sources of a volume, each opened at its first use.

    Args:
        load: returns the records of all sources.
        policy: limits the retries; None: do not retry.
    """

    def __init__(self, load: LoadSources, policy: RetryPolicy | None = None) -> None:
        self._load = load
        self._policy = policy
        self._open: dict[int, tuple[SourceBucket, Retries | None]] = {}

    async def bucket(self, found: ForeignObject) -> SourceBucket:
        """Return the source of an object. Raises ObjectMissing if it was removed."""
        if found.source not in self._open:
            await self.reload()
        if found.source not in self._open:
            message = f"the source from which {found.key!r} was imported has been removed"
            raise ObjectMissing(message, hint="import from the same bucket and prefix again")
        return self._open[found.source][0]

    async def reload(self) -> None:
        """Read the records again, and forget the sources that were changed or removed."""
        sources, before = await self._load(), self._open
        self._open = {}
        for source in sources:
            known = before.get(source.place.number)
            if known is None or known[0].source != source:
                known = SourceBucket(source), Retries(self._policy) if self._policy else None
            self._open[source.place.number] = known

    async def get(self, found: ForeignObject, offset: int, length: int) -> Data:
        """Return up to BLOCK_BYTES of an object. Raises as `bucket` and `SourceBucket.get`."""
        assert 0 < length <= BLOCK_BYTES
        bucket = await self.bucket(found)
        try:
            return await self._get(found, offset, length)
        except ImportedObjectChanged:
            raise
        except ObjectStoreError:
            await self.reload()  # an operator may have corrected its profile or region
            if await self.bucket(found) is bucket:
                raise
        return await self._get(found, offset, length)

    def _get(self, found: ForeignObject, offset: int, length: int) -> Awaitable[Data]:
        bucket, retries = self._open[found.source]
        get = partial(bucket.get, found, offset, length)
        return retries.run("get", bucket.name_of(found.key), get, length) if retries else get()
