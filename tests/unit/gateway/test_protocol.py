"""Signatures, encodings and limits. A refused request changes nothing."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import time

import pytest
from botocore.auth import HmacV1QueryAuth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from tests.unit.gateway.calling import KEY, Signer, in_world

from nokv.errors import ConfigError
from nokv.gateway import app
from nokv.gateway.credentials import Credentials, load_key
from nokv.gateway.namespace import transfers
from nokv.gateway.operations import multipart
from nokv.gateway.protocol import messages, signatures
from nokv.gateway.protocol.errors import S3Error

DIGITS = b"123456789"
SUMS = {"crc32": "cbf43926", "crc32c": "e3069283", "crc64nvme": "ae8b14860a799888"}
SUMS |= {name: hashlib.new(name, DIGITS).hexdigest() for name in ("md5", "sha1", "sha256")}
SUMS = {name: base64.b64encode(bytes.fromhex(value)).decode() for name, value in SUMS.items()}


def chunked(s3, form):
    """Return a request for DIGITS in one of the forms of aws-chunked, and its body."""
    headers = {"x-amz-content-sha256": f"STREAMING-{form}", "x-amz-decoded-content-length": "9"}
    headers |= {"x-amz-trailer": "x-amz-checksum-crc32"} if "TRAILER" in form else {}
    request = s3.signed("PUT", "/b/a", headers | {"content-encoding": "aws-chunked"})
    signer, last = Signer(s3.keys, "s3", "us-east-1"), request.headers["authorization"][-64:]

    def sign(kind, *texts):
        nonlocal last
        lines = [f"AWS4-HMAC-SHA256-{kind}", request.context["timestamp"]]
        lines += [signer.credential_scope(request), last]
        lines += [hashlib.sha256(text.encode()).hexdigest() for text in texts]
        return (last := signer.signature("\n".join(lines), request))

    lines, is_signed = [], "HMAC" in form
    for chunk in ("12345", "6789", ""):
        lines += [f"{len(chunk)}" + f";chunk-signature={sign('PAYLOAD', '', chunk)}" * is_signed]
        lines += [chunk] * bool(chunk)
    if "TRAILER" in form:
        lines += [f"x-amz-checksum-crc32:{SUMS['crc32']}"]
        lines += ["x-amz-trailer-signature:" + sign("TRAILER", lines[-1] + "\n")] * is_signed
    return request, "\r\n".join([*lines, "", ""]).encode()


@pytest.mark.parametrize(
    "form",
    ["AWS4-HMAC-SHA256-PAYLOAD", "AWS4-HMAC-SHA256-PAYLOAD-TRAILER", "UNSIGNED-PAYLOAD-TRAILER"],
)
@in_world
async def test_a_chunked_body_counts_only_if_it_is_whole(s3, fs, form):
    request, body = chunked(s3, form)
    for n in range(0, len(body) - 7, len(body) // 25):
        for wrong in (body[:n], body[:n] + bytes([body[n] ^ 1]) + body[n + 1 :]):
            assert (await s3.send(request, wrong)).status in (400, 403), wrong
    assert not await fs.listdir("/b")
    for piece in (1, 7, 1000):
        assert (await s3.send(request, body, piece)).code == 200
        found = await s3("GET", "/b/a")
        assert (found.body, found.headers.get("content-encoding")) == (DIGITS, None)


@in_world
async def test_each_checksum_is_verified_and_kept(s3, fs):
    headers = {f"x-amz-checksum-{name}": value for name, value in SUMS.items()}
    headers["x-amz-content-sha256"] = hashlib.sha256(DIGITS).hexdigest()
    for name, value in (headers | {"content-md5": SUMS["md5"], "content-length": "9"}).items():
        assert (await s3("PUT", "/b/a", DIGITS, {name: value})).code == 200
        for wrong in (b"", DIGITS[:-1], DIGITS * 30_000):
            assert (await s3("PUT", "/b/a", wrong, {name: value})).status == 400
        found = await s3("GET", "/b/a", b"", {"x-amz-checksum-mode": "ENABLED"})
        assert found.body == DIGITS
        assert "checksum" not in name or found.headers[name] == value
    assert (await s3("PUT", "/b/a", bytes(4 << 20), {"content-md5": SUMS["md5"]})).status == 400
    assert await fs.read_bytes("/b/a") == DIGITS


@in_world
async def test_the_crc_of_an_object_follows_from_those_of_its_parts(s3, monkeypatch):
    monkeypatch.setattr(multipart, "PART_BYTES_MIN", 0)
    for name in ("crc32", "crc32c", "crc64nvme"):
        headers = {"x-amz-checksum-algorithm": name, "x-amz-checksum-type": "FULL_OBJECT"}
        for last, code in ((b"6780", "BadDigest"), (b"6789", 200)):
            upload, body = await s3.begin("/b/a", b"12345", last, b"", headers=headers)
            whole = {f"x-amz-checksum-{name}": SUMS[name]}
            assert (await s3("POST", "/b/a", body, whole, uploadId=upload)).code == code


@pytest.mark.parametrize("kind", ["header", "url", "version 2"])
@in_world
async def test_a_signature_covers_one_request_for_a_while(s3, fs, monkeypatch, kind):
    good = AWSRequest("PUT", "http://s3.test/b/a%20%2B")
    assert (await s3.send(good)).code == "AccessDenied"
    if kind == "header":
        good = s3.signed("PUT", "/b/a +")
    elif kind == "url":
        S3SigV4QueryAuth(s3.keys, "s3", "anywhere", 600).add_auth(good)
    else:
        HmacV1QueryAuth(s3.keys, 600).add_auth(good)
    headers = dict(good.headers)
    for wrong in (
        AWSRequest("DELETE", good.url, headers),
        AWSRequest("PUT", good.url.replace("/a", "/c"), headers),
        AWSRequest("PUT", good.url + "&uploadId=1", headers),
        AWSRequest("PUT", good.url + "&x-amz-copy-source=ro/f", headers),
        AWSRequest("PUT", good.url, headers | {"x-amz-copy-source": "ro/f"}),
    ):
        assert (await s3.send(wrong)).status == 403
    assert (await s3.send(good)).code == 200
    assert list(await fs.listdir("/b")) == ["a +"]
    monkeypatch.setattr(app, "verify", lambda *a: signatures.verify(*a[:2], time.time() + 1000))
    assert (await s3.send(good)).status == 403


@in_world
async def test_a_host_can_name_the_bucket(s3, fs):
    await s3("PUT", "/d/a", b"x", host="b.s3.test:7120")
    assert await s3.keys_of("/", host="b.s3.test") == ["d/a"]
    assert await fs.read_bytes("/b/d/a") == b"x"


@in_world
async def test_other_features_are_refused_and_change_nothing(s3, fs):
    await s3("PUT", "/b/a", b"kept")
    before = await fs.stat("/b/a")
    for name in ("retention", "acl", "policy", "renameObject", "partNumber", "unheard-of"):
        for request in ("PUT /b/a", "DELETE /b/a", "POST /b/a", "PUT /b", "DELETE /b"):
            assert (await s3(*request.split(), **{name: ""})).code == "NotImplemented"
    for name in ("server-side-encryption", "acl", "write-offset-bytes", "object-lock-mode"):
        assert (await s3("PUT", "/b/a", b"", {f"x-amz-{name}": "1"})).code == "NotImplemented"
    assert (await s3.send(*chunked(s3, "AWS4-ECDSA-P256-SHA256-PAYLOAD"))).code == "NotImplemented"
    assert (await s3("DELETE", "/b/a", versionId="7")).status == 400
    assert await fs.stat("/b/a") == before


@in_world
async def test_documents_and_headers_are_bounded_and_remain_text(s3, fs):
    etag = (await s3("PUT", "/b/a")).headers["etag"].strip('"')
    entity = b'<!DOCTYPE d [<!ENTITY e "a">]><Delete><Object><Key>&e;</Key></Object></Delete>'
    for body in (
        b"<",
        entity,
        b"<a>" * 70_000,
        b" " * (4 << 20),
        b'<?xml version="1.0" encoding="x"?>',
    ):
        assert (await s3("POST", "/b", body, delete="")).status == 400
    for size, code in ((9000, "MetadataTooLarge"), (40_000, "RequestHeaderSectionTooLarge")):
        assert (await s3("PUT", "/b/a", b"", {"x-amz-meta-a": "x" * size})).code == code
    assert (await s3("GET", "/b/a", response_expires="1\r\na: b")).status == 400
    assert (await s3("GET", "/b/</Message>\x01")).code == "NoSuchKey"
    plain = (await s3("GET", "/b/a")).headers.keys()
    for headers in ({"set-cookie": "a"}, {"expires": "1\r\na: b"}, 7):
        stored = json.dumps({"etag": etag, "headers": headers}).encode()
        await fs.setxattr("/b/a", "user.s3.properties", stored)
        assert (await s3("GET", "/b/a")).headers.keys() == plain


def test_credentials_work_only_with_their_key_file(tmp_path):
    path = tmp_path / "new" / "key"
    key = load_key(path)
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_bytes(b"\xef\xbb\xbf" + key + b"\r\n")
    access_key = Credentials(key).access_key_of("token")
    assert Credentials(load_key(path)).token_of(access_key) == "token"
    for wrong in (access_key, "", "é", "AKIA"):
        with pytest.raises(S3Error):
            Credentials(KEY).secret_of(wrong)
    path.write_bytes(b"short")
    with pytest.raises(ConfigError):
        load_key(path)


@pytest.mark.allow_logs("too many uploads")
@in_world
async def test_a_stalled_body_holds_up_only_large_ones_and_only_for_a_while(s3, monkeypatch):
    monkeypatch.setattr(transfers, "RECEIVING_PER_TOKEN_MAX", 1)
    monkeypatch.setattr(transfers, "TURN_S", 0.01)
    request, large, stall = s3.signed("PUT", "/b/a"), bytes(300_000), asyncio.Event()
    stalled = asyncio.create_task(s3.send(request, large, stall=stall))
    await stall.wait()
    assert [(await s3.send(request, body)).code for body in (large, b"x")] == ["SlowDown", 200]
    stalled.cancel()
    await asyncio.wait([stalled])
    monkeypatch.setattr(messages, "STALL_S", 0.01)
    assert (await s3.send(request, large, stall=stall)).code == "RequestTimeout"
    assert (await s3.send(request, large)).code == 200
