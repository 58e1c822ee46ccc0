"""The three operations that list the keys of a bucket."""

from __future__ import annotations

from functools import cache

from nokv.gateway.namespace.listing import list_keys
from nokv.gateway.namespace.objects import EMPTY_ETAG, etag_of
from nokv.gateway.operations.call import Call, owner
from nokv.gateway.protocol.documents import element, escaped, fields, timestamp
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Response, xml


async def list_objects(call: Call) -> Response:
    """Answer ListObjects."""
    after, encode = call.request.query.get("marker", ""), call.key_encoder()
    head, rows, last = await _page(call, after)
    more = fields(Marker=encode(after), NextMarker=last and encode(last))
    return xml("ListBucketResult", head, more, *rows)


async def list_objects_v2(call: Call) -> Response:
    """Answer ListObjectsV2. The continuation token is the last key in hex."""
    query = call.request.query
    token, start = query.get("continuation-token"), query.get("start-after")
    try:
        after = bytes.fromhex(token).decode() if token else start or ""
    except ValueError:
        raise S3Error("InvalidArgument", "the continuation token is not valid") from None
    head, rows, last = await _page(call, after, with_owner=query.get("fetch-owner") == "true")
    more = fields(
        KeyCount=len(rows),
        ContinuationToken=token,
        NextContinuationToken=last and last.encode().hex(),
        StartAfter=start and call.key_encoder()(start),
    )
    return xml("ListBucketResult", head, more, *rows)


async def list_object_versions(call: Call) -> Response:
    """Answer ListObjectVersions, as S3 does for a bucket without versioning."""
    after, encode = call.request.query.get("key-marker", ""), call.key_encoder()
    head, rows, last = await _page(call, after, "Version", fields(VersionId="null", IsLatest=True))
    more = fields(
        KeyMarker=encode(after),
        VersionIdMarker="",
        NextKeyMarker=last and encode(last),
        NextVersionIdMarker=last and "null",
    )
    return xml("ListVersionsResult", head, more, *rows)


async def _page(
    call: Call, after: str, tag: str = "Contents", extra: str = "", *, with_owner: bool = True
) -> tuple[str, list[str], str | None]:
    """Return the common elements of a listing, its rows, and the last key if more follow."""
    query, limit, encode = call.request.query, call.request.limit("max-keys"), call.key_encoder()
    prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
    found = await list_keys(await call.bucket(), prefix, delimiter, after, limit and limit + 1)
    page, time_of, owner_of = found[:limit], cache(timestamp), cache(owner)
    rows = [
        f"<{tag}><Key>{escaped(encode(key))}</Key>{extra}"
        f"<LastModified>{time_of(modified_ns // 10**9 * 10**9)}</LastModified>"
        f"<ETag>&quot;{EMPTY_ETAG if key[-1] == '/' else etag_of(attr)}&quot;</ETag>"
        f"<Size>{attr.size}</Size>{owner_of(attr.uid) if with_owner else ''}"
        f"<StorageClass>STANDARD</StorageClass></{tag}>"
        for key, attr, modified_ns, _ in page
        if attr is not None
    ]
    rows += (element("CommonPrefixes", Prefix=encode(one.key)) for one in page if one.attr is None)
    head = fields(
        Name=call.request.bucket,
        Prefix=encode(prefix),
        Delimiter=encode(delimiter) or None,
        MaxKeys=limit,
        EncodingType=query.get("encoding-type"),
        IsTruncated=len(found) > limit,
    )
    return head, rows, page[-1].key if len(found) > limit else None
