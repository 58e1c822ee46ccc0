"""A mount leads programs to directories that are placed on another shard."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace

from nokv import connect_sync
from nokv.client import connect
from nokv.local.cluster import LocalCluster
from nokv.types.shards import shard_of

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount]


def test_programs_work_in_a_placed_directory(tmp_path: Path) -> None:
    async def place(cluster: LocalCluster) -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.mkdir("/data")
            shard = await fs.shards.add()
            async with connect(cluster.addresses) as other:
                await other.core.shards.placed()  # it remembers this list for a second
                await fs.shards.mkdir("/data/v", shard)
                attr = await other.lstat("/data/v")
                assert shard_of(attr.view, attr.inode) == shard

    with LocalCluster.start(1) as cluster:
        asyncio.run(place(cluster))
        with Namespace(cluster.addresses, tmp_path) as namespace:
            namespace.mount()
            namespace.shell("""cd $M/data/v
                seq 100000 > numbers; mkdir -p a/b; cp numbers a/b/; cmp numbers a/b/numbers
                ln numbers second; test $(stat -c %h numbers) = 2
                flock numbers sh -c 'echo more >> numbers'; test "$(tail -n 1 second)" = more
                cd a; test "$(ls ..)" = "$(ls $M/data/v)"
                mv ../second $M/data/; cmp ../numbers $M/data/second
                test $(stat -c %i $M/data/v) != $(stat -c %i $M/data)""")
            blocks, free = map(int, namespace.shell("stat -f -c '%b %f' $M").split())
            assert (blocks - free) * 4096 // 588_000 == 3
            refused = namespace.run("ln", "/mnt/nokv/data/second", "/mnt/nokv/data/v/third")
            assert "cross-device" in refused.stderr
            # Also after the directory was renamed, and mounted again.
            namespace.shell("mv $M/data/v $M/w; cmp $M/w/numbers $M/data/second")
            namespace.unmount()
            namespace.mount()
            assert namespace.shell("ls $M/w") == "a\nnumbers\n"
            namespace.unmount()
            namespace.nokv("snapshot", "create", "/w", "--name", "placed")
            namespace.mount("--snapshot", "placed")
            namespace.shell("seq 100000 | cmp - $M/a/b/numbers")
            assert '"open"' not in namespace.nokv("stats", str(namespace.directory), "--json")
            namespace.unmount()


def test_mv_removes_its_source_only_when_the_bucket_has_the_copy(tmp_path: Path) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            fs.shards.mkdir("/far", fs.shards.add())
        namespace.mount()
        streams = f"{cluster.folder.store.bucket}/streams"
        namespace.shell(f"""cd $M; mkdir -p a/b; echo there > a/b/c; echo back-again > far/d
            mv a far/; grep -q there {streams}/*/0001/*
            mv far/d .; grep -q back-again {streams}/*/0000/*""")
        namespace.unmount()
