"""Exports to a real S3 server."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import stat
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.stores.exports import Bucket
from tests.stores.servers import MinIO
from tests.unit.client import loopback
from tests.unit.client.test_incomplete import mark
from tests.unit.server.worker.rewriting import on_volume

from nokv import connect_sync
from nokv.cli.main import main
from nokv.client import AsyncClient, ClientConfig, connect
from nokv.client.buckets import export_manifest
from nokv.client.buckets.export_manifest import MANIFEST
from nokv.client.cluster.calls import change
from nokv.errors import (
    AlreadyExists,
    Forbidden,
    InvalidArgument,
    NotADirectory,
    NotFound,
    ObjectCorrupt,
    ObjectStoreError,
    ObjectUnreadable,
    SnapshotGone,
    VersionNotPinned,
)
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.objects.external import export_target
from nokv.objects.external.export_target import PART_BYTES, PARTS_MAX, TARGET_BYTES_MAX, part_bytes
from nokv.objects.external.import_source import SourceBucket
from nokv.testing.s3server import S3Server
from nokv.types.sources import AddSource, Source
from nokv.types.values import Caller

pytestmark = pytest.mark.s3

LARGE = os.urandom(PART_BYTES + 1000)


@pytest.fixture
def bucket(s3: S3Server) -> Bucket:
    return Bucket(s3)


def with_client(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test of (fs, bucket) or (fs, bucket, cluster) on a volume with the directory /d."""

    def run(bucket: Bucket) -> None:
        async def body() -> None:
            async with loopback.client(1) as (cluster, fs):
                await fs.mkdir("/d")
                await test(*(fs, bucket, cluster)[: test.__code__.co_argcount])

        asyncio.run(body())

    return run


async def fill(fs: AsyncClient, files: dict[str, bytes], top: str = "/d") -> None:
    for key, data in files.items():
        await fs.mkdir(f"{top}/{key}".rpartition("/")[0], parents=True, exist_ok=True)
        if not key.endswith("/"):
            await fs.write_bytes(f"{top}/{key}", data)


@with_client
async def test_a_tree_arrives_and_only_changes_follow(fs: AsyncClient, bucket: Bucket) -> None:
    files = {"a": b"1", "empty": b"", "e/f/": b"", "s/large": LARGE, "s/block": LARGE[:300_000]}
    files |= {name: name.encode() for name in ("ü +%2F&#?*[~", " x ", "s-1", "s.1")}
    await fill(fs, files)
    await fs.publish("/d/packed", {f"{n}": LARGE[n : n + 5000] for n in range(3)})
    files |= {f"packed/{n}": LARGE[n : n + 5000] for n in range(3)}
    await fs.clone("/d/packed", "/d/view")
    files |= {f"view/{n}": LARGE[n : n + 5000] for n in range(3)}
    await fs.create("/d/holes")
    await fs.patch("/d/holes", PART_BYTES + 5, b"x")
    files["holes"] = bytes(PART_BYTES + 5) + b"x"

    assert await bucket.export(fs, dry_run=True) == dict.fromkeys(files, "written")
    assert bucket.keys() == []
    started, sent = [], []
    how = {"on_start": lambda *totals: started.append(totals), "progress": sent.append}
    assert await bucket.export(fs, **how) == dict.fromkeys(files, "written")
    assert started == [(len(files), sum(sent))] == [(len(files), sum(map(len, files.values())))]
    assert bucket.contents() == files
    manifest = bucket.keys(MANIFEST)
    assert len(manifest) == 1
    assert await bucket.export(fs, delete=True) == {}
    assert bucket.keys(MANIFEST) == manifest

    await fs.write_bytes("/d/a", b"2")
    await fs.patch("/d/holes", 0, b"y")
    await fs.utime("/d/s/large")
    assert await bucket.export(fs) == {"a": "written", "holes": "written"}
    assert bucket.contents() == files | {"a": b"2", "holes": b"y" + files["holes"][1:]}


