"""`nokv doctor --store --thorough` passes on real servers, and notices each flaw of a mock."""

import asyncio
import json
import re
import secrets
import threading

import pytest
from tests.unit.objects.s3_mock import Answer, error, listing, refuse, s3_mock

from nokv.admin import store_checks
from nokv.cli.main import main
from nokv.objects.presign import Flaws
from nokv.objects.s3 import lifecycle
from nokv.objects.stores.azure import AzureStore
from nokv.objects.stores.open import open_s3

KEYS = {"AWS_ACCESS_KEY_ID": "the-access-key", "AWS_SECRET_ACCESS_KEY": "the/secret+key"}


@pytest.fixture
def doctor(capfd):
    def run(url, endpoint, *more):
        code = main(
            ["doctor", "--store", url, "--endpoint", endpoint, "--thorough", "--json", *more]
        )
        found = {
            one["subject"]: one for one in map(json.loads, capfd.readouterr().out.splitlines())
        }
        failures = [one for one in found.values() if one["level"] == "failure"]
        assert bool(code) == bool(failures)
        assert all(one["advice"] for one in failures)
        return found

    return run


@pytest.mark.parametrize(
    "scheme",
    [
        pytest.param("s3", marks=[pytest.mark.s3, pytest.mark.long]),
        pytest.param("az", marks=pytest.mark.azure),
    ],
)
def test_a_supported_server_passes_and_keeps_its_other_objects(doctor, scheme, request):
    async def names(*new):
        store = opener(bucket, endpoint=url)
        await store.ensure_bucket()
        for name in new:
            await store.put(name, b"kept")
        page = await store.list("")
        await store.close()
        return page.objects

    if scheme == "s3":
        opener, url, bucket = open_s3, request.getfixturevalue("s3").endpoint, secrets.token_hex(6)
    else:
        azurite = request.getfixturevalue("azurite")
        opener, url, bucket = AzureStore, azurite.url, azurite.new_container()
    before = asyncio.run(names("v/blocks/a", "v/probes/a"))
    found = doctor(f"{scheme}://{bucket}/v", url)
    assert "throughput" in found
    assert [one for one in found.values() if one["level"] == "failure"] == []
    assert asyncio.run(names()) == before


@pytest.fixture
def mock(monkeypatch):
    """A server without flaws, except that it checks no signatures. Its pages have ten names."""

    def serve(request):
        if "versioning" in request.query:
            return Answer(200, b"<VersioningConfiguration/>")
        if "lifecycle" in request.query:
            return error(404, "NoSuchLifecycleConfiguration")
        if request.operation == "ListObjectsV2":
            after = request.query.get("continuation-token") or request.query.get("start-after", "")
            names = [one for one in below(request, objects) if one > after]
            return listing(names[:10], objects, names[9] if names[10:] else "")
        with lock:
            if "if-none-match" in request.headers:
                if request.key in objects:
                    return error(412, "PreconditionFailed")
                objects[request.key] = request.body
        return None

    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    for name, value in {
        "LIST_NAMES_MAX": 10,
        "DELETE_NAMES_MAX": 10,
        "ROUNDS": 2,
        "BLOCKS": 1,
    }.items():
        monkeypatch.setattr(store_checks, name, value)
    with s3_mock(serve) as server:
        server.socket.listen(64)
        objects, lock = server.buckets["bucket"], threading.Lock()
        yield server


def below(request, objects):
    return [one for one in sorted(objects) if one.startswith(request.query["prefix"])]


def on(operation, part, answer):
    """Return a flaw that changes the answers to requests with `part` in their key or query."""
    return lambda request, objects: (
        answer(request, objects)
        if request.operation == operation and part in f"{request.key} {request.query}"
        else None
    )


def overwrite(request, objects):
    objects[request.key] = request.body
    return Answer(headers={"ETag": '"etag"'})


def zeros(request, objects):
    objects[request.key] = bytes(len(objects[request.key]))


def pretend(request, _):
    keys = re.findall(rb"<Key>.*?</Key>", request.body)
    rows = b"".join(b"<Deleted>%b</Deleted>" % key for key in keys)
    return Answer(200, b"<DeleteResult>%b</DeleteResult>" % rows)


def rule(action):
    text = f"<Rule><ID>old</ID><Filter/><Status>Enabled</Status>{action}</Rule>"
    text = f"<LifecycleConfiguration>{text}</LifecycleConfiguration>"
    return on(LIST, "lifecycle", lambda *_: Answer(200, text.encode()))


def move(to):
    return rule(f"<Transition><Days>30</Days><StorageClass>{to}</StorageClass></Transition>")


