"""NOKV_S3_CLIENT. The fixtures `s3_client` and `open_store` run the other tests with aioboto3."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import os
import sys

import pytest
from tests.cluster.test_backup import run
from tests.unit.objects.s3_mock import Answer, s3_mock

import nokv
from nokv.errors import ConfigError, ObjectStoreError
from nokv.objects.stores.open import open_s3
from nokv.testing.cluster import LocalCluster, Store

pytestmark = [pytest.mark.s3, pytest.mark.usefixtures("s3")]


@pytest.mark.parametrize("name", ["boto", "aioboto3"])
def test_an_unknown_or_missing_client_is_refused(name, monkeypatch):
    monkeypatch.setenv("NOKV_S3_CLIENT", name)
    monkeypatch.delitem(sys.modules, "nokv.objects.stores.aioboto3", raising=False)
    monkeypatch.setitem(sys.modules, "aioboto3", None)
    with pytest.raises(ConfigError, match="NOKV_S3_CLIENT"):
        open_s3("bucket")


def test_a_put_follows_the_settings_and_needs_an_etag(monkeypatch):
    async def main():
        store = open_s3("bucket", endpoint=server.url)
        for key in ("first", "second"):
            store.use_kms_key(key)
            await store.put(key, b"data")
        server.rules.append(lambda _: Answer(200, b"<html></html>"))
        with pytest.raises(ObjectStoreError):
            await store.put("second", b"data")
        await store.close()

    monkeypatch.setenv("NOKV_S3_CLIENT", " AioBoto3\r\n")
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "SHA256")
    monkeypatch.setenv("AWS_REQUEST_PAYER", "requester")
    with s3_mock() as server:
        asyncio.run(main())
    assert len(server.seen) == 3
    for request in server.seen:
        headers, digest = request.headers, hashlib.sha256(b"data").digest()
        assert "botocore" in headers["user-agent"].lower()
        assert headers["x-amz-server-side-encryption-aws-kms-key-id"] == request.key
        assert headers["x-amz-request-payer"] == "requester"
        assert base64.b64decode(headers["x-amz-checksum-sha256"]) == digest


@pytest.mark.long
@pytest.mark.cluster
def test_blocks_and_backups_need_no_obstore(s3, monkeypatch, tmp_path):
    (tmp_path / "obstore.py").write_text("raise ImportError('obstore is not allowed here')")
    (tmp_path / "file").write_bytes(data := os.urandom(9 << 20))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("NOKV_S3_CLIENT", "aioboto3")
    store = Store("s3", "only-botocore", s3.endpoint, region=s3.region)
    with LocalCluster.start(1, directory=tmp_path / "cluster", store=store) as cluster:
        (config,) = tmp_path.glob("cluster/*/node.toml")
        run("put", tmp_path / "file", "/file", cluster=cluster.addresses)
        for command in ("backup create --name b", "backup verify b", "fsck --deep"):
            run(*command.split(), "--config", config, cluster=cluster.addresses)
        monkeypatch.delenv("NOKV_S3_CLIENT")
        with nokv.connect_sync(cluster.addresses) as fs:
            assert fs.read_bytes("/file") == data