@pytest.mark.long
def test_the_rewrite_of_a_pack_sends_nothing_again(bucket: Bucket) -> None:
    async def test(volume: Any) -> None:
        await volume.thin()
        async with volume.connect() as fs:
            await fs.append("/set/03", b"without a SHA-256")
            assert len(await bucket.export(fs, "/set")) == 2
            await volume.rewriter.run_now()
            assert volume.rewriter.packs == 1
            assert await bucket.export(fs, "/set") == {}
            await fs.chmod("/set/03", 0o600)
            assert await bucket.export(fs, "/set") == {}

    on_volume(test)


@pytest.mark.long
@with_client
async def test_other_bytes_under_the_same_name_size_and_time_are_sent(
    fs: AsyncClient, bucket: Bucket
) -> None:
    async def patch(fs: AsyncClient, top: str, byte: bytes) -> None:
        """Leave files without a SHA-256: one in its record, and one in an object."""
        for name, size in (("inline", 1), ("object", 5000)):
            if not await fs.exists(f"{top}/{name}"):
                await fs.create(f"{top}/{name}")
            await fs.patch(f"{top}/{name}", 0, byte * size)
            assert not (await fs.utime(f"{top}/{name}", atime_ns=1, mtime_ns=1)).sha256

    async def check(fs: AsyncClient, top: str, byte: bytes, **how: Any) -> None:
        assert await bucket.export(fs, top, **how) == {"inline": "written", "object": "written"}
        assert bucket.contents() == {"inline": byte, "object": byte * 5000}

    await patch(fs, "/d", b"a")
    await check(fs, "/d", b"a")
    async with loopback.client(1) as (_, twin):  # the same id, generations and names of objects
        await twin.mkdir("/d")
        await patch(twin, "/d", b"t")
        await check(twin, "/d", b"t")
    await fs.snapshots.create("/d", "first")
    await fs.clone("/d", "/clone")
    await patch(fs, "/d", b"b")
    await check(fs, "/d", b"b")
    await check(fs, "/d", b"a", at="first")
    assert await bucket.export(fs, "/clone") == {}
    await patch(fs, "/clone", b"c")
    await check(fs, "/clone", b"c")
    await fs.rollback("/d", "first")
    await check(fs, "/d", b"a")
    with pytest.raises(SnapshotGone):
        await bucket.export(fs, at="none", delete=True)
    with pytest.raises(NotADirectory):
        await bucket.export(fs, "/d/inline", delete=True)


async def check_other_writers(fs: AsyncClient, bucket: Bucket) -> None:
    await fill(fs, dict.fromkeys(("changed", "lost", "gone", "taken", "theirs", "d/f"), b"ours"))
    await fill(fs, {"folder/": b""})
    bucket.put("theirs", b"1")
    bucket.put("other", b"2")
    states = await bucket.export(fs)
    assert "no export has written it" in states.pop("theirs")
    assert set(states.values()) == {"written"}
    with pytest.raises(AlreadyExists):
        await fs.export_tree("/d", bucket.url, endpoint=bucket.endpoint)

    for key in ("changed", "taken", "folder/other"):
        bucket.put(key, b"THEM")
    bucket.call("delete_object", Key="out/lost")
    for name in ("gone", "taken", "theirs", "d/f"):
        await fs.unlink(f"/d/{name}")
    for name in ("d", "folder"):
        await fs.rmdir(f"/d/{name}")
    assert await bucket.export(fs) == {"changed": "written", "lost": "written"}
    before = bucket.contents()
    planned = await bucket.export(fs, delete=True, dry_run=True)
    assert bucket.contents() == before
    assert await bucket.export(fs, delete=True) == planned
    assert "overwritten" in planned.pop("taken")
    assert planned == dict.fromkeys(("gone", "d/f", "folder/"), "deleted")
    theirs = {"theirs": b"1", "other": b"2", "taken": b"THEM", "folder/other": b"THEM"}
    bucket.put("gone", b"ours")  # the same ETag as the deleted one
    assert await bucket.export(fs, delete=True) == {}
    assert bucket.files() == theirs | dict.fromkeys(("changed", "lost", "gone"), b"ours")


