"""The commands, and gateways as processes: deaths, shards, limits, health and metrics."""

from __future__ import annotations

import io
import random
import re
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import requests
from botocore.exceptions import ClientError

from nokv.testing.cluster import LocalCluster
from nokv.testing.gateway import LocalGateway
from nokv.testing.programs import program

pytestmark = pytest.mark.gateway

NOKV = sys.executable, "-m", "nokv", "gateway"
PART = random.Random(0).randbytes(5 << 20)


def test_credentials_are_issued_for_tokens_only(site, gateway):
    ask = partial(site.run, *NOKV, "credentials", "--endpoint", gateway.endpoint, gateway=gateway)
    found = dict(re.findall(r"export (\w+)=(.*)", ask(NOKV_TOKEN=site.token)))
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"):
        assert found[name] == gateway.environment(site.token)[name]
    for wrong in (site.token[:-4] + "AAAA", site.cluster.folder.token):
        assert ask(NOKV_TOKEN=wrong, check=False).startswith("nokv: ")


def test_a_revocation_ends_the_keys(site, bucket):
    s3 = site.boto(token=site.fs.tokens.create("short", read="/s3", user=1000).secret)
    s3.head_bucket(Bucket=bucket)
    site.fs.tokens.revoke("short")
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):  # noqa: PT012
        while True:
            s3.list_objects(Bucket=bucket)


@pytest.mark.gateway(keep=1)
def test_an_upload_survives_its_gateway(site, bucket):
    key, other = {"Bucket": bucket, "Key": "a"}, site.boto()
    with site.gateway() as dying:
        key["UploadId"] = site.boto(dying).create_multipart_upload(**key)["UploadId"]
        site.boto(dying).upload_part(**key, PartNumber=1, Body=PART)
    other.upload_part(**key, PartNumber=2, Body=b"end")
    parts = [
        {k: one[k] for k in ("PartNumber", "ETag")} for one in other.list_parts(**key)["Parts"]
    ]
    other.complete_multipart_upload(**key, MultipartUpload={"Parts": parts})
    assert other.get_object(Bucket=bucket, Key="a")["Body"].read() == PART + b"end"


def test_a_bucket_on_another_shard(site):
    site.fs.workspaces.create("/near", 0o777)
    site.fs.shards.mkdir("/far", site.fs.shards.add())
    site.fs.chmod("/far", 0o777)
    token = site.fs.tokens.create("both", write=["/near", "/far"], user=1000).secret
    with site.gateway("--root", "/") as gateway:
        s3, data = site.boto(gateway, token), PART * 2
        assert [one["Name"] for one in s3.list_buckets()["Buckets"]] == ["far", "near"]
        s3.upload_fileobj(io.BytesIO(data), "far", "d/a")
        site.fs.snapshots.create("/far", "v1")
        s3.copy({"Bucket": "far--v1", "Key": "d/a"}, "near", "b")
        for key, source in {"e/f/c": "near/b", "g": "far--v1/d/a"}.items():
            s3.copy_object(Bucket="far", Key=key, CopySource=source, IfNoneMatch="*")
            assert s3.get_object(Bucket="far", Key=key)["Body"].read() == data
        s3.create_multipart_upload(Bucket="far", Key="open")
        assert len(s3.list_multipart_uploads(Bucket="far")["Uploads"]) == 1
        for one in s3.list_objects(Bucket="far")["Contents"]:
            s3.delete_object(Bucket="far", Key=one["Key"], IfMatch=one["ETag"])
    assert not site.fs.listdir("/far")


def test_a_cut_body_publishes_nothing_and_is_counted(site, bucket):
    with site.gateway("--metrics", "127.0.0.1:0") as gateway:
        health = gateway.log.read_text().split()[-1].removesuffix("/metrics")
        url = site.boto(gateway).generate_presigned_url(
            "put_object", {"Bucket": bucket, "Key": "a"}
        )
        headers = f"Host: 127.0.0.1:{gateway.port}\r\nContent-Length: 9999999"
        with socket.create_connection(("127.0.0.1", gateway.port)) as client:
            client.sendall(f"PUT {url} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + PART)
        while '{code="IncompleteBody"} 1' not in requests.get(f"{health}/metrics").text:
            pass
        assert all(requests.get(f"{health}/{page}").ok for page in ("healthz", "readyz"))
        gateway.process.terminate()
        gateway.process.wait()
    assert not site.fs.listdir(f"/s3/{bucket}")
    assert len(gateway.log.read_text().splitlines()) == 1


@pytest.mark.parametrize("more", [b"a", b"a\r\nA: ", b"a\r\n\r\nGET / HTTP/1.1\r\nHost: "])
def test_endless_headers_and_requests_end_their_connection(site, more):
    with (
        socket.create_connection(("127.0.0.1", site.plain.port)) as client,
        pytest.raises(ConnectionError),
    ):
        client.sendall(b"GET / HTTP/1.1\r\nHost: " + more * (50_000_000 // len(more)))
    assert requests.get(site.plain.endpoint).status_code == 403


def test_the_guide_works_with_a_cluster_that_has_tls(site):
    guide = (Path(__file__).parents[2] / "docs/guides/gateway.md").read_text()
    script = "".join(re.findall(r"(?s)```sh\n(.*?)```", guide))
    with LocalCluster.start(1, tls=True) as cluster, pytest.MonkeyPatch.context() as patch:
        variables = cluster.folder.environment
        patch.setenv("NOKV_TLS_CA", variables["NOKV_TLS_CA"])
        with LocalGateway(cluster.addresses, site.folder, "--metrics", "127.0.0.1:0") as gateway:
            config = cluster.folder.first_path / "node.toml"
            script = script.replace("token create", f"token create --config {config}")
            script = script.replace(":7120", f":{gateway.port}") + "nokv cat /datasets/restored.txt"
            path = f"PATH={program('aws').parent}:{Path(sys.executable).parent}:$PATH\n"
            assert site.run("bash", "-ec", path + script, **variables).endswith("cat\n")
        assert "WARNING" not in "".join(map(Path.read_text, config.parent.glob("*log")))


def test_a_campaign_through_two_gateways_is_linearizable(tmp_path):
    command = [Path(sys.executable).with_name("nokv-campaign"), "run", "--workload", "gateways"]
    command += ["--hosts", "processes"]
    subprocess.run(
        [*command, "--nemesis", "kill,partition", "--time", "40"], cwd=tmp_path, check=True
    )
