"""A real gateway beside nginx, mounts, watches and other shards."""

from __future__ import annotations

import grp
import io
import os
import pwd
import random
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from botocore.exceptions import ClientError

from nokv import connect_sync
from nokv.testing.programs import program

pytestmark = pytest.mark.gateway

DATA = random.Random(0).randbytes(9 << 20)
META = {"run_id": "1"}


@pytest.fixture
def nginx(site, tmp_path):
    """Run the guide's configuration. nginx inherits a socket that already listens."""
    guide = (Path(__file__).parents[2] / "docs/guides/gateway.md").read_text()
    with socket.create_server(("127.0.0.1", 0)) as listen:
        listen.setblocking(False)
        address = f"127.0.0.1:{listen.getsockname()[1]}"
        server = re.search(r"(?s)```nginx(.*?)```", guide)[1].replace("443", address)
        server = server.replace("http://127.0.0.1:7120", site.plain.endpoint)
        server = server.replace("/etc/nginx/s3", f"{site.folder}/node-1")
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
            server += f"{kind}_temp_path {kind};"
        user = f"{pwd.getpwuid(os.getuid()).pw_name} {grp.getgrgid(os.getgid()).gr_name}"
        top = f"user {user}; daemon off; master_process off; pid pid; events {{}}"
        (tmp_path / "conf").write_text(f"{top} http {{ access_log off; {server} }}")
        binary = program("nginx").parents[1] / "sbin/nginx"
        command, fd = [binary, "-p", tmp_path, "-c", "conf", "-e", "stderr"], listen.fileno()
        process = subprocess.Popen(command, env={"NGINX": f"{fd};"}, pass_fds=[fd])
    with process:
        own = {"AWS_ENDPOINT_URL": f"https://{address}"}
        yield SimpleNamespace(environment=lambda token: site.plain.environment(token) | own)
        process.kill()


def test_the_configuration_for_nginx(site, bucket, nginx):
    s3, key, metadata = site.boto(nginx), "a b/c=+é%", META | {"a.b": "x" * 8000}
    s3.upload_fileobj(io.BytesIO(DATA), bucket, key, {"Metadata": metadata})
    for _ in range(10):
        with pytest.raises(ClientError, match="PreconditionFailed") as refused:
            s3.put_object(Bucket=bucket, Key=key, Body=DATA, IfNoneMatch="*")
        assert not refused.value.response["ResponseMetadata"]["RetryAttempts"]
    found = s3.get_object(Bucket=bucket, Key=key)
    assert (found["Metadata"], found["Body"].read()) == (metadata, DATA)


@pytest.mark.parametrize("header", [("Connection", "close"), ("Expect", "100-continue")])
def test_a_refused_body_is_read_before_the_connection_ends(site, header):
    with closing(HTTPConnection("127.0.0.1", site.plain.port)) as connection:
        connection.request("PUT", "/b/a", DATA, dict([header]))
        with connection.getresponse() as answer:
            assert answer.status == 403


def test_credentials_expire_with_their_token(site):
    token = site.fs.tokens.create("brief", read="/s3", user=1000, expires_s=600)
    url, headers = (
        f"{site.plain.endpoint}/_nokv/credentials",
        {"Authorization": f"Bearer {token.secret}"},
    )
    for left_s in (600, 6000):
        end = requests.post(url, headers=headers, timeout=60).json()["Expiration"]
        assert datetime.fromisoformat(end).timestamp() - time.time() == pytest.approx(
            left_s, abs=60
        )
        site.fs.tokens.extend("brief", expires_s=6000)


def test_a_watched_directory_remains_until_its_bucket_is_deleted(site, bucket):
    s3 = site.boto()
    s3.put_object(Bucket=bucket, Key="d/a")
    with site.fs.watch(f"/s3/{bucket}/d"):
        s3.delete_object(Bucket=bucket, Key="d/a")
    assert site.fs.listdir(f"/s3/{bucket}") == ["d"]
    s3.delete_bucket(Bucket=bucket)


