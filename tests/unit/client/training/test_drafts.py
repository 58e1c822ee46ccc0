"""`fs.drafts` and `fs.checkpoints`: one publish by many clients."""

import asyncio
import math
import os

import pytest
from tests.unit.client.loopback import Fault, client, cluster
from tests.unit.server.net.test_token_auth import confirming_often, in_loop, with_token

from nokv.client.cluster.calls import change
from nokv.client.training import leases
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    OutsideRoot,
    PermissionDenied,
    QuotaExceeded,
    SnapshotGone,
    SourceChanged,
    Stale,
)
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.state.ops.contents import copy
from nokv.types.copies import CopyRange
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv.types.values import At
from nokv.types.views import ExpireSnapshots, SnapshotRenew

__all__ = ["confirming_often"]

DAY_S = 86_400


async def pass_time(running, seconds):
    """Let leases expire, and let the worker remove what they kept."""
    running.cluster_ns += int(seconds * 1e9)
    running.internal(ExpireSnapshots(99))
    worker = PrivateCopies(running.operator)
    await worker.remove()
    await worker.remove()


async def save(fs, step, run="/run", **how):
    draft = await fs.checkpoints.begin(run, step, discard_later=how.get("discard_later", False))
    await fs.write_text(f"{draft.path}/step", str(step))
    await fs.checkpoints.commit(draft, **how)


def once_staged(action):
    """Return a fault point that runs an action just before the first commit's last command."""
    waiting = [action]

    async def fault_point(point):
        if point == "staged" and waiting:
            await waiting.pop()()

    return fault_point


@pytest.mark.parametrize("number", [12, 18, STATE_FORMAT])
def test_the_files_of_all_clients_appear_at_once(number):
    async def main():
        async with (
            cluster(1, state_format=number) as running,
            running.connect() as fs,
            running.connect() as other,
        ):
            await check(running, fs, other)

    async def check(running, fs, other):
        await fs.mkdir("/.nokv", exist_ok=True)
        await fs.publish("/out", {"old": b""})
        draft, data = await fs.drafts.begin("/out/"), os.urandom(9000)
        await other.publish(f"{draft.path}/sub", {f"{n}": b"%d" % n for n in range(70)})
        await other.write_bytes(f"{draft.path}/sub/big", data, mode=0o400, mtime_ns=5)
        await other.set_fields(f"{draft.path}/sub/big", rank=1)
        await fs.symlink("sub/big", f"{draft.path}/link")
        assert (await fs.listdir("/out"), await fs.runs.list()) == (["old"], ())
        with pytest.raises(AlreadyExists):
            await fs.drafts.commit(draft)
        puts = running.store.calls["put"]
        await other.drafts.commit(draft, replace=True, fields={"loss": 1})
        assert running.store.calls["put"] == puts
        await fs.drafts.commit(draft)
        await fs.drafts.discard(draft)
        assert (await fs.usage("/out")).entries == 73
        attr = await fs.stat("/out/link")
        assert (await fs.read("/out/link"), attr.mode & 0o777, attr.mtime_ns) == (data, 0o400, 5)
        assert await fs.getxattr("/out", "user.fields") == b'{"loss": 1}'
        assert await fs.getxattr("/out/link", "user.fields") == b'{"rank": 1}'
        assert (await fs.listdir("/.nokv/run-0"), await fs.snapshots.list()) == ([], ())

    asyncio.run(main())


@in_loop
async def test_a_file_that_exceeds_one_copy_is_complete(monkeypatch):
    monkeypatch.setattr(copy, "COPY_CHUNKS_MAX", 1)
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        draft = await fs.drafts.begin("/a/w/out")
        await fs.publish(draft.path, {"large": b"first", "small": b"1"}, "merge")
        await fs.patch(f"{draft.path}/large", 2 * CHUNK_BYTES, b"last")
        await fs.chmod(f"{draft.path}/large", 0o444)
        await fs.drafts.commit(draft)
        assert await fs.read("/a/w/out/large", 0, 6) == b"first\0"
        assert await fs.read("/a/w/out/large", 2 * CHUNK_BYTES) == b"last"
        assert await fs.read("/a/w/out/small") == b"1"


