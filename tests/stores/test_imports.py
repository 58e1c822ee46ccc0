"""Import, refresh and copy, with a real node and a real S3 server."""

from __future__ import annotations

import json
import random
import secrets
import subprocess

import pytest
from msgspec.structs import replace
from tests.cluster.conftest import client
from tests.stores.buckets import Bucket, run, tree, volume_on
from tests.stores.servers import MinIO
from tests.stores.test_signed import agent
from tests.unit.client.traffic import Traffic, settle

import nokv
from nokv.cli.main import main
from nokv.client.buckets.copy_into_volume import Copier
from nokv.client.files.read import fetch_map
from nokv.errors import (
    AlreadyExists,
    Forbidden,
    ImportedObjectChanged,
    InvalidArgument,
    MergeConflict,
    NotEmpty,
    NotFound,
    ObjectStoreDenied,
    PermissionDenied,
    PredicateFailed,
)
from nokv.objects.external.import_source import SourceBucket
from nokv.objects.s3.presigned_client import HttpClient
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.sources import decode_foreign
from nokv.types.values import Caller
from nokv.wire.rpc import GetForeign

pytestmark = [pytest.mark.cluster, pytest.mark.s3]

MEDIUM = random.Random(1).randbytes(BLOCK_BYTES + 300_000)
ODD = "d/b c+%20é#?*[]&=<'\".txt"
FILES = {"a": b"first", "d/e/f": b"deep", ODD: b"odd", "medium": MEDIUM, "none": b""}


@pytest.fixture(scope="module")
def cluster(shared_s3):
    with volume_on(shared_s3, {}) as made:
        yield made


@pytest.fixture
def bucket(s3, request):
    made = Bucket(s3, versions=getattr(request, "param", False))
    made.change(FILES)
    yield made
    made.check()


both_kinds = pytest.mark.parametrize(
    "bucket", [False, True], ids=["plain", "versions"], indirect=True
)


@pytest.mark.long(keep=1)
@both_kinds
def test_imported_files_are_ordinary_files(cluster, bucket):
    async def test(fs):
        x = bucket.path
        bucket.change({"empty/": b"", "deleted": b"x"})
        bucket.change({"deleted": None})
        assert (await fs.sources.import_tree(bucket.url, x, dry_run=True)).files == 5
        assert not await fs.exists(x)
        assert bucket.url not in [one.url for one in await fs.sources.list()]
        done = await fs.sources.import_tree(bucket.url + "/", x)
        assert done[1:] == (5, len(MEDIUM) + 12, 3, 0)
        assert await tree(fs, x) == FILES | {"empty/": b""}
        head = bucket.s3.head_object(Bucket=bucket.name, Key="data/a")
        assert (await fs.stat(f"{x}/a")).mtime_ns // 10**9 == head["LastModified"].timestamp()
        assert await fs.imported_from(f"{x}/a") == (
            (f"{bucket.url}/a", head["ETag"].strip('"'), head.get("VersionId", ""), 5),
        )
        with pytest.raises(AlreadyExists):
            await fs.sources.import_tree(bucket.url, x)

        await fs.snapshots.create(x, bucket.name)
        await fs.clone(x, clone := f"{x}-clone")
        await fs.patch(f"{clone}/medium", 1000, b"own")
        await fs.truncate(f"{clone}/medium", len(MEDIUM) - 7)
        await fs.append(f"{clone}/a", b" more")
        await fs.rename(f"{clone}/d", f"{clone}/moved")
        await fs.copy(f"{clone}/medium", outside := f"{x}-copy")
        patched = MEDIUM[:1000] + b"own" + MEDIUM[1003:-7]
        assert await fs.read(outside) == await fs.read(f"{clone}/medium") == patched
        assert (await fs.imported_from(outside))[0].bytes == len(patched) - 3
        assert await fs.read(f"{clone}/a") == b"first more"
        await fs.merge(clone, x)
        assert await fs.read(f"{x}/moved/e/f") == b"deep"
        assert await fs.at(bucket.name).read(f"{x}/medium") == MEDIUM
        await fs.rollback(x, bucket.name)
        assert await tree(fs, x) == FILES | {"empty/": b""}

    run(cluster, test)