def test_a_directory_on_another_shard(site):
    site.fs.workspaces.create("/mixed", 0o777)
    site.fs.shards.mkdir("/mixed/far", site.fs.shards.add())
    site.fs.chmod("/mixed/far", 0o777)
    with site.gateway("--root", "/") as gateway:
        near, both = (
            site.boto(gateway, site.fs.tokens.create(f"t{len(one)}", write=one, user=1000).secret)
            for one in (["/mixed"], ["/mixed", "/mixed/far"])
        )
        near.put_object(Bucket="mixed", Key="a", Body=b"1", Metadata=META)
        site.fs.chmod("/mixed/a", 0o444)
        token = site.fs.tokens.create("sdk", write=["/mixed", "/mixed/far"], user=1000).secret
        with connect_sync(site.cluster.addresses, token=token) as fs:
            fs.copy("/mixed/a", "/mixed/far/a")
        assert both.head_object(Bucket="mixed", Key="far/a")["Metadata"] == META
        for delimiter in ("", "/"):
            assert near.list_objects_v2(Bucket="mixed", Delimiter=delimiter)["KeyCount"] == 1
            assert both.list_objects_v2(Bucket="mixed", Delimiter=delimiter)["KeyCount"] == 2
        for key in ("far", "far/", "far/a", "far/d/a"):
            for call, code in ((near.get_object, "NoSuchKey"), (near.put_object, "AccessDenied")):
                with pytest.raises(ClientError, match=code):
                    call(Bucket="mixed", Key=key)
        both.delete_object(Bucket="mixed", Key="far/a")
        assert both.list_objects_v2(Bucket="mixed", Delimiter="/")["KeyCount"] == 1


@pytest.fixture
def top(site, bucket, tmp_path):
    """Yield the bucket's directory in a mount."""
    if not os.access("/dev/fuse", os.W_OK):
        pytest.skip("this machine cannot mount")
    nokv = sys.executable, "-m", "nokv"
    site.run(
        *nokv,
        "mount",
        tmp_path,
        "--daemon",
        PYTHONPATH=os.environ.get("PYTHONPATH", ""),
        NOKV_CLUSTER=site.cluster.addresses,
        NOKV_TOKEN=site.token,
    )
    yield tmp_path / "s3" / bucket
    site.run(*nokv, "umount", tmp_path)


@pytest.mark.parametrize("size", [5, len(DATA)])
def test_a_mount_copies_metadata_only_with_the_same_bytes(site, bucket, top, size):
    s3 = site.boto()
    s3.upload_fileobj(io.BytesIO(DATA[:size]), bucket, "a", {"Metadata": META})
    site.fs.workspaces.create(f"/s3/{bucket}/other", 0o777)
    site.run("cp", "-a", top / "a", top / "cp")
    site.run("cp", "-a", "--reflink=never", top / "a", top / "written")
    (top / "edited").write_bytes(bytes(size))
    shutil.copystat(top / "a", top / "edited")
    site.run("mv", top / "a", top / "other")
    for key, wanted in {"cp": META, "written": META, "other/a": META, "edited": {}}.items():
        assert s3.head_object(Bucket=bucket, Key=key)["Metadata"] == wanted, key


@pytest.mark.parametrize("size", [6 << 20, len(DATA)], ids=["put", "parts"])
def test_a_reader_in_a_mount_keeps_a_replaced_object(site, bucket, top, size):
    s3 = site.boto()
    s3.put_object(Bucket=bucket, Key="a", Body=DATA)
    with (top / "a").open("rb", 0) as reader:
        first = reader.read(1)
        s3.upload_fileobj(io.BytesIO(bytes(size)), bucket, "a")
        assert (top / "a").read_bytes().count(0) == size
        is_old = first + reader.readall() == DATA
    assert is_old
