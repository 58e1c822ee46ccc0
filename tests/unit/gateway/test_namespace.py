"""Objects are files of the one namespace, with the rights of a token."""

from __future__ import annotations

import hashlib
import itertools
import random
import struct
from contextlib import nullcontext

import pytest
from tests.unit.gateway.calling import in_world

from nokv.errors import OutcomeUnknown
from nokv.gateway import app
from nokv.gateway.namespace import changes, transfers
from nokv.gateway.operations import multipart
from nokv.server.worker import expired_copies

DATA = random.Random(0).randbytes(10_000)


@pytest.mark.more
@pytest.mark.seeds(1)
@in_world
async def test_listings_equal_those_of_a_sorted_list(s3, seed):
    rng, keys = random.Random(seed), set()
    names = ["a", "a-b", "a-b.c", "a.txt", "a b", "a0", "b", "é", "a&<\r"]
    for _ in range(50):
        key = "/".join(rng.choices(names, k=rng.randint(1, 3))) + "/" * (rng.random() < 0.2)
        if (await s3("PUT", f"/b/{key}")).status == 200:
            keys.add(key)
    for key in rng.sample(sorted(keys), len(keys) // 4):
        await s3("DELETE", f"/b/{key}")
        keys.remove(key)
    for _ in range(40):
        prefix, after = (rng.choice(sorted(keys))[: rng.choice([0, 0, 1, 2, 4, 6])] for _ in "12")
        delimiter, size = rng.choice(["", "", "/", "/", "-"]), rng.choice([1, 3, 1000])
        rests = [key[len(prefix) :] for key in keys if key.startswith(prefix)]
        wanted = {prefix + "".join(rest.partition(delimiter or "\0")[:2]) for rest in rests}
        query = {"prefix": prefix, "delimiter": delimiter, "start_after": after, "max_keys": size}
        found, tokens = [], [""]
        while tokens:
            page = await s3("GET", "/b", list_type=2, continuation_token=tokens[0], **query)
            found += sorted(page.texts("Contents", "Key") + page.texts("CommonPrefixes", "Prefix"))
            tokens = page.texts("NextContinuationToken")
        assert found == sorted(one for one in wanted if one > after), query


@in_world
async def test_a_change_through_another_door_changes_the_etag(s3, fs):
    await fs.write_bytes("/b/other", b"abcd")
    for change in (
        lambda: fs.write_bytes("/b/a", b"4321"),
        lambda: fs.append("/b/a", b"5"),
        lambda: fs.truncate("/b/a", 2),
        lambda: fs.copy_range("/b/other", "/b/a"),
        lambda: fs.replace("/b/other", "/b/a"),
    ):
        etag = (await s3("PUT", "/b/a", b"1234", {"x-amz-meta-n": "é"})).headers["etag"]
        assert etag == f'"{hashlib.md5(b"1234").hexdigest()}"'
        await fs.chmod("/b/a", 0o640)
        assert (await s3("HEAD", "/b/a", b"", {"if-match": etag})).headers["x-amz-meta-n"] == "é"
        await change()
        found = await s3("GET", "/b/a")
        assert found.body == await fs.read_bytes("/b/a")
        assert "x-amz-meta-n" not in found.headers
        assert (await s3("GET", "/b")).texts("Contents", "ETag")[0] == found.headers["etag"]
        assert (await s3("PUT", "/b/a", b"", {"if-match": etag})).code == "PreconditionFailed"
        assert (await s3("PUT", "/b/a", b"", {"if-match": found.headers["etag"]})).code == 200


@in_world
async def test_links_stay_in_the_bucket_and_a_put_replaces_only_its_name(s3, fs):
    await fs.write_bytes("/ro/f", b"outside")
    await fs.write_bytes("/b/f", b"old")
    await fs.link("/b/f", "/b/hard")
    for name, target in {"soft": "f", "out": "../ro/f", "up": "../ro", "loop": "loop"}.items():
        await fs.symlink(target, f"/b/{name}")
    await fs.mknod("/b/fifo", 0o10644)
    await fs.create(b"/b/\xfe")
    assert await s3.keys_of() == ["f", "hard", "soft"]
    assert [(await s3("GET", f"/b/{k}")).status for k in ("out", "up/f", "loop", "fifo")] == [
        403,
        403,
        404,
        404,
    ]
    for key in ("hard", "soft"):
        etag = (await s3("HEAD", f"/b/{key}")).headers["etag"]
        assert (await s3("PUT", f"/b/{key}", b"new", {"if-match": etag})).code == 200
    assert await fs.read_bytes("/b/f") == b"old"


@in_world
async def test_keys_that_cannot_be_paths_are_refused(s3, fs):
    await s3("PUT", "/b/d/f")
    for key in ("a//b", "/a", "./a", "../ro/a", "a/..", "a\0", "x" * 256, "d", "d/f/g/h", "d/f/"):
        assert (await s3("PUT", f"/b/{key}")).status == 400, key
        assert (await s3("GET", f"/b/{key}")).code == "NoSuchKey"
        assert (await s3("DELETE", f"/b/{key}")).code == 204
        assert (await s3("GET", "/b", prefix=key)).code == 200
        assert (await s3("GET", "/b", marker=key)).code == 200
    assert (await s3("PUT", "/b/e/", b"contents")).status == 400
    assert (await fs.usage("/b")).entries == 2


@in_world
async def test_only_implied_directories_end_with_their_last_key(s3, fs):
    await fs.mkdir("/b/made", 0o777)
    keys = [f"/b/{name}/deep/f" for name in ("made", "put", "implied", "workspace")]
    for key in (*keys, "/b/put/"):
        await s3("PUT", key)
    await fs.workspaces.convert("/b/workspace")
    for key in keys:
        await s3("DELETE", key)
    assert await s3.keys_of() == ["put/"]
    assert await fs.listdir("/b") == ["made", "put", "workspace"]


@pytest.mark.parametrize("top", ["plain", "setgid", "acl"])
@in_world
async def test_a_directory_with_its_own_rights_or_quota_remains(s3, fs, top):
    def acl(uid):
        entries = ((1, 7, -1), (2, 5, uid), (4, 7, -1), (16, 7, -1), (32, 7, -1))
        return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)

    await fs.chown("/b", 0, 50)
    await fs.chmod("/b", 0o2777 if top == "setgid" else 0o777)
    for kind in ("access", "default") * (top == "acl"):
        await fs.setxattr("/b", f"system.posix_acl_{kind}", acl(7))
    names = ["acl/", "group/", "mode/", "quota/", "unchanged/"]
    for name in names:
        await s3("PUT", f"/b/{name}d/f")
    await fs.setxattr("/b/acl", "system.posix_acl_default", acl(8))
    await fs.chown("/b/group", 1000, 51)
    await fs.chmod("/b/mode", 0o700)
    await fs.set_quota("/b/quota", size_bytes=10)
    for name in names:
        await s3("DELETE", f"/b/{name}d/f")
    assert [f"{one}/" for one in await fs.listdir("/b")] == names[:-1]