GET, PUT, LIST, DELETE = "GetObject", "PutObject", "ListObjectsV2", "DeleteObjects"
VERSIONED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
FAILURES = [
    ("lifecycle rules", rule("<Expiration><Days>30</Days></Expiration>")),
    ("lifecycle rules", move("GLACIER")),
    ("access", on(PUT, "", lambda *_: error(403, "AccessDenied"))),
    ("reads after a write", on(GET, "/new/", lambda *_: error(404, "NoSuchKey"))),
    ("listings after a write", on(LIST, "listed/", lambda r, o: listing(below(r, o)[:-1], o))),
    ("ranges", on(GET, "ranges", zeros)),
    ("conditional writes", on(PUT, "race/", overwrite)),
    ("paging", on(LIST, "continuation-token", lambda *_: listing([], {}))),
    ("paging", on(LIST, "start-after", lambda *_: listing([], {}))),
    ("paging", on(LIST, "blocks/", lambda r, o: listing(below(r, o)[::-1], o))),
    ("deletion", on(DELETE, "", pretend)),
    ("requests", on(DELETE, "", pretend)),
    ("throughput", on(PUT, "large/", lambda *_: error(413, "EntityTooLarge"))),
]
WARNINGS = [
    ("versioning", on(LIST, "versioning", lambda *_: Answer(200, VERSIONED))),
    ("ranges", on(GET, "ranges", lambda r, o: Answer(200, o[r.key]))),
    ("conditional writes", on(PUT, "", overwrite)),
    ("conditional writes", on(PUT, "once", lambda *_: error(501, "NotImplemented"))),
    ("deletion", on(DELETE, "", lambda *_: error(501, "NotImplemented"))),
    ("lifecycle rules", on(LIST, "lifecycle", lambda *_: error(403, "AccessDenied"))),
    ("lifecycle rules", move("INTELLIGENT_TIERING")),
]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("level", "subject", "flaw"),
    [*(("failure", *one) for one in FAILURES), *(("warning", *one) for one in WARNINGS)],
)
def test_each_flaw_is_noticed(doctor, mock, monkeypatch, level, subject, flaw):
    monkeypatch.setattr(store_checks, "probe", lambda *_: asyncio.sleep(0, Flaws("", "")))
    monkeypatch.setattr(store_checks, "AT_ONCE", 1)  # so each racer reads its own bytes
    mock.rules.insert(0, lambda request: flaw(request, mock.buckets["bucket"]))
    assert doctor("s3://bucket/v", mock.url)[subject]["level"] == level


@pytest.mark.long
def test_it_counts_its_requests_and_notices_an_ignored_key_or_signature(doctor, mock):
    found = doctor("s3://bucket/v", mock.url, "--kms-key", "key")
    flaws = {name: one["level"] for name, one in found.items() if one["level"] != "ok"}
    assert flaws == {"presigned URLs": "warning", "encryption": "failure"}
    count = int(re.search(r"\d+", found["requests"]["text"])[0])
    assert count == len([one for one in mock.seen if "continuation-token" not in one.query])
    assert mock.buckets == {"bucket": {}}


@pytest.mark.parametrize("url", ["az://box?sig=c0ffee", "s3://me:c0ffee@bucket"])
def test_a_pasted_secret_is_not_repeated(url, mock, capfd):
    assert main(["doctor", "--store", url, "--endpoint", f"{mock.url}/lab1"]) == 2
    assert "c0ffee" not in "".join(capfd.readouterr())


def test_the_output_has_no_secret_that_a_server_repeats(doctor, mock):
    mock.rules.insert(0, refuse(PUT, 400, "Odd", " ".join([*KEYS.values(), "Signature=c0ffee"])))
    text = doctor("s3://bucket/v", mock.url)["access"]["text"]
    assert "Odd" in text
    assert not any(one in text for one in [*KEYS.values(), "c0ffee"])


@pytest.mark.parametrize(
    ("given", "applies"),
    [
        ({"Prefix": "v"}, True),
        ({"Filter": {"Prefix": "v/blocks/0"}}, True),
        ({"Filter": {"And": {"Prefix": "v/", "ObjectSizeGreaterThan": 1000}}}, True),
        ({"Filter": {"And": {"Prefix": "v/logs/"}}}, False),
        ({"Filter": {"ObjectSizeGreaterThan": 1 << 30}}, False),
        ({"Filter": {"Tag": {"Key": "a", "Value": "b"}}}, False),
        ({"Status": "Disabled"}, False),
    ],
)
def test_only_rules_that_match_the_volume_count(given, applies):
    assert lifecycle.applies({"Status": "Enabled", **given}, ["v/blocks/"]) == applies


def test_the_rules_of_google_are_not_approved(mock, doctor, monkeypatch):
    rule = b"<Rule><Action><Delete/></Action><Condition><Age>30</Age></Condition></Rule>"
    answer = Answer(200, b"<LifecycleConfiguration>%b</LifecycleConfiguration>" % rule)
    mock.rules.insert(0, lambda request: answer if "lifecycle" in request.query else None)
    mock.buckets["my_bucket"] = mock.buckets["bucket"]
    for module in "objects.s3.bucket_urls", "admin.store_checks":
        monkeypatch.setattr(f"nokv.{module}.GOOGLE", mock.url)
    found = doctor("gs://my_bucket/v", "")
    levels = [one["level"] for name, one in found.items() if name.startswith(("life", "version"))]
    assert levels == ["warning"] * 2
    assert not any({"start-after", "continuation-token"} <= one.query.keys() for one in mock.seen)
