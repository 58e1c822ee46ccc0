"""obstore, botocore and aiohttp follow the same settings. Also the odd buckets of imports."""

from __future__ import annotations

import asyncio
import base64
import gzip
import hashlib
from contextlib import closing
from pathlib import Path

import pytest
from tests.unit.objects.s3_mock import Answer, Authority, Request, error, refuse, s3_mock

from nokv.errors import ImportedObjectChanged, ObjectStoreDenied, ObjectUnreadable
from nokv.objects.external.export_target import TargetBucket
from nokv.objects.external.import_source import SourceBucket
from nokv.objects.external.listing import Lister
from nokv.objects.memory_budget import ByteBudget
from nokv.objects.presign import Presigner
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.objects.s3.boto_client import BotoClient
from nokv.objects.s3.presigned_client import HttpClient
from nokv.objects.s3.settings import AwsSettings, proxy_for
from nokv.objects.stores.s3 import S3Store
from nokv.types.sources import ForeignObject, Source

pytestmark = pytest.mark.more

SSE = "x-amz-server-side-encryption"


def multipart(request: Request) -> Answer | None:
    is_post = request.operation == "DeleteObjects"
    return Answer(200, b"<R><UploadId>1</UploadId><ETag>e</ETag></R>") if is_post else None


def target(url: str, kms_key: str = "") -> closing[TargetBucket]:
    place = Source(url, "bucket", "")
    return closing(TargetBucket(place, AwsSettings(), "run", RetryPolicy(), 1, kms_key))


async def put_parts(bucket: TargetBucket) -> None:
    async def read(_: int) -> bytes:
        return b"part"

    await bucket.put_parts("large", 4, "", read, ByteBudget(4), lambda _: None)