@in_loop
async def test_a_late_writer_with_a_handle_cannot_mix_two_generations(monkeypatch):
    async def write_after_first_range(point):
        ops = getattr(running.commands[-1].op, "ops", ())
        if point == "publish" and late and any(isinstance(op, CopyRange) for op in ops):
            while late:
                await change(other.core, other.core.options, late.pop())

    monkeypatch.setattr(copy, "COPY_CHUNKS_MAX", 1)
    offsets = CHUNK_BYTES, 0
    async with with_token() as (running, other, _):
        draft = await other.drafts.begin("/out")
        attr = await other.create(f"{draft.path}/large")
        for offset in offsets:
            await other.patch(f"{draft.path}/large", offset, b"old")
        await other.write_bytes("/new", b"new")
        handle = At(attr.view, attr.inode)
        late = [CopyRange(At(path=(b"new",)), handle, 0, offset, 3) for offset in offsets]
        async with running.connect(fault_point=write_after_first_range) as fs:
            with pytest.raises(SourceChanged):
                await fs.drafts.commit(draft)
            assert not await fs.exists("/out")
            await fs.drafts.commit(draft)
            assert [await fs.read("/out/large", at, 3) for at in offsets] == [b"new", b"new"]


@in_loop
async def test_a_draft_with_more_entries_than_fit_in_memory(monkeypatch):
    monkeypatch.setattr("nokv.client.scratch.PAGE_ITEMS", 2)
    files = {f"{one}/sub/\udcff": one.encode() for one in "abcd"}
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        draft = await fs.drafts.begin("/a/w/out")
        await fs.publish(draft.path, files, "merge")
        await fs.chmod(f"{draft.path}/a", 0o400)
        with pytest.raises(PermissionDenied):
            await fs.drafts.commit(draft)
        await fs.chmod(f"{draft.workspace}/sealed/a", 0o500)
        await fs.drafts.commit(draft)
        assert {name: await fs.read(f"/a/w/out/{name}") for name in files} == files
        assert (await fs.stat("/a/w/out/a")).mode & 0o777 == 0o500


@in_loop
async def test_an_expired_draft_is_removed_and_never_published():
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        async with running.connect(token=secret) as dying:
            draft = await dying.drafts.begin("/a/w/out")
            await dying.write_text(f"{draft.path}/0", "half")
        await pass_time(running, 601)
        assert not await fs.exists(draft.workspace)
        await fs.mkdir(draft.path, parents=True)
        await fs.write_text(f"{draft.path}/1", "the other half")
        with pytest.raises(Stale):
            await fs.drafts.commit(draft)
        await pass_time(running, 0)
        assert (await fs.listdir("/a/w"), await fs.exists(draft.workspace)) == ([], False)


@in_loop
async def test_a_draft_is_renewed_until_it_ends(monkeypatch):
    monkeypatch.setattr(leases, "RENEWALS", 60_000)
    async with with_token() as (running, fs, _):
        draft = await fs.drafts.begin("/out")
        for _ in range(2):
            await pass_time(running, 400)
            running.commands.clear()
            while not any(isinstance(one.op, SnapshotRenew) for one in running.commands):
                running.arrived.clear()
                await running.arrived.wait()
        await fs.drafts.commit(draft)
        assert not fs.core.renewing


@pytest.mark.allow_logs("session .* has ended")
@pytest.mark.parametrize("harm", ["late writer", "discard", "session", "lost answer", "later step"])
@in_loop
async def test_a_commit_that_is_overtaken(harm):
    async def act():
        if harm == "late writer":
            with pytest.raises(NotFound):
                await other.write_text(f"{draft.path}/late", "")
            await other.mkdir(draft.path)
        elif harm == "discard":
            await other.drafts.discard(draft)
        elif harm == "session":
            running.expire(await fs.session_id())
        elif harm == "lost answer":
            running.faults.append(Fault.CUT_AFTER)
        else:
            await save(other, 3)

    errors = {"late writer": SourceChanged, "discard": Stale, "later step": InvalidArgument}
    async with with_token() as (running, other, _):
        await save(other, 1)
        async with running.connect(fault_point=once_staged(act)) as fs:
            draft = await fs.checkpoints.begin("/run", 2)
            await fs.write_text(f"{draft.path}/step", "2")
            if harm in errors:
                with pytest.raises(errors[harm]):
                    await fs.checkpoints.commit(draft, keep=1)
                assert {*await fs.checkpoints.steps("/run")} - {3} == {1}
            else:
                await fs.checkpoints.commit(draft, keep=1)
                assert await fs.checkpoints.steps("/run") == [2]
                assert await fs.read("/run/step-2/step") == b"2"


