"""Read foreign objects. Nothing here can write or delete one.

A read names the version that was imported, or else requires its ETag. It never does both, because
SeaweedFS compares with the newest version. It also compares the ETag and size in the answer,
because some servers ignore conditions.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import quote

from nokv.errors import (
    ImportedObjectChanged,
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
    ObjectUnreadable,
)
from nokv.objects.interface import Data
from nokv.objects.retry import Retries, RetryPolicy
from nokv.objects.s3.errors import ARCHIVED_CODE, answer_in
from nokv.objects.s3.obstore_client import S3Client
from nokv.types.limits import BLOCK_BYTES
from nokv.types.sources import ForeignObject, Source

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Store as Obstore

    from nokv.objects.s3.boto_client import BotoClient

LoadSources = Callable[[], Awaitable[Sequence[Source]]]

_UNPARSED = re.compile(r"source: (NotPartial|Header|Invalid(Content|CacheControl|Metadata))")
"""In the errors of obstore for a successful answer whose headers it does not accept."""

THREADS_MAX = 32
"""The most that asyncio runs at a time."""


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
        self._boto: BotoClient | None = None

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
            ObjectUnreadable: it is archived, or the server refuses it for another reason.
            ObjectStoreError: the request failed.
        """
        archived = None
        if found.version:
            try:
                return await self._get(found, offset, length, found.version)
            except (ImportedObjectChanged, ObjectStoreDenied) as error:
                archived = error if ARCHIVED_CODE in error.message else None
        try:  # the current one may have the same bytes, and needs fewer permissions
            return await self._get(found, offset, length, "")
        except ImportedObjectChanged as error:
            raise archived or error from None

    async def _get(self, found: ForeignObject, offset: int, length: int, version: str) -> Data:
        url, key = self.name_of(found.key), self.key_of(found.key)
        options: GetOptions = {"version": version} if version else {"if_match": f'"{found.etag}"'}
        if length != found.length:
            options["range"] = (offset, offset + length)

        async def request(client: Obstore) -> Data | None:
            try:
                answer = await self._obstore.get_async(client, key, options=options)
            except Exception as error:
                refused = answer_in(error)
                status, code, _, _ = refused
                if status in (412, 416):
                    raise _changed(url, "changed") from error
                # A version can be a delete marker, or unknown to a bucket that was made anew.
                # Garage names its region in every error, so that means nothing in a 404.
                is_gone = status == 404 or (version and status in (400, 405) and not refused.region)
                if is_gone and code != "NoSuchBucket" and not refused.blames_key:
                    raise _changed(url, "deleted") from error
                if _UNPARSED.search(str(error)):
                    return None
                raise
            if _plain(answer.meta["e_tag"]) != found.etag:
                raise _changed(url, "changed")
            is_stored = answer.meta["size"] == found.length
            return memoryview(await answer.bytes_async()) if is_stored else None

        data = await self._ask("get", url, request)
        if data is None:
            async with self._opening:
                self._boto = self._boto or await asyncio.to_thread(self._open_boto)
            data = await asyncio.to_thread(self._get_stored, found, offset, length, version)
        if len(data) != length:
            raise ObjectCorrupt(f"get {url}: {len(data)} of {length} bytes at {offset}")
        return data

    def _typed(self, operation: str, name: str, error: Exception) -> ObjectStoreError:
        """Blame only the object if it may have its own ACL, or its own key for encryption."""
        found, answer = super()._typed(operation, name, error), answer_in(error)
        is_own = answer.code.startswith(("AccessDenied", "InvalidRequest", "KMS."))
        if is_own and not answer.blames_key and not isinstance(found, ObjectStoreUnavailable):
            return ObjectUnreadable(found.message, hint=found.hint)
        return found

    def _open_boto(self) -> BotoClient:
        from nokv.objects.s3.boto_client import BotoClient

        client = BotoClient(self.source, self.settings, 1, THREADS_MAX)
        client.accept_gzip()
        return client

    def _get_stored(self, found: ForeignObject, offset: int, length: int, version: str) -> bytes:
        """Read with botocore what obstore cannot: odd headers, and objects that Google unpacks."""
        from nokv.objects.s3.boto_client import typed_errors

        assert self._boto is not None
        url = self.name_of(found.key)
        wanted = {"VersionId": version} if version else {}
        if length != found.length:
            wanted["Range"] = f"bytes={offset}-{offset + length - 1}"
        reply = self._boto.call("get_object", "get", url, Key=self.key_of(found.key), **wanted)
        with typed_errors("get", url, self.bucket), closing(reply["Body"]) as body:
            part, _, size = reply.get("ContentRange", "").partition("/")
            size = size or reply.get("ContentLength")
            if size is None:
                raise ObjectUnreadable(f"get {url}: the server does not send the stored bytes")
            if (_plain(reply.get("ETag")), int(size)) != (found.etag, found.length):
                raise _changed(url, "changed")
            if "Range" in wanted and not part.startswith(f"bytes {offset}-"):
                if part or not reply.get("ContentEncoding"):
                    message = f"get {url}: the server does not send ranges of objects"
                    raise ObjectStoreError(message, hint="copy the files with nokv put")
                for start in range(0, offset, BLOCK_BYTES):
                    body.read(min(BLOCK_BYTES, offset - start))
            data: bytes = body.read(length)
            body.read(1)  # raises if the connection broke
            return data


def _changed(url: str, how: str) -> ImportedObjectChanged:
    return ImportedObjectChanged(f"{url} was {how} after it was imported")


def _plain(etag: str | None) -> str:
    return (etag or "").removeprefix("W/").strip('"')


class Sources:
    """The sources of a volume, each opened at its first use.

    Args:
        load: returns the records of all sources.
        policy: limits the retries; None: do not retry.
        known: records to use until a source is missing or fails.
    """

    def __init__(
        self, load: LoadSources, policy: RetryPolicy | None = None, known: tuple[Source, ...] = ()
    ) -> None:
        self._known = known
        self._load = load
        self._policy = policy
        self._open: dict[int, tuple[SourceBucket, Retries | None]] = {}

    async def bucket(self, found: ForeignObject) -> SourceBucket:
        """Return the source of an object. Raises ObjectMissing if it was removed."""
        if known := self._known:
            self._known = ()
            self._take(known)
        if found.source not in self._open:
            await self.reload()
        if found.source not in self._open:
            message = f"the source from which {found.key!r} was imported has been removed"
            raise ObjectMissing(message, hint="import from the same bucket and prefix again")
        return self._open[found.source][0]

    async def reload(self) -> None:
        """Read the records again, and forget the sources that were changed or removed."""
        self._take(await self._load())

    def _take(self, sources: Iterable[Source]) -> None:
        before, self._open = self._open, {}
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
