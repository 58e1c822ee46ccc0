"""The gateway beside the SDK: rights, directories, merges, rollbacks and renewed tokens."""

from __future__ import annotations

import itertools
import os
import posixpath
import random
import struct
from contextlib import AsyncExitStack

import pytest
from tests.unit.gateway.calling import in_world

from nokv.client import inner
from nokv.errors import MergeConflict, TooLarge
from nokv.gateway.namespace import directories, listing, objects
from nokv.gateway.namespace.buckets import Buckets
from nokv.state.ops.contents import copy
from nokv.types.commands import Atomic
from nokv.types.s3 import REMOVALS_MAX, Prune, Removal
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At, Caller

META = {"x-amz-meta-run": "1"}


def acl(rng):
    rows = (1, -1), (2, 1000), (2, 7), (4, -1), (8, 60), (16, -1), (32, -1)
    entries = (
        struct.pack("<HHi", tag, 6 if tag == 1 else rng.choice((0, 4, 6)), n) for tag, n in rows
    )
    return struct.pack("<I", 2) + b"".join(entries)


async def upload(s3, path, data=b"x", headers=()):
    number, body = await s3.begin(path, data, headers=headers)
    return await s3("POST", path, body, uploadId=number)


async def prefixes(s3, bucket="/b"):
    return (await s3("GET", bucket, delimiter="/")).texts("CommonPrefixes", "Prefix")


async def cloned(s3, fs, name="/c", uid=2000):
    await fs.clone("/b", name, keep_base=True)
    return s3.with_token(await fs.tokens.create(name[1:], write=name, user=uid))


@pytest.mark.seeds(1)
@in_world
async def test_a_replacement_gives_no_other_user_more_access(s3, fs, seed):
    rng = random.Random(seed)
    await s3("PUT", "/b/source", b"x")
    await fs.setxattr("/b", DEFAULT_LIST, acl(rng))
    async with AsyncExitStack() as stack:
        callers = [Caller(7, 7), Caller(8, 1000, (60,)), *(Caller(9, n) for n in (9, 50, 51, 1000))]
        users = [await stack.enter_async_context(s3.running.connect(caller=one)) for one in callers]

        async def allowed(path):
            pairs = itertools.product(users, (os.R_OK, os.W_OK))
            return {pair for pair in pairs if await pair[0].access(path, pair[1])}

        for n in range(24):
            await fs.write_bytes(path := f"/b/{n}", b"old")
            await fs.chown(path, uid := rng.choice((1000, 7)), gid := rng.choice((50, 51)))
            await fs.setxattr(path, ACCESS_LIST, acl(rng) if n % 2 else b"")
            await fs.chmod(path, rng.choice((0o600, 0o640, 0o604, 0o660, 0o444, 0o666)))
            await fs.setxattr(path, "user.note", b"kept")
            if link := rng.choice((None, None, fs.link, fs.symlink)):
                await link(path, path := f"{path}-link")
            before, headers = await allowed(path), {"x-amz-copy-source": "/b/source"}
            done = (
                s3("PUT", path, b"", headers if n % 3 == 1 else {}) if n % 3 else upload(s3, path)
            )
            assert (await done).code == 200
            assert await allowed(path) <= before
            if (uid, gid) == (1000, 50):
                assert await allowed(path) == before
                assert await fs.getxattr(path, "user.note") == b"kept"