@pytest.mark.long
def test_a_file_of_several_chunks(cluster, bucket):
    data = random.Random(2).randbytes(1 << 20) * 65 + bytes(BLOCK_BYTES) + b"end"
    bucket.change({"large": data})
    path, rng = f"{bucket.path}/large", random.Random(3)

    async def check(fs):
        async with await fs.open(path) as file:
            assert b"".join([one async for one in file.chunks()]) == data
        for offset in (CHUNK_BYTES - 5, *(rng.randrange(len(data)) for _ in range(8))):
            assert await fs.read(path, offset, 700_000) == data[offset : offset + 700_000]

    run(cluster, lambda fs: fs.sources.import_tree(bucket.url, bucket.path))
    run(cluster, check)
    run(cluster, lambda fs: fs.sources.copy(bucket.path))
    bucket.change({"large": None})
    run(cluster, check)


@pytest.mark.more(keep=1)
@both_kinds
def test_a_read_never_returns_other_bytes(cluster, bucket):
    x = bucket.path
    run(cluster, lambda fs: fs.sources.import_tree(bucket.url, x))
    bucket.change({"a": b"FIRST", "d/e/f": None, "medium": b"short", ODD: b"odd"})

    async def test(fs):
        assert await fs.read(f"{x}/{ODD}") == b"odd"
        for key in ("a", "d/e/f", "medium"):
            if bucket.versions:
                assert await fs.read(f"{x}/{key}") == FILES[key]
                continue
            with pytest.raises(ImportedObjectChanged) as raised:
                await fs.read(f"{x}/{key}", len(FILES[key]) - 2)
            assert "--refresh" in raised.value.hint
        if bucket.versions:  # as a lifecycle rule would
            for key in ("a", ODD):
                ((_, _, version, _),) = await fs.imported_from(f"{x}/{key}")
                bucket.s3.delete_object(Bucket=bucket.name, Key=f"data/{key}", VersionId=version)
            bucket._known = bucket._state()
            async with client(cluster) as other:
                assert await other.read(f"{x}/{ODD}") == b"odd"
                with pytest.raises(ImportedObjectChanged):
                    await other.read(f"{x}/a")

    run(cluster, test)


@pytest.mark.more
@pytest.mark.long(keep=1)
@both_kinds
def test_a_refresh_is_one_merge_that_keeps_local_changes(cluster, bucket):
    x = bucket.path

    async def test(fs):
        bucket.change({"both": b"1", "removed": b"1", "gone": b"1"})
        await fs.sources.import_tree(bucket.url, x)
        await fs.write_bytes(f"{x}/added", b"mine")
        await fs.rename(f"{x}/a", f"{x}/renamed")
        await fs.unlink(f"{x}/removed")
        await fs.patch(f"{x}/both", 0, b"2")
        bucket.change({"a": b"FIRST", "both": b"3", "gone": None, "new/one": b"new"})
        before = (await fs.stat(f"{x}/renamed")).generation
        with pytest.raises(MergeConflict) as raised:
            await fs.sources.refresh(x)
        assert [(one.kind, one.path) for one in raised.value.conflicts] == [
            ("changed twice", "both")
        ]
        dry = await fs.sources.refresh(x, ours="both", dry_run=True)
        assert (await fs.stat(f"{x}/renamed")).generation == before

        merge = (await fs.sources.refresh(x, ours="both")).merge
        changes = [("D", "gone"), ("A", "new"), ("A", "new/one"), ("M", "renamed")]
        assert [(one.kind, one.path) for one in merge.changes] == changes
        assert [(one.kind, one.path) for one in dry.merge.changes] == changes
        diff = fs.diff(f"merge+{merge.id}.before", f"merge+{merge.id}")
        assert sorted([(one.kind, one.path) async for one in diff]) == sorted(changes)
        wanted = {key: data for key, data in FILES.items() if key != "a"}
        wanted |= {"added": b"mine", "renamed": b"FIRST", "both": b"2", "new/one": b"new"}
        assert await tree(fs, x) == wanted
        assert (await fs.sources.refresh(x)).merge.id == 0

        await fs.clone(x, f"{x}-clone")
        for other in (f"{x}-clone", f"{x}/d"):
            with pytest.raises(InvalidArgument):
                await fs.sources.refresh(other)

    run(cluster, test)


