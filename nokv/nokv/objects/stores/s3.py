"""The object store in an S3 bucket."""

from __future__ import annotations

import asyncio
import functools
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar
from urllib.parse import quote

from nokv.errors import (
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
)
from nokv.objects.interface import (
    DELETE_NAMES_MAX,
    LIST_NAMES_MAX,
    OBJECT_BYTES_MAX,
    Data,
    ObjectInfo,
    Page,
    check_name,
    check_prefix,
    volume_prefix,
)
from nokv.objects.layout import BLOCKS_PREFIX
from nokv.objects.s3.bucket_urls import BUCKET_MARK, server_url
from nokv.objects.s3.errors import answer_in
from nokv.objects.s3.obstore_client import S3Client, Use
from nokv.objects.s3.settings import REGION_DEFAULT, Keys
from nokv.objects.stores.memory import exact_range
from nokv.objects.stores.paging import Listings, info_of
from nokv.objects.stores.single_deletions import delete_each

if TYPE_CHECKING:
    from obstore.store import S3Store as Obstore

    from nokv.objects.interface import AskVolume
    from nokv.objects.s3.presigned_client import HttpClient

_Untyped: TypeAlias = Any
T = TypeVar("T")

LISTING = re.compile(rb"<(\w+:)?List")
"""Distinguishes a listing from other documents."""
SKIPS_MAX = 64
"""Requests that do without a refused feature before one tries it again."""
KMS_KEY_S = 30.0
"""How long a writer uses the name of the volume's KMS key before it asks again."""
ASK_S = 2.0
"""How long it waits for the answer. Writes must go on while shard 0 is away."""


class _Feature:
    """A feature that some servers lack. After each refusal in a row, more requests do without it.

    Args:
        skips: requests that do without it after the first refusal.
    """

    def __init__(self, skips: int = 0) -> None:
        self._first = self._next = skips
        self._left = 0

    @property
    def was_refused(self) -> bool:
        return self._next != self._first

    def should_try(self) -> bool:
        """Count a request, and return whether it should use the feature."""
        self._left = max(self._left - 1, -1)
        return self._left < 0

    def refused(self) -> None:
        self._left, self._next = self._next, min(2 * self._next + 1, SKIPS_MAX)

    def worked(self) -> None:
        self._left, self._next = 0, self._first


