"""Answer the requests for the attributes, the ACL and the tags of an object."""

from __future__ import annotations

from email.utils import formatdate
from typing import Final

from nokv.gateway.namespace import objects
from nokv.gateway.operations.call import Call, owner
from nokv.gateway.operations.reading import is_modified
from nokv.gateway.protocol.documents import element, fields
from nokv.gateway.protocol.errors import S3Error, not_implemented
from nokv.gateway.protocol.messages import Response, xml

_USER: Final = 'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser"'


async def get_object_attributes(call: Call) -> Response:
    """Answer GetObjectAttributes. Of the parts, it reports only their number."""
    found, headers = await objects.need(await call.bucket(), call.request.key), call.request.headers
    checksum, count = found.properties.checksum, sum(n for _, n in found.properties.parts)
    sums = {name: value.partition("-")[0] for name, value in checksum.fields.items()}
    known = {
        "ETag": fields(ETag=found.properties.etag),
        "Checksum": element("Checksum", **sums, ChecksumType=checksum.kind) if sums else "",
        "ObjectParts": element("ObjectParts", PartsCount=count) if count else "",
        "StorageClass": fields(StorageClass="STANDARD"),
        "ObjectSize": fields(ObjectSize=found.attr.size),
    }
    wanted = {one.strip() for one in headers.get("x-amz-object-attributes", "").split(",")}
    if not wanted <= known.keys():
        raise S3Error("InvalidArgument", f"x-amz-object-attributes must list: {', '.join(known)}")
    rows = (text for name, text in known.items() if name in wanted)
    response = (
        xml("GetObjectAttributesResponse", *rows) if is_modified(found, headers) else Response(304)
    )
    response.headers["last-modified"] = formatdate(found.modified_ns // 10**9, usegmt=True)
    return response


async def get_object_acl(call: Call) -> Response:
    """Answer GetObjectAcl as for the ACL `private`. It does not show the rights of the file."""
    uid = (await objects.need(await call.bucket(), call.request.key)).attr.uid
    grantee = f"<Grantee {_USER}>{fields(ID=uid, DisplayName=uid)}</Grantee>"
    grant = element("Grant", grantee, fields(Permission="FULL_CONTROL"))
    return xml("AccessControlPolicy", owner(uid), element("AccessControlList", grant))


async def get_object_tagging(call: Call) -> Response:
    """Answer GetObjectTagging, which the AWS CLI sends before a large copy. No object has tags."""
    await objects.need(await call.bucket(), call.request.key)
    return xml("Tagging", element("TagSet"))


async def put_object_tagging(call: Call) -> Response:
    """Answer PutObjectTagging with an empty set."""
    tags = (await call.document()).find("TagSet")
    if tags is None:
        raise S3Error("MalformedXML", "the body needs a TagSet")
    if len(tags):
        raise not_implemented("tags")
    await get_object_tagging(call)
    return Response()


async def delete_object_tagging(call: Call) -> Response:
    """Answer DeleteObjectTagging."""
    await get_object_tagging(call)
    return Response(204)
