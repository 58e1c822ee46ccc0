"""NOKV_BUCKET_ENDPOINT: a client reaches the volume's bucket at another address."""

import argparse

import pytest
from tests.stores.buckets import volume_on
from tests.unit.objects.s3_mock import s3_mock

import nokv
from nokv.cli.mount.run_sandbox import find_destinations
from nokv.client.sync import run_with
from nokv.errors import ForeignVolume

pytestmark = [pytest.mark.cluster, pytest.mark.s3]


@pytest.mark.more
def test_the_endpoint_must_lead_to_the_volume_and_the_sandbox_blocks_it(s3, monkeypatch):
    def connect(endpoint):
        monkeypatch.setenv("NOKV_BUCKET_ENDPOINT", endpoint)
        return nokv.connect_sync(cluster.addresses)

    data, options = b"x" * 50_000, argparse.Namespace(timeout=30, allow=[])
    with volume_on(s3, {}) as cluster, s3_mock() as other:
        with connect(s3.endpoint.replace("127.0.0.1", "localhost") + "/\n") as fs:
            fs.write_bytes("/a", data)
        with connect("") as fs:
            assert fs.read_bytes("/a") == data
        with connect(other.url) as fs:
            other.buckets[fs.volume.bucket] = {f"{fs.volume.prefix}volume.json": b"{}"}
            with pytest.raises(ForeignVolume):
                fs.write_bytes("/a", data)
        with connect("https://{bucket}.store.invalid") as fs:
            found = run_with(fs, lambda one: find_destinations(one.core, options))
        assert ("store.invalid", 443) in found.stores