@pytest.mark.more
@pytest.mark.long(keep=1)
@both_kinds
def test_a_copy_changes_nothing_but_where_the_bytes_are(cluster, bucket):
    x = bucket.path

    async def test(fs):
        await fs.sources.import_tree(bucket.url, x)
        await fs.patch(f"{x}/medium", 5, b"own")
        await fs.snapshots.create(x, bucket.name)
        await fs.clone(x, f"{x}-clone")
        before = [await fs.stat(f"{x}/{key}") for key in FILES], await tree(fs, x)
        assert (await fs.sources.copy(x, dry_run=True))[:3] == (4, len(MEDIUM) + 9, 0)
        done = await fs.sources.copy(x)
        assert done[:3] == (4, len(MEDIUM) + 9, 0)
        holders = [f"{x}-clone", f"snapshot {bucket.name}"]
        assert [one.holder for one in done.still_foreign] == holders
        assert [await fs.stat(f"{x}/{key}") for key in FILES] == before[0]
        assert (await fs.sources.copy(x))[:2] == (0, 0)
        assert [one async for one in fs.diff(bucket.name)] == []

        for number in (b"1", b"2"):  # a copy is no local change
            bucket.change({"a": b"firs" + number})
            await fs.sources.refresh(x)
            await fs.sources.copy(x)
        bucket.change(dict.fromkeys(FILES) | {"marker/": b"", ".nokv-export/1": b"{}"})
        with pytest.raises(NotFound):
            await fs.sources.refresh(x)
        async with client(cluster) as other:
            assert await tree(other, x) == before[1] | {"a": b"firs2"}
            assert await other.imported_from(f"{x}/medium") == ()

    run(cluster, test)


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("write", ["patch", "replace", "truncate", "remove"])
def test_a_copy_never_overwrites_a_concurrent_write(cluster, bucket, monkeypatch, write):
    path, get = f"{bucket.path}/medium", SourceBucket.get

    async def test(fs):
        await fs.sources.import_tree(bucket.url, bucket.path)
        work, wanted = {
            "patch": (
                lambda: fs.patch(path, 0, b"w" * BLOCK_BYTES),
                b"w" * BLOCK_BYTES + MEDIUM[BLOCK_BYTES:],
            ),
            "replace": (lambda: fs.write_bytes(path, b"new"), b"new"),
            "truncate": (lambda: fs.truncate(path, 10), MEDIUM[:10]),
            "remove": (lambda: fs.unlink(path), None),
        }[write]
        writes = [work]

        async def writing(self, found, offset, length):
            if found.key == "medium" and writes:
                await writes.pop()()
            return await get(self, found, offset, length)

        monkeypatch.setattr(SourceBucket, "get", writing)
        assert (await fs.sources.copy(bucket.path)).still_foreign == ()
        assert not writes
        assert (await tree(fs, bucket.path)).get("medium") == wanted

    run(cluster, test)


@pytest.mark.long
def test_a_copy_goes_on_after_a_changed_object(cluster, bucket):
    async def test(fs):
        await fs.sources.import_tree(bucket.url, bucket.path)
        bucket.change({"a": b"other"})
        errors = []
        done = await fs.sources.copy(bucket.path, onerror=errors.append)
        assert (done.files, done.failed) == (3, 1)
        assert [(type(one), one.filename) for one in errors] == [
            (ImportedObjectChanged, f"{bucket.path}/a")
        ]
        with pytest.raises(ImportedObjectChanged):
            await fs.sources.copy(bucket.path)

    run(cluster, test)


@pytest.mark.parametrize(
    "bug",
    [
        pytest.param(
            one, marks=pytest.mark.planted("imports", f"a copy {one} its source", keep=True)
        )
        for one in ("deletes", "rewrites")
    ],
)
def test_a_change_of_a_foreign_object_is_noticed(cluster, s3, monkeypatch, bug):
    bucket, copy = Bucket(s3), Copier._copy
    bucket.change({"a": b"first"})

    async def planted(self, home, view, index):
        n_bytes = await copy(self, home, view, index)
        place = {"Bucket": bucket.name, "Key": "data/a"}
        bucket.s3.delete_object(**place) if bug == "deletes" else bucket.s3.put_object(**place)
        return n_bytes

    monkeypatch.setattr(Copier, "_copy", planted)
    run(cluster, lambda fs: fs.sources.import_tree(bucket.url, bucket.path))
    bucket.check()
    run(cluster, lambda fs: fs.sources.copy(bucket.path))
    with pytest.raises(AssertionError):
        bucket.check()


