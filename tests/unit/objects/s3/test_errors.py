"""Errors of the S3 store name the cause and the way out."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.objects.s3_mock import Answer, refuse, s3_mock

from nokv.errors import (
    InvalidArgument,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreFull,
    ObjectStoreUnavailable,
)
from nokv.objects.stores.open import open_s3

pytestmark = pytest.mark.usefixtures("s3_client")


def get_from(endpoint: str) -> ObjectStoreError:
    """Return the error of a GET."""

    async def main() -> ObjectStoreError:
        store = open_s3("bucket", endpoint=endpoint)
        with pytest.raises(ObjectStoreError) as caught:
            await store.get("x")
        await store.close()
        return caught.value

    return asyncio.run(main())


EVERYTHING = "GetObject ListObjectsV2"


@pytest.mark.parametrize(
    ("status", "code", "message", "kind", "hint"),
    [
        (403, "SignatureDoesNotMatch", "Check your secret", ObjectStoreDenied, "credentials"),
        (403, "InvalidAccessKeyId", "No such key id", ObjectStoreDenied, "credentials"),
        (404, "XAdminUserNotFound", "User not found", ObjectStoreDenied, "credentials"),
        (403, "RequestTimeTooSkewed", "The difference is large", ObjectStoreDenied, "clock"),
        (507, "XMinioStorageFull", "Minimum free drive", ObjectStoreFull, "free space"),
        (500, "InternalError", "write: no space left on device", ObjectStoreFull, "free space"),
        (500, "InternalError", "Try again", ObjectStoreUnavailable, "network"),
        (400, "InvalidRequest", "It &amp; that", ObjectStoreError, ""),
        (404, "NoSuchBucket", "", ObjectStoreError, "create it"),
        (404, "NoSuchKey", "", ObjectMissing, ""),
    ],
)
def test_the_server_s_code_and_message_are_in_the_error(
    status: int, code: str, message: str, kind: type[ObjectStoreError], hint: str
) -> None:
    with s3_mock(refuse(EVERYTHING, status, code, message)) as server:
        error = get_from(server.url)
    assert type(error) is kind
    assert hint in error.hint
    if message:
        assert f"{code} {message}" in error.message


def test_an_answer_without_xml_is_quoted() -> None:
    text = b"Client sent an HTTP request to an HTTPS server.\n"
    with s3_mock(lambda _: Answer(400, text)) as server:
        assert "400 Client sent an HTTP request to an HTTPS server." in get_from(server.url).message


def test_a_404_that_does_not_name_the_key_is_no_missing_object() -> None:
    with s3_mock(lambda _: Answer(404, b"<html>not here</html>")) as server:
        assert type(get_from(server.url)) is ObjectStoreError


def test_a_failed_connection_says_why() -> None:
    with s3_mock() as server:
        url = server.url
        error = get_from(url.replace("http:", "https:"))
        assert "does not use TLS" in error.message
    error = get_from(url)
    assert type(error) is ObjectStoreUnavailable
    assert "refused" in error.message


def test_a_broken_connection_is_worth_a_retry() -> None:
    short = Answer(200, b"half", {"Content-Length": "100"})
    with s3_mock(lambda _: short) as server:
        assert type(get_from(server.url)) is ObjectStoreUnavailable


@pytest.mark.parametrize("prefix", ["a b", "a//b", "../x", "a/.b", "é"])
def test_a_prefix_that_no_name_may_have_is_refused(prefix: str) -> None:
    with pytest.raises(InvalidArgument, match="prefix") as caught:
        open_s3("bucket", prefix=prefix)
    assert "letters" in caught.value.hint
