"""A MinIO whose policy demands a KMS key, and whose users are replaced."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.stores.exports import Bucket
from tests.stores.servers import MinIO
from tests.stores.test_signed import agent

from nokv.cli.main import main
from nokv.client import ClientConfig, connect
from nokv.errors import ObjectStoreDenied
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.local.ports import free_ports
from nokv.objects.external.export_target import PART_BYTES
from nokv.testing.programs import ProgramUnavailable, program

pytestmark = [pytest.mark.s3, pytest.mark.long, pytest.mark.usefixtures("s3_client")]

KEY = "volume-key"
DATA = os.urandom(PART_BYTES + 1)
UNCACHED = ClientConfig(cache_bytes=0)


class Server(MinIO):
    """It has a built-in KMS key. The credentials of its present user are in the file `keys`."""

    def _variables(self) -> dict[str, str]:
        key = base64.b64encode(os.urandom(32)).decode()
        return super()._variables() | {"MINIO_KMS_SECRET_KEY": f"{KEY}:{key}"}

    def admin(self, command: str) -> None:
        script = f"{self.tools()}\nmc --config-dir mc admin {command}"
        subprocess.run(["bash", "-ec", script], check=True, cwd=self.directory.parent)

    def demand_key(self, *, demands: bool) -> None:
        everywhere = {"Resource": ["arn:aws:s3:::*"]}
        other = {"StringNotEquals": {"s3:x-amz-server-side-encryption-aws-kms-key-id": KEY}}
        allow = {"Effect": "Allow", "Action": ["s3:*"], **everywhere}
        deny = {"Effect": "Deny", "Action": ["s3:PutObject"], "Condition": other, **everywhere}
        policy = {"Version": "2012-10-17", "Statement": [allow, deny] if demands else [allow]}
        (self.directory.parent / "policy").write_text(json.dumps(policy))
        self.admin("policy create minio nokv policy")

    def add_user(self, name: str) -> None:
        self.admin(f"user add minio {name} secret-of-{name}")
        self.admin(f"policy attach minio nokv --user {name}")
        text = f"AWS_ACCESS_KEY_ID={name}\nAWS_SECRET_ACCESS_KEY=secret-of-{name}\n"
        (self.directory.parent / "keys").write_text(text)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    try:
        program("minio-client")
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("NOKV_BUCKET_KEYS", str(tmp_path / "keys"))
    with Server(tmp_path / "minio") as made:
        made.demand_key(demands=False)
        made.add_user("first")
        yield made


def operate(cluster: LocalCluster, *command: str) -> int:
    config = f"--config={cluster.folder.first_path}/node.toml"
    return subprocess.call([sys.executable, "-m", "nokv", *command, config])


def keys_in(bucket: Bucket) -> set[str]:
    rows = bucket.call("list_objects_v2")["Contents"]
    heads = [bucket.call("head_object", Key=row["Key"]) for row in rows if row["Size"]]
    return {head.get("SSEKMSKeyId", "").rpartition(":")[2] for head in heads}


def test_a_new_volume_names_its_key_in_all_uploads(server: Server, tmp_path: Path) -> None:
    async def run() -> None:
        async with agent(cluster) as one, connect(cluster.addresses, config=UNCACHED) as fs:
            await fs.mkdir("/d/empty", parents=True)
            await fs.write_bytes("/d/small", b"1")
            for client, path in (fs, "/d/large"), (one.fs, f"{one.home}/a"):
                await client.write_bytes(path, DATA)
                assert await client.read_bytes(path) == DATA
            assert (one.store._is_direct, one.store._signs_puts) == (True, True)
            with pytest.raises(ObjectStoreDenied):
                await other.export(fs)
            for bucket, key in (own, ""), (other, KEY):
                assert set((await bucket.export(fs, kms_key=key)).values()) == {"written"}
                assert await bucket.export(fs, kms_key=key) == {}
                assert bucket.contents() == {"empty/": b"", "small": b"1", "large": DATA}

    own, other = Bucket(server), Bucket(server)
    server.demand_key(demands=True)
    store = Store("s3", own.name, own.endpoint, "v/", kms_key=KEY)
    with LocalCluster.start(1, store=store) as cluster:
        asyncio.run(run())
        assert operate(cluster, "backup", "create", "--name", "first") == 0
        assert operate(cluster, "backup", "status", "--wait") == 0
    for name, more in ("same", []), ("given", ["--kms-key", KEY]), ("latest", []):
        source = "bucket:latest" if name == "latest" else "first"
        (peer, rpc), config = free_ports(2), tmp_path / f"{name}.toml"
        listen = f'peer.listen = "127.0.0.1:{peer}"\nrpc.listen = "127.0.0.1:{rpc}"'
        config.write_text(f'data_dir = "{name}"\n{listen}\n')
        where = ["--store", f"s3://{own.name}/v", "--endpoint", own.endpoint, *more]
        assert main(["backup", "restore", source, "--config", str(config), *where]) == 0
    assert keys_in(own) == keys_in(other) == {KEY}


def test_a_copy_on_a_server_without_the_key_needs_a_choice(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd
) -> None:
    def restore(name: str, *more: str) -> int:
        up = ["up", "--dir", str(tmp_path / name), "--free-ports", "--nodes", "1"]
        code = main([*up, "--restore", "bucket:latest", *more])
        return code or main(["down", *up[1:3]])  # which needs an image in the new store

    own = Bucket(server)
    with LocalCluster.start(1, store=Store("s3", own.name, own.endpoint, kms_key=KEY)) as cluster:
        assert operate(cluster, "backup", "status", "--wait") == 0
    names = [row["Key"] for row in own.call("list_objects_v2")["Contents"]]
    objects = {name: own.call("get_object", Key=name)["Body"].read() for name in names}
    monkeypatch.delenv("NOKV_BUCKET_KEYS")
    with MinIO(tmp_path / "plain") as plain:
        for name, value in plain.environment.items():
            monkeypatch.setenv(name, value)
        copy = Bucket(plain)
        for name, data in objects.items():
            copy.call("put_object", Key=name, Body=data)
            (tmp_path / "copy" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "copy" / name).write_bytes(data)
        where = "--store", f"s3://{copy.name}", "--endpoint", copy.endpoint
        assert restore("new", *where)
        assert {"--kms-key,", "--no-kms-key"} <= {*capfd.readouterr().err.split()}
        assert not restore("new", *where, "--no-kms-key")
    assert not restore("local", "--store", f"local:{tmp_path}/copy")


def test_a_rewritten_pack_has_the_key_and_its_token_reads_it(server: Server) -> None:
    async def run() -> None:
        async with agent(cluster) as one:
            fs, files = one.fs, {name: os.urandom(9000) for name in "abcdefg"}
            await fs.publish(top := f"{one.home}/set", files)
            await fs.append(f"{top}/d", b"!")
            for name in "aceg":
                await fs.unlink(f"{top}/{name}")
            async with fs.open(f"{top}/f") as opened:
                assert await asyncio.to_thread(operate, cluster, "gc", "run") == 0
                assert await opened.read() == files["f"]
            assert await fs.read_bytes(f"{top}/b") == files["b"]
            assert await fs.read_bytes(f"{top}/d") == files["d"] + b"!"

    bucket = Bucket(server)
    server.demand_key(demands=True)
    store = Store("s3", bucket.name, bucket.endpoint, "v/", kms_key=KEY)
    with LocalCluster.start(1, store=store, settings={"worker.rewrite_bytes_per_s": 0}) as cluster:
        asyncio.run(run())
    assert 3 * 9000 in {row["Size"] for row in bucket.call("list_objects_v2")["Contents"]}
    assert keys_in(bucket) == {KEY}


def test_running_clients_and_nodes_follow_new_keys(server: Server) -> None:
    async def run() -> None:
        async with agent(cluster) as one, connect(cluster.addresses, config=UNCACHED) as fs:

            async def write() -> None:
                for client in (one.fs, fs):
                    await client.write_bytes(f"{one.home}/a", data := os.urandom(300_000))
                    assert await client.read_bytes(f"{one.home}/a") == data

            async def nokv(*command: str) -> int:
                return await asyncio.to_thread(operate, cluster, *command)

            await write()
            server.demand_key(demands=True)
            assert await nokv("volume", "encrypt", "mistyped") != 0
            assert (await fs.core.read_volume()).kms_key is None
            assert await nokv("volume", "encrypt", KEY) == 0
            await write()
            server.add_user("second")
            server.admin("user remove minio first")
            await write()
            assert await nokv("gc", "run") == 0
            server.demand_key(demands=False)
            assert await nokv("volume", "encrypt", "--default") == 0
            assert (await fs.core.read_volume()).kms_key == ""

    bucket = Bucket(server)
    with LocalCluster.start(1, store=Store("s3", bucket.name, bucket.endpoint, "v/")) as cluster:
        asyncio.run(run())
