"""Create, fill, list, complete and abort multipart uploads."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from nokv.gateway.namespace import objects, uploads
from nokv.gateway.namespace.objects import Properties
from nokv.gateway.namespace.uploads import Part, Upload
from nokv.gateway.operations.call import Call, owner
from nokv.gateway.protocol import checksums
from nokv.gateway.protocol.checksums import COMPOSITE, FULL, HEADER, Checksum
from nokv.gateway.protocol.documents import element, timestamp
from nokv.gateway.protocol.errors import S3Error
from nokv.gateway.protocol.messages import Response, number, xml

PART_BYTES_MIN: Final = 5 * 1024 * 1024
"""Of each part but the last, as in S3."""


class _Named(NamedTuple):
    """A part as CompleteMultipartUpload names it."""

    number: int
    etag: str
    checksums: dict[str, str]


async def _upload(call: Call) -> Upload:
    return await uploads.find(await call.bucket(), call.request.query["uploadId"], call.request.key)


def _users(call: Call) -> str:
    return owner(call.fs.core.caller.uid, "Initiator") + owner(call.fs.core.caller.uid)


async def create_multipart_upload(call: Call) -> Response:
    """Answer CreateMultipartUpload."""
    request, target = call.request, await call.target()
    algorithm = checksums.known(request.headers.get(f"{HEADER}algorithm", ""))
    kinds = [] if algorithm == "crc64nvme" else [COMPOSITE]
    if algorithm in checksums.CRCS:
        kinds.append(FULL)
    kind = request.headers.get(f"{HEADER}type", algorithm and kinds[0]).upper()
    if kind and not (algorithm and kind in kinds):
        raise S3Error("InvalidRequest", f"the checksum {algorithm!r} cannot have the type {kind}")
    if target.is_marker:
        raise S3Error("InvalidRequest", "a key that ends in '/' cannot have parts")
    await target.need_writable()
    made = await uploads.create(target, call.stored_headers(), algorithm, kind)
    response = xml(
        "InitiateMultipartUploadResult",
        Bucket=request.bucket,
        Key=request.key,
        UploadId=call.sealed(made),
    )
    if algorithm:
        response.headers |= {f"{HEADER}algorithm": algorithm.upper(), f"{HEADER}type": kind}
    return response


async def upload_part(call: Call) -> Response:
    """Answer UploadPart."""
    part, upload = call.part_number(), await _upload(call)
    payload = call.payload(wanted := upload.record.algorithm)
    if wanted not in ("", payload.algorithm):
        raise S3Error("InvalidRequest", f"the upload was created with the checksum {wanted}")
    made, _ = await call.transfers.write(await upload.target(part).plan(), payload, {})
    return Response(headers={"etag": f'"{made.etag}"', **made.checksum.headers})


async def abort_multipart_upload(call: Call) -> Response:
    """Answer AbortMultipartUpload."""
    await (await _upload(call)).abort()
    return Response(204)


async def complete_multipart_upload(call: Call) -> Response:
    """Answer CompleteMultipartUpload. A repetition succeeds as long as its object exists."""
    request = call.request
    expected = checksums.given_in(request.headers)
    request.headers.pop(HEADER + expected.algorithm, None)  # it is not that of the body
    named = [_named(one) for one in (await call.document()).findall("Part")]
    try:
        made = await _complete(call, named, expected)
    except S3Error:
        found = await objects.find(await call.bucket(), request.key)
        this = request.query["uploadId"], uploads.etag_of_parts([one.etag for one in named])
        if found is None or (found.properties.receipt, found.properties.etag) != this:
            await _upload(call)  # if the upload has ended meanwhile, that is the reason
            raise
        made = found.properties
    return xml(
        "CompleteMultipartUploadResult",
        Location=request.url,
        Bucket=request.bucket,
        Key=request.key,
        ETag=f'"{made.etag}"',
        ChecksumType=made.checksum.kind,
        **made.checksum.fields,
    )


def _named(part: Element) -> _Named:
    given = {one.tag: (one.text or "").strip() for one in part}
    if not given.keys() >= {"PartNumber", "ETag"}:
        raise S3Error("MalformedXML", "each part needs a PartNumber and an ETag")
    etag = given["ETag"].strip('"')
    sums = {name: value for name, value in given.items() if name.startswith("Checksum") and value}
    etag = etag if re.fullmatch(r"[0-9a-f]{32}", etag) else ""
    return _Named(number("PartNumber", given["PartNumber"]), etag, sums)


async def _complete(call: Call, named: list[_Named], expected: Checksum) -> Properties:
    upload, headers = await _upload(call), call.request.headers
    if not named:
        raise S3Error("MalformedXML", "name at least one part")
    if any(one.number >= following.number for one, following in pairwise(named)):
        raise S3Error("InvalidPartOrder", "the numbers of the parts must ascend")
    stored, parts = {one.number: one for one in await upload.parts()}, list[Part]()
    for one in named:
        part = stored.get(one.number)
        if not part or part.etag != one.etag or one.checksums not in ({}, part.checksum.fields):
            raise S3Error("InvalidPart", f"no part {one.number} has this ETag and checksum")
        parts.append(part)
    if any(part.attr.size < PART_BYTES_MIN for part in parts[:-1]):
        raise S3Error("EntityTooSmall", f"each part but the last needs {PART_BYTES_MIN} bytes")
    size = str(sum(part.attr.size for part in parts))
    if headers.get("x-amz-mp-object-size", size) != size:
        raise S3Error("InvalidRequest", f"the parts have {size} bytes, unlike x-amz-mp-object-size")
    checksum = _checksum(upload, parts, expected, headers.get(f"{HEADER}type", "").upper())
    return await upload.complete(await call.target(), parts, checksum)


def _checksum(upload: Upload, parts: list[Part], expected: Checksum, kind: str) -> Checksum:
    """Return the checksum of the whole object, after comparing it with the expected one."""
    algorithm = upload.record.algorithm or expected.algorithm
    if not algorithm:
        return Checksum()
    is_full = algorithm in checksums.CRCS and expected.kind == FULL
    usual = upload.record.checksum_kind or (FULL if is_full else COMPOSITE)
    if kind not in ("", usual) or any(part.checksum.algorithm != algorithm for part in parts):
        raise S3Error("InvalidRequest", "the upload was created with another kind of checksum")
    found = checksums.combined(algorithm, usual, [(p.checksum, p.attr.size) for p in parts])
    if expected.algorithm and expected not in (found, (algorithm, found.value.partition("-")[0])):
        raise S3Error("BadDigest", f"the object does not match its {expected.algorithm.upper()}")
    return found


async def list_parts(call: Call) -> Response:
    """Answer ListParts."""
    request, limit = call.request, call.request.limit("max-parts")
    after = number("part-number-marker", request.query.get("part-number-marker") or "0")
    upload = await _upload(call)
    found = await upload.parts(after, limit + 1)
    rows = [
        element(
            "Part",
            PartNumber=one.number,
            LastModified=timestamp(one.attr.mtime_ns),
            ETag=f'"{one.etag}"',
            Size=one.attr.size,
            **(one.checksum.fields if upload.record.algorithm else {}),
        )
        for one in found[:limit]
    ]
    return xml(
        "ListPartsResult",
        _users(call),
        *rows,
        Bucket=request.bucket,
        Key=request.key,
        UploadId=call.sealed(upload.id),
        StorageClass="STANDARD",
        ChecksumAlgorithm=upload.record.algorithm.upper() or None,
        ChecksumType=upload.record.checksum_kind or None,
        PartNumberMarker=after,
        NextPartNumberMarker=found[len(rows) - 1].number if rows else after,
        MaxParts=limit,
        IsTruncated=len(found) > limit,
    )


async def list_multipart_uploads(call: Call) -> Response:
    """Answer ListMultipartUploads, with those of the request's token."""
    query, limit, encode = call.request.query, call.request.limit("max-uploads"), call.key_encoder()
    prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
    after_key, after_id = query.get("key-marker", ""), query.get("upload-id-marker", "")
    bucket, rows = await call.bucket(), dict[tuple[str, str], str]()
    await bucket.need()
    async for one in uploads.unfinished(bucket):
        key = one.record.key
        if not key.startswith(prefix):
            continue
        if delimiter and delimiter in key[len(prefix) :]:
            common = key[: key.index(delimiter, len(prefix))] + delimiter
            rows[common, ""] = element("CommonPrefixes", Prefix=encode(common))
        else:
            rows[key, call.sealed(one.id)] = element(
                "Upload",
                _users(call),
                Key=encode(key),
                UploadId=call.sealed(one.id),
                StorageClass="STANDARD",
                Initiated=timestamp(uploads.begun_ns(one.id)),
                ChecksumAlgorithm=one.record.algorithm.upper() or None,
                ChecksumType=one.record.checksum_kind or None,
            )
    following = sorted(place for place in rows if place > (after_key, after_id or "~"))
    last_key, last_id = following[limit - 1] if 0 < limit < len(following) else ("", "")
    return xml(
        "ListMultipartUploadsResult",
        *(rows[place] for place in following[:limit]),
        Bucket=bucket.name,
        KeyMarker=encode(after_key),
        UploadIdMarker=after_id,
        NextKeyMarker=encode(last_key),
        NextUploadIdMarker=last_id,
        Prefix=encode(prefix),
        Delimiter=encode(delimiter) or None,
        EncodingType=query.get("encoding-type"),
        MaxUploads=limit,
        IsTruncated=bool(last_key),
    )
