"""A volume on Azurite: credentials, errors, and its work with tokens, a mount and a restore."""

import asyncio
import os
import shutil
import subprocess
import sys
from functools import partial

import pytest
from tests.cluster.test_backup import run
from tests.stores.test_conformance import with_store

import nokv
from nokv.errors import ObjectMissing, ObjectStoreDenied, ObjectStoreError
from nokv.local.folder import ClusterFolder
from nokv.objects.azure.settings import account_of
from nokv.objects.stores.azure import AzureStore

pytestmark = pytest.mark.azure

WRONG_KEY = "d3Jvbmc="


@pytest.fixture
def opener(azurite):
    container = azurite.new_container()
    return lambda: AzureStore(container, endpoint=azurite.url)


async def create_twice(store):
    await store.create("a", b"first")
    await store.create("a", b"second")
    assert await store.get("a") == b"first"
    assert await store.delete(["missing", "a"]) == {}
    assert not (await store.list("")).objects


async def delete_alone(store):
    """With a signature, Azurite fails each batch deletion."""
    await store._ask("delete", "a", partial(store._delete_blob, "a"))
    assert not (await store.list("a")).objects


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("KEY", "{key}\r\n"),
        ("ACCOUNT_KEY", "{key}\n"),
        ("SAS_TOKEN", "?{signature}"),
        ("CONNECTION_STRING", "AccountName={account};AccountKey={key};EndpointSuffix=y"),
        ("CONNECTION_STRING", "SharedAccessSignature={signature}"),
    ],
)
def test_each_form_of_credentials_works(azurite, opener, monkeypatch, name, value):
    monkeypatch.delenv("AZURE_STORAGE_KEY")
    value = value.format(
        account=account_of(azurite.url), key=azurite.secret_key, signature=azurite.signature()
    )
    monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)
    asyncio.run(opener().put("a", b"1"))
    assert asyncio.run(opener().get("a")) == b"1"
    with_store(opener, delete_alone)


def test_variables_do_not_redirect_a_volume(azurite, opener, monkeypatch):
    for name in "AZURE_STORAGE_ENDPOINT", "AZURITE_BLOB_STORAGE_URL":
        monkeypatch.setenv(name, f"{azurite.endpoint}/other")
    for name in "AZURE_STORAGE_ACCOUNT_NAME", "AZURE_CONTAINER_NAME", "AZURE_STORAGE_USE_EMULATOR":
        monkeypatch.setenv(name, "true")
    with_store(opener, create_twice)


def test_a_replaced_key_needs_no_restart(azurite, opener, monkeypatch, tmp_path):
    async def main(store):
        with pytest.raises(ObjectStoreDenied):
            await store.put("a", b"")
        file.write_text(azurite.secret_key)
        await create_twice(store)

    (file := tmp_path / "AZURE_STORAGE_KEY").write_text(WRONG_KEY)
    monkeypatch.setenv("NOKV_BUCKET_KEYS", str(tmp_path))
    asyncio.run(main(opener()))


def test_a_refused_deletion_is_reported(opener, monkeypatch):
    asyncio.run(opener().put("a", b""))
    monkeypatch.setenv("AZURE_STORAGE_KEY", WRONG_KEY)
    assert [*asyncio.run(opener().delete(["a"]))] == ["a"]


@pytest.mark.parametrize("method", ["get", "head", "list"])
def test_a_missing_container_is_not_a_missing_object(azurite, method):
    with pytest.raises(ObjectStoreError) as raised:
        asyncio.run(getattr(AzureStore("missing", endpoint=azurite.url), method)("a"))
    assert not isinstance(raised.value, ObjectMissing)


@pytest.mark.cluster
@pytest.mark.fuse
def test_all_doors_write_and_the_container_alone_restores_it(azurite, tmp_path, request):
    def up(name, *more):
        run("up", "--dir", tmp_path / name, "--free-ports", *place, *more)
        request.addfinalizer(lambda: run("down", "--dir", tmp_path / name))
        return ClusterFolder(tmp_path / name)

    place = "--store", f"az://{azurite.new_container()}/a/b", "--endpoint", azurite.url
    old, data, mount = up("old"), os.urandom(9 << 20), tmp_path / "mount"
    with nokv.connect_sync(old.addresses, token=old.token) as fs:
        fs.workspaces.create("/w")
        fs.chmod("/w", 0o777)
        secret = fs.tokens.create("job", write="/w", user=1000).secret
    keyless = {"AZURE_STORAGE_KEY": WRONG_KEY, "NOKV_TOKEN": secret, "NOKV_CLUSTER": old.addresses}
    script = f"{sys.executable} -m nokv put - /w/token >&2 && {sys.executable} -m nokv cat /w/token"
    back = subprocess.check_output(["sh", "-c", script], input=data, env=os.environ | keyless)
    assert back == data
    mount.mkdir()
    run("mount", "--daemon", "--log", tmp_path / "log", mount, cluster=old.addresses)
    try:
        shutil.copy(mount / "w/token", mount / "w/mount")
    finally:
        run("umount", mount)
    run("down", "--dir", old.path)
    with nokv.connect_sync(up("new", "--restore", "bucket:latest", "--nodes", 1).addresses) as fs:
        assert fs.read_bytes("/w/token") == fs.read_bytes("/w/mount") == data