@in_world
async def test_a_move_between_two_keys_of_one_file_does_not_delete_it(s3, fs):
    await fs.symlink("inner", "/b/latest")
    for name in ("f", "d/e/f"):
        await s3("PUT", f"/b/inner/{name}", b"only")
        for source, target in itertools.permutations(("/b/inner", "/b/latest", "/alias"), 2):
            copied = await s3(
                "PUT", f"{target}/{name}", b"", {"x-amz-copy-source": f"{source}/{name}"}
            )
            if copied.code == 200:
                await s3("DELETE", f"{source}/{name}")
            assert (await s3("GET", f"{source}/{name}")).body == b"only"


@in_world
async def test_the_rights_are_those_of_the_token(s3, fs):
    for path, mode in {"/ro/f": 0o666, "/hidden/f": 0o666, "/b/closed": 0o600}.items():
        await fs.write_bytes(path, b"x", mode=mode)
    assert (await s3("GET", "/")).texts("Buckets", "Bucket", "Name") == ["b", "ro"]
    assert (await s3("GET", "/ro/f")).body == b"x"
    for request in ("PUT /ro/g", "DELETE /ro/f", "PUT /new", "DELETE /b", "HEAD /b/closed"):
        assert (await s3(*request.split())).code == "AccessDenied", request
    assert (await s3("POST", "/ro/g", uploads="")).code == "AccessDenied"
    for source, code in {"/hidden/f": "NoSuchBucket", "/b/closed": "AccessDenied"}.items():
        assert (await s3("GET", source)).code == code
        assert (await s3("PUT", "/b/c", b"", {"x-amz-copy-source": source})).code == code
    await fs.set_quota("/b", size_bytes=5)
    upload, body = await s3.begin("/b/c", DATA)
    assert (await s3("POST", "/b/c", body, uploadId=upload)).code == "QuotaExceeded"
    assert (await s3("PUT", "/b/c", DATA)).code == "QuotaExceeded"


@in_world
async def test_snapshots_clones_and_aliases_are_buckets(s3, fs):
    await s3("PUT", "/b/inner/f", b"old", {"content-type": "a/b"})
    for name in ("20261223T101500-b-3fa9", "auto-20261230-1405-812", "My_v:1", "x--y"):
        await fs.snapshots.create("/b", name)
    await s3("PUT", "/alias/f", b"new")
    for name in 2 * (
        "20261223t101500-b-3fa9",
        "20261223t101500-3fa9",
        "auto-20261230-1405-812",
        "my-v-1",
        "x--y",
    ):
        found = await s3("GET", f"/b--{name}/inner/f")
        assert (found.body, found.headers["content-type"]) == (b"old", "a/b")
        assert await s3.keys_of(f"/alias--{name}") == ["f"]
    for method in ("PUT", "DELETE"):
        assert (await s3(method, "/b--x--y/inner/f")).code == "AccessDenied"
    for name in ("b--missing", "ro--x--y", "b--", "b--.", "b--" + "x" * 200):
        assert (await s3("GET", f"/{name}")).code == "NoSuchBucket"
    await s3("PUT", "/b/inner/f", b"", {"x-amz-copy-source": "b--x--y/inner/f"})
    assert await fs.read_bytes("/b/inner/f") == b"old"
    await fs.rename("/ro", "/b--x--y")
    assert await s3.keys_of("/b--x--y") == []