@pytest.mark.more
def test_a_source_in_use_cannot_be_removed(cluster, bucket):
    x = bucket.path

    async def test(fs):
        async def refused():
            with pytest.raises(NotEmpty):
                await fs.sources.remove(bucket.url)

        await fs.sources.import_tree(bucket.url, x)
        await fs.copy(f"{x}/a", f"{x}-copy")
        await refused()
        await fs.snapshots.create(x, bucket.name)
        back = await fs.rollback(x, bucket.name)
        for name in (bucket.name, back):
            await fs.snapshots.delete(name)
        await fs.sources.copy(x)
        await refused()
        await fs.snapshots.create(f"/{bucket.name}", bucket.name)
        entry = await fs.trash.put(f"{x}-copy")
        await fs.snapshots.delete(bucket.name)
        await refused()
        await fs.trash.restore(entry)
        await fs.snapshots.create(f"/{bucket.name}", bucket.name)
        await fs.unlink(f"{x}-copy")
        await refused()
        await fs.snapshots.delete(bucket.name)
        await fs.sources.remove(bucket.url)
        assert await tree(fs, x) == FILES
        for again in (fs.sources.remove(bucket.url), fs.sources.refresh(x)):
            with pytest.raises(NotFound):
                await again
        assert await fs.snapshots.list(x) == ()

    run(cluster, test)


@pytest.mark.long
@pytest.mark.parametrize(("copied", "foreign"), [("", "/d"), ("/d", "")])
def test_a_source_is_in_use_through_one_that_overlaps_it(cluster, bucket, copied, foreign):
    async def test(fs):
        await fs.sources.import_tree(bucket.url + copied, bucket.path)
        await fs.sources.import_tree(bucket.url + foreign, other := f"{bucket.path}-other")
        assert [one.holder for one in (await fs.sources.copy(bucket.path)).still_foreign] == [other]
        with pytest.raises(NotEmpty):
            await fs.sources.remove(bucket.url + copied)
        await fs.sources.copy(other + copied)
        await fs.clone(other, f"{other}-clone", keep_base=True)
        await fs.sources.remove(bucket.url + copied)

    run(cluster, test)


@pytest.mark.long
def test_the_base_of_a_clone_needs_its_source(cluster, bucket):
    async def test(fs):
        await fs.sources.import_tree(bucket.url, bucket.path)
        await fs.clone(bucket.path, f"{bucket.path}-clone", keep_base=True)
        await fs.sources.copy(f"/{bucket.name}")
        with pytest.raises(NotEmpty, match="snapshot base"):
            await fs.sources.remove(bucket.url)

    run(cluster, test)


def test_a_revert_does_not_bring_back_a_lost_object(cluster, bucket):
    async def test(fs):
        await fs.sources.import_tree(bucket.url, bucket.path)
        generations = {}
        for key in ("a", "medium"):
            generations[key] = (await fs.stat(path := f"{bucket.path}/{key}")).generation
            await fs.read(path)
            await fs.write_bytes(path, b"mine")
        bucket.change({"a": None})
        await fs.revert(f"{bucket.path}/medium", generations["medium"])
        with pytest.raises(ImportedObjectChanged):
            await fs.revert(f"{bucket.path}/a", generations["a"])
        assert await tree(fs, bucket.path) == FILES | {"a": b"mine"}

    run(cluster, test)


@pytest.mark.more
def test_only_an_operator_adds_a_source(cluster, bucket):
    async def test(fs):
        await fs.mkdir(home := f"/{bucket.name}", 0o777)
        async with nokv.connect(cluster.addresses, caller=Caller(1000, 1000)) as user:
            with pytest.raises(Forbidden):
                await user.sources.import_tree(bucket.url, bucket.path)
            assert await fs.listdir(home) == await fs.listdir("/.nokv/import-1000") == []
            await fs.sources.add(bucket.url)
            await user.sources.import_tree(bucket.url, bucket.path)
            bucket.change({"d/new": b"new"})
            await user.sources.refresh(bucket.path)
            await user.sources.copy(bucket.path)
            assert await tree(user, bucket.path) == FILES | {"d/new": b"new"}
            assert (await user.stat(f"{bucket.path}/d/new")).uid == 1000
        async with nokv.connect(cluster.addresses, caller=Caller(1001, 1001)) as other:
            with pytest.raises(PermissionDenied):
                await other.sources.refresh(bucket.path)

    run(cluster, test)


