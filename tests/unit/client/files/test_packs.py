"""Small files that share an object: published together, read exactly, damaged and freed alone."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from pathlib import Path

import pytest
from tests.unit.client.files.test_bodies import blocks, noise, run
from tests.unit.client.loopback import Cluster, Fault, cluster
from tests.unit.objects.faults import flip_bit

from nokv.client import AsyncClient, ClientConfig
from nokv.client.cluster import command_stream
from nokv.client.files import publish, small_file_packs
from nokv.client.files.publish_plan import PlannedFile
from nokv.errors import AlreadyExists, InvalidArgument, NotFound, ObjectCorrupt, SourceChanged
from nokv.types.commands import Atomic, Pack, Publish, PublishPacked
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import BLOCK_BYTES

UNCACHED = ClientConfig(deadline_s=20.0, cache_bytes=0)

SIZES = (1, 4096, 4097, 20_000, 131_072, 131_073)


def some_files(count: int) -> dict[str, bytes]:
    """Return files of every kind, by their names in `/set`."""
    return {f"{n % 3}/{n:03}": noise(SIZES[n % len(SIZES)] - n // 6 % 2, n) for n in range(count)}


async def check(fs: AsyncClient, files: dict[str, bytes]) -> None:
    """Read all files in every way."""
    paths = [f"/set/{name}" for name in files]
    assert [one async for one in fs.read_many(paths)] == list(
        zip(paths, files.values(), strict=True)
    )
    random.Random(1).shuffle(paths)
    async for path, data in fs.read_many(paths):
        assert data == files[str(path)[5:]]
    for path in paths:
        data = files[path[5:]]
        assert await fs.read_bytes(path) == data
        assert await fs.read(path, 1, 3000) == data[1:3001]
        async with fs.open(path) as file:
            assert b"".join([piece async for piece in file.chunks()]) == data


def groups_of(sizes: list[int | None]) -> list[list[int | None]]:
    files = [PlannedFile((b"%d" % n,), b"", size, 0o644) for n, size in enumerate(sizes)]
    return [[file.size for file in group] for group in small_file_packs.group(files, 4096)]


def test_files_are_grouped_with_their_neighbours() -> None:
    assert groups_of([5000, 10, 6000, None, 131_072, 131_073, 7000]) == [
        [5000, 6000, 131_072, 7000],
        [10],
        [None],
        [131_073],
    ]
    full = BLOCK_BYTES // 131_072
    assert [len(one) for one in groups_of([131_072] * (full + 1))] == [full, 1]
    assert [len(one) for one in groups_of([5000] * 300)] == [256, 44]
    assert groups_of([]) == []


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("state_format", [1, STATE_FORMAT])
@pytest.mark.parametrize("mode", ["create", "replace", "merge"])
def test_small_files_share_objects(mode: publish.Mode, state_format: int) -> None:
    async def main() -> None:
        async with cluster(state_format=state_format) as running, running.connect() as fs:
            files = some_files(60)
            done = await fs.publish("/set", files, mode)
            assert list(done.files) == list(files)
            for name, info in done.files.items():
                attr = await fs.stat(f"/set/{name}")
                assert (attr.generation, attr.inode) == (info.generation, info.inode)
                assert (attr.size, attr.sha256.hex()) == (info.size, info.sha256)
            stored = [data for data in files.values() if len(data) > 4096]
            alone = [data for data in stored if len(data) > 131_072]
            wanted = len(stored) if state_format == 1 else len(alone) + 1
            assert len(blocks(running)) == wanted
            async with running.connect(config=UNCACHED) as other:
                await check(other, files)
            await check(fs, files)
            assert (await fs._core.session(20.0)).uploads.in_flight == 0

    asyncio.run(main())


@pytest.mark.parametrize("late", [False, True])
def test_a_pack_is_published_by_one_command(monkeypatch: pytest.MonkeyPatch, *, late: bool) -> None:
    """A tree is staged because it looks too large, or because its command turns out to be."""
    monkeypatch.setattr(publish, "BATCH_OPS", 10)
    monkeypatch.setattr(small_file_packs, "PACK_FILES_MAX", 7)
    if late:
        monkeypatch.setattr(command_stream, "COMMAND_BYTES_MAX", 12_000)
    else:
        monkeypatch.setattr(publish, "ATOMIC_BYTES", 1)

    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = {f"{n:03}": noise(5000, n) for n in range(100)}
        await fs.publish("/set", files)
        seen = set()
        for command in running.commands:
            ops = command.op.ops if isinstance(command.op, Atomic) else ()
            packs = {op.upload for op in ops if isinstance(op, Pack)}
            assert not packs & seen
            assert {op.upload for op in ops if isinstance(op, PublishPacked)} == packs
            seen |= packs
        assert len(seen) == len(blocks(running)) == 15
        await check(fs, files)

    run(test)


def test_a_file_that_changes_leaves_nothing(tmp_path: Path) -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        for number in range(20):
            (tmp_path / f"{number}").write_bytes(noise(9000, number))

        async def point(name: str) -> None:
            if name == "upload":
                (tmp_path / "7").write_bytes(noise(9001))

        fs._core.fault_point = point  # type: ignore[misc]
        with pytest.raises(SourceChanged, match="/7 changed before the upload"):
            await fs.publish_tree(tmp_path, "/set")
        assert blocks(running) == []
        assert await fs.listdir("/") == []
        assert (await fs._core.session(20.0)).uploads.in_flight == 0

    run(test)


def test_a_pack_that_a_sent_command_names_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_stream, "ATTEMPT_S", 0.1)

    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = {f"{n}": noise(9000, n) for n in range(20)}
        await fs.write_bytes("/other", noise(9000))  # leases upload numbers
        running.arrived.clear()
        running.faults = [Fault.HOLD]
        publishing = asyncio.ensure_future(fs.publish("/set", files))
        await running.arrived.wait()
        publishing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await publishing
        running.release()
        assert len(blocks(running)) == 2
        await check(fs, files)

    run(test)


def test_damage_concerns_only_its_file() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = {f"{n:03}": noise(30_000, n) for n in range(20)}
        await fs.publish("/set", files)
        (pack,) = blocks(running)
        await flip_bit(running.store.inner, pack, 7 * 30_000 + 5)
        reading = fs.read_many([f"/set/{name}" for name in files])
        for number in range(7):
            assert await anext(reading) == (f"/set/{number:03}", files[f"{number:03}"])
        with pytest.raises(ObjectCorrupt, match=f"get {pack}: the 30000 bytes at 210000 do not"):
            await anext(reading)
        backwards = [f"/set/{name}" for name in reversed(files)]
        reading = fs.read_many(backwards)
        for path in backwards[:12]:
            assert await anext(reading) == (path, files[path[5:]])
        with pytest.raises(ObjectCorrupt):
            await anext(reading)
        del files["007"]
        await check(fs, files)

    run(test)


def test_a_changed_file_no_longer_needs_its_digest() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = {f"{n:03}": noise(30_000, n) for n in range(20)}
        await fs.publish("/set", files)
        await fs.patch("/set/003", 100, b"patched")
        await fs.append("/set/004", b"end")
        await fs.truncate("/set/005", 20_000)
        await fs.copy("/set/006", "/set/020")
        old = files["003"]
        files |= {"003": old[:100] + b"patched" + old[107:], "004": files["004"] + b"end"}
        files |= {"005": files["005"][:20_000], "020": files["006"]}
        async with running.connect(config=UNCACHED) as other:
            await check(other, files)
        await fs.write_bytes("/set/000", b"new")
        await fs.unlink("/set/001")
        del files["001"]
        await check(fs, files | {"000": b"new"})

    run(test)


def test_one_small_file_has_an_object_of_its_own() -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        await fs.publish("/set", {"a": noise(9000), "b": b"1", "c": noise(200_000)})
        ops = [op for c in running.commands if isinstance(c.op, Atomic) for op in c.op.ops]
        assert len([op for op in ops if isinstance(op, Publish)]) == 3

    run(test)


def test_many_files_are_downloaded_together(tmp_path: Path) -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        files = some_files(60) | {"large": noise(BLOCK_BYTES + 1)}
        await fs.publish("/set", files)
        pairs = [(f"/set/{name}", tmp_path / f"{n}") for n, name in enumerate(files)]
        reads, done = running.reads, list[int]()
        outcomes = dict([one async for one in fs.get_files(pairs, progress=done.append)])
        assert running.reads - reads == 2, "the maps of all files, and of the large one"
        assert set(outcomes) == {path for path, _ in pairs}
        for path, local in pairs:
            assert local.read_bytes() == files[path[5:]]
            assert local.stat().st_mtime_ns == (await fs.stat(path)).mtime_ns
        assert sum(done) == sum(map(len, files.values()))

    run(test)


def test_a_download_reports_the_files_that_failed(tmp_path: Path) -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        await fs.publish("/set", {f"{n}": noise(30_000, n) for n in range(20)})
        await flip_bit(running.store.inner, *blocks(running), 5)
        pairs = [(f"/set/{n}", tmp_path / f"{n}") for n in range(21)]
        found = {path: one async for path, one in fs.get_files(pairs)}
        failed = {path for path, one in found.items() if isinstance(one, OSError)}
        assert failed == {"/set/0", "/set/20"}
        assert isinstance(found["/set/0"], ObjectCorrupt)
        assert isinstance(found["/set/20"], NotFound)
        assert {local for _, local in pairs if local.exists()} == {
            local for _, local in pairs[1:20]
        }

    run(test)


def test_downloads_are_durable_when_they_are_reported(tmp_path: Path, monkeypatch) -> None:
    durable: set[Path] = set()
    synced: set[int] = set()

    def fsync(file: int) -> None:
        path = Path(f"/proc/self/fd/{file}").resolve()
        if not path.is_dir():
            synced.add(os.fstat(file).st_ino)
        elif path.name == "failing":
            raise OSError(errno.EIO, "Input/output error")
        else:
            durable.update(path / one.name for one in os.scandir(path) if one.inode() in synced)

    async def test(_: Cluster, fs: AsyncClient) -> None:
        await fs.publish("/set", {f"{n}": noise(5000, n) for n in range(40)})
        targets = {f"/set/{n}": tmp_path / "ab"[n % 2] / f"{n}" for n in range(40)}
        targets |= {"/set/3": tmp_path / "a", "/set/4": tmp_path / "failing/4"}
        targets |= {"/set/5": f"{tmp_path}/new/", "/set/6": os.devnull}
        monkeypatch.setattr(os, "fsync", fsync)
        errors = {}
        async for path, one in fs.get_files([*targets.items()]):
            if isinstance(one, OSError):
                errors[path] = one.errno
            else:
                assert targets[path] in {*durable, os.devnull}
        assert errors == {"/set/3": errno.EISDIR, "/set/4": errno.EIO, "/set/5": errno.EISDIR}

    for name in ("a", "b", "failing"):
        (tmp_path / name).mkdir()
    run(test)
    assert not [*tmp_path.rglob(".nokv-*")]


def test_local_files_are_written_together_or_not_at_all(tmp_path: Path) -> None:
    async def test(running: Cluster, fs: AsyncClient) -> None:
        contents = [noise(size, size) for size in (10, 5000, 9000, 200_000)]
        pairs = [(tmp_path / f"{n}", f"/d/{n}") for n in range(len(contents))]
        for (local, _), data in zip(pairs, contents, strict=True):
            local.write_bytes(data)
            local.chmod(0o640)
        await fs.mkdir("/d")
        before = len(running.commands)
        infos = await fs.put_files(pairs, keep_times=True)
        assert len([c for c in running.commands[before:] if isinstance(c.op, Atomic)]) == 1
        assert len(blocks(running)) == 2
        for (local, path), data, info in zip(pairs, contents, infos, strict=True):
            assert await fs.read_bytes(path) == data
            attr = await fs.stat(path)
            assert (attr.inode, attr.size, attr.mode & 0o777) == (info.inode, info.size, 0o640)
            assert attr.mtime_ns == local.stat().st_mtime_ns
        await fs.unlink("/d/1")
        with pytest.raises(AlreadyExists):
            await fs.put_files(pairs, if_absent=True)
        assert await fs.listdir("/d") == ["0", "2", "3"]
        await fs.put_files(pairs)
        assert await fs.read_bytes("/d/1") == contents[1]
        assert await fs.put_files([]) == []
        with pytest.raises(InvalidArgument):
            await fs.put_files([pairs[0], pairs[0]])

    run(test)
