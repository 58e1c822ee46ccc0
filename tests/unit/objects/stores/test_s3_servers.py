"""The S3 store on servers that refuse requests, or answer in their own way."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Awaitable, Callable

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from tests.unit.objects.s3_mock import (
    Answer,
    Request,
    Rule,
    S3Mock,
    error,
    listing,
    refuse,
    s3_mock,
)

from nokv.backup.continuous.catalog import remove_ended
from nokv.errors import ObjectMissing, ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import ObjectStore
from nokv.objects.retry import RetryingStore
from nokv.objects.stores.open import open_s3
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import claim_volume

pytestmark = [pytest.mark.more, pytest.mark.usefixtures("s3_client")]


def on(
    server: S3Mock, body: Callable[[S3Store], Awaitable[None]], bucket: str = "bucket"
) -> S3Store:
    """Run `body` with a store below the prefix `team`."""

    async def main() -> S3Store:
        store = open_s3(bucket, prefix="team", endpoint=server.url)
        try:
            await body(store)
        finally:
            await store.close()
        return store

    return asyncio.run(main())


# ---------------------------------------------------------------- regions


def of_region(region: str, named: str) -> Rule:
    """Refuse requests signed for another region, and name the right one in some way."""
    answers = {
        "element": error(400, "AuthorizationHeaderMalformed", Region=region),
        "message": error(400, "AuthorizationHeaderMalformed", f"it is wrong; expecting '{region}'"),
        "header": error(301, "PermanentRedirect")._replace(headers={"x-amz-bucket-region": region}),
    }
    return lambda request: None if request.region == region else answers[named]


@pytest.mark.parametrize("named", ["element", "message", "header"])
def test_requests_follow_the_bucket_to_its_region(named: str) -> None:
    async def body(store: S3Store) -> None:
        await asyncio.gather(*(store.put(f"{i}", b"x") for i in range(4)))
        assert len((await store.list("")).objects) == 4
        assert store.region == "garage"

    with s3_mock(of_region("garage", named)) as server:
        on(server, body)


def test_a_server_whose_region_is_never_right_gives_an_error() -> None:
    async def body(store: S3Store) -> None:
        with pytest.raises(ObjectStoreError, match="AuthorizationHeaderMalformed"):
            await store.put("x", b"x")

    with s3_mock(lambda _: error(400, "AuthorizationHeaderMalformed", Region="nowhere")) as s:
        on(s, body)
    assert len(s.seen) == 2


# ---------------------------------------------------------------- narrow keys


def test_a_key_for_one_prefix_is_enough() -> None:
    """Ceph refuses such a key HeadBucket, bulk deletion and objects that do not exist."""

    def narrow(request: Request) -> Answer | None:
        allowed = {"GetObject", "HeadObject", "PutObject", "DeleteObject"}
        where = request.key or request.query.get("prefix", "")
        if request.operation not in {*allowed, "ListObjectsV2"} or not where.startswith("team/"):
            return error(403, "AccessDenied")
        if request.operation in ("GetObject", "HeadObject"):
            return None if request.key in server.buckets["bucket"] else error(403, "AccessDenied")
        return None

    async def body(store: S3Store) -> None:
        await store.ensure_bucket()
        assert await claim_volume(store, "0" * 32)
        await store.put("blocks/x-1", b"x")
        for missing in ("blocks/x", "blocks/x-", "zzz"):
            with pytest.raises(ObjectMissing):
                await store.get(missing)
            with pytest.raises(ObjectMissing):
                await store.head(missing)
        assert await store.delete(["blocks/x-1", "blocks/missing"]) == {}
        assert [info.name for info in (await store.list("")).objects] == ["volume.json"]

    with s3_mock(narrow) as server:
        on(server, body)


def test_an_object_that_exists_and_is_denied_is_not_missing() -> None:
    async def body(store: S3Store) -> None:
        await store.put("x", b"x")
        with pytest.raises(ObjectStoreDenied):
            await store.get("x")

    with s3_mock(refuse("GetObject", 403, "AccessDenied")) as server:
        on(server, body)


def test_a_missing_bucket_is_created_if_the_key_may() -> None:
    async def allowed(store: S3Store) -> None:
        await store.ensure_bucket()
        await store.put("x", b"x")

    async def refused(store: S3Store) -> None:
        with pytest.raises(ObjectStoreDenied, match="AccessDenied"):
            await store.ensure_bucket()

    with s3_mock(refuse("HeadBucket", 403, "AccessDenied")) as server:
        on(server, allowed, "new-bucket")
        assert server.buckets["new-bucket"] == {"team/x": b"x"}
        server.rules.append(refuse("CreateBucket", 403, "AccessDenied"))
        on(server, refused, "other-bucket")


def test_another_process_may_create_the_bucket_first() -> None:
    def faster(request: Request) -> Answer | None:
        if request.operation != "CreateBucket":
            return None
        server.buckets[request.bucket] = {}
        return error(409, "BucketAlreadyExists")

    with s3_mock(faster) as server:
        on(server, S3Store.ensure_bucket, "new-bucket")


# ---------------------------------------------------------------- deletions


def test_bulk_deletions_have_a_content_md5() -> None:
    def old_minio(request: Request) -> Answer | None:
        wanted = base64.b64encode(hashlib.md5(request.body).digest()).decode()
        if request.operation == "DeleteObjects" and request.headers.get("content-md5") != wanted:
            return error(400, "MissingContentMD5")
        return None

    async def body(store: S3Store) -> None:
        await store.put("x", b"x")
        assert await store.delete(["x"]) == {}

    with s3_mock(old_minio) as server:
        on(server, body)
    assert server.buckets == {"bucket": {}}
    assert server.operations[-1] == "DeleteObjects"


@pytest.mark.parametrize(
    "answer",
    [
        error(400, "NotImplemented"),
        error(403, "AccessDenied"),
        error(501, "NotImplemented"),
        Answer(200, b"<DeleteResult></DeleteResult>"),
        Answer(200, b"no XML"),
    ],
)
def test_without_bulk_deletion_objects_go_one_by_one(answer: Answer) -> None:
    async def body(store: S3Store) -> None:
        names = [f"{i}" for i in range(40)]
        for _ in range(2):
            await asyncio.gather(*(store.put(name, b"x") for name in names))
            assert await store.delete(names) == {}
            assert server.buckets == {"bucket": {}}

    with s3_mock(lambda r: answer if r.operation == "DeleteObjects" else None) as server:
        on(server, body)
    assert server.operations.count("DeleteObjects") == 1


def test_objects_that_cannot_be_deleted_are_named() -> None:
    async def body(store: S3Store) -> None:
        failed = await store.delete(["kept", "x"])
        assert list(failed) == ["kept"]
        assert "AccessDenied" in str(failed["kept"])

    def locked(request: Request) -> Answer | None:
        if request.operation == "DeleteObjects":
            row = "<Key>team/kept</Key><Code>AccessDenied</Code><Message>locked</Message>"
            return Answer(200, f"<DeleteResult><Error>{row}</Error></DeleteResult>".encode())
        return error(403, "AccessDenied") if request.key == "team/kept" else None

    with s3_mock(locked) as server:
        on(server, body)


# ---------------------------------------------------------------- listings


async def all_names(store: ObjectStore, prefix: str = "", after: str = "") -> list[str]:
    """Return the names that a caller finds page by page."""
    names: list[str] = []
    while True:
        page = await store.list(prefix, names[-1] if names else after)
        names += [info.name for info in page.objects]
        if not page.more:
            return names


def test_a_listing_goes_on_after_an_empty_page() -> None:
    def empty_first(request: Request) -> Answer | None:
        if request.operation == "ListObjectsV2" and "continuation-token" not in request.query:
            return listing([], {}, token=request.query.get("start-after", "!"))
        return None

    async def body(store: S3Store) -> None:
        await store.put("a/x", b"x")
        assert await all_names(store) == ["a/x"]
        assert await all_names(store, "a/", "a/x") == []

    with s3_mock(empty_first) as server:
        on(server, body)


def test_a_server_that_ignores_start_after_is_listed_once() -> None:
    def ignoring(request: Request) -> Answer | None:
        request.query.pop("start-after", None)
        return None

    with s3_mock(ignoring) as server:
        names = [f"{i:04}" for i in range(2500)]
        server.buckets["bucket"] = {f"team/{name}": b"" for name in names}

        async def body(store: S3Store) -> None:
            assert await all_names(store) == names

        on(server, body)


@pytest.mark.parametrize("fails", [False, True])
def test_no_name_is_omitted_beside_similar_ones(fails: bool) -> None:
    """MinIO lists only the rest of a directory if a listing starts within it."""

    def minio(request: Request) -> Answer | None:
        start = request.query.get("start-after", "")
        objects = server.buckets[request.bucket]
        if start:
            directory = start.rpartition("/")[0] + "/"
            return listing([n for n in objects if n > start and n.startswith(directory)], objects)
        if fails and "continuation-token" in request.query and not failed:
            failed.append(request)
            return error(503, "SlowDown")
        return None

    failed: list[Request] = []
    with s3_mock(minio) as server:
        names = [f"backups/{name}/{i:04}" for name in ("a-b", "a.b", "a") for i in range(700)]
        server.buckets["bucket"] = {f"team/{name}": b"" for name in names}

        async def body(store: S3Store) -> None:
            assert await all_names(RetryingStore(store), "backups/") == names

        on(server, body)


def test_a_jump_reaches_the_objects_below_its_name() -> None:
    """SeaweedFS skips all that is below the name after which a listing starts."""

    def seaweed(request: Request) -> Answer | None:
        start = request.query.get("start-after", "")
        if request.operation != "ListObjectsV2" or not start:
            return None
        objects = server.buckets[request.bucket]
        names = [n for n in sorted(objects) if n > start and not n.startswith(start + "/")]
        return listing(names, objects)

    async def body(store: S3Store) -> None:
        await store.put("blocks/2/x", b"x")
        assert await all_names(store, "blocks/", "blocks/2/") == ["blocks/2/x"]

    with s3_mock(seaweed) as server:
        on(server, body)


NO_LISTINGS = [
    Answer(200, b"<html><body>Please sign in</body></html>"),
    Answer(200, error(200, "InternalError").body),
]


@pytest.mark.parametrize("answer", NO_LISTINGS)
def test_another_document_is_no_empty_listing(answer: Answer) -> None:
    async def body(store: S3Store) -> None:
        with pytest.raises(ObjectStoreUnavailable):
            await store.list("")
        with pytest.raises(ObjectStoreError):
            await store.ensure_bucket()

    with s3_mock(lambda _: answer) as server:
        on(server, body)


@pytest.mark.parametrize("page", [0, 1])
def test_one_page_that_is_no_listing_hides_no_name(page: int) -> None:
    names = [f"{i:04}" for i in range(1001)]

    async def body(store: S3Store) -> None:
        assert await all_names(RetryingStore(store)) == names

    with s3_mock(lambda _: NO_LISTINGS[0] if len(server.seen) == page + 1 else None) as server:
        server.buckets["bucket"] = {f"team/{name}": b"" for name in names}
        on(server, body)


def test_an_empty_listing_is_one_request() -> None:
    async def body(store: S3Store) -> None:
        assert await all_names(store, "streams/") == []

    with s3_mock() as server:
        on(server, body)
    assert len(server.seen) == 1


@pytest.mark.parametrize(
    ("endpoint", "path"), [("http://{bucket}.s3.invalid", "/"), ("http://S3.invalid", "/bucket")]
)
def test_a_listing_is_signed_as_it_arrives(
    endpoint: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(store: S3Store) -> None:
        await store.list("")
        (seen,) = server.seen
        _, names, signature = (x.split("=")[1] for x in seen.headers["authorization"].split(","))
        headers = {name: seen.headers[name] for name in names.split(";")}
        request = AWSRequest("GET", path, headers, params=seen.query)
        request.context["timestamp"] = headers["x-amz-date"]
        auth = S3SigV4Auth(store.settings.keys(), "s3", seen.region)
        text = auth.string_to_sign(request, auth.canonical_request(request))
        assert signature == auth.signature(text, request)

    with s3_mock() as server:
        monkeypatch.setenv("HTTP_PROXY", server.url)
        monkeypatch.setenv("NO_PROXY", "other.invalid")
        monkeypatch.setenv("NOKV_S3_CLIENT", "obstore")
        server.url = endpoint
        on(server, body)


def test_folder_markers_are_not_objects() -> None:
    """Some tools add them when they copy a bucket."""

    async def body(store: S3Store) -> None:
        assert await all_names(store) == ["a/x"]

    with s3_mock() as server:
        server.buckets["bucket"] = dict.fromkeys(("team/", "team/a/", "team/a/x"), b"")
        on(server, body)


def test_the_search_for_ended_streams_skips_a_long_history() -> None:
    async def body(store: S3Store) -> None:
        await remove_ended(store, "c", 1, {1}, ())

    with s3_mock() as server:
        stream = f"team/streams/c-{1:016x}"
        kept = {f"{stream}/0000/log-{n}": b"" for n in range(2001)}
        server.buckets["bucket"] = kept | {f"{stream}/0001/log-0": b""}
        on(server, body)
    assert server.buckets["bucket"] == kept
    assert server.operations.count("ListObjectsV2") == 2


def test_a_listing_needs_no_content_length() -> None:
    async def body(store: S3Store) -> None:
        await store.ensure_bucket()
        assert await all_names(store) == []

    with s3_mock(lambda _: listing([], {})._replace(headers={"Connection": "close"})) as server:
        on(server, body)


def test_foreign_keys_do_not_disturb_a_volume_without_a_prefix() -> None:
    async def main() -> None:
        store = open_s3("bucket", endpoint=server.url)
        await store.ensure_bucket()
        assert await store.find_region()
        assert await claim_volume(store, "0" * 32)
        assert await all_names(store, "blocks/") == []
        await store.close()

    with s3_mock() as server:
        server.buckets["bucket"] = dict.fromkeys(["a//x", "../x", "z//x"], b"")
        asyncio.run(main())


# ---------------------------------------------------------------- other answers


def once(answer: Answer) -> Rule:
    """Return a rule that answers only the first request."""
    left = [answer]
    return lambda _: left.pop() if left else None


@pytest.mark.parametrize(
    "code",
    [
        "IncompleteBody",
        "BadDigest",
        "XAmzContentSHA256Mismatch",
        "ExpiredToken",
        "TokenRefreshRequired",
    ],
)
def test_a_put_survives_one_odd_answer(code: str) -> None:
    with s3_mock(once(error(400, code))) as server:
        on(server, lambda store: RetryingStore(store).put("x", b"x"))
    assert server.buckets["bucket"] == {"team/x": b"x"}


@pytest.mark.parametrize(
    ("answer", "skips"),
    [
        (error(400, "ExpiredToken"), 0),
        (error(200, "InternalError"), 0),
        (
            Answer(
                200,
                b"<DeleteResult><Error><Key>team/x</Key><Code>SlowDown</Code>"
                b"<Message>later</Message></Error></DeleteResult>",
            ),
            0,
        ),
        (error(403, "AccessDenied"), 1),
    ],
)
def test_bulk_deletion_returns_after_one_odd_answer(answer: Answer, skips: int) -> None:
    async def body(store: S3Store) -> None:
        for _ in range(2 + skips):
            server.buckets["bucket"] = {"team/x": b"", "team/y": b""}
            assert await store.delete(["x", "y"]) == {}
            assert server.buckets["bucket"] == {}

    with s3_mock(once(answer)) as server:
        on(server, body)
    assert server.operations[-1] == "DeleteObjects"


@pytest.mark.parametrize("s3_client", ["obstore"], indirect=True)  # aioboto3 takes any answer
def test_ranges_return_when_the_server_supports_them_again() -> None:
    async def body(store: S3Store) -> None:
        async def ranges_in(reads: int, offset: int) -> int:
            server.seen.clear()
            for _ in range(reads):
                assert bytes(await store.get("x", offset, 3 - offset)) == b"abc"[offset:]
            return sum("range" in request.headers for request in server.seen)

        await store.put("x", b"abc")
        server.rules = [once(Answer(200, b"abc"))]
        assert await ranges_in(3, 1) == 3
        server.rules = [lambda _: Answer(200, b"abc")]
        assert await ranges_in(20, 0) <= 5
        server.rules = []
        assert await ranges_in(3, 1) == 3, "only ranges over the whole object were refused"
        await ranges_in(16, 0)
        assert await ranges_in(3, 0) == 3

    with s3_mock() as server:
        on(server, body)


@pytest.mark.parametrize("body", [b"", b"no XML", b"<html></html>", b"<ListBucketResult/>"])
def test_no_answer_is_more_than_an_error(body: bytes) -> None:
    async def ask(store: S3Store) -> None:
        for request in (store.list(""), store.head("x"), store.delete(["x"]), store.get("x", 1, 1)):
            try:
                await request
            except ObjectStoreError:
                continue

    with s3_mock(lambda _: Answer(200, body)) as server:
        on(server, ask)


def test_an_unreachable_server_is_no_reason_for_single_deletions() -> None:
    async def body(store: S3Store) -> None:
        with pytest.raises(ObjectStoreUnavailable):
            await store.delete(["x", "y"])

    with s3_mock(refuse("DeleteObjects", 503, "SlowDown")) as server:
        on(server, body)
    assert server.operations == ["DeleteObjects"]


MINIO_DENIAL = error(403, "AccessDenied", "Access Denied.")


@pytest.mark.parametrize("method", [S3Store.put, S3Store.create])
def test_a_put_survives_a_race_with_a_deletion_in_minio(method: Callable) -> None:
    with s3_mock(once(MINIO_DENIAL), once(MINIO_DENIAL)) as server:
        on(server, lambda store: method(store, "x", b"x"))
    assert server.buckets["bucket"] == {"team/x": b"x"}


@pytest.mark.parametrize(("answer", "puts"), [(MINIO_DENIAL, 3), (error(403, "AccessDenied"), 1)])
def test_a_real_denial_of_a_put_is_reported_at_once(answer: Answer, puts: int) -> None:
    with s3_mock(lambda _: answer) as server, pytest.raises(ObjectStoreDenied):
        on(server, lambda store: RetryingStore(store).put("x", b"x"))
    assert len(server.seen) == puts
