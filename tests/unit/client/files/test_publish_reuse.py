"""A replacing publish uploads only the files that its target lacks."""

import hashlib
import os

import pytest
from tests.unit.client.loopback import client
from tests.unit.server.net.test_token_auth import in_loop

from nokv.objects.layout import BLOCKS_PREFIX
from nokv.types.limits import BLOCK_BYTES


def blocks(running):
    return {name for name in running.store.inner.names if name.startswith(BLOCKS_PREFIX)}


@in_loop
async def test_only_changed_files_are_uploaded(tmp_path):
    files = {f"{n}": os.urandom(5000) for n in range(70)}
    files |= {"large": os.urandom(BLOCK_BYTES + 1), "inline": b"1"}
    async with client(1) as (running, fs):
        await fs.publish("/d", {f"moved/{name}": data for name, data in files.items()})
        before, counted = blocks(running), []
        files |= {"3": os.urandom(5000), "similar": files["large"][:-2] + b"no"}
        for name, data in files.items():
            (tmp_path / name).write_bytes(data)
        (tmp_path / "5").chmod(0o500)
        os.utime(tmp_path / "5", ns=(7, 7))
        done = await fs.publish_tree(tmp_path, "/d", "replace", progress=counted.append)
        assert len(blocks(running) - before) == 3
        assert sum(counted) == sum(map(len, files.values()))
        for name, data in files.items():
            attr, digest = await fs.stat(f"/d/{name}"), hashlib.sha256(data).hexdigest()
            assert done.files[name][:4] == (attr.generation, digest, len(data), attr.inode)
            assert await fs.read(f"/d/{name}") == data
        attr, before = await fs.stat("/d/5"), blocks(running)
        assert (attr.mode & 0o777, attr.mtime_ns) == (0o500, 7)
        await fs.publish("/d", files, "replace")
        assert blocks(running) == before


@pytest.mark.parametrize("harm", ["lost", "cut", "changed"])
@in_loop
async def test_publishing_again_repairs_an_object(harm):
    files = {"a": os.urandom(9000), "b": os.urandom(9000)}
    async with client(1) as (running, fs):
        await fs.publish("/d", files)
        assert await fs.read("/d/b") == files["b"], "the cache must not hide the loss"
        (name,), store = blocks(running), running.store.inner
        data = await store.get(name)
        await store.delete([name])
        if harm != "lost":
            await store.put(name, data[:-1] if harm == "cut" else data[::-1])
        await fs.publish("/d", files, "replace", reuse=harm != "changed")
        async with running.connect() as other:
            assert {name: await other.read(f"/d/{name}") for name in files} == files


@pytest.mark.parametrize("is_removed", [False, True])
@in_loop
async def test_a_file_that_changes_before_its_copy_is_uploaded(is_removed):
    async def change(point):
        if point == "publish" and waiting:
            await waiting.pop()

    data = os.urandom(9000)
    async with client(1) as (running, other), running.connect(fault_point=change) as fs:
        await other.publish("/d", {"f": data})
        waiting = [other.unlink("/d/f") if is_removed else other.patch("/d/f", 0, b"other")]
        await fs.publish("/d", {"f": data}, "replace")
        assert await fs.read("/d/f") == data