def test_the_prefix_of_the_volume_is_refused(cluster, s3):
    async def test(fs):
        own = f"s3://{fs.volume.bucket}"
        await fs.write_bytes("/with-an-object", MEDIUM)
        alias = s3.endpoint.replace("127.0.0.1", "[::ffff:127.0.0.1]")
        for url in (own, f"{own}/some", f"{own}/some/where/", f"{own}/some/where/blocks"):
            for endpoint in ("", alias):
                with pytest.raises(InvalidArgument, match="overlaps"):
                    await fs.sources.import_tree(url, "/own", endpoint=endpoint)
        with pytest.raises(NotFound):
            await fs.sources.import_tree(f"{own}/some/whe", "/own")

    run(cluster, test)


@pytest.mark.long
def test_read_permission_is_enough(cluster, bucket, s3, monkeypatch, tmp_path):
    """With a profile that may only get and list, and then without any keys."""
    if not isinstance(s3, MinIO):
        pytest.skip("the policies are those of MinIO")
    resources = [f"arn:aws:s3:::{bucket.name}", f"arn:aws:s3:::{bucket.name}/*"]
    rule = {"Effect": "Allow", "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": resources}
    policy, secret = {"Version": "2012-10-17", "Statement": [rule]}, secrets.token_hex(8)
    (tmp_path / "policy").write_text(json.dumps(policy))
    name = bucket.name
    script = f"""{s3.tools()}
        mc admin user add minio {name} {secret}
        mc admin policy create minio {name} policy
        mc admin policy attach minio {name} --user {name}
    """
    monkeypatch.setenv("HOME", str(tmp_path))
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True, capture_output=True)
    keys = f"[reader]\naws_access_key_id={name}\naws_secret_access_key={secret}\n"
    (tmp_path / "credentials").write_text(keys)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    run(cluster, lambda fs: fs.sources.import_tree(bucket.url, bucket.path, profile="reader"))
    assert run(cluster, lambda fs: tree(fs, bucket.path)) == FILES
    (tmp_path / "credentials").write_text(keys.replace(secret, "wrong"))
    with pytest.raises(ObjectStoreDenied):
        run(cluster, lambda fs: tree(fs, bucket.path))

    rule["Principal"] = "*"
    bucket.s3.put_bucket_policy(Bucket=name, Policy=json.dumps(policy))
    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert run(cluster, lambda fs: fs.sources.add(bucket.url)).anonymous
    assert run(cluster, lambda fs: tree(fs, bucket.path)) == FILES


@pytest.mark.more
@pytest.mark.long(keep=1)
@both_kinds
def test_a_token_reads_only_the_bytes_of_its_files(cluster, bucket):
    x = bucket.path

    async def test(fs):
        await fs.sources.import_tree(bucket.url, x)
        await fs.truncate(f"{x}/medium", len(MEDIUM) - 9)
        async with agent(cluster, x) as one:
            assert await one.fs.read(f"{x}/{ODD}") == b"odd"
            at, _ = await one.fs.locate(f"{x}/medium")
            view = await fetch_map(one.fs.core, one.fs.core.options, at, 0, 1)
            (extent,) = view.chunks[0].extents
            found, end = decode_foreign(extent.data), extent.length
            address = await one.ask(GetForeign(found, (0, end), 5, 10))
            http = HttpClient(address.url)
            assert (
                bytes((await http.send("GET", address.url, address.headers)).body) == MEDIUM[5:15]
            )
            wider = address.headers | {"range": "bytes=0-"}
            assert (await http.send("GET", address.url, wider)).status in (400, 403)
            await http.close()
            carried = await one.ask(GetForeign(found, (0, end), 5, 10, is_proxied=True))
            assert carried.data == MEDIUM[5:15]
            for request in (
                GetForeign(found, (0, end), end - 1, 2),
                GetForeign(found, (0, end + 9), end - 1, 2),
                GetForeign(replace(found, key="a"), (0, end), 0, 2),
                GetForeign(replace(found, seal=b""), (0, end), 0, 2),
            ):
                with pytest.raises(PermissionDenied):
                    await one.ask(request)
            async with agent(cluster) as other:
                with pytest.raises(PermissionDenied):
                    await other.ask(GetForeign(found, (0, end), 0, 2))
                with pytest.raises(Forbidden):
                    await other.fs.sources.import_tree(bucket.url, f"{other.home}/x")

            async def never(request, timeout_s, ask=one.store._ask):
                assert not request.is_proxied
                return await ask(request, timeout_s)

            one.store._ask = never
            assert await one.fs.read(f"{x}/medium") == MEDIUM[:-9]
            del one.store._ask
            bucket.change({"a": b"FIRST"})
            if bucket.versions:
                assert await one.fs.read(f"{x}/a") == b"first"
            else:
                with pytest.raises(ImportedObjectChanged):
                    await one.fs.read(f"{x}/a")

    run(cluster, test)


