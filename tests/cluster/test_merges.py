"""Merges on real clusters: on a second shard, and by a process that is killed."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator

import pytest
from tests.merging.trees import look
from tests.merging.watching import step_limit
from tests.unit.client.versions.merging.scene import do

from nokv.client import connect
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster

MERGING = """
import sys, itertools, nokv
with nokv.connect_sync(sys.argv[1]) as fs:
    for number in itertools.count():
        for name in "abc":
            fs.write_text(f"{sys.argv[2]}/copy/{name}", str(number))
        print(flush=True)
        fs.merge(f"{sys.argv[2]}/copy", f"{sys.argv[2]}/repo")
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster.start(1) as found:
        yield found


@pytest.mark.long
def test_on_a_second_shard(cluster: LocalCluster) -> None:
    async def main() -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.shards.mkdir("/placed", await fs.shards.add())
            repo, copy = "/placed/repo", "/placed/copy"
            await do(fs, "/placed", "mkdir repo; put repo/a 1")
            await fs.clone(repo, copy, keep_base=True)
            await do(fs, "/placed", "put copy/a 2; mv repo/a repo/b")
            merged = await fs.merge(copy, repo)
            assert await fs.read_text(f"{repo}/b") == "2"
            await fs.undo_merge(repo, merged.id)
            assert await fs.read_text(f"{repo}/b") == "1"
            await do(fs, copy, "put c 1; put d 1")
            with step_limit(2):
                assert (await fs.merge(copy, repo, replace=True)).is_replaced
            await fs.merge(repo, copy)
            assert await look(fs, copy) == await look(fs, repo)

            run = await fs.runs.start("/placed")
            await do(fs, run.copy, "put new 1")
            await do(fs, "/placed", "put other 1")
            await fs.runs.merge(run.name)
            assert await fs.listdir("/placed") == ["copy", "new", "other", "repo"]

    asyncio.run(main())


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("delay", range(1, 7))
def test_a_killed_process_leaves_the_target_old_or_merged(
    cluster: LocalCluster, delay: int
) -> None:
    top = f"/killed{delay}"

    async def main() -> None:
        async with connect(cluster.addresses) as fs:
            await fs.mkdir(f"{top}/repo", parents=True)
            await fs.clone(f"{top}/repo", f"{top}/copy")
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", MERGING, cluster.addresses, top, stdout=-1
            )
            try:
                for _ in range(3):
                    assert await process.stdout.readline()
                for _ in range(delay):  # each takes as long as a command of the merge
                    await fs.utime(top)
            finally:
                process.kill()
                await process.communicate()
            async with fs.pinned() as past:
                assert len({await past.read(f"{top}/repo/{name}") for name in "abc"}) == 1
            await fs.merge(f"{top}/copy", f"{top}/repo")
            assert await look(fs, f"{top}/repo") == await look(fs, f"{top}/copy")

    asyncio.run(main())
