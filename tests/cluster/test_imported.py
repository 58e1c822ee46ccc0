"""Imported files in fsck, backups, fsspec and the agents' verbs, and for released clients."""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cluster.builds import create_cluster, released_before, unpack_released
from tests.cluster.conftest import Nokv
from tests.cluster.test_backup import RestoredNode
from tests.cluster.test_upgrade import until
from tests.stores.buckets import Bucket

from nokv import connect, connect_sync
from nokv.errors import NotSupported
from nokv.fsspec import NokvFileSystem
from nokv.local.cluster import LocalCluster
from nokv.local.folder import NodePorts
from nokv.local.ports import free_ports
from nokv.testing.s3server import S3Server
from nokv.types.formats import FOREIGN_FORMAT
from nokv.types.sources import RemoveSource

pytestmark = [pytest.mark.cluster, pytest.mark.s3]

LARGE = random.Random(1).randbytes(5_000_000)
FILES = {"large": LARGE, "a/config.json": b'{"lr": 0.1}', "a/log": b"one\ntwo\n", "empty": b""}


@pytest.fixture
def bucket(s3: S3Server) -> Bucket:
    found = Bucket(s3)
    found.change({**FILES})
    return found


@pytest.fixture
def nokv_cluster(bucket: Bucket) -> Iterator[LocalCluster]:
    """A cluster of its own, with the bucket in `/data`."""
    with LocalCluster.start(1, settings={"worker.interval_ms": 200}) as cluster:
        with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            fs.sources.import_tree(bucket.url, "/data", endpoint=bucket.s3.meta.endpoint_url)
        yield cluster


@pytest.fixture
def config(nokv_cluster: LocalCluster) -> tuple[str, Path]:
    return "--config", nokv_cluster.folder.first_path / "node.toml"


@pytest.mark.long
def test_fsck(
    nokv: Nokv,
    nokv_cluster: LocalCluster,
    bucket: Bucket,
    config: tuple[str, Path],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with connect_sync(nokv_cluster.addresses, token=nokv_cluster.folder.token) as fs:
        fs.shards.mkdir("/placed", fs.shards.add())
        source = fs.sources.import_tree(bucket.url, "/placed/data").source
        fs.snapshots.create("/data", name="before")
        fs.clone("/data", "/clone")
        fs.trash.put("/clone/a/log")
    done = nokv("fsck", "--json", *config)
    assert (done.code, done.json()[0]["foreign"], done.json()[0]["findings"]) == (0, 3, [])

    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "another")
        done = nokv("fsck", *config)
    assert (done.code, done.out.count(f"source {bucket.url} was not checked")) == (1, 1)
    assert done.out.endswith("\nincomplete\n")

    bucket.change({"a/log": b"one\nTWO\n", "large": None})
    done = nokv("fsck", "--deep", "--repair", *config)
    assert done.code == 4
    bucket.check()
    assert f"imported: {bucket.url}/large: was deleted" in done.out
    assert "nokv import --refresh" in done.out
    assert (
        f"imported: {bucket.url}/a/log: was changed after it was imported\n  in /data/a/log\n"
        "  in /placed/data/a/log\n  in snapshot before\n  in the trash\n"
    ) in done.out

    for words in (
        *(("import", bucket.url, path, "--refresh") for path in ("/data", "/placed/data")),
        ("rm", "-r", "/clone"),
    ):
        assert nokv(*words).code == 0
    (report,) = nokv("fsck", "--json", *config).json()
    assert [one["paths"] for one in report["findings"]] == [[], []]

    async def remove_source() -> None:  # as a race with an import could
        async with connect(nokv_cluster.addresses, token=nokv_cluster.folder.token) as fs:
            await fs.sources._do_in(0, RemoveSource(source.place.number))

    asyncio.run(remove_source())
    done = nokv("fsck", "--json", *config)
    assert (done.code, done.json()[0]["counts"]) == (4, {"source": 1})


@pytest.mark.long
def test_a_restored_volume_reads_and_refreshes_its_imports(
    nokv: Nokv, bucket: Bucket, config: tuple[str, Path], tmp_path: Path
) -> None:
    node, file = RestoredNode(tmp_path), f"file:{tmp_path}/backup"
    for done in (
        nokv("backup", "create", "--to", file, "--name", "b", *config),
        nokv("backup", "verify", file),
        nokv("backup", "restore", file, "--config", RestoredNode(tmp_path, "other").config),
    ):
        assert (done.code, bucket.url in done.err, "--copy" in done.err) == (0, True, True)
    for done in (
        nokv("backup", "create", "--json", *config),
        nokv("backup", "verify", "--json", file),
        nokv("backup", "restore", "--json", file, "--config", node.config, "--silence", "1s"),
    ):
        assert (done.code, done.json()[0]["uncovered_sources"]) == (0, [bucket.url])
    node.start()
    try:
        there = ("--cluster", node.address)
        until(lambda: nokv("ls", "/", *there).code == 0)
        assert nokv("cat", "/data/a/log", *there).out == "one\ntwo\n"
        bucket.change({"a/log": b"new"})
        assert nokv("import", bucket.url, "/data", "--refresh", *there).code == 0
        assert nokv("cat", "/data/a/log", *there).out == "new"
        assert nokv("fsck", "--deep", "--config", node.config, *there).code == 0
    finally:
        node.stop()


