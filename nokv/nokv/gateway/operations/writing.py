"""Put and delete objects."""

from __future__ import annotations

from typing import Final
from xml.etree.ElementTree import Element

from nokv.concurrency.tasks import in_parallel
from nokv.errors import NokvError
from nokv.gateway.namespace import changes
from nokv.gateway.operations.call import Call, check_version
from nokv.gateway.protocol.documents import element
from nokv.gateway.protocol.errors import S3Error, not_implemented, translated
from nokv.gateway.protocol.messages import Response, xml

DELETED_MAX: Final = 1000
PARALLEL: Final = 16


async def put_object(call: Call) -> Response:
    """Answer PutObject."""
    payload, headers = call.payload(), call.stored_headers()
    made, _ = await call.transfers.write(await call.target(), payload, headers)
    headers = {"etag": f'"{made.etag}"', "x-amz-object-size": str(payload.size)}
    return Response(headers=headers | made.checksum.headers)


async def delete_object(call: Call) -> Response:
    """Answer DeleteObject."""
    bucket, key = await call.bucket(), call.request.key
    await changes.delete(bucket, key, call.conditions)
    return Response(204)


async def delete_objects(call: Call) -> Response:
    """Answer DeleteObjects. Each key succeeds or fails alone."""
    bucket = await call.bucket()
    await bucket.need()
    asked = await call.document()
    keys = {one: one.findtext("Key", "") for one in asked.findall("Object")}
    if not 0 < len(keys) <= DELETED_MAX or not all(keys.values()):
        raise S3Error("MalformedXML", f"name 1 to {DELETED_MAX} keys")
    if others := {child.tag for one in keys for child in one} - {"Key", "VersionId", "ETag"}:
        raise not_implemented(f"the condition {min(others)}")
    rows = dict.fromkeys(keys, "")
    is_quiet = asked.findtext("Quiet", "").strip() == "true"

    async def delete(one: Element) -> None:
        try:
            check_version(version := one.findtext("VersionId"))
            await changes.delete(bucket, keys[one], changes.Conditions(one.findtext("ETag")))
        except (S3Error, NokvError) as cause:
            error = translated(cause)
            rows[one] = element("Error", Key=keys[one], Code=error.code, Message=str(error))
        else:
            rows[one] = "" if is_quiet else element("Deleted", Key=keys[one], VersionId=version)

    await in_parallel([one for one in keys if keys[one][-1] != "/"], delete, PARALLEL)
    for one in sorted(keys, key=keys.__getitem__, reverse=True):  # directories after their contents
        if keys[one][-1] == "/":
            await delete(one)
    return xml("DeleteResult", *rows.values())
