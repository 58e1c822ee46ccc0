"""Sign ListObjectsV2 and parse its answer. obstore takes any document for an empty listing."""

from __future__ import annotations

from datetime import datetime
from http.client import responses
from urllib.parse import quote, urlencode
from xml.etree import ElementTree as ET

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from yarl import URL

from nokv.errors import ObjectStoreUnavailable
from nokv.objects.s3.errors import Refused, parse_answer, tls_error
from nokv.objects.s3.presigned_client import HttpClient
from nokv.objects.s3.settings import Keys, payer_headers

Row = dict[str, object]


async def list_page(
    http: HttpClient, url: str, region: str, keys: Keys, query: dict[str, str]
) -> tuple[list[Row], str]:
    """Return the objects of one page, and the token of the next one, if there is one.

    Raises:
        Refused: the server has refused the request.
        ObjectStoreError: there is no answer, or it is not a listing.
    """
    where, given = f"list {query['prefix']}", {name: one for name, one in query.items() if one}
    bucket = URL(url)  # botocore must sign the host and the path that the server receives
    url = f"{bucket.origin()}{bucket.raw_path}?"
    url += urlencode({"list-type": "2", **given}, quote_via=quote)
    request = AWSRequest("GET", url, payer_headers())
    S3SigV4Auth(keys, "s3", region).add_auth(request)
    try:
        status, headers, body = await http.send("GET", url, dict(request.headers), unsized=True)
    except OSError as error:
        raise tls_error(where, str(error)) or ObjectStoreUnavailable(f"{where}: {error}") from None
    if status != 200:
        answer = parse_answer(status, responses.get(status, ""), str(body, errors="replace"))
        moved = answer.region or headers.get("x-amz-bucket-region", "")
        raise Refused(answer._replace(region=moved))
    try:
        return _parse(bytes(body))
    except ET.ParseError, LookupError, ValueError:
        raise ObjectStoreUnavailable(f"{where}: the server's answer is not a listing") from None


def _parse(body: bytes) -> tuple[list[Row], str]:
    root = ET.fromstring(body.lstrip())  # noqa: S314 - expat limits entities, and fetches nothing
    top = _fields(root)
    token = top.get("NextContinuationToken", "")
    if not _name(root).startswith("List") or (top.get("IsTruncated") == "true" and not token):
        raise ValueError(root.tag)
    return [
        {
            "path": one["Key"],
            "size": int(one["Size"]),
            "last_modified": datetime.fromisoformat(one["LastModified"]).astimezone(),
        }
        for one in map(_fields, root.iterfind("{*}Contents"))
    ], token


def _name(element: ET.Element) -> str:
    return element.tag.rpartition("}")[2]


def _fields(element: ET.Element) -> dict[str, str]:
    return {_name(one): one.text or "" for one in element}