@pytest.mark.long(keep=1)
@pytest.mark.seeds(1)
@pytest.mark.parametrize("is_old", [False, True])
@in_world
async def test_a_bucket_is_a_set_of_keys_and_keeps_its_settings(s3, fs, monkeypatch, seed, is_old):
    rng, keys, kept = random.Random(seed), set(), set()
    monkeypatch.setattr(directories, "BATCH", 100 if is_old else 2)
    for module in (directories, listing) * is_old:
        monkeypatch.setattr(module, "S3_FORMAT", 1000)
    sdk = await s3.gateway.clients.client(s3.token)

    async def change(client, top):
        key = "/".join(rng.choices("ab", k=rng.choice((1, 2, 3, 3, 3)))) + "/" * (
            rng.random() < 0.2
        )
        is_taken = any(
            one.startswith(f"{key}/") or key.startswith(f"{one}/") for one in keys | kept
        )
        if keys and rng.random() < 0.55:
            keys.remove(key := rng.choice(sorted(keys)))
            assert (await client("DELETE", f"{top}/{key}")).code == 204
        elif is_taken:
            assert top != "/b" or (await client("PUT", f"/b/{key}")).status == 400
        else:
            if top == "/b" and rng.random() < 0.5:
                await sdk.mkdir(posixpath.dirname(f"/b/{key}"), parents=True, exist_ok=True)
            assert (await client("PUT", f"{top}/{key}")).code == 200
            keys.add(key)

    for step in range(60):
        if (luck := rng.random()) < 0.1:
            other = await cloned(s3, fs, top := f"/c{step}", 1000)
            for _ in range(3):
                await change(other, top)
            await fs.merge(top, "/b")
            await fs.remove_tree(top)
        elif luck < 0.14:
            await fs.snapshots.create("/b", f"s{step}")
            for key in keys:
                await s3("DELETE", f"/b/{key}")
            await fs.rollback("/b", f"s{step}")
        elif luck < 0.2 and (name := posixpath.dirname(min(keys, default=""))):
            await fs.schedules.set(f"/b/{name}", daily=1)
            kept.add(f"{name}/")
        else:
            await change(s3, "/b")
        assert await s3.keys_of() == sorted(keys), (step, luck)
        assert await prefixes(s3) == sorted({key[:2] for key in keys if "/" in key})
        assert [one.state for one in await fs.schedules.list()] == ["active"] * len(kept)


@pytest.mark.parametrize("key", ["/b/d/", "/b/d/f"])
@pytest.mark.parametrize("what", ["quota", "clone", "scope", "snapshot"])
@in_world
async def test_a_directory_with_something_attached_is_only_hidden(s3, fs, key, what):
    await s3("PUT", key)
    await {
        "quota": lambda: fs.set_quota("/b/d", size_bytes=9),
        "clone": lambda: fs.clone("/b/d", "/c"),
        "scope": lambda: fs.workspaces.convert("/b/d"),
        "snapshot": lambda: fs.snapshots.create("/b/d", "s"),
    }[what]()
    await s3("DELETE", key)
    assert (await fs.listdir("/b"), await prefixes(s3)) == (["d"], [])
    assert (await s3("HEAD", "/b/d/")).status == 404
    assert (await s3("PUT", "/b/d")).status == (200 if what == "snapshot" else 400)


@in_world
async def test_dangling_links_leave_no_prefix(s3, fs):
    await s3("PUT", "/b/d/blobs/f", b"x")
    await fs.symlink("blobs/f", "/b/d/link")
    await s3("DELETE", "/b/d/blobs/f")
    assert await prefixes(s3) == []
    assert (await s3("PUT", "/b/d")).code == 200


@pytest.mark.parametrize("mode", [0o755, 0o1777])
@in_world
async def test_the_marker_of_another_users_directory_is_accepted(s3, fs, mode):
    await fs.mkdir("/b/d")
    await fs.chmod("/b/d", mode)
    assert [(await s3("PUT", "/b/d/", b"", one)).status for one in ({}, META)] == [200, 403]
    assert (await s3("DELETE", "/b/d/")).code == 204
    assert (await fs.listdir("/b"), await s3.keys_of()) == (["d"], [])


@in_world
async def test_only_different_metadata_conflicts(s3, fs):
    for key in ("q/a", "r/a", "edited", "labelled"):
        await s3("PUT", f"/b/{key}", b"x")
    other = await cloned(s3, fs, uid=1000)
    for client, top, own, lost in ((s3, "/b", "q", "r"), (other, "/c", "r", "q")):
        await upload(client, f"{top}/same", headers=META)
        await client("DELETE", f"{top}/{lost}/a")
        for key in (f"{own}/b", f"new/{own}"):
            await client("PUT", f"{top}/{key}")
    await other("PUT", "/c/new/")
    await other("PUT", "/c/edited", b"y", META)
    await upload(other, "/c/labelled", headers=META)
    await fs.merge("/c", "/b")
    assert {"new/", "new/q", "new/r", "q/b", "r/b"} == {k for k in await s3.keys_of() if "/" in k}
    for key in ("edited", "labelled", "same"):
        assert (await s3("HEAD", f"/b/{key}")).headers.items() >= META.items()
    for client, top in ((s3, "/b"), (other, "/c")):
        await client("PUT", f"{top}/same", b"x", {"x-amz-meta-run": top})
    with pytest.raises(MergeConflict):
        await fs.merge("/c", "/b")


