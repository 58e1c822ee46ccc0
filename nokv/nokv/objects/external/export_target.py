"""Write plain objects below the prefix that an export fills.

obstore stores small objects, because it needs far less processor time. botocore sends all other
requests: obstore cannot name a folder marker, repeat a single part, or find an interrupted upload.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import mimetypes
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.concurrency.tasks import all_or_none
from nokv.concurrency.threads import Threads
from nokv.errors import ObjectMissing, ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import Data
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.retry import Retries, RetryPolicy
from nokv.objects.s3.boto_client import BotoClient, Untyped, typed_errors
from nokv.objects.s3.obstore_client import S3Client
from nokv.objects.s3.settings import AwsSettings, checksum_algorithm
from nokv.types.limits import BLOCK_BYTES
from nokv.types.sources import Source

if TYPE_CHECKING:
    from obstore.store import S3Store as Obstore

PART_BYTES: Final = 2 * BLOCK_BYTES
"""Larger objects are stored in parts of at least this size."""
PARTS_MAX: Final = 10_000
TARGET_BYTES_MAX: Final = 5 * 1024**4
"""The largest object that S3 servers commonly accept."""

MARK: Final = "nokv-export"
"""The user metadata of an object that names the run which wrote it."""
CONTENT_MARK: Final = "nokv-content"
"""Its further metadata: a digest of its prefix and key, and its content as in the manifest."""

ATTEMPTS: Final = 8
ABORT_S: Final = 5.0
"""How long a failed upload waits for its parts, and for its abort. The next run repeats that."""


ReadBlock = Callable[[int], Coroutine[None, None, Data]]


class Head(NamedTuple):
    """The properties of an object."""

    size: int
    etag: str
    run: str
    """The run that wrote it; empty if none did."""
    content: str
    """Identifies its bytes; empty unless an export to this prefix wrote it under this key."""


def part_bytes(size: int) -> int:
    """Return the size of an object's parts, a multiple of BLOCK_BYTES."""
    return max(PART_BYTES, -(-size // (PARTS_MAX * BLOCK_BYTES)) * BLOCK_BYTES)


def content_type(key: str) -> str:
    """Return the media type that a key's extension stands for."""
    kind, packing = mimetypes.guess_type(f"/{key}", strict=False)
    if packing:  # with a Content-Encoding instead, readers would get other bytes than the file's
        kind = "application/gzip" if packing == "gzip" else None
    return kind or "application/octet-stream"


class _Blocks(io.IOBase):
    """Consecutive blocks as a file for botocore. Joining them would double the processor time."""

    def __init__(self, blocks: list[Data]) -> None:
        self._blocks = blocks
        self._position = 0

    def close(self) -> None:
        self._blocks.clear()  # cycles of botocore's objects would retain them
        super().close()

    def checksum(self) -> dict[str, str]:
        """Return the argument with the checksum of the bytes, if the settings ask for one."""
        if not checksum_algorithm():
            return {}
        # With SHA-256 of parts, Garage reports a checksum that its readers refuse.
        digest = hashlib.md5(usedforsecurity=False)
        for block in self._blocks:
            digest.update(block)
        return {"ContentMD5": base64.b64encode(digest.digest()).decode()}

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, sum(map(len, self._blocks)))[whence]
        return self._position

    def read(self, size: int = BLOCK_BYTES) -> Data:
        index, start = divmod(self._position, BLOCK_BYTES)
        if index >= len(self._blocks):
            return b""
        data = memoryview(self._blocks[index])[start : start + size]
        self._position += len(data)
        return data


class TargetBucket(S3Client):
    """A prefix to write to. Keys are relative to it, and all methods raise ObjectStoreError.

    Create it in a thread, because it reads the AWS settings.

    Args:
        target: where it is, with the bucket's region.
        settings: those of its profile.
        run: the mark of the objects that it writes.
        policy: limits the retries of `put`.
        parallel: maximum number of botocore's requests in flight.
        kms_key: the key with which the server encrypts the objects.
    """

    def __init__(
        self,
        target: Source,
        settings: AwsSettings,
        run: str,
        policy: RetryPolicy,
        parallel: int,
        kms_key: str,
    ) -> None:
        super().__init__(target.bucket, target.endpoint, target.region, target.profile)
        self._place = target.place
        self.settings, self.kms_key, self._run = settings, kms_key, run
        self._retries = Retries(policy)
        self._threads = Threads(parallel, "nokv-export")
        self._boto = BotoClient(target, settings, ATTEMPTS, parallel, kms_key)

    def close(self) -> None:
        """Close the connections, and end the threads after their present requests."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._boto.close()
        self._clients = {}

    def url_of(self, key: str) -> str:
        """Return the `s3://` URL of an object."""
        return f"{self._place.url}/{key}"

    def _owner(self, key: str) -> str:
        """Return the start of CONTENT_MARK. It does not fit a copy, or another export."""
        return hashlib.sha256(f"{self._place.url}\0{key}".encode()).hexdigest()[:16]

    def _marks(self, key: str, content: str) -> dict[str, str]:
        return {MARK: self._run, CONTENT_MARK: self._owner(key) + content}

    async def put(self, key: str, data: bytes, content: str = "") -> str:
        """Store an object or a folder marker with one request, and return its ETag."""
        if key.endswith("/"):
            return _etag((await self._call("put_object", key, **_Blocks([]).checksum()))["ETag"])

        attributes = self._marks(key, content) | {"Content-Type": content_type(key)}

        async def request(client: Obstore) -> str:
            stored = await self._obstore.put_async(
                client, self._place.key_of(key), data, attributes=attributes, use_multipart=False
            )
            return _etag(stored["e_tag"])

        url = self.url_of(key)
        put = partial(self._ask, "put", url, request)
        return await self._retries.run("put", url, put, min(len(data), BLOCK_BYTES))

    async def put_parts(
        self,
        key: str,
        size: int,
        content: str,
        read: ReadBlock,
        budget: ByteBudget,
        progress: Callable[[int], None],
    ) -> str:
        """Store an object in parallel parts, and return its ETag.

        `read` returns the block at an offset. A part that exceeds `budget` is sent alone.
        """
        created = await self._call(
            "create_multipart_upload",
            key,
            Metadata=self._marks(key, content),
            ContentType=content_type(key),
        )
        call = partial(self._call, key=key, UploadId=created["UploadId"])
        step = part_bytes(size)
        offsets, share = enumerate(range(0, size, step), 1), min(step, budget.limit_bytes)
        etags: dict[int, str] = {}

        async def send(number: int, start: int, end: int) -> None:
            async with all_or_none() as reads:
                blocks = [reads.create_task(read(at)) for at in range(start, end, BLOCK_BYTES)]
            with _Blocks([block.result() for block in blocks]) as body:
                checksum = await asyncio.to_thread(body.checksum)
                reply = await call("upload_part", PartNumber=number, Body=body, **checksum)
            etags[number] = reply["ETag"]
            progress(end - start)

        async def worker() -> None:
            for number, start in offsets:
                async with budget.hold(share):
                    await send(number, start, min(start + step, size))

        try:
            async with all_or_none() as tasks:
                for _ in range(min(-(-size // step), budget.limit_bytes // share)):
                    tasks.create_task(worker())
            parts = [{"PartNumber": number, "ETag": etags[number]} for number in sorted(etags)]
            done = await call("complete_multipart_upload", MultipartUpload={"Parts": parts})
        except BaseException:
            with suppress(OSError):
                await asyncio.wait_for(call("abort_multipart_upload"), ABORT_S)
            raise
        if etag := _etag(done.get("ETag")):
            return etag
        found = await self.head(key)  # some versions of Ceph answer with an empty ETag
        return found.etag if found and found.run == self._run else ""

    async def abort(self, key: str) -> None:
        """Abort the unfinished uploads to a key, if the server and the credentials allow it."""
        try:
            whole = self._place.key_of(key)
            found = await self._call("list_multipart_uploads", key, "Prefix")
            for upload in found.get("Uploads", ()):
                if upload["Key"] == whole:
                    await self._call("abort_multipart_upload", key, UploadId=upload["UploadId"])
        except ObjectStoreUnavailable:
            raise
        except ObjectStoreError:
            pass

    async def get(self, key: str) -> bytes:
        """Return a whole object."""
        data: bytes = (await self._call("get_object", key))["Body"]
        return data

    async def head(self, key: str) -> Head | None:
        """Return an object's properties; None if it does not exist, or may not be read."""
        try:
            found = await self._call("head_object", key)
        except ObjectMissing, ObjectStoreDenied:  # narrow credentials get 403 for a missing one
            return None
        marks = {name.lower(): value for name, value in found.get("Metadata", {}).items()}
        size, etag = found.get("ContentLength", 0), _etag(found.get("ETag"))
        content = marks.get(CONTENT_MARK, "").partition(self._owner(key))[2]
        return Head(size, etag, marks.get(MARK, ""), content)

    async def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        with suppress(ObjectMissing):
            await self._call("delete_object", key)

    async def _call(self, method: str, key: str, field: str = "Key", **more: object) -> Untyped:
        """Send a request of botocore in a thread. `field` is the argument that takes the key."""
        arguments = {field: self._place.key_of(key), **more}
        operation, url = method.partition("_")[0], self.url_of(key)

        def request() -> Untyped:
            with typed_errors(operation, url, self.bucket):
                reply = self._boto.call(method, operation, url, **arguments)
                return reply | {"Body": reply["Body"].read()} if "Body" in reply else reply

        sent = self._threads.submit(request)
        try:
            return await asyncio.wrap_future(sent)
        except asyncio.CancelledError:
            with suppress(OSError):  # a part that arrives after the abort would remain
                await asyncio.wait_for(asyncio.wrap_future(sent), ABORT_S)
            raise


def _etag(text: str | None) -> str:
    return (text or "").strip('"')
