"""`kill -9` before and after each command of an import, a refresh and a copy."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from functools import partial
from itertools import count

import pytest
from tests.stores.buckets import Bucket, run, tree, volume_on

pytestmark = [pytest.mark.cluster, pytest.mark.s3, pytest.mark.timeout(300)]

OLD = {"a": b"old", "d/gone": b"gone", "d/kept": b"k" * 5000, "e/f": b"f"}
NEW = {"a": b"new", "d/kept": b"k" * 5000, "e/f": b"f", "n/added": b"added"}

PROGRAM = """
import asyncio, os, signal, sys
import nokv
from nokv.client.buckets import import_tree
from nokv.client.cluster.command_stream import CommandStream
from nokv.client.versions.merging import merger

addresses, token, action, url, path, step = sys.argv[1:]
left, submit = int(step), CommandStream.submit
import_tree.COMMAND_BYTES = 700
if action == "replace":
    merger.MERGE_STEPS_MAX = 1

def pass_point():
    global left
    if not left:
        os.kill(os.getpid(), signal.SIGKILL)
    left -= 1

def dying(self, *arguments, **options):
    pass_point()
    answer = submit(self, *arguments, **options)
    answer.add_done_callback(lambda _: pass_point())
    return answer

async def main():
    config = nokv.ClientConfig(session_ttl_s=10)
    async with nokv.connect(addresses, token=token, config=config) as fs:
        await fs.session_id()
        CommandStream.submit = dying
        if action == "import":
            await fs.sources.import_tree(url, path)
        elif action == "copy":
            await fs.sources.copy(path)
        else:
            await fs.sources.refresh(path, replace=True)
        CommandStream.submit = submit

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(shared_s3):
    with volume_on(shared_s3, {"worker.sweep_interval_ms": 500}) as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize("first", [0, 1], ids=["even", "odd"])
@pytest.mark.parametrize("action", ["import", "refresh", "replace", "copy"])
def test_a_kill_leaves_the_old_or_the_new_tree(cluster, s3, action, first):
    is_refresh, buckets = action in ("refresh", "replace"), []
    possible = [None, OLD] if action == "import" else [OLD, NEW] if is_refresh else [OLD]
    for step in count(first, 2):
        buckets.append(bucket := Bucket(s3, versions=action != "import"))
        bucket.change(OLD)
        if action != "import":
            run(cluster, lambda fs, one=bucket: fs.sources.import_tree(one.url, one.path))
        if is_refresh:
            bucket.change(NEW | {"d/gone": None})
        words = cluster.addresses, cluster.folder.token, action, bucket.url, bucket.path, str(step)
        code = subprocess.run([sys.executable, "-c", PROGRAM, *words], check=False).returncode
        assert code in (0, -signal.SIGKILL)
        assert run(cluster, partial(_shown, bucket)) in possible
        if not code:
            break
    assert step > 6

    async def repeat(fs):
        for bucket in buckets:
            if action == "copy":
                assert (await fs.sources.copy(bucket.path)).still_foreign == ()
            elif not await fs.exists(bucket.path):
                await fs.sources.import_tree(bucket.url, bucket.path)
            await fs.sources.refresh(bucket.path)
            assert await tree(fs, bucket.path) == (NEW if is_refresh else OLD)
            bucket.check()
            await fs.remove_tree(bucket.path)
        async with asyncio.timeout(60):
            while await fs.listdir(f"/.nokv/import-{os.geteuid()}"):  # noqa: ASYNC110 - a worker
                await asyncio.sleep(0.1)

    run(cluster, repeat)


async def _shown(bucket, fs):
    return await tree(fs, bucket.path) if await fs.exists(bucket.path) else None