@in_world
async def test_completing_and_copying_store_no_bytes(s3, fs, monkeypatch):
    monkeypatch.setattr(multipart, "PART_BYTES_MIN", 0)
    monkeypatch.setattr(app, "PATIENCE_S", 0)
    await fs.chown("/b", 0, 50)
    await fs.chmod("/b", 0o2777)
    parts = [DATA[n:] for n in range(70)]
    upload, body = await s3.begin("/b/a", *parts, headers={"content-type": "a/b"})
    monkeypatch.setattr(s3.running.store, "put", None)
    wrong = await s3("POST", "/b/a", body.replace(b">70<", b">71<"), uploadId=upload)
    assert (wrong.status, wrong.code) == (200, "InvalidPart")
    done = await s3("POST", "/b/a", body, uploadId=upload)
    digest = hashlib.md5(b"".join(hashlib.md5(one).digest() for one in parts))
    assert done.texts("ETag") == [f'"{digest.hexdigest()}-70"']
    await s3("PUT", "/b/c", b"", {"x-amz-copy-source": "/b/a"})
    found = await s3("GET", "/b/c")
    assert (found.body, found.headers["content-type"]) == (b"".join(parts), "a/b")
    assert (await s3("GET", "/b/c", partNumber=3)).body == parts[2]
    assert (await fs.stat("/b/a")).gid == 50


@in_world
async def test_the_worker_removes_abandoned_uploads(s3, fs, monkeypatch):
    upload, _ = await s3.begin("/b/a", b"part")
    worker = expired_copies.PrivateCopies(lambda: nullcontext(fs))
    for age_ns, code in ((2**63, 200), (-(2**63), "NoSuchUpload")):
        monkeypatch.setattr(expired_copies, "UPLOAD_NS", age_ns)
        await worker.remove()
        await worker.remove()
        assert (await s3("GET", "/b/a", uploadId=upload)).code == code


@pytest.mark.allow_logs("failed: ObjectMissing")
@pytest.mark.parametrize("blocks", [0, transfers.READ_BLOCKS])
@in_world
async def test_ranges_are_exact_and_a_late_error_cuts_the_connection(s3, blocks):
    s3.gateway._transfers._free_blocks, data = blocks, DATA * 500
    await s3("PUT", "/b/a", data)
    for span, wanted in {"7-4500000": data[7:4500001], "-3": data[-3:], "5-1": data}.items():
        assert (await s3("GET", "/b/a", b"", {"range": f"bytes={span}"})).body == wanted
    await s3("PUT", "/b/a", data)
    store = s3.running.store
    await store.delete(
        [max(one.name for one in (await store.list("")).objects if one.length > 9999)]
    )
    found = await s3("GET", "/b/a")
    assert (found.is_cut, found.body) == (True, data[: 4 << 20])
    assert (await s3("GET", "/b/a", b"", {"range": "bytes=-1"})).status == 500
    assert s3.gateway._transfers._free_blocks == blocks


@pytest.mark.allow_logs("failed: OutcomeUnknown")
@in_world
async def test_an_unknown_outcome_is_never_a_failed_condition(s3, monkeypatch):
    async def lose_the_answer(*arguments, propose=changes.propose_uploads):
        await propose(*arguments)
        raise OutcomeUnknown("lost")

    monkeypatch.setattr(changes, "propose_uploads", lose_the_answer)
    assert (await s3("PUT", "/b/a", b"", {"if-none-match": "*"})).status == 500


@in_world
async def test_a_copy_to_itself_replaces_the_metadata(s3, fs):
    await fs.publish("/b/d", {"packed": DATA, "other": DATA[1:]})
    await fs.chmod("/b/d", 0o777)
    await fs.symlink("d/other", "/b/link")
    for path, data in {"/b/d/packed": DATA, "/b/link": DATA[1:]}.items():
        headers = {"x-amz-copy-source": path, "x-amz-metadata-directive": "REPLACE"}
        await s3("PUT", path, b"", headers | {"x-amz-meta-a": "1"})
        found = await s3("GET", path)
        assert (found.body, found.headers["x-amz-meta-a"]) == (data, "1")


@in_world
async def test_a_listing_fails_rather_than_omit_a_closed_directory(s3, fs):
    await fs.publish("/b/d", {"f": b""})
    for mode in (0o700, 0o744):
        await fs.chmod("/b/d", mode)
        assert (await s3("GET", "/b")).code == "AccessDenied"
        assert (await s3("GET", "/b", delimiter="/")).texts("CommonPrefixes", "Prefix") == ["d/"]