@in_loop
async def test_retention_keeps_the_last_steps_and_the_best():
    async with with_token() as (running, _, secret), running.connect(token=secret) as fs:
        run, steps = "/a/w/new/run", fs.checkpoints.steps
        assert await fs.checkpoints.hold(run) is await fs.checkpoints.best(run, "loss") is None
        for step, loss in [(0, math.nan), (2, 0.5), (9, "text"), (10, 0.5), (11, 3)]:
            await save(fs, step, run, fields={"loss": loss}, keep=2, keep_best="loss")
        assert await steps(run) == [2, 10, 11]
        assert await fs.checkpoints.best(run, "loss", maximize=True) == 11
        await fs.publish(run, {"step-007/f": b"", "step-99": b"", "log": b""}, "merge")
        held = await fs.checkpoints.hold(run)
        with pytest.raises(InvalidArgument):
            await save(fs, 10, run)
        await save(fs, 10, run, discard_later=True)
        assert (await steps(run), await fs.checkpoints.fields(run, 10)) == ([2, 10], {})
        await save(fs, 12, run, fields={"loss": 0.1}, keep=1, keep_best="loss")
        assert await fs.listdir(run) == ["log", "step-007", "step-12", "step-99"]
        assert await fs.at(held.snapshot).read(f"{held.path}/step") == b"11"
        await fs.checkpoints.release(held)
        assert not await fs.snapshots.list()
        with pytest.raises(NotFound):
            await fs.checkpoints.hold(run, 11)


@in_loop
async def test_rights_and_quotas_are_checked_first_and_last():
    async with with_token() as (running, operator, secret), running.connect(token=secret) as fs:
        await operator.mkdir("/a/w/others")
        with pytest.raises(PermissionDenied):
            await fs.checkpoints.begin("/a/w/others", 1)
        await save(fs, 1, "/a/w")
        with pytest.raises(InvalidArgument):
            await fs.checkpoints.commit(await fs.checkpoints.begin("/a/w", 2), keep=1)
        await operator.set_quota("/a/w", size_bytes=3)
        with pytest.raises(QuotaExceeded):
            await fs.checkpoints.begin("/a/w", 2, size_bytes=3)
        with pytest.raises(QuotaExceeded):
            await save(fs, 2000, "/a/w", keep=1)
        assert await fs.checkpoints.steps("/a/w") == [1]
        async with running.connect(root="/a/w") as confined:
            with pytest.raises(OutsideRoot):
                await confined.drafts.begin("/a/w/out")


@in_loop
async def test_jobs_share_the_snapshot_of_an_unchanged_dataset():
    async with with_token() as (running, operator, _):
        await operator.publish("/a/w/data", {"sub/f": b"1"})
        await operator.workspaces.create("/a/w/data/nested")
        made = await operator.tokens.create("reader", read="/a/w", user=7)
        async with running.connect(token=made.secret) as fs:
            names = set()
            for writing in (
                operator.write_text("/a/w/data/sub/f", "2"),
                operator.write_text("/a/w/data/nested/f", "2"),
                operator.publish("/a/w/data", {"sub/f": b"3"}, "replace"),
                operator.write_text("/a/w/beside", ""),
                asyncio.sleep(0),
            ):
                names.add(await leases.snapshot_dataset(fs.core, fs.core.options, "/a/w/data"))
                await writing
            assert len(names) == 4
            assert {one.name for one in await fs.snapshots.list()} == names


@in_loop
async def test_a_dataset_lasts_for_a_week_after_its_last_use():
    async with client(1) as (running, fs):
        await fs.workspaces.create("/data")
        await fs.snapshots.create("/data", "held", hold=True)
        await fs.snapshots.create("/data", "long", ttl_s=90 * DAY_S)
        name = await leases.snapshot_dataset(fs.core, fs.core.options, "/data")
        for _ in range(2):
            await pass_time(running, 7 * DAY_S)
            for one in (name, "held", "long"):
                assert await leases.keep_dataset(
                    fs.core, fs.core.options, await fs.snapshots.get(one)
                )
        await pass_time(running, 7.1 * DAY_S)
        assert [one.name for one in await fs.snapshots.list()] == ["held", "long"]
        with pytest.raises(SnapshotGone):
            await leases.find_dataset(fs.core, fs.core.options, name)
