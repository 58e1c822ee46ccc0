"""No writer skips good bytes because of an object that is known to be damaged."""

import os

import pytest
from tests.unit.client.files.test_bodies import noise
from tests.unit.client.files.test_publish_reuse import blocks
from tests.unit.client.loopback import client
from tests.unit.server.net.test_token_auth import in_loop

from nokv.errors import ObjectCorrupt
from nokv.types.damage import DAMAGED_MAX, MarkDamaged

FILES = {"packed": noise(9000, 1), "beside": noise(9000, 2), "large": noise(300_000, 3)}


async def damage(running, *found):
    """Damage all objects, and let another client fail to read some files."""
    store = running.store.inner
    for name in blocks(running):
        data = await store.get(name)
        await store.delete([name])
        await store.put(name, data[::-1])
    async with running.connect() as other:
        for path in found:
            with pytest.raises(ObjectCorrupt):
                await other.read(path)


@pytest.mark.long(keep=6)
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("way", ["publish", "equal time", "older", "merge", "merge without hash"])
@in_loop
async def test_good_bytes_win(tmp_path, way, is_full):
    for name, data in FILES.items():
        (tmp_path / name).write_bytes(data)
    async with client(1) as (running, fs):
        await fs.publish_tree(tmp_path, "/d")
        if way != "merge without hash":
            assert await fs.read("/d/packed") == FILES["packed"], "the cache must not hide damage"
        if is_full:
            await fs.core.propose(MarkDamaged((*range(DAMAGED_MAX),)), (), 20.0)
        await damage(running, "/d/packed", "/d/large")
        if way.startswith("merge"):
            await fs.clone("/d", "/c")
            for name, data in FILES.items():
                path = f"/c/{name}"
                await (fs.write_bytes(path, data) if way == "merge" else fs.patch(path, 0, data))
        for name in FILES if way == "older" else ():
            os.utime(tmp_path / name, (1, 1))
        stored = []
        for _ in range(2):
            if way == "publish":
                await fs.publish_tree(tmp_path, "/d", "replace")
            elif way.startswith("merge"):
                await fs.merge("/c", "/d")
            else:
                await fs.put_tree(f"{tmp_path}/.", "/d", update=True)
            stored.append(blocks(running))
        assert stored[0] == stored[1], "intact objects are still reused"
        async with running.connect() as other:
            assert {name: await other.read(f"/d/{name}") for name in FILES} == FILES


@in_loop
async def test_other_and_older_bytes_do_not_replace_a_damaged_file(tmp_path):
    (local := tmp_path / "f").write_bytes(FILES["beside"])
    os.utime(local, (1, 1))
    async with client(1) as (running, fs):
        written = await fs.write_bytes("/f", FILES["packed"])
        await damage(running, "/f")
        await fs.put_tree(local, "/f", update=True)
        assert (await fs.stat("/f")).generation == written.generation
