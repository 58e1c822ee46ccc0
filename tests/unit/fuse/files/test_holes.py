"""st_blocks leaves out the holes of a file, whichever reply carries its attributes."""

from __future__ import annotations

import os

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, close, make, run, write

from nokv.client import AsyncClient
from nokv.state.reads import body_map
from nokv.types.limits import CHUNK_BYTES
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.read_write import FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE
from nokv_fuse.values import Changes

DATA = b"d" * 8192
FAR = 40 << 20


async def make_sparse(client: AsyncClient, path: str, offset: int = FAR) -> None:
    await client.write_bytes(path, DATA)
    await client.patch(path, offset, DATA)


async def listed(fs: LiveFilesystem) -> dict[bytes, int | None]:
    """Return the stored bytes of the root's entries as a listing has them."""
    handle = (await fs.opendir(ROOT, 1)).handle
    _, _, *found = await fs.readdir(handle, 0, plus=True)
    await fs.releasedir(handle)
    return {one.name: one.entry and one.entry.stored_bytes for one in found}


async def stored(fs: LiveFilesystem, node: int) -> int | None:
    entry = fs.getattr_at_once(node) or await fs.getattr(ROOT, node, None)
    return entry.stored_bytes


@pytest.mark.parametrize("offset", [FAR, 1 << 40])
def test_each_reply_leaves_out_holes(offset: int) -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await make_sparse(client, "/f", offset)
        entry = await fs.lookup(ROOT, 1, b"f")
        assert entry.stored_bytes == 2 * len(DATA)
        for _ in ("closed", "open"):
            changed = await fs.setattr(ROOT, entry.node, Changes(mode=0o600), None)
            linked = await fs.link(ROOT, entry.node, 1, b"g")
            await fs.unlink(ROOT, 1, b"g")
            assert changed.stored_bytes == linked.stored_bytes == 2 * len(DATA)
            assert await stored(fs, entry.node) == 2 * len(DATA)
            assert await listed(fs) == {b"f": 2 * len(DATA)}
            await fs.open(ROOT, entry.node, os.O_RDONLY)
            assert await stored(fs, entry.node) == 2 * len(DATA)

    run(test)


def test_lookups_in_order_leave_out_holes() -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        names = [b"%02d" % number for number in range(24)]
        for name in names:
            await make_sparse(client, f"/{name.decode()}")
        entries = [await fs.lookup(ROOT, 1, name) for name in names]
        assert {one.stored_bytes for one in entries} == {2 * len(DATA)}
        assert {await stored(fs, one.node) for one in entries} == {2 * len(DATA)}

    run(test)


@pytest.mark.parametrize("synced", [False, True])
@pytest.mark.parametrize("removed", [False, True])
def test_changes_of_an_open_file_count(*, synced: bool, removed: bool) -> None:
    async def test(_: Cluster, __: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", flags=os.O_WRONLY)
        if removed:
            await fs.unlink(ROOT, 1, b"f")

        async def count() -> int | None:
            if synced:
                await fs.fsync(handle)
            return await stored(fs, entry.node)

        await fs.setattr(ROOT, entry.node, Changes(size=FAR), handle)
        assert await count() == 0
        await write(fs, handle, FAR // 2, DATA)
        assert await count() == len(DATA)
        await write(fs, handle, FAR // 2, DATA)
        assert await count() == len(DATA)
        await write(fs, handle, 2 * FAR, DATA)
        assert await count() == 2 * len(DATA)
        await fs.setattr(ROOT, entry.node, Changes(size=FAR), handle)
        assert await count() == len(DATA)
        await close(fs, handle)

    run(test)


def test_a_punched_hole_and_a_copied_one_do_not_count() -> None:
    async def test(_: Cluster, __: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", 4 * DATA)
        await fs.fallocate(handle, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, len(DATA))
        assert await stored(fs, entry.node) == 3 * len(DATA)
        copy, target = await make(fs, b"g")
        await fs.copy_file_range(handle, 0, target, 0, 4 * len(DATA))
        assert await stored(fs, copy.node) == 3 * len(DATA)

    run(test)


def test_the_kernel_asks_again_after_a_truncation_by_name() -> None:
    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        await client.write_bytes("/f", DATA)
        node = (await fs.lookup(ROOT, 1, b"f")).node
        assert not (await fs.setattr(ROOT, node, Changes(size=FAR), None)).valid_s
        assert await stored(fs, node) == len(DATA)

    run(test)


def test_a_file_that_may_have_data_has_a_block() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        mappable, handle = await make(fs, b"mappable", flags=os.O_RDWR)
        assert (await fs.setattr(ROOT, mappable.node, Changes(size=FAR), handle)).stored_bytes
        shared, handle = await make(fs, b"shared", flags=os.O_WRONLY)
        await fs.setattr(ROOT, shared.node, Changes(size=FAR), handle)
        await other.patch("/shared", 0, DATA)
        await fs.fsync(handle)
        assert await stored(fs, shared.node) == len(DATA)

    run(test)


def test_a_file_without_holes_needs_no_read_after_its_publish() -> None:
    async def test(_: Cluster, __: AsyncClient, fs: LiveFilesystem) -> None:
        entry, handle = await make(fs, b"f", DATA)
        for size in (2 * len(DATA), 3 * len(DATA)):
            await write(fs, handle, size - 2 * len(DATA), 2 * DATA)
            await fs.fsync(handle)
            found = fs.getattr_at_once(entry.node)
            assert found is not None
            assert found.stored_bytes == size

    run(test, valid_s=1000)


def test_one_reply_looks_at_few_extents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body_map, "COUNTED_MAX", 2)

    async def test(_: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        for path in ("/a", "/b"):
            await make_sparse(client, path, CHUNK_BYTES)
        assert await listed(fs) == {b"a": 2 * len(DATA), b"b": None}
        assert (await fs.lookup(ROOT, 1, b"b")).stored_bytes == 2 * len(DATA)
        await client.patch("/a", 3 * CHUNK_BYTES, DATA)
        await client.truncate("/a", 4 * CHUNK_BYTES)
        assert (await fs.lookup(ROOT, 1, b"a")).stored_bytes == 2 * len(DATA) + CHUNK_BYTES

    run(test)
