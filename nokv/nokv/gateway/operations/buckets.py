"""List, create, inspect and delete buckets."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from nokv.client.inner import change, join
from nokv.errors import (
    AlreadyExists,
    NotEmpty,
    NotFound,
    NotPermitted,
    PermissionDenied,
    PredicateFailed,
)
from nokv.gateway.namespace import directories, uploads
from nokv.gateway.namespace.buckets import MISSING, NAME
from nokv.gateway.operations.call import Call, owner
from nokv.gateway.protocol.documents import element, timestamp
from nokv.gateway.protocol.errors import S3Error, not_implemented
from nokv.gateway.protocol.messages import Response, xml
from nokv.types.commands import Atomic, Rmdir
from nokv.types.values import At, FileType

REGION: Final = "us-east-1"
"""The region that the gateway reports. It accepts signatures for any."""
BUCKETS_A_PAGE: Final = 10_000
_NEW_NAME: Final = re.compile(r"(?!.*(\.[.-]|-\.)|(\d+\.){3}\d+$)[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")


async def list_buckets(call: Call) -> Response:
    """Answer ListBuckets."""
    query, limit = call.request.query, call.request.limit("max-buckets", BUCKETS_A_PAGE) or 1
    prefix, after = query.get("prefix", ""), query.get("continuation-token", "")
    times: dict[str, int] = {}

    async def add(name: str) -> None:
        if name > after and name.startswith(prefix) and NAME.fullmatch(name):
            with suppress(PermissionDenied):
                if attr := await call.buckets.live(call.fs, name).directory():
                    times[name] = attr.atime_ns  # no read changes it

    with suppress(*MISSING):
        async for entry in call.fs.scandir(join(call.buckets.root)):
            if entry.file_type != FileType.REGULAR:
                await add(entry.name)
            if len(times) > limit:
                break
    for name in call.buckets.aliases:
        await add(name)
    names = sorted(times)[:limit]
    rows = (
        element("Bucket", Name=name, CreationDate=timestamp(times[name]), BucketRegion=REGION)
        for name in names
    )
    return xml(
        "ListAllMyBucketsResult",
        owner(call.fs.core.caller.uid),
        element("Buckets", *rows),
        ContinuationToken=names[-1] if len(times) > limit else None,
        Prefix=prefix or None,
    )


async def create_bucket(call: Call) -> Response:
    """Answer CreateBucket, with a new workspace."""
    bucket = await call.bucket()
    for one in await call.document():
        if one.tag != "LocationConstraint":
            raise not_implemented(f"{one.tag} of a bucket")
    try:
        if not await bucket.directory():
            if not _NEW_NAME.fullmatch(bucket.name):
                message = "a new bucket's name has 3 to 63 small letters, digits, dots and dashes"
                raise S3Error("InvalidBucketName", message)
            await call.fs.workspaces.create(join(bucket.root.path), 0o777 & ~bucket.umask)
            return Response(headers={"location": f"/{bucket.name}"})
    except AlreadyExists:
        if not await bucket.directory():
            raise S3Error("BucketAlreadyExists", f"a file has the name {bucket.name!r}") from None
    except NotFound, PermissionDenied:
        path = join(bucket.root.path).decode(errors="replace")
        message = (
            f"the token may not create {path}: run nokv workspace create {path}, or give the"
            " gateway a --root in the token's write scope"
        )
        raise S3Error("AccessDenied", message) from None
    raise S3Error("BucketAlreadyOwnedByYou", f"the bucket {bucket.name!r} exists")


async def delete_bucket(call: Call) -> Response:
    """Answer DeleteBucket. It also aborts the token's uploads to it."""
    bucket = await call.bucket()
    top = await bucket.need()
    if bucket.name in call.buckets.aliases:
        raise S3Error("AccessDenied", f"{bucket.name!r} is an alias, which the operator has set")
    op = Rmdir(At(path=call.buckets.root), bucket.name.encode())
    try:
        try:
            await change(bucket.core, bucket.options, op)
        except NotEmpty:  # so the token may remove it
            tree = await directories.hidden_tree(bucket, (), top) or ()
            try:
                first, when = await directories.clear(bucket, tree[:-1])
                await change(bucket.core, bucket.options, Atomic((*first, op)), when)
            except NotPermitted as error:
                raise S3Error("BucketNotEmpty", error.message) from None
    except NotEmpty, PredicateFailed:
        raise S3Error("BucketNotEmpty", f"the bucket {bucket.name!r} is not empty") from None
    except MISSING:
        await bucket.need()
        raise S3Error("AccessDenied", f"{bucket.name!r} is a symbolic link") from None
    async for upload in uploads.unfinished(bucket):
        with suppress(S3Error):
            await upload.abort()
    return Response(204)


async def head_bucket(call: Call) -> Response:
    """Answer HeadBucket."""
    await (await call.bucket()).need()
    return Response(headers={"x-amz-bucket-region": REGION})


async def get_bucket_location(call: Call) -> Response:
    """Answer GetBucketLocation. An empty location means REGION."""
    await head_bucket(call)
    return xml("LocationConstraint")


async def get_bucket_versioning(call: Call) -> Response:
    """Answer GetBucketVersioning: it was never turned on."""
    await head_bucket(call)
    return xml("VersioningConfiguration")