@pytest.mark.long
@pytest.mark.usefixtures("clients_end")
def test_fsspec_and_the_verbs(
    nokv: Nokv, bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    fs = NokvFileSystem(skip_instance_cache=True)
    assert fs.cat("/data", recursive=True) == {f"/data/{key}": FILES[key] for key in FILES}
    assert fs.cat_ranges(["/data/large"] * 2, [5, -9], [4_500_000, None]) == [
        LARGE[5:4_500_000], LARGE[-9:]
    ]  # fmt: skip
    with fs.open("/data/large") as file:
        file.seek(4_000_000)
        assert file.read() == LARGE[4_000_000:]
    fs.copy("/data/large", "/copy")
    assert fs.cat_file("/copy") == LARGE
    keys = [fs.ukey("/data/a/log"), fs.checksum("/data/a/log")]
    assert fs.ukey("/data/a/config.json") != keys[0]

    assert "/data/a/config.json" in nokv("find", "/data", "lr = 0.1").out
    cited, _, line = nokv("grep", "^two$", "/data").out.partition(": ")
    assert (line, nokv("cite", cited).code, nokv("resolve", cited).out) == ("two\n", 0, "two\n")

    bucket.change({"a/log": b"one\nTWO\n", "a/config.json": b'{"lr": 0.2}'})
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "another-index"))
    for words in (("grep", "two", "/data"), ("find", "/data", "lr = 0.1"), ("cat", cited)):
        done = nokv(*words)
        assert (done.code, done.out, "nokv import --refresh" in done.err) == (1, "", True)
    assert nokv("import", bucket.url, "/data", "--refresh").code == 0
    assert nokv("resolve", cited).out == "two\n"
    assert nokv("grep", "^TWO$", "/data").out.endswith("#L2: TWO\n")
    assert "/data/a/config.json" in nokv("find", "/data", "lr = 0.2").out
    assert fs.cat_file("/data/a/log") == b"one\nTWO\n"
    assert not {fs.ukey("/data/a/log"), fs.checksum("/data/a/log")} & {*keys}

    async def read_open_files_after_a_copy() -> None:
        async with connect() as own, own.open("/data/large") as one, own.open("/data/large") as two:
            await own.sources.copy("/data")
            bucket.change({"large": None})
            assert (
                await one.read() == b"".join([data async for data in two.body.stream(0)]) == LARGE
            )

    asyncio.run(read_open_files_after_a_copy())


RELEASED_CLIENT = """
import asyncio, hashlib, sys
import nokv
from nokv.errors import NotSupported

async def opened(fs, path):
    async with fs.open(path) as file:
        return await file.read()

async def many(fs, path):
    if not hasattr(fs, "read_many"):
        return await fs.read_bytes(path)
    return [data async for _, data in fs.read_many([path])][0]

async def main():
    async with nokv.connect(sys.argv[1]) as fs:
        await fs.rename("/data/a", "/data/b")
        await fs.rename("/data/b", "/data/a")
        print(*[f"{one.name}:{one.attr.size}" async for one in fs.scandir("/data/a")])
        for path in sys.argv[2:]:
            for read in (type(fs).read_bytes, opened, many):
                size = (await fs.stat(path)).size
                try:
                    print(size, hashlib.sha256(await read(fs, path)).hexdigest())
                except NotSupported:
                    print(size, "refused")

asyncio.run(main())
"""


@pytest.mark.parametrize("released", released_before(FOREIGN_FORMAT))
@pytest.mark.long
def test_released_clients_never_misread_an_import(
    released: int, bucket: Bucket, tmp_path: Path
) -> None:
    build = unpack_released(tmp_path / "released", released)
    files = {"/data/a/log": FILES["a/log"], "/data/large": b"new" + LARGE[3:]}

    def check(cluster: LocalCluster, *, readable: bool) -> None:
        command = [sys.executable, "-c", RELEASED_CLIENT, cluster.addresses, *files]
        out = subprocess.check_output(command, env=os.environ | build, text=True, cwd=tmp_path)
        assert out.splitlines() == ["config.json:11 log:8"] + [
            f"{len(data)} {hashlib.sha256(data).hexdigest() if readable else 'refused'}"
            for data in files.values()
            for _ in range(3)
        ]

    members = [NodePorts(1, *free_ports(3))]
    with LocalCluster(create_cluster(build, tmp_path / "cluster", members, {})) as cluster:
        cluster.start_node(1, build)
        cluster.wait_ready()
        with (
            connect_sync(cluster.addresses) as early,
            connect_sync(cluster.addresses) as second,
            connect_sync(cluster.addresses, token=cluster.folder.token) as fs,
        ):
            with pytest.raises(NotSupported, match="too old for imports"):
                fs.sources.import_tree(bucket.url, "/data", endpoint=bucket.s3.meta.endpoint_url)
            cluster.stop(1)
            cluster.restart(1)
            cluster.wait_upgraded()
            fs.sources.import_tree(bucket.url, "/data", endpoint=bucket.s3.meta.endpoint_url)
            fs.patch("/data/large", 0, b"new")
            assert {path: early.read_bytes(path) for path in files} == files
            assert dict(second.read_many([*files])) == files
            check(cluster, readable=False)
            fs.sources.copy("/data")
            check(cluster, readable=True)