@in_world
async def test_a_prefix_that_ended_before_the_clone_was_made_comes_back(s3, fs):
    await s3("PUT", "/b/d/e/a")
    await fs.snapshots.create("/b", "s")
    await s3("DELETE", "/b/d/e/a")
    await fs.clone("/b", "/c", at="s")
    await fs.write_bytes("/c/d/e/b", b"")
    await fs.merge("/c", "/b")
    assert await s3.keys_of() == ["d/e/b"]


@in_world
async def test_the_time_advances_when_older_contents_take_a_key(s3, fs):
    bucket, last_ns = Buckets().live(await s3.gateway.clients.client(s3.token), "b"), 0
    for key in ("older", "old", "a"):
        await s3("PUT", f"/b/{key}")
    await fs.symlink("older", "/b/link")
    await fs.snapshots.create("/b", "s")
    for change, *arguments in (
        (fs.stat, "/b/a"),
        (fs.replace, "/b/old", "/b/a"),
        (fs.replace, "/b/link", "/b/a"),
        (fs.rollback, "/b", "s"),
    ):
        await change(*arguments)
        (listed,) = await listing.list_keys(bucket, "a", "", "", 1)
        assert (await objects.need(bucket, "a")).modified_ns == listed.modified_ns > last_ns
        last_ns = listed.modified_ns


@in_world
async def test_metadata_follows_the_bytes(s3, fs, monkeypatch):
    wanted = META | {"etag": (await s3("PUT", "/b/a", b"1", META)).headers["etag"]}
    await fs.snapshots.create("/b", "s")
    await s3("PUT", "/b/a", b"1")
    assert "x-amz-meta-run" not in (await s3("HEAD", "/b/a")).headers
    await fs.revert("/b/a", (await fs.history("/b/a"))[-1].generation)
    await fs.copy("/b/a", "/b/small")
    monkeypatch.setattr(copy, "COPY_INLINE_BYTES_MAX", 0)
    await fs.copy("/b/a", "/b/large", at="s")
    for key in ("a", "small", "large"):
        assert (await s3("HEAD", f"/b/{key}")).headers.items() >= wanted.items()
    assert (await upload(s3, "/b/large")).code == 200


@in_world
async def test_only_a_token_with_the_same_rights_finishes_an_upload(s3, fs):
    number, body = await s3.begin("/b/a", b"part")
    await fs.tokens.revoke("t")
    for name, read, code in (("other", "/hidden", "NoSuchUpload"), ("heir", "/ro", 200)):
        token = await fs.tokens.create(name, write="/b", read=read, user="1000:1000", groups=[50])
        assert (await s3.with_token(token)("POST", "/b/a", body, uploadId=number)).code == code
    assert await fs.read_bytes("/b/a") == b"part"


@in_world
async def test_attributes_acls_empty_tags_and_owners_are_answered(s3):
    await upload(s3, "/b/a", b"abc")
    found = await s3("GET", "/b/a", b"", {"x-amz-object-attributes": "ObjectSize"}, attributes="")
    assert (found.texts("ObjectSize"), found.texts("ETag")) == (["3"], [])
    assert (await s3("GET", "/b/a", acl="")).texts("Owner", "ID") == ["1000"]
    for tags, status in ((b"", 200), (b"<Tag/>", 501)):
        body = b"<Tagging><TagSet>%b</TagSet></Tagging>" % tags
        assert (await s3("PUT", "/b/a", body, tagging="")).status == status
    for uid, status in (("0", 200), ("1", 403)):
        assert (await s3("GET", "/b/a", b"", {"x-amz-expected-bucket-owner": uid})).status == status


@in_world
async def test_a_copy_through_a_stage_can_remove_all_metadata(s3, fs):
    await s3("PUT", "/b/a", b"1", META)
    await fs.chmod("/b/a", 0o444)
    headers = {"x-amz-copy-source": "/b/a", "x-amz-metadata-directive": "REPLACE"}
    assert (await s3("PUT", "/b/a", b"", headers)).code == 200
    assert "x-amz-meta-run" not in (await s3("HEAD", "/b/a")).headers


@in_world
async def test_a_command_removes_a_limited_number_of_directories(s3, fs):
    await s3("PUT", path := "/b/" + "d/" * (REMOVALS_MAX + 1) + "a")
    assert ((await s3("DELETE", path)).code, await s3.keys_of()) == (204, [])
    prune = Prune(At(path=(b"b", b"d")), Removal.IF_UNUSED)
    with pytest.raises(TooLarge):
        await inner.change(fs.core, fs.core.options, Atomic((prune,) * (REMOVALS_MAX + 1)))
    assert (await s3("PUT", "/b/d")).code == 200
