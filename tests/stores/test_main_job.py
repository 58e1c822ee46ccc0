"""What a volume does in its life, on Azurite and on each server of `docs/guides/s3-servers.md`."""

from __future__ import annotations

import asyncio
import filecmp
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import botocore.session
import pytest
from tests.cluster.test_backup import SETTINGS, RestoredNode, run
from tests.stores.ceph import Ceph
from tests.stores.examples import BUCKET, PREFIX, commands, policy, running
from tests.stores.servers import SERVERS
from tests.waiting import until

import nokv
from nokv.local.folder import ClusterFolder
from nokv.objects.stores.azure import AzureStore
from nokv.server.datadir import read_identity
from nokv.types.limits import BLOCK_BYTES

pytestmark = pytest.mark.cluster

PAGE = "guides/s3-servers.md"
FILES = 300
BIG_BYTES = 200 * 1024 * 1024


class Volume:
    """The cluster of an example, and its bucket."""

    def __init__(self, folder: ClusterFolder, url: str, endpoint: str, blocks) -> None:
        # Start the node again with a grace that the test can wait for.
        run("down", "--dir", folder.path)
        lines = [f"{name} = {value}\n" for name, value in SETTINGS.items()]
        self._settings = toml = folder.node_path(1) / "node.toml"
        toml.write_text("".join(lines) + toml.read_text())
        run("up", "--dir", folder.path)
        self.addresses = folder.addresses
        self.place = ("--store", url, "--endpoint", endpoint)
        self.blocks = blocks
        """Returns all objects with file contents."""

    def nokv(self, *arguments: str | Path) -> str:
        return run(*arguments, cluster=self.addresses)

    def operate(self, *arguments: str | Path) -> str:
        """Run a command that needs the admin secret."""
        return self.nokv(*arguments, "--config", self._settings)


@pytest.fixture(
    params=[
        pytest.param("on_s3", marks=pytest.mark.s3),
        pytest.param("on_azure", marks=pytest.mark.azure),
    ]
)
def volume(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def on_azure(azurite, tmp_path):
    def blocks():
        store = AzureStore(container, prefix=PREFIX, endpoint=azurite.url)
        return asyncio.run(store.list("blocks/")).objects

    container, path = azurite.new_container(), tmp_path / "cluster"
    url = f"az://{container}/{PREFIX}"
    run(
        "up", "--dir", path, "--free-ports", "--nodes", 1, "--store", url, "--endpoint", azurite.url
    )
    try:
        yield Volume(ClusterFolder(path), url, azurite.url, blocks)
    finally:
        run("down", "--dir", path)


@pytest.fixture
def on_s3(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Volume]:
    """Run the example of the server as it is written, with free ports."""
    if request.config.getoption("--s3-server", None) is None:
        pytest.skip("`make test-stores` runs it")
    server = request.getfixturevalue("shared_s3")
    assert isinstance(server, tuple(SERVERS.values()))
    if isinstance(server, Ceph):
        server.share(BUCKET, policy(Principal={"AWS": ["arn:aws:iam:::user/nokv"]}))
    (tmp_path / "policy.json").write_text(policy())
    script = re.sub(r"http://127\.0\.0\.1:\d+", server.endpoint, commands(PAGE, server.title))
    with running(f"{server.tools()}\n{script}", tmp_path, monkeypatch) as folder:
        s3 = botocore.session.get_session().create_client(
            "s3", endpoint_url=server.endpoint, region_name=server.region
        )

        def blocks():
            paginator = s3.get_paginator("list_objects_v2")
            pages = paginator.paginate(Bucket=BUCKET, Prefix=f"{PREFIX}/blocks/")
            return [row["Key"] for page in pages for row in page.get("Contents", [])]

        yield Volume(folder, f"s3://{BUCKET}/{PREFIX}", server.endpoint, blocks)


def is_same(one: Path, other: Path) -> bool:
    names = sorted(str(path.relative_to(one)) for path in one.rglob("*") if path.is_file())
    others = sorted(str(path.relative_to(other)) for path in other.rglob("*") if path.is_file())
    same, *_ = filecmp.cmpfiles(one, other, names, shallow=False)
    return names == others == sorted(same)


def kill_a_put(volume: Volume, source: Path) -> None:
    """Kill a client in the middle of an upload."""
    command = [sys.executable, "-m", "nokv.cli", "put", str(source), "/lost"]
    environ = os.environ | {"NOKV_CLUSTER": volume.addresses}
    with subprocess.Popen(command, env=environ) as process:
        until(volume.blocks, "the put stored nothing")
        process.kill()
    assert process.returncode == -9
    assert volume.nokv("ls", "/") == ""


def test_a_volume_keeps_what_it_must_and_frees_the_rest(volume: Volume, tmp_path: Path) -> None:
    rng = random.Random(1)
    data = tmp_path / "data"
    for number in range(FILES):
        path = data / f"{number % 7}" / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(20_000))
    (data / "big").write_bytes(rng.randbytes(BIG_BYTES))
    kill_a_put(volume, data / "big")

    kept = len(volume.blocks())
    volume.nokv("publish", data, "/data")
    blocks = BIG_BYTES // BLOCK_BYTES
    assert len(volume.blocks()) - kept < blocks + FILES // 10, "small files share objects"
    volume.nokv("get", "-r", "/data", tmp_path / "read")
    assert is_same(data, tmp_path / "read")
    volume.nokv("put", "-r", data / "3", "/data/new")
    volume.nokv("get", "-r", "/data/new", tmp_path / "new")
    assert is_same(data / "3", tmp_path / "new")
    volume.nokv("rm", "-r", "/data/new")
    volume.nokv("rm", "/data/0/7.bin")
    (data / "0/7.bin").unlink()

    volume.nokv("snapshot", "create", "/data", "--name", "before")
    volume.nokv("clone", "/data", "/clone")
    patched = bytearray((data / "big").read_bytes())
    with nokv.connect_sync(volume.addresses) as fs:
        for _ in range(6):
            offset, piece = rng.randrange(BIG_BYTES - 300_000), rng.randbytes(300_000)
            fs.patch("/clone/big", offset, piece)
            patched[offset : offset + len(piece)] = piece
        fs.append("/clone/big", b"end")
        assert fs.read_bytes("/clone/big") == patched + b"end"
    volume.operate("fsck", "--deep")

    volume.operate("backup", "create", "--name", "b1")
    volume.nokv("rm", "-r", "/data", "/clone")
    volume.nokv("snapshot", "delete", "before")
    restored = RestoredNode(tmp_path)
    named = ("--config", restored.config, "--silence", "1s")
    volume.nokv("backup", "restore", "b1", *volume.place, *named)
    restored.start()
    try:
        # It serves once the sessions of the original are over.
        read = ("get", "--timeout", "120", "-r", "/data", tmp_path / "back")
        run(*read, cluster=restored.address)
    finally:
        restored.stop()
    assert is_same(data, tmp_path / "back")
    restored_cluster = read_identity(restored.data_dir).cluster.cluster
    volume.operate("backup", "delete", "b1", "--gone", restored_cluster)
    volume.operate("volume", "history", "off")

    def is_all_freed() -> bool:
        """The grace may not have been over, nor the session of the killed client."""
        volume.operate("gc", "run")
        return not volume.blocks()

    until(is_all_freed, "the bucket keeps objects that nothing needs")