async def use_all(url: str, kms_key: str = "") -> None:
    """Store objects with each client."""
    with target(url, kms_key) as bucket:
        await bucket.put("small", b"1")
        await bucket.put("folder/", b"")
        await put_parts(bucket)
    store = S3Store("bucket", endpoint=url, region="us-east-1")
    store.kms_key = kms_key
    presigner = Presigner(store, 60)
    await presigner.refresh()
    http = HttpClient(url, presigner.authorities)
    assert (await http.send("PUT", *presigner.put("signed", 1), b"1")).status == 200
    await http.close()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("trusted", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_a_bundle_with_comments_extends_the_system_s_authorities(
    trusted: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    made = {}
    for name, start in ("AWS_CA_BUNDLE", "\ufeff# Autorité\r\n"), ("SSL_CERT_FILE", ""):
        (tmp_path / name).mkdir()
        made[name] = one = Authority(tmp_path / name)
        one.file.write_bytes(start.encode() + one.file.read_bytes().replace(b"\n", b"\r\n"))
        monkeypatch.setenv(name, str(one.file))
    with s3_mock(multipart, tls=made[trusted].tls()) as server:
        asyncio.run(use_all(server.url))
    with (
        s3_mock(tls=made[trusted].tls("other.invalid")) as server,
        pytest.raises(ObjectStoreDenied),
    ):
        BotoClient(Source(server.url, "bucket", ""), AwsSettings(), 1).call(
            "list_objects_v2", "", ""
        )


@pytest.mark.parametrize("exceptions", ["a.invalid", "a.invalid, 127.0.0.0/8", "*"])
def test_all_clients_choose_the_same_proxy(
    exceptions: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with s3_mock(multipart) as server, s3_mock(multipart) as proxy:
        monkeypatch.setenv("ALL_PROXY", proxy.url)
        monkeypatch.setenv("NO_PROXY", exceptions)
        asyncio.run(use_all(server.url))
        assert (server if exceptions == "a.invalid" else proxy).seen == []
    assert not proxy_for("https://b.a.invalid")
    assert bool(proxy_for("https://ba.invalid")) == (exceptions != "*")


@pytest.mark.parametrize("kms_key", ["", "given"])
def test_all_clients_send_encryption_checksums_and_payer(
    kms_key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "AES256" if kms_key else "aws:kms")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "variable")
    monkeypatch.setenv("AWS_SSE_BUCKET_KEY_ENABLED", "1")
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "SHA256")
    monkeypatch.setenv("AWS_REQUEST_PAYER", "requester")
    with s3_mock(multipart) as server:
        asyncio.run(use_all(server.url, kms_key))
    for request in server.seen:
        headers = request.headers
        assert headers["x-amz-request-payer"] == "requester"
        found = [headers[name] for name in sorted(headers) if name.startswith(SSE)]
        wanted = ["aws:kms", kms_key or "variable", "true"]
        assert found == ([] if "uploadId" in request.query else wanted)
        if request.operation == "PutObject" and request.key != "signed":
            is_small = request.key == "small"
            name, kind = ("x-amz-checksum-sha256", "sha256") if is_small else ("content-md5", "md5")
            assert base64.b64decode(headers[name]) == hashlib.new(kind, request.body).digest()


def test_a_customer_s_key_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "sse-c")
    with s3_mock() as server, pytest.raises(ObjectStoreDenied, match="sse-c"):
        asyncio.run(S3Store("bucket", endpoint=server.url).put("a", b""))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("where", "code", "refusals"),
    [
        ("profile", "InvalidAccessKeyId", 3),
        ("profile", "ExpiredToken", 1),
        ("file", "SignatureDoesNotMatch", 3),
        ("folder", "AccessDenied", 1),
    ],
)
def test_a_key_that_is_replaced_late_loses_no_request(
    where: str, code: str, refusals: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Each key serves one request. Its file is empty until the new key arrives."""
    file = tmp_path / "AWS_ACCESS_KEY_ID"
    text = "[default]\r\nAWS_ACCESS_KEY_ID={}\r\nAWS_SECRET_ACCESS_KEY=s\r\n"
    if where == "profile":
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    else:
        monkeypatch.setenv("NOKV_BUCKET_KEYS", str(file if where == "file" else tmp_path))
    if where == "folder":
        text = "{}\n"
        (tmp_path / "AWS_SECRET_ACCESS_KEY").write_text("s")
    valid = refused = 0

    def rotate(request: Request) -> Answer | None:
        nonlocal valid, refused
        if f"Credential={valid}/" in request.headers["authorization"]:
            valid, refused = valid + 1, 0
            return None
        refused += 1
        file.write_text(text.format(valid) if refused >= refusals else "")
        return error(403, code)

    async def run() -> None:
        file.write_text(text.format(valid))
        store = RetryingStore(S3Store("bucket", endpoint=server.url), RetryPolicy(backoff_s=0))
        await store.put("a", b"1")
        await store.put("b", b"2")
        assert await store.get("a") == b"1"
        file.write_text(text.format(valid))
        with target(server.url) as bucket:
            await put_parts(bucket)

    monkeypatch.setattr("nokv.objects.s3.boto_client.PAUSE_S", 0)
    with s3_mock(rotate, multipart) as server:
        asyncio.run(run())
    assert server.buckets["bucket"] == {"a": b"1", "b": b"2", "large": b"part"}


# ---------------------------------------------------------------- odd sources

PLAIN = bytes(range(200)) * 9
PACKED = gzip.compress(PLAIN)
FOUND = ForeignObject(0, "a", len(PACKED), "etag", "")


@pytest.mark.parametrize(
    "odd",
    ["Content-Disposition", "x-amz-meta-name", "Cache-Control", "gzip", "gzip without ranges"],
)
def test_the_stored_bytes_of_an_odd_object_are_read(odd: str) -> None:
    def serve(request: Request) -> Answer:
        headers = {"ETag": '"etag"', "Last-Modified": "Sat, 21 Nov 2026 02:05:44 GMT"}
        assert "accept-encoding" not in request.headers["authorization"]
        if "gzip" not in odd:
            headers[odd] = "Å résumé".encode().decode("latin-1")
        elif request.headers.get("accept-encoding") == "gzip":
            headers["Content-Encoding"] = "gzip"
        else:
            return Answer(200, PLAIN, headers | {"Connection": "close"})
        if "range" not in request.headers or "without" in odd:
            return Answer(200, PACKED, headers)
        return Answer(206, PACKED[5:15], headers | {"Content-Range": f"bytes 5-14/{len(PACKED)}"})

    async def run() -> None:
        bucket = SourceBucket(Source(server.url, "my_bucket", ""))
        assert await bucket.get(FOUND, 0, len(PACKED)) == PACKED
        assert await bucket.get(FOUND, 5, 10) == PACKED[5:15]
        with pytest.raises(ImportedObjectChanged):
            await bucket.get(ForeignObject(0, "a", len(PACKED), "other", ""), 5, 10)

    with s3_mock(serve) as server:
        asyncio.run(run())


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (403, "InvalidObjectState", ObjectUnreadable),
        (403, "AccessDenied", ObjectUnreadable),
        (400, "InvalidRequest", ObjectUnreadable),
        (400, "KMS.DisabledException", ObjectUnreadable),
        (403, "InvalidAccessKeyId", ObjectStoreDenied),
    ],
)
def test_a_refusal_concerns_one_object_or_all(status: int, code: str, kind: type) -> None:
    with (
        s3_mock(refuse("GetObject", status, code)) as server,
        pytest.raises(ObjectStoreDenied) as caught,
    ):
        asyncio.run(SourceBucket(Source(server.url, "bucket", "")).get(FOUND, 0, 1))
    assert caught.type is kind


def test_versions_without_ids_are_listed_plainly() -> None:
    def google(request: Request) -> Answer | None:
        if "versioning" in request.query:
            return Answer(200, b"<V><Status>Enabled</Status></V>")
        row = b"<Version><Key>a</Key><Generation>7</Generation><IsLatest>true</IsLatest></Version>"
        page = b"<L><NextMarker>a</NextMarker><IsTruncated>true</IsTruncated>%b</L>" % row
        return Answer(200, page) if "versions" in request.query else None

    with s3_mock(google) as server:
        server.buckets["my_bucket"] = {"a": b"", "b": b""}
        (page,) = Lister(Source(server.url, "my_bucket", "")).pages()
    assert [one.key for one in page] == ["a", "b"]
