"""Copy objects and parts. Bytes move only between shards, or for a new checksum."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from nokv.client.inner import Origin, Range
from nokv.errors import PredicateFailed, ResultTooLarge
from nokv.gateway.namespace import copies, objects, uploads
from nokv.gateway.namespace.buckets import Bucket, names_of
from nokv.gateway.namespace.changes import Target
from nokv.gateway.namespace.objects import Object, Properties
from nokv.gateway.operations.call import BODY_BYTES_MAX, Call, check_version
from nokv.gateway.operations.reading import is_modified
from nokv.gateway.protocol import checksums
from nokv.gateway.protocol.documents import timestamp
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Response, decoded, xml
from nokv.gateway.protocol.payload import Contents
from nokv.types.shards import shard_of

SOURCE: Final = "x-amz-copy-source"


async def copy_object(call: Call) -> Response:
    """Answer CopyObject."""
    headers, (bucket, key) = call.request.headers, await _source(call)
    directive = headers.get("x-amz-metadata-directive", "COPY")
    algorithm = checksums.known(headers.get("x-amz-checksum-algorithm", ""))
    if directive not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", "x-amz-metadata-directive must be COPY or REPLACE")
    if f"{SOURCE}-range" in headers:
        raise S3Error("InvalidArgument", "only a part can be copied from a range")
    target = await call.target()
    if (bucket.name, key, directive, algorithm) == (target.bucket.name, target.key, "COPY", ""):
        raise S3Error("InvalidRequest", "a copy of an object to itself must replace its metadata")

    def describe(found: Object) -> Properties:
        kept = found.properties.headers if directive == "COPY" else call.stored_headers()
        return replace(found.properties, headers=kept, receipt="")

    return await _copy(call, bucket, key, target, algorithm, describe, "CopyObjectResult")


async def upload_part_copy(call: Call) -> Response:
    """Answer UploadPartCopy. If no bytes move, the ETag of the part is not their MD5."""
    request, number, (bucket, key) = call.request, call.part_number(), await _source(call)
    upload = await uploads.find(await call.bucket(), request.query["uploadId"], request.key)
    target, algorithm = await upload.target(number).plan(), upload.record.algorithm

    def describe(found: Object) -> Properties:
        span, etag = _span(call, found), found.properties.etag
        if span != (0, found.attr.size) or "-" in etag:
            etag = hashlib.blake2b(f"{etag} {span}".encode(), digest_size=16).hexdigest()
        return Properties(etag)

    return await _copy(call, bucket, key, target, algorithm, describe, "CopyPartResult")


async def _source(call: Call) -> tuple[Bucket, str]:
    path, _, version = call.request.headers[SOURCE].partition("?versionId=")
    check_version(version or None)
    name, _, key = decoded(path.encode("latin-1")).removeprefix("/").partition("/")
    if not key:
        raise S3Error("InvalidArgument", f"{SOURCE} must be BUCKET/KEY")
    await call.document()
    await call.check_owner("x-amz-source-expected-bucket-owner", name)
    source, target = await call.buckets.find(call.fs, name), await call.bucket()
    if source.name != target.name and not source.version:  # a move would delete the only copy
        here = await target.stat(names_of(call.request.key), follow=False)
        there = here and await source.stat(names_of(key), follow=False)
        if here and there and (here.view, here.inode) == (there.view, there.inode):
            raise S3Error("InvalidRequest", "the source and the target are the same file")
    return source, key


def _span(call: Call, found: Object) -> tuple[int, int]:
    header = call.request.headers.get(f"{SOURCE}-range")
    if header is None:
        return 0, found.attr.size
    given = re.fullmatch(r"bytes=([0-9]{1,19})-([0-9]{1,19})", header)
    if given is None or int(given[1]) > int(given[2]):
        raise S3Error("InvalidArgument", f"{SOURCE}-range must be bytes=FIRST-LAST")
    if int(given[2]) >= found.attr.size:
        raise S3Error("InvalidRange", f"the source has only {found.attr.size} bytes")
    return int(given[1]), int(given[2]) + 1


async def _copy(
    call: Call,
    bucket: Bucket,
    key: str,
    target: Target,
    algorithm: str,
    describe: Callable[[Object], Properties],
    result: str,
) -> Response:
    async def attempt(found: Object) -> tuple[Properties, int]:
        if not is_modified(found, call.request.headers, f"{SOURCE}-"):
            raise S3Error("PreconditionFailed", "a condition for the source does not hold")
        properties, (start, end) = describe(found), _span(call, found)
        wanted = algorithm or properties.checksum.algorithm
        is_near = found.body and shard_of(found.attr.view) == target.core.shard
        if is_near and wanted == properties.checksum.algorithm and not target.is_marker:
            origin = Origin(bucket.at(names_of(key)), bucket.version, found.attr)
            source = Range(origin, start, end - start)
            with suppress(ResultTooLarge):  # too many extents
                return properties, await copies.copy(target, source, properties)
        if end - start > BODY_BYTES_MAX:
            raise S3Error("InvalidRequest", f"copy more than {BODY_BYTES_MAX} bytes in parts")
        contents = Contents(call.transfers.read(found.body, start, end), end - start, wanted)
        return await call.transfers.write(target, contents, properties.headers)

    for _ in range(objects.TRIES):
        with suppress(PredicateFailed):  # the source was replaced
            async with objects.opened(bucket, key) as found:
                made, mtime_ns = await attempt(found)
            etag, checksum = f'"{made.etag}"', made.checksum.fields
            return xml(result, ETag=etag, LastModified=timestamp(mtime_ns), **checksum)
        await target.plan()
    raise objects.contended(key)
