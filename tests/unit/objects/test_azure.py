"""What the emulator cannot show of Azure: the names of its hosts, and some of its answers."""

import asyncio

import pytest
from tests.unit.objects.s3_mock import Answer, error, s3_mock

from nokv.errors import (
    InvalidArgument,
    ObjectMissing,
    ObjectStoreDenied,
    ObjectStoreError,
    ObjectStoreUnavailable,
    ObjectUnreadable,
)
from nokv.objects.azure.settings import account_of
from nokv.objects.stores.azure import AzureStore
from nokv.objects.stores.s3 import S3Store
from nokv.settings.variables import AZURE_VARIABLES


@pytest.fixture(autouse=True)
def _key(monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_KEY", "a2V5")


@pytest.mark.parametrize(
    "rest",
    [
        "lab1.blob.core.windows.net/",
        "lab1.z12.blob.storage.azure.net",
        "lab1.blob.core.chinacloudapi.cn",
        "[::1]:10000/lab1",
    ],
)
def test_the_endpoint_names_the_account(rest):
    assert account_of(f"https://{rest}") == "lab1"


@pytest.mark.parametrize(
    "rest",
    [
        "lab1.blob.core.windows.net/container",
        "lab1.blob.core.windows.net/?sig=secret",
        "lab1.dfs.core.windows.net",
        "onelake.blob.fabric.microsoft.com",
        "localhost:10000",
    ],
)
def test_other_endpoints_are_refused(rest):
    with pytest.raises(InvalidArgument) as raised:
        account_of(f"https://{rest}")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("method", "status", "code", "kind"),
    [
        ("get", 404, "BlobNotFound", ObjectMissing),
        ("head", 404, "", ObjectStoreError),
        ("get", 409, "BlobArchived", ObjectUnreadable),
        ("get", 503, "ServerBusy", ObjectStoreUnavailable),
        ("get", 403, "AuthorizationPermissionMismatch", ObjectStoreDenied),
        ("create", 409, "ContainerBeingDeleted", ObjectStoreError),
        ("create", 412, "LeaseIdMissing", ObjectStoreError),
    ],
)
def test_answers_become_typed_errors(method, status, code, kind):
    with s3_mock(lambda _: error(status, code)) as mock:
        call = getattr(AzureStore("box", endpoint=f"{mock.url}/lab1"), method)
        with pytest.raises(ObjectStoreError) as raised:
            asyncio.run(call("a", b"") if method == "create" else call("a"))
    assert type(raised.value) is kind


@pytest.mark.parametrize("kind", [AzureStore, S3Store])
def test_a_machine_without_ca_certificates_is_named(kind, monkeypatch, tmp_path):
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with s3_mock() as mock, pytest.raises(ObjectStoreDenied) as raised:
        asyncio.run(kind("box", endpoint=f"{mock.url}/lab1").put("a", b""))
    assert "ca-certificates" in raised.value.hint


def test_a_throttled_part_of_a_batch_is_worth_a_retry():
    part = "Content-Type: application/http\nContent-ID: 0\n\nHTTP/1.1 503 Busy\nContent-Length: 0\n"
    body = f"--end\n{part}\n--end--\n".replace("\n", "\r\n").encode()
    answer = Answer(202, body, {"Content-Type": "multipart/mixed; boundary=end"})
    with s3_mock(lambda _: answer) as mock, pytest.raises(ObjectStoreUnavailable):
        asyncio.run(AzureStore("box", endpoint=f"{mock.url}/lab1").delete(["a"]))


def test_an_account_with_real_directories_is_refused():
    directory = Answer(200, headers={"x-ms-resource-type": "directory"})
    with s3_mock() as mock:
        asyncio.run(AzureStore("box", endpoint=f"{mock.url}/bucket").ensure_bucket())
        mock.rules.append(lambda request: directory if request.key == "box/probes" else None)
        with pytest.raises(ObjectStoreError):
            asyncio.run(AzureStore("box", endpoint=f"{mock.url}/bucket").ensure_bucket())


@pytest.fixture
def with_identity(monkeypatch):
    """A server that is also the identity service of a machine without a key."""
    token = Answer(200, b'{"access_token": "granted", "expires_on": "4000000000"}')
    with s3_mock(lambda request: token if request.bucket == "identity" else None) as mock:
        monkeypatch.setenv("AZURE_MSI_ENDPOINT", f"{mock.url}/identity")
        monkeypatch.delenv("AZURE_STORAGE_KEY")
        yield mock


@pytest.mark.parametrize("blank", [(), AZURE_VARIABLES])
def test_without_a_key_it_uses_the_identity_of_the_machine(with_identity, monkeypatch, blank):
    for name in blank:
        monkeypatch.setenv(name, "")
    asyncio.run(AzureStore("box", endpoint=f"{with_identity.url}/bucket").put("a", b""))
    assert with_identity.seen[-1].headers["authorization"] == "Bearer granted"


@pytest.mark.parametrize(
    "variables",
    [
        {"CONNECTION_STRING": "AccountName=other;AccountKey=a2V5"},
        {"CONNECTION_STRING": "BlobEndpoint=http://localhost/other;SharedAccessSignature=sig=a"},
        {"ACCOUNT": "other", "ACCOUNT_KEY": "a2V5"},
        {"ACCOUNT": "other", "SAS_TOKEN": "sig=a"},
    ],
)
def test_the_credentials_of_another_account_are_skipped(with_identity, monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    asyncio.run(AzureStore("box", endpoint=f"{with_identity.url}/bucket").put("a", b""))
    assert with_identity.seen[-1].headers["authorization"] == "Bearer granted"


@pytest.mark.parametrize("source", ["identity", "file", "variable"])
def test_a_late_renewal_is_an_outage(with_identity, monkeypatch, tmp_path, source):
    async def main():
        store = AzureStore("box", endpoint=f"{mock.url}/bucket")
        await store.put("a", b"")
        file.write_text("")
        mock.rules.append(lambda _: refusal)
        kind = ObjectStoreDenied if source == "variable" else ObjectStoreUnavailable
        with pytest.raises(kind, match="the reason"):
            await store.put("b", b"")
        mock.rules.pop()
        await store.put("b", b"")

    mock, status = with_identity, 401 if source == "identity" else 403
    refusal = error(status, "AuthenticationFailed", AuthenticationErrorDetail="the reason")
    (file := tmp_path / "AZURE_STORAGE_KEY").write_text("a2V5" * (source == "file"))
    monkeypatch.setenv("NOKV_BUCKET_KEYS", str(tmp_path))
    monkeypatch.setenv("AZURE_STORAGE_KEY", "a2V5" * (source == "variable"))
    asyncio.run(main())
    assert sum(one.bucket == "identity" for one in mock.seen) == 2 * (source == "identity")


def test_objects_are_deleted_where_batches_are_refused():
    async def main():
        store = AzureStore("box", endpoint=f"{mock.url}/bucket")
        await store.put("a", b"")
        assert await store.delete(["a"]) == {}
        await store.close()

    with s3_mock(lambda one: error(400, "Unsupported") if "comp" in one.query else None) as mock:
        asyncio.run(main())
    assert mock.buckets["bucket"] == {}