@pytest.mark.long
@with_client
async def test_objects_of_other_writers_remain(fs: AsyncClient, bucket: Bucket) -> None:
    await check_other_writers(fs, bucket)


@pytest.mark.long
@with_client
async def test_a_bucket_with_versions_behaves_alike(fs: AsyncClient, bucket: Bucket) -> None:
    keep_versions(bucket)
    await check_other_writers(fs, bucket)


def keep_versions(bucket: Bucket) -> None:
    try:
        bucket.call("put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    except Exception as error:
        if "NotImplemented" not in str(error):
            raise
        pytest.skip("this server keeps no versions")


async def check_changes_of_type(fs: AsyncClient, bucket: Bucket) -> None:
    await fill(fs, {"a": b"1", "b/c": b"2", "e/": b"", "f/": b"", "g/h": b"3"})
    await bucket.export(fs)
    await fs.remove_tree("/d")
    files = {"a/x": b"4", "b": b"5", "e": b"6", "f/y": b"7", "g/": b""}
    await fill(fs, files)
    states = await bucket.export(fs)
    assert [key for key in states if "is in the way" in states[key]] == ["a/x", "b", "e"]
    states = await bucket.export(fs, delete=True)
    assert {key for key in states if states[key] == "deleted"} == {"a", "b/c", "e/", "g/h"}
    # MinIO does not list keys below a delete marker.
    assert bucket.call("get_object", Key="out/a/x")["Body"].read() == b"4"
    assert bucket.files() | {"g/": b"", "a/x": b"4"} == files
    assert await bucket.export(fs, delete=True) == {}
    await fs.remove_tree("/d/a")
    assert await bucket.export(fs, delete=True) == {"a/x": "deleted"}


@pytest.mark.long
@with_client
async def test_files_and_directories_change_places(fs: AsyncClient, bucket: Bucket) -> None:
    await check_changes_of_type(fs, bucket)


@pytest.mark.long
@with_client
async def test_files_and_directories_change_places_with_versions(
    fs: AsyncClient, bucket: Bucket
) -> None:
    keep_versions(bucket)
    await check_changes_of_type(fs, bucket)


@with_client
async def test_all_that_a_bucket_cannot_hold_is_reported(fs: AsyncClient, bucket: Bucket) -> None:
    deep = "/".join(["n" * 250] * 4)
    await fill(fs, {"new\nline": b"", "\udcff/f": b"", f"{MANIFEST}/f": b"", "only/": b""})
    await fill(fs, {f"{deep}/{'n' * 20}": b"", "huge": b"", "a\\b": b""})
    await fs.truncate("/d/huge", TARGET_BYTES_MAX + 1)
    await fs.symlink("x", "/d/only/link")
    await fs.mknod("/d/fifo", stat.S_IFIFO | 0o600)
    await fs.mknod("/d/null", stat.S_IFCHR | 0o600, 259)
    states = await bucket.export(fs, dry_run=True)
    for key, state, reason in (
        ("new\nline", "failed", "control character"),
        ("\udcff/", "failed", "not UTF-8"),
        (f"{deep}/{'n' * 20}", "failed", "longer than 1024"),
        ("a\\b", "failed", "backslash"),
        ("huge", "failed", "5 TiB"),
        (f"{MANIFEST}/", "skipped", "manifest"),
        ("only/link", "skipped", "symbolic link"),
        ("fifo", "skipped", "FIFO"),
        ("null", "skipped", "device"),
    ):
        assert states[key].startswith(state)
        assert reason in states.pop(key)
    assert states == {"only/": "written", f"{deep}/": "written"}


@pytest.mark.long
@with_client
async def test_unreadable_files_are_reported_and_keep_their_objects(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    files = {"closed/sub/f": b"1", "secret": b"2", "patched": b"3", "open": b"4", "bad": b"5"}
    await fill(fs, files)
    await bucket.export(fs)
    await fill(fs, {"secret": b"new", "open": b"new", "bad": LARGE})
    await fs.patch("/d/patched", 0, b"x")
    for name in ("closed", "secret", "patched"):
        await fs.chmod(f"/d/{name}", 0o700)
    page = await cluster.store.list("blocks/")
    await cluster.store.delete([page.objects[-1].name])
    async with cluster.connect(caller=Caller(1000, 1000)) as user:
        for _ in range(2):
            states = await bucket.export(user, delete=True)
            failed = {key for key in states if states[key].startswith("failed")}
            assert failed == {"closed/", "secret", "patched", "bad"}
            assert bucket.contents() == files | {"open": b"new"}
            assert bucket.uploads("bad") == 0


@pytest.mark.long
@with_client
async def test_the_last_copy_of_a_renamed_file_remains(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    files = {"a": LARGE[:300_000], "gone": b"1"}
    await fill(fs, files)
    await bucket.export(fs)
    await fs.unlink("/d/gone")
    await cluster.store.delete([one.name for one in (await cluster.store.list("blocks/")).objects])

    async def check(*failed: str) -> None:
        async with cluster.connect() as uncached:
            states = await bucket.export(uncached, delete=True)
        assert {key: state[:6] for key, state in states.items()} == dict.fromkeys(failed, "failed")
        assert bucket.contents() == files

    await fs.rename("/d/a", "/d/b")
    await check("b")
    await fill(fs, {"a/new": b"2"})
    await check("b", "a/new")
    await fs.rename("/d/b", "/d/a/b")
    await check("a/b", "a/new")


@pytest.mark.more
@with_client
async def test_a_directory_without_files_deletes_nothing(fs: AsyncClient, bucket: Bucket) -> None:
    await fill(fs, {"sub/": b""})
    assert await bucket.export(fs, delete=True) == {"sub/": "written"}
    await fill(fs, {"a": b"1"})
    await bucket.export(fs)
    await fs.unlink("/d/a")
    for dry_run in (True, False):
        with pytest.raises(NotFound):
            await bucket.export(fs, delete=True, dry_run=dry_run)
    assert await bucket.export(fs, delete=True, allow_empty=True) == {"a": "deleted"}


@pytest.mark.long
@with_client
async def test_links_to_files_of_the_tree_are_followed(fs: AsyncClient, bucket: Bucket) -> None:
    files = {"s/a": b"1", "s/large": LARGE}
    await fill(fs, files)
    await fs.write_bytes("/outside", b"secret")
    await fs.mkdir("/d/only")
    await fs.symlink("d", "/alias")
    followed = {"best": "s/a", "only/up": "../best", "whole": "/d/dir/a", "back": "../d/./s//a"}
    others = {"dir": "s", "out": "../outside", "loop": "loop", "slash": "s/a/", "odd": "\udcff"}
    others |= {"\udcff": "none", "root": "/"}
    for name, text in (followed | others | {"big": "s/large"}).items():
        await fs.symlink(text, f"/d/{name}")
    await fs.snapshots.create("/d", "first")
    for path, at in ("/d", None), ("/alias", None), ("/d", "first"):
        states = await bucket.export(fs, path, at=at)
        left = {key: state[:7] for key, state in states.items() if state != "written"}
        assert left == dict.fromkeys(others, "skipped")
        assert bucket.contents() == files | dict.fromkeys(followed, b"1") | {"big": LARGE}
    await fs.patch("/d/s/a", 0, b"2")
    await bucket.export(fs)
    assert {key for key, data in bucket.contents().items() if data == b"2"} == {"s/a", *followed}


@pytest.mark.long
@with_client
async def test_a_skipped_name_fails_while_its_old_object_remains(
    fs: AsyncClient, bucket: Bucket
) -> None:
    await fill(fs, dict.fromkeys(("best", "latest/a", "fifo"), b"old"), "/old")
    await bucket.export(fs, "/old")
    await fill(fs, {"new/a": b"new"})
    await fs.symlink("/old/best", "/d/best")
    await fs.symlink("new", "/d/latest")
    await fs.mknod("/d/fifo", stat.S_IFIFO | 0o600)
    for delete, state in (False, "failed"), (True, "skipped"):
        for dry_run in (True, False):
            states = await bucket.export(fs, delete=delete, dry_run=dry_run)
            assert all(states[key].startswith(state) for key in ("best", "latest", "fifo"))
    assert bucket.contents() == {"new/a": b"new"}


@pytest.mark.more
@with_client
async def test_objects_have_the_type_of_their_extension(fs: AsyncClient, bucket: Bucket) -> None:
    types = {"a.HTML": "text/html", "large.mp4": "video/mp4", "a.json.gz": "application/gzip"}
    types["plain"] = "application/octet-stream"
    await fill(fs, dict.fromkeys(types, b"1") | {"large.mp4": LARGE})
    await bucket.export(fs)
    for key, kind in types.items():
        found = bucket.call("head_object", Key=f"out/{key}")
        assert (found["ContentType"], found.get("ContentEncoding")) == (kind, None)


@pytest.mark.long
@pytest.mark.allow_logs("session .* has ended")
@with_client
async def test_the_whole_run_reads_one_version(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    files = {"a": b"1", "w/b": b"2" * 5000}
    await fs.workspaces.create("/d/w")
    await fill(fs, files)
    loop = asyncio.get_running_loop()
    planned, changed = asyncio.Event(), asyncio.Event()
    save = export_manifest.Manifest.save

    async def late(manifest: export_manifest.Manifest) -> None:
        planned.set()
        await changed.wait()
        await save(manifest)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export_manifest.Manifest, "save", late)
        running = loop.create_task(bucket.export(fs))
        await planned.wait()
        await fill(fs, {"a": b"3", "w/b": b"4", "c": b"5"})
        cluster.reap()
        changed.set()
        await running
    assert bucket.contents() == files

    session = await fs.session_id()
    with pytest.raises(VersionNotPinned):
        await bucket.export(fs, on_start=lambda *_: cluster.expire(session))


@pytest.mark.long
@with_client
async def test_many_pages_and_parts_beyond_the_memory_limit(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    files = {f"{n}": b"%d" % n for n in range(70)} | {"large": LARGE * 3}
    await fill(fs, files)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export_target, "PARTS_MAX", 2)
        patch.setattr(
            "nokv.objects.s3.boto_client.is_protected", lambda _: False
        )  # it reads each part twice
        patch.setattr(export_manifest, "SEGMENT_ROWS", 30)
        patch.setattr(export_manifest.Table.pages, "__defaults__", (20,))
        async with cluster.connect(config=ClientConfig(upload_bytes=PART_BYTES)) as small:
            assert await bucket.export(small) == dict.fromkeys(files, "written")
            assert small.core.storage.upload_budget.held_bytes == 0
        assert await bucket.export(fs, delete=True) == {}
    assert bucket.contents() == files
    assert len(bucket.keys(MANIFEST)) == 3
    assert bucket.call("head_object", Key="out/large")["ETag"].endswith('-2"')


@pytest.mark.long
@with_client
async def test_a_cancelled_export_aborts_its_upload(fs: AsyncClient, bucket: Bucket) -> None:
    await fill(fs, {"large": LARGE * 2})
    running: asyncio.Task[object] = asyncio.create_task(
        bucket.export(fs, progress=lambda _: running.cancelling() or running.cancel())
    )
    with pytest.raises(asyncio.CancelledError):
        await running
    assert (bucket.contents(), bucket.uploads("large")) == ({}, 0)
    assert fs.core.storage.upload_budget.held_bytes == 0


def test_no_object_has_too_many_parts() -> None:
    for size in (PART_BYTES * PARTS_MAX, PART_BYTES * PARTS_MAX + 1, TARGET_BYTES_MAX):
        assert part_bytes(size) * PARTS_MAX >= size
    assert part_bytes(PART_BYTES * PARTS_MAX) == PART_BYTES


@pytest.mark.long
@with_client
async def test_a_damaged_manifest_or_missing_bucket_stops_the_run(
    fs: AsyncClient, bucket: Bucket
) -> None:
    await fill(fs, {"a": b"1"})
    for text in (b"{", b"\xff", b'["../x",1,"","e",""]', b'["x",18446744073709551615,"","",""]'):
        bucket.put(f"{MANIFEST}/{1:012}-{0:016}.jsonl", text)
        with pytest.raises(ObjectCorrupt, match="manifest"):
            await bucket.export(fs, delete=True)
    assert bucket.contents() == {}
    with pytest.raises(ObjectStoreError, match="does not exist"):
        await bucket.export(fs, url="s3://no-such-bucket")


@pytest.mark.long
@with_client
async def test_an_import_brings_an_export_back_and_can_be_exported(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    files = {"a": b"1", "e/f/": b"", "large": LARGE}
    await fill(fs, files)
    await bucket.export(fs)
    await fs.mkdir("/.nokv", 0o1777)
    async with cluster.operator() as operator:
        await operator.sources.import_tree(bucket.url, "/back", endpoint=bucket.endpoint)
    with pytest.raises(InvalidArgument, match="overlaps"):
        await bucket.export(fs)
    await fs.patch("/back/large", 1, b"xy")
    url = f"{bucket.url}-again"
    states = await bucket.export(fs, "/back", url=url)
    assert {key for key in states if states[key] == "written"} == files.keys()
    assert "written" not in (await bucket.export(fs, "/back", url=url)).values()
    for key, data in ("a", b"1"), ("large", LARGE[:1] + b"xy" + LARGE[3:]):
        assert bucket.call("get_object", Key=f"out-again/{key}")["Body"].read() == data


@pytest.mark.long
@with_client
async def test_an_archived_manifest_is_rebuilt(fs: AsyncClient, bucket: Bucket) -> None:
    async def archived(*_: object) -> bytes:
        raise ObjectUnreadable("archived")

    await fill(fs, {"same": b"1", "changed": b"2", "gone": b"3", "large": LARGE})
    await bucket.export(fs)
    await fill(fs, {"a": b"4"}, "/other")
    await bucket.export(fs, "/other", url=f"{bucket.url}/nested")
    bucket.call("copy_object", Key="out/copy", CopySource=f"{bucket.name}/out/same")
    await fs.unlink("/d/gone")
    await fs.write_bytes("/d/changed", b"5")
    old = bucket.keys(MANIFEST)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export_target.TargetBucket, "get", archived)
        assert await bucket.export(fs, delete=True) == {"changed": "written", "gone": "deleted"}
    assert set(old).isdisjoint(bucket.keys(MANIFEST))
    assert await bucket.export(fs, delete=True) == {}


@pytest.mark.long
@with_client
async def test_an_archived_object_fails_only_its_file(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    get, names = SourceBucket.get, [f"{n}" for n in range(5)]

    async def archived(source: SourceBucket, found: Any, offset: int, length: int) -> object:
        if found.key == "0":
            raise ObjectUnreadable("archived")
        return await get(source, found, offset, length)

    for name in names:
        bucket.put(name, b"1")
    await fs.mkdir("/.nokv", 0o1777)
    async with cluster.operator() as operator:
        await operator.sources.import_tree(bucket.url, "/in", endpoint=bucket.endpoint)
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as folder:
        patch.setattr(SourceBucket, "get", archived)
        states = await bucket.export(fs, "/in", url=f"{bucket.url}2")
        assert sorted(key for key in states if states[key] == "written") == names[1:]
        async with cluster.connect(config=ClientConfig(parallel=1)) as serial:
            with pytest.raises(ObjectUnreadable):
                await serial.get_tree("/in", f"{folder}/got")
        assert sorted(await asyncio.to_thread(os.listdir, f"{folder}/got")) == names[1:]
        copied = await fs.sources.copy("/in", onerror=lambda _: None)
        assert (copied.files, copied.failed) == (4, 1)


@pytest.mark.more
@with_client
async def test_the_server_accepts_the_checksums(fs: AsyncClient, bucket: Bucket) -> None:
    await fill(fs, files := {"a": b"1", "folder/": b"", "large": LARGE})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_CHECKSUM_ALGORITHM", "SHA256")
        assert await bucket.export(fs) == dict.fromkeys(files, "written")
    assert bucket.contents() == files


# ---------------------------------------------------------------- overlap


async def add_source(cluster: loopback.Cluster, source: Source) -> None:
    async with cluster.operator() as operator:
        await change(operator.core, operator.core.options, AddSource(source))


@pytest.mark.long
@with_client
async def test_a_target_must_not_overlap_a_source(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    await fill(fs, {"a": b"1"})
    bucket.put("in/object", b"2")
    await add_source(cluster, Source(bucket.endpoint, bucket.name, "out/in"))
    alias = bucket.endpoint.replace(":", ":0", 2).replace(":0//", "://")  # the port as 0PORT
    for endpoint in (bucket.endpoint, alias):
        for prefix in ("", "out", "out/in", "out/in/new/"):
            with pytest.raises(InvalidArgument, match="overlaps"):
                await bucket.export(fs, url=f"s3://{bucket.name}/{prefix}", endpoint=endpoint)
    assert bucket.keys() == ["in/object"]
    assert await bucket.export(fs, url=f"{bucket.url}/in2") == {"a": "written"}


@pytest.mark.long
def test_the_same_names_on_another_server_do_not_overlap(s3: S3Server, tmp_path: Path) -> None:
    async def run(source: Bucket, bucket: Bucket) -> None:
        async with loopback.client(1) as (cluster, fs):
            await fill(fs, {"a": b"1"})
            source.put("a", b"1")
            await add_source(cluster, Source(source.endpoint, source.name, "out"))
            assert await bucket.export(fs) == {"a": "written"}
            assert await bucket.export(fs) == {}

    with MinIO(tmp_path, keys=(s3.access_key, s3.secret_key)) as other:
        bucket = Bucket(s3)
        asyncio.run(run(Bucket(other, bucket.name), bucket))


@with_client
async def test_a_token_cannot_export(
    fs: AsyncClient, bucket: Bucket, cluster: loopback.Cluster
) -> None:
    await fs.workspaces.create("/w")
    async with cluster.operator() as operator:
        made = await operator.tokens.create("agent", write=["/w"], user=1000)
    async with cluster.connect(token=made.secret) as agent:
        with pytest.raises(Forbidden, match="cannot export"):
            await bucket.export(agent, "/w")


@pytest.mark.long
def test_a_volume_in_the_same_bucket_with_a_placed_directory(bucket: Bucket) -> None:
    async def run(cluster: LocalCluster) -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.mkdir("/d")
            await fs.shards.mkdir("/d/p", await fs.shards.add())
            files = {"a": b"1", "p/b": b"2" * 5000, "p/s/large": LARGE, "q": b"3"}
            await fill(fs, files)
            await fs.patch("/d/p/b", 0, b"2")
            await fs.symlink("../a", "/d/p/up")
            await fs.symlink("/d/p/b", "/d/p/absolute")
            files |= {"p/up": b"1", "p/absolute": files["p/b"]}
            alias = bucket.endpoint.replace(":", ":0", 2).replace(":0//", "://")
            for endpoint in ("", alias):
                for prefix in ("", "own", "own/volume/new"):
                    url = f"s3://{bucket.name}/{prefix}"
                    with pytest.raises(InvalidArgument, match="where the volume keeps"):
                        await bucket.export(fs, url=url, endpoint=endpoint)
            assert await bucket.export(fs, endpoint="") == dict.fromkeys(files, "written")
            await fs.snapshots.create("/d", "top")
            states = await bucket.export(fs, at="top", delete=True)
            assert (list(states), states["p/"][:6]) == (["p/"], "failed")
            assert bucket.contents() == files
            inner = await bucket.export(fs, "/d/p/s", url=f"{bucket.url}2")
            assert inner == {"large": "written"}
            whole = await bucket.export(fs, "/", url=f"{bucket.url}3", dry_run=True)
            assert {key for key in whole if whole[key] == "written"} == {f"d/{k}" for k in files}

    store = Store("s3", bucket.name, bucket.endpoint, "own/volume")
    with LocalCluster.start(1, store=store) as cluster:
        asyncio.run(run(cluster))


# ---------------------------------------------------------------- other processes


@pytest.fixture
def addresses(tmp_path: Path) -> Iterator[str]:
    (tmp_path / "store").mkdir()
    with loopback.served(tmp_path / "store") as found:
        yield found


STEPS = 12
"""The announcement, a marker, four requests for the large file, two small files, a deletion, the
new manifest, and the deletion of two old segments."""


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("then", ["back", "again"])
@pytest.mark.parametrize("steps", [4, *range(1, 4), *range(5, STEPS + 2)])
def test_a_killed_export_is_completed_or_taken_back(
    addresses: str, bucket: Bucket, steps: int, then: str
) -> None:
    old = {"changed": b"old", "gone": b"1", "same": b"2"}
    new = {"changed": b"new", "folder/": b"", "large": LARGE, "new": b"3", "same": b"2"}

    async def run() -> None:
        async with connect(addresses) as fs:
            await fill(fs, old, "/old")
            await fill(fs, new)
            await bucket.export(fs, "/old")
            arguments = [addresses, bucket.endpoint, bucket.url, str(steps)]
            child = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "tests.stores.exports", *arguments
            )
            assert await child.wait() == (-signal.SIGKILL if steps <= STEPS else 0)
            path, files = ("/d", new) if then == "again" else ("/old", old)
            if then == "back":  # announced, and perhaps written
                bucket.put("new", b"theirs")
                files |= {"new": b"theirs"}
            states = await bucket.export(fs, path, delete=True)
            assert "same" not in states
            assert bucket.contents() == files
            assert bucket.uploads("large") == 0
            assert await bucket.export(fs, path, delete=True) == {}
            assert len(bucket.keys(MANIFEST)) == 1

    asyncio.run(run())


@pytest.mark.long
def test_the_command_prints_what_it_does(
    addresses: str, bucket: Bucket, capfd: pytest.CaptureFixture[str]
) -> None:
    def nokv(*more: str) -> tuple[int, str, str]:
        where = ["--endpoint", bucket.endpoint, "--cluster", addresses]
        return main(["export", "/d", bucket.url, *where, *more]), *capfd.readouterr()

    with connect_sync(addresses) as fs:
        fs.mkdir("/d")
        fs.write_bytes("/d/a", b"123")
        fs.symlink("nowhere", "/d/link")
        note = "nokv: note: link: this symbolic link does not lead to an exported file\n"
        assert nokv("--dry-run") == (0, "write a\ndry run: 1 written (3 B), 1 skipped\n", note)
        assert nokv() == (0, "1 written (3 B), 1 skipped\n", note)
        assert fs.export_tree("/d", bucket.url, endpoint=bucket.endpoint).unchanged == 1
        fs.unlink("/d/link")
        fs.rename("/d/a", "/d/a\t")
    code, out, _ = nokv("--delete", "--json")
    failed, totals = map(json.loads, out.splitlines())
    assert (code, failed["key"], failed["state"], totals["failed"]) == (1, "a\t", "failed", 1)
    assert bucket.contents() == {"a": b"123"}
    code, out, err = nokv()
    assert (code, out) == (1, "0 written (0 B), 1 failed\n")
    assert err.startswith("nokv: /d/a\\t: its path cannot be a key")
    with connect_sync(addresses) as fs:
        fs.unlink("/d/a\t")
    assert nokv("--delete")[0] != 0
    code, out, _ = nokv("--delete", "--allow-empty", "--json")
    assert (code, json.loads(out.splitlines()[0])) == (
        0,
        {"key": "a", "state": "deleted", "size": 3},
    )


@pytest.mark.long
@with_client
async def test_an_incomplete_workspace_needs_force(fs: AsyncClient, bucket: Bucket) -> None:
    await fs.workspaces.create("/d/build")
    await fs.write_bytes("/d/build/a", b"1")
    await mark(fs, "/d/build")
    await fs.snapshots.create("/d", "bad")
    for path, at in (("/d", None), ("/d/build", None), ("/d", "bad")):
        with pytest.raises(PermissionError):
            await bucket.export(fs, path, at=at)
    assert await bucket.export(fs, force=True) == {"build/a": "written"}