class S3Store(S3Client):
    """An `ObjectStore` in a bucket, or below a prefix of it.

    Use it from one event loop. A forked process needs a store of its own.

    Args:
        bucket: the bucket's name.
        prefix: prefix of all keys; "" or components joined by "/".
        endpoint: URL of an S3-compatible server, as `bucket_urls` describes it; "" for AWS.
        region: "" for that of the AWS settings. If the server names another one, that is used.

    Raises:
        InvalidArgument: the bucket, prefix or endpoint is invalid.
    """

    IS_EXTERNAL = False

    def __init__(
        self,
        bucket: str,
        *,
        prefix: str = "",
        endpoint: str = "",
        region: str = "",
    ) -> None:
        super().__init__(bucket, endpoint, region)
        self._prefix = volume_prefix(prefix)
        self._ranges = (_Feature(), _Feature())
        """Status 206 for a ranged GET, which obstore requires; otherwise whole objects are read.

        Some servers never send it (rclone 1.75, older gofakes3). Others omit it if the range covers
        the object, so ranges from offset 0 count separately."""
        self._bulk_deletion = _Feature(skips=1)
        self._listings = Listings(self._prefix)
        self._http: HttpClient | None = None
        """The connections for listings."""
        self.ask_volume: AskVolume | None = None
        """Reads the volume's record, whose KMS key an operator may change at any time."""
        self._asked_s = -math.inf
        self._asking = asyncio.Lock()

    @property
    def lacks_ranges(self) -> bool:
        """Whether the server has sent a whole object for the last range that it was asked for."""
        return self._ranges[0].was_refused

    @property
    def lacks_bulk_deletion(self) -> bool:
        """Whether the server has refused the last DeleteObjects."""
        return self._bulk_deletion.was_refused

    def use_kms_key(self, key: str) -> None:
        """Encrypt further objects with this key."""
        if key != self.kms_key:
            self.kms_key, self._clients = key, {}

    async def update_kms_key(self, age_s: float = KMS_KEY_S) -> None:
        """Ask for the volume's key, unless that was done in the last `age_s` seconds."""
        since_s = time.monotonic() - age_s
        async with self._asking:
            if self.ask_volume is not None and self._asked_s < since_s:
                with suppress(OSError):
                    async with asyncio.timeout(ASK_S):  # `wait_for` of 3.11 can lose a cancellation
                        volume = await self.ask_volume()
                    async with self._opening:
                        self.use_kms_key(volume.kms_key or "")
                self._asked_s = time.monotonic()

    async def _store(self, name: str, request: Callable[[Obstore], Awaitable[object]]) -> None:
        """Send a PUT. Repeat a refused one if the volume has another KMS key by now."""
        await self.update_kms_key()
        used = self.kms_key
        try:
            await self._ask("put", name, request)
        except ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            await self.update_kms_key(0)
            if self.kms_key == used:
                raise
            await self._ask("put", name, request)

    # ------------------------------------------------------------ objects

    async def put(self, name: str, data: Data) -> None:
        """Store an object with one PutObject."""
        key = self.key_of(name)
        assert len(data) <= OBJECT_BYTES_MAX
        await self._store(name, lambda client: self._put(client, key, data))

    async def create(self, name: str, data: Data) -> None:
        """Store an object unless it exists. Some servers ignore that condition, or refuse it."""
        key = self.key_of(name)

        async def request(client: Obstore) -> None:
            try:
                await self._put(client, key, data, if_absent=True)
            except Exception as error:
                status = answer_in(error).status
                if status == 409:  # the other PUT may still fail
                    raise ObjectStoreUnavailable(f"put {name}: it is being stored") from error
                if status not in (304, 412):
                    raise

        await self._store(name, request)

    async def _put(self, client: Obstore, key: str, data: Data, *, if_absent: bool = False) -> None:
        await self._obstore.put_async(
            client, key, data, mode="create" if if_absent else None, use_multipart=False
        )

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> Data:
        """Return a range of an object with one GetObject."""
        assert offset >= 0
        assert length is None or length > 0
        self.key_of(name)  # checks the name
        if length is not None and length > OBJECT_BYTES_MAX:
            raise ObjectCorrupt(f"get {name}: cannot read {length} bytes, more than a block has")
        return await self._find("get", name, lambda client: self._get(client, name, offset, length))

    async def _get(self, client: Obstore, name: str, offset: int, length: int | None) -> Data:
        key, ranges = self._prefix + name, self._ranges[offset == 0]

        async def whole() -> Data:
            found = await self._obstore.get_async(client, key)
            size = found.range[1]
            if size > OBJECT_BYTES_MAX:
                raise ObjectCorrupt(f"get {name}: it has {size} bytes, more than any block")
            return exact_range("get", name, memoryview(await found.bytes_async()), offset, length)

        async def part() -> Data:
            # A range beyond the end returns a whole object with one call of obstore, not two.
            wanted = length or OBJECT_BYTES_MAX + 1
            try:
                data = await self._obstore.get_range_async(client, key, start=offset, length=wanted)
            except self._obstore.exceptions.GenericError as error:
                if "NotPartial" in str(error):
                    ranges.refused()
                elif length is not None or answer_in(error).status != 416:
                    raise  # an empty object has no range
                return await whole()
            ranges.worked()
            if length is None and len(data) == wanted:
                return await whole()  # it refuses an object of this size
            if length is not None and len(data) != length:
                raise ObjectCorrupt(f"get {name}: {len(data)} of {length} bytes at {offset}")
            return memoryview(data)

        return await (part() if ranges.should_try() else whole())

    async def head(self, name: str) -> ObjectInfo:
        """Return an object's size and time."""
        key = self.key_of(name)
        found = await self._find("head", name, lambda client: self._head(client, key))
        return info_of(name, found)

    async def _head(self, client: Obstore, key: str) -> _Untyped:
        return await self._obstore.head_async(client, key)

    async def _find(
        self, operation: str, name: str, request: Callable[[Obstore], Awaitable[T]]
    ) -> T:
        """Send a request for an object that may be missing.

        Some servers deny access to a missing object if the key may list only a part of the bucket.
        """
        try:
            return await self._ask(operation, name, request)
        except ObjectStoreDenied as denied:
            try:
                page = await self.list(name, limit=1)
            except ObjectStoreUnavailable:
                raise
            except ObjectStoreError:
                raise denied from None
            if page.objects and page.objects[0].name == name:
                raise
            raise ObjectMissing(f"{operation} {name}: no such object") from denied

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return a page of object names."""
        check_prefix(prefix)
        assert 1 <= limit <= LIST_NAMES_MAX

        def request(client: Obstore) -> Awaitable[Page]:
            return self._listings.page(functools.partial(self._pages, client), prefix, after, limit)

        return await self._ask("list", prefix, request)

    async def _sends_listings(self, client: Obstore) -> bool:
        """Fetch a listing as if it were an object. Return False if the answer is something else."""
        try:
            found = await self._obstore.get_async(client, "")
        except self._obstore.exceptions.GenericError as error:
            if "MissingContentLength" not in str(error):
                raise
            return True  # AWS sends listings in chunks, which obstore cannot fetch in this way
        if found.range[1] > OBJECT_BYTES_MAX:
            return False
        return LISTING.search(bytes(await found.bytes_async())) is not None

    async def _pages(self, _: Obstore, prefix: str, after: str, /) -> AsyncIterator[_Untyped]:
        """Yield the rows of each answer."""
        async with self._opening:
            if self._http is None:
                self._http = await asyncio.to_thread(self._new_http)
            http = self._http
        from nokv.objects.s3.listings import list_page

        query = {"prefix": prefix, "start-after": after}
        while True:
            keys = await self._keys()
            rows, token = await list_page(http, self._url("objects"), self.region, keys, query)
            yield rows
            if not token:
                return
            query = {"prefix": prefix, "continuation-token": token}

    def _new_http(self) -> HttpClient:
        from nokv.objects.s3.presigned_client import HttpClient

        return HttpClient(self._url("objects"), self.settings.authorities())

    async def _keys(self) -> Keys:
        if keys := self.settings.recent_keys:
            return keys
        try:
            return await asyncio.to_thread(self.settings.keys)
        except ObjectStoreError as error:
            self._no_credentials = error
            raise LookupError("the credential provider failed") from error

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete objects with one DeleteObjects, or one by one if the server refuses that."""
        assert len(names) <= DELETE_NAMES_MAX
        keys = [self.key_of(name) for name in names]
        if not keys:
            return {}
        if self._bulk_deletion.should_try():
            try:
                await self._ask(
                    "delete",
                    f"{len(names)} objects",
                    lambda client: self._delete(client, keys),
                )
            except ObjectStoreUnavailable:
                raise
            except ObjectStoreError as error:
                # These are the clients' texts for errors inside an answer with status 200.
                if not re.search("failed for key|returned error response", error.message):
                    if await delete_each(names[:1], self._delete_one):
                        raise
                    self._bulk_deletion.refused()
            else:
                self._bulk_deletion.worked()
                return {}
        return await delete_each(names, self._delete_one)

    async def _delete(self, client: Obstore, keys: str | Sequence[str]) -> None:
        await self._obstore.delete_async(client, keys)

    async def _delete_one(self, name: str) -> None:
        key = self.key_of(name)
        await self._ask(
            "delete", name, lambda client: self._delete(client, key), use="single deletions"
        )

    # ------------------------------------------------------------ the bucket

    async def ensure_bucket(self) -> None:
        """Create the bucket if it does not exist, and check that its objects can be listed."""
        if await self._exists("ensure_bucket"):
            return
        try:
            await self._ask("ensure_bucket", self.bucket, self._create, use="buckets")
        except ObjectStoreError:  # another process may have been faster
            if not await self._exists("ensure_bucket"):
                raise

    async def find_region(self) -> str:
        """Return the region in which the bucket is, or would be created."""
        await self._exists("find_region")
        return self.region

    async def _exists(self, operation: str) -> bool:
        """Ask for a listing, because a key for one prefix may not ask for the bucket itself."""

        async def request(client: Obstore) -> bool:
            try:
                is_listing = await self._sends_listings(client)
            except Exception as error:
                if answer_in(error).code != "NoSuchBucket":
                    raise
                return False
            if not is_listing:
                message = f"{operation} {self.bucket}: the server's answer is not a listing"
                raise ObjectStoreError(message, hint="check the endpoint and the proxy")
            return True

        return await self._ask(operation, self.bucket, request, use="raw listings")

    @property
    def _needs_location(self) -> bool:
        return not self.endpoint and self.region != REGION_DEFAULT

    async def _create(self, client: Obstore) -> None:
        """Send CreateBucket: a PUT of the bucket's URL."""
        body = ""
        if self._needs_location:
            body = (
                '<CreateBucketConfiguration xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
                f"<LocationConstraint>{self.region}</LocationConstraint>"
                "</CreateBucketConfiguration>"
            )
        path = "" if BUCKET_MARK in self.endpoint else self.bucket
        try:
            await self._obstore.put_async(client, path, body.encode(), use_multipart=False)
        except Exception as error:
            if "ETag" not in str(error):  # obstore expects one, but only objects have it
                raise

    async def abort_stale(self, before_ns: int) -> int:  # noqa: ARG002 - the port's
        """Do nothing: an interrupted PutObject leaves nothing."""
        return 0

    async def close(self) -> None:
        """Close the connections."""
        self._clients = {}
        self._listings = Listings(self._prefix)
        http, self._http = self._http, None
        if http is not None:
            await http.close()

    def _url(self, use: Use) -> str:
        if use == "buckets":
            return server_url(self.bucket, self.endpoint, self.region)
        url = super()._url(use)
        if use == "raw listings":
            prefix = quote(self._prefix + BLOCKS_PREFIX, safe="")
            return f"{url}?list-type=2&max-keys=1&prefix={prefix}&delimiter="
        return url

    def key_of(self, name: str) -> str:
        """Return an object's key in the bucket."""
        return check_name(self._prefix + name)

    def url_of(self, name: str) -> str:
        """Return an object's URL. It is right after a request that the server accepted."""
        return f"{self._url('objects')}/{self.key_of(name)}"