@pytest.mark.long
def test_a_token_on_another_shard_does_not_undo_a_copy(cluster, bucket):
    async def test(fs):
        await fs.shards.mkdir(top := f"/{bucket.name}", await fs.shards.add())
        await fs.sources.import_tree(bucket.url, x := f"{top}/x")
        for path in (x, f"{x}/a", f"{x}/d/e/f", f"{x}/{ODD}", f"{x}/medium"):
            await fs.chown(path, 4242, 4242)
        token = await fs.tokens.create(bucket.name, write=x, user=4242)
        async with nokv.connect(cluster.addresses, token=token.secret) as own:
            copy = await own.runs.start(x)
            await own.append(f"{copy.copy}/medium", b"+")
            await fs.sources.copy(x)
            bucket.change({"a": b"FIRST", "medium": b"other"})
            with pytest.raises(PredicateFailed):
                await own.runs.accept(copy.name)
            await own.runs.merge(copy.name)
        async with client(cluster) as other:
            assert await tree(other, x) == FILES | {"medium": MEDIUM + b"+"}

    run(cluster, test)


@pytest.mark.long
def test_an_import_on_another_shard(cluster, bucket):
    async def test(fs):
        shard = await fs.shards.add()
        await fs.shards.mkdir(f"/{bucket.name}", shard)
        await fs.sources.import_tree(bucket.url, x := f"/{bucket.name}/above/x")
        bucket.change({"a": b"FIRST"})
        async with client(cluster) as other:
            await other.sources.refresh(x)
            assert await tree(other, x) == FILES | {"a": b"FIRST"}
        async with client(cluster) as other:
            with pytest.raises(NotEmpty, match=x):
                await other.sources.remove(bucket.url)
            done = await other.sources.copy(x)
            assert done.files == 4
            for use in done.still_foreign:
                await other.snapshots.delete(use.snapshot)
            await other.sources.remove(bucket.url)

    run(cluster, test)


@pytest.mark.long
def test_the_commands(cluster, bucket, monkeypatch, capfd):
    def command(*words, code=0):
        assert main([*words, "--json"]) == code
        return [json.loads(line) for line in capfd.readouterr().out.splitlines()]

    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)
    config = str(cluster.folder.first_path / "node.toml")
    words = "import", bucket.url, bucket.path
    bucket.change({"tab\there": b"x"})
    invalid = {"key": "data/tab\there", "reason": "it contains a control character"}
    assert command(*words, "--config", config, code=1) == [invalid]
    _, imported, copied = command(*words, "--skip-invalid", "--copy")
    assert (imported["files"], imported["skipped"], copied["copied_files"]) == (5, 1, 4)
    assert command("import", bucket.url, f"/{bucket.name}", "--copy", code=1) == []
    assert command("import", bucket.url, f"{bucket.path}2", "--anonymous", code=1) == []
    bucket.change({"tab\there": None, "a": b"FIRST"})
    assert command("import", f"{bucket.url}/d", bucket.path, "--refresh", code=2) == []
    (refreshed,) = command(*words, "--refresh")
    assert [one["path"] for one in refreshed["changes"]] == ["a"]
    assert command("stat", f"{bucket.path}/a")[0]["imported"][0]["url"] == f"{bucket.url}/a"
    assert bucket.url in [one["url"] for one in command("source", "list")]
    assert main(["source", "remove", bucket.url, "--config", config]) == 1
    assert run(cluster, lambda fs: fs.read(f"{bucket.path}/a")) == b"FIRST"


@pytest.mark.long
def test_imported_files_are_prefetched(cluster, bucket, monkeypatch):
    files = {f"set/{n:02}": bytes([n]) * 100 for n in range(20)}
    bucket.change(files)

    async def test(fs):
        await fs.sources.import_tree(bucket.url, bucket.path)
        traffic = Traffic(monkeypatch)
        for name, data in files.items():
            assert await fs.read_bytes(f"{bucket.path}/{name}") == data
            await settle()
        assert (traffic.misses, traffic.requests) == (3, 20)

    run(cluster, test)
