"""`kill -9` before and after each command of an import, a refresh and a copy."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from itertools import count

import pytest
from tests.stores.buckets import Bucket, run, tree, volume_on

from nokv.errors import AlreadyExists
from nokv.types.commands import ExpireSession

pytestmark = [pytest.mark.cluster, pytest.mark.s3, pytest.mark.timeout(300)]

OLD = {"a": b"old", "d/gone": b"gone", "d/kept": b"k" * 5000, "e/f": b"f"}
NEW = {"a": b"new", "d/kept": b"k" * 5000, "e/f": b"f", "n/added": b"added"}

PROGRAM = """
import asyncio, os, signal, sys
import nokv
from nokv.client.buckets import filling
from nokv.client.cluster.core import Core
from nokv.client.merging import merger

addresses, action, url, path, step = sys.argv[1:]
left, submit = int(step), Core.submit
filling.COMMAND_BYTES = 700
if action == "replace":
    merger.MERGE_STEPS_MAX = 1

def pass_point(session):
    global left
    if not left:
        print(session.id, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    left -= 1

async def dying(self, session, *arguments, **options):
    pass_point(session)
    result = await submit(self, session, *arguments, **options)
    pass_point(session)
    return result

async def main():
    async with nokv.connect(addresses) as fs:
        Core.submit = dying
        if action == "import":
            await fs.sources.import_tree(url, path)
        elif action == "copy":
            await fs.sources.copy(path)
        else:
            await fs.sources.refresh(path, replace=True)
        Core.submit = submit

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(shared_s3):
    with volume_on(shared_s3, {"worker.sweep_interval_ms": 500}) as made:
        yield made


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("action", "stride"),
    [("import", 7), ("import", 1), ("refresh", 1), ("replace", 1), ("copy", 1)],
)
def test_a_kill_leaves_the_old_or_the_new_tree(cluster, s3, action, stride):
    for step in count(stride - 1, stride):
        bucket = Bucket(s3, versions=action != "import")
        if not _kill_and_repeat(cluster, bucket, action, step):
            break
    assert step > 6

    async def listings_end(fs):
        for name in await fs.listdir("/"):
            await fs.remove_tree(f"/{name}")
        async with asyncio.timeout(60):
            while await fs.listdir(f"/.nokv/import-{os.geteuid()}"):  # noqa: ASYNC110 - the worker's rounds
                await asyncio.sleep(0.1)

    run(cluster, listings_end)


def _kill_and_repeat(cluster, bucket, action, step):
    """Return whether the program was killed, which it is unless it has fewer steps."""
    x = bucket.path
    bucket.change(OLD)
    run(cluster, lambda fs: fs.sources.add(bucket.url))
    if action != "import":
        run(cluster, lambda fs: fs.sources.import_tree(bucket.url, x))
    is_refresh = action in ("refresh", "replace")
    if is_refresh:
        bucket.change(NEW | {"d/gone": None})
    words = [sys.executable, "-c", PROGRAM, cluster.addresses, action, bucket.url, x, str(step)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode in (0, -9), done.stderr

    async def repeat(fs):
        if done.returncode:  # instead of waiting for its time to live
            await fs.core.propose(ExpireSession(int(done.stdout)), (), 10.0)
        found = await tree(fs, x) if await fs.exists(x) else None
        assert found in ([None, OLD] if action == "import" else [OLD, NEW] if is_refresh else [OLD])
        if action == "copy":
            assert (await fs.sources.copy(x)).still_foreign == ()
        elif found is None:
            await fs.sources.import_tree(bucket.url, x)
        else:
            with pytest.raises(AlreadyExists):
                await fs.sources.import_tree(bucket.url, x)
        await fs.sources.refresh(x)
        assert await tree(fs, x) == (NEW if is_refresh else OLD)

    run(cluster, repeat)
    bucket.check()
    return bool(done.returncode)
